//! R8: a node's term never goes back, in a life or after a restart.
//!
//! Raft, section 5.1: the current term "increases monotonically", and is persistent.

use cairn_node::GroupStatus;

use super::past::Past;
use super::{Checked, ballot_of, rises};

pub(super) fn look(node: u64, past: &Past, status: &GroupStatus) -> Checked {
    rises("R8", (node, status.shard), "the term", past.ballot.term, ballot_of(status).term)
}
