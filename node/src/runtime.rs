//! What every task of a node relies on: the time, supervision until shutdown, and configuration files that are reloaded.

pub(crate) mod clock;
pub(crate) mod reload;
pub(crate) mod resources;
