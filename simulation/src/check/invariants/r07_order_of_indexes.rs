//! R7: `purged <= checkpoint <= applied <= committed <= last` and `purged <= flushed <= applied`. Nothing is flushed before it is
//! durable in the node's own log.
//!
//! Raft paper, section 7: a checkpoint covers committed entries, and purged entries are in a durable state store. A node
//! publishes these indexes at slightly different times. Each sample therefore checks only the pairs in which the lower index is
//! the one that can lag. An installed checkpoint may be published early and the committed index late, so the full order is
//! checked only once the cluster is idle.

use cairn_machine::ShardId;
use cairn_node::internals::GroupStatus;
use cairn_storage::log::inspect::Content;

use super::{Checked, Observed, named, violation};

pub(super) fn check_status(node: u64, status: &GroupStatus) -> Checked {
    let pairs = [
        ("purged", status.purged, "flushed", status.flushed),
        ("flushed", status.flushed, "applied", status.applied),
        ("purged", status.purged, "checkpoint", status.checkpoint),
        ("applied", status.applied, "last", status.last),
        ("committed", status.committed, "last", status.last),
    ];
    for (lesser, less, greater, great) in pairs {
        if less > great {
            return violation("R7", format!("node {node}, {}: {lesser} {less:?} exceeds {greater} {great:?}", status.shard));
        }
    }
    Ok(())
}

/// Newly flushed entries must be durable in the node's log, or a power failure would leave the state store ahead of the log.
/// Skipped after a disk replacement, when the log's contents are unknown.
pub(super) fn check_flush(observed: &Observed, node: u64, before: &GroupStatus, status: &GroupStatus) -> Checked {
    let shard = status.shard;
    let Some(flushed) = status.flushed.filter(|_| before.flushed < status.flushed) else { return Ok(()) };
    if observed.forgotten.contains_key(&node) || observed.keeps(node, shard, flushed, |durable| durable.has(flushed)) {
        return Ok(());
    }
    violation("R7", format!("node {node} has flushed {shard} to {flushed}, which is not durable in its log"))
}

/// Whether the full order holds, as it eventually must in an idle cluster.
pub(crate) fn are_indexes_in_order(status: &GroupStatus) -> bool {
    [status.purged, status.checkpoint, status.applied, status.committed, status.last].is_sorted()
}

/// Purged entries must have been applied on some node.
pub(super) fn durable(observed: &Observed, node: u64, shard: ShardId, content: &Content) -> Checked {
    match content {
        Content::Purged { up_to } if observed.applied_to.get(&shard).is_none_or(|reached| *reached < up_to.index) => {
            violation("R7", format!("node {node} purged the log of {shard} up to {}, which no node has applied", named(*up_to)))
        }
        _ => Ok(()),
    }
}
