//! R7: purged <= checkpoint <= applied <= committed <= last, and purged <= flushed <= applied; and nothing is flushed that is not durable in
//! the own log.
//!
//! Raft, section 7: a checkpoint covers committed entries, and what has left the log is in tables that survive. A node tells these at
//! slightly different moments, each rising: the lesser of a pair that is held to it at every moment is the one that may be told too late.
//! It may tell an installed checkpoint too early and the committed index too late, so the whole order is asked for when nothing moves any
//! more.

use cairn_machine::ShardId;
use cairn_node::GroupStatus;
use cairn_storage::log::inspect::Content;

use super::{Checked, Known, broken, named};

pub(super) fn look(node: u64, status: &GroupStatus) -> Checked {
    let pairs = [
        ("purged", status.purged, "flushed", status.flushed),
        ("flushed", status.flushed, "applied", status.applied),
        ("purged", status.purged, "checkpoint", status.checkpoint),
        ("applied", status.applied, "last", status.last),
        ("committed", status.committed, "last", status.last),
    ];
    for (lesser, less, greater, great) in pairs {
        if less > great {
            return broken("R7", format!("node {node}, {}: {lesser} {less:?} is beyond {greater} {great:?}", status.shard));
        }
    }
    Ok(())
}

/// What a node has flushed since it was looked at is durable in its log, or a power cut would leave tables that are ahead of it. Of a disk
/// that was changed under its node nobody knows all that it holds.
pub(super) fn look_at_flush(known: &Known, node: u64, before: &GroupStatus, status: &GroupStatus) -> Checked {
    let shard = status.shard;
    let Some(flushed) = status.flushed.filter(|_| before.flushed < status.flushed) else { return Ok(()) };
    if known.forgotten.contains_key(&node) || known.keeps(node, shard, flushed, |durable| durable.has(flushed)) {
        return Ok(());
    }
    broken("R7", format!("node {node} has flushed {shard} to {flushed}, which is not durable in its log"))
}

/// Whether the whole order is there, as it must be at last where nothing moves.
pub(crate) fn are_indexes_in_order(status: &GroupStatus) -> bool {
    [status.purged, status.checkpoint, status.applied, status.committed, status.last].is_sorted()
}

/// Entries have left a log: somebody has applied them.
pub(super) fn durable(known: &Known, node: u64, shard: ShardId, content: &Content) -> Checked {
    match content {
        Content::Purged { up_to } if known.applied_to.get(&shard).is_none_or(|reached| *reached < up_to.index) => {
            broken("R7", format!("node {node} purged the log of {shard} to {}, which nobody has applied", named(*up_to)))
        }
        _ => Ok(()),
    }
}
