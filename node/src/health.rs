//! Health checks: readiness, replica lag, disk space and peers, and the log lines for their changes.

mod change_log;
pub(crate) mod disk_space;
mod events;
pub(crate) mod monitor;
pub(crate) mod peers;
pub(crate) mod replica_lag;
