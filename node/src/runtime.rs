//! What every task of a node relies on: the time, threads, supervision until shutdown, and configuration files that are reloaded.

pub(crate) mod client_threads;
pub(crate) mod clock;
pub(crate) mod reload;
pub(crate) mod resources;
