//! R8: a node's term never decreases, even across restarts.
//!
//! Raft paper, section 5.1: the current term "increases monotonically" and is persistent.

use cairn_node::internals::GroupStatus;

use super::progress::Progress;
use super::{Checked, ballot_of, check_monotonic};

pub(super) fn check_status(node: u64, progress: &Progress, status: &GroupStatus) -> Checked {
    check_monotonic("R8", (node, status.shard), "the term", progress.ballot.term, ballot_of(status).term)
}
