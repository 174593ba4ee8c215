//! Health checks: readiness, replica lag and disk space.

pub(crate) mod disk_space;
pub(crate) mod monitor;
pub(crate) mod replica_lag;
