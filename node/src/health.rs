//! Health checks: readiness, replica lag and peers, and the log lines for their changes. [`problems`] judges a whole cluster.

mod change_log;
mod events;
pub(crate) mod monitor;
pub(crate) mod peers;
pub(crate) mod problems;
pub(crate) mod replica_lag;
pub(crate) mod survey;
