//! Node lifecycle: startup, background tasks and shutdown.

pub(crate) mod ports;
pub(crate) mod recovery_progress;
pub(crate) mod shutdown;
pub(crate) mod startup;
pub(crate) mod tasks;
