//! R10: a node's commit index never decreases, even across restarts.
//!
//! Raft paper, figure 2: the commit index "increases monotonically". Each node persists its commit index, and applies up to it at
//! startup without a leader.

use cairn_machine::ShardId;
use cairn_node::GroupStatus;

use super::past::Past;
use super::{Checked, Known, check_monotonic};

pub(super) fn check_status(node: u64, past: &Past, status: &GroupStatus) -> Checked {
    check_monotonic("R10", (node, status.shard), "committed", past.committed, status.committed)
}

/// Checks a commit index that became durable.
pub(super) fn durable(known: &Known, node: u64, shard: ShardId, committed: u64) -> Checked {
    let before = known.durable.get(&(node, shard)).and_then(|durable| durable.committed);
    check_monotonic("R10", (node, shard), "committed on disk", before, Some(committed))
}
