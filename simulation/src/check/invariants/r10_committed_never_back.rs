//! R10: a node's commit index never decreases, even across restarts.
//!
//! Raft paper, figure 2: the commit index "increases monotonically". Each node persists its commit index, and applies up to it at
//! startup without a leader.

use cairn_machine::ShardId;
use cairn_node::internals::GroupStatus;

use super::progress::Progress;
use super::{Checked, Observed, check_monotonic};

pub(super) fn check_status(node: u64, progress: &Progress, status: &GroupStatus) -> Checked {
    check_monotonic("R10", (node, status.shard), "committed", progress.committed, status.committed)
}

/// Checks a commit index that became durable.
pub(super) fn durable(observed: &Observed, node: u64, shard: ShardId, committed: u64) -> Checked {
    let before = observed.durable.get(&(node, shard)).and_then(|durable| durable.committed);
    check_monotonic("R10", (node, shard), "committed on disk", before, Some(committed))
}
