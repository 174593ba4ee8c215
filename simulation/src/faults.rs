//! Fault injectors for disks, links and clocks.

pub(crate) mod clock_rate;
pub(crate) mod corruption;
pub(crate) mod delayed_request;
pub(crate) mod disk;
pub(crate) mod disk_full;
pub(crate) mod partition;
