//! Log replication from a leader to its followers, and the safety checks on both sides.

pub(crate) mod append_coalescing;
pub(crate) mod cancellation;
pub(crate) mod catch_up;
pub(crate) mod commit_piggyback;
pub(crate) mod divergence_check;
pub(crate) mod heartbeat_coalescing;
pub(crate) mod in_flight;
pub(crate) mod network;
pub(crate) mod retention_floor;
pub(crate) mod rollback_check;
pub(crate) mod state;
pub(crate) mod suspension;
pub(crate) mod sync_stall;
