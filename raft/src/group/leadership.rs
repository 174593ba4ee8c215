//! Leadership: leader step-down, early elections and leadership transfer.

pub(super) mod check_quorum;
pub(super) mod disk_stall;
pub(super) mod early_election;
pub(super) mod transfer;
