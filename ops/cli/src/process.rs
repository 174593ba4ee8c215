//! Process setup: allocator, logging, resource limits and signals.

pub(crate) mod allocator;
pub(crate) mod logging;
pub(crate) mod memory_limit;
pub(crate) mod rlimit;
pub(crate) mod signals;
