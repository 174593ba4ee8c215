//! R10: what a node takes for committed never goes back, in a life or after a restart.
//!
//! Raft, figure 2: the commit index "increases monotonically". Each node writes down how far it knows its log to be committed, and applies
//! it at a start without a leader.

use cairn_machine::ShardId;
use cairn_node::GroupStatus;

use super::past::Past;
use super::{Checked, Known, rises};

pub(super) fn look(node: u64, past: &Past, status: &GroupStatus) -> Checked {
    rises("R10", (node, status.shard), "committed", past.committed, status.committed)
}

/// How far the log is committed became durable.
pub(super) fn durable(known: &Known, node: u64, shard: ShardId, committed: u64) -> Checked {
    let before = known.durable.get(&(node, shard)).and_then(|durable| durable.committed);
    rises("R10", (node, shard), "committed on disk", before, Some(committed))
}
