//! R14: at the same applied entry, all nodes have the same state hash.
//!
//! Raft paper, section 2: replicated state machines "compute identical copies of the same state". The hash is a chain over
//! decisions, not over stored data, because each node garbage-collects deleted events on its own schedule.

use cairn_node::internals::GroupStatus;

use super::applied::Applied;
use super::{Checked, Observed, named, violation};

pub(super) fn applied(first: &Applied, now: &Applied) -> Checked {
    if first.state_hash == now.state_hash {
        return Ok(());
    }
    let (shard, one, other) = (now.shard, first.node, now.node);
    violation("R14", format!("{shard}: nodes {one} and {other} have different state hashes at entry {}", named(now.entry)))
}

/// Checks the hash that a node reports, which also covers nodes that installed a checkpoint.
pub(super) fn check_status(observed: &Observed, node: u64, status: &GroupStatus) -> Checked {
    let Some((index, state_hash)) = status.state_hash else { return Ok(()) };
    match observed.applied.get(&(status.shard, index)) {
        Some(first) if first.state_hash != state_hash => {
            let (one, shard) = (first.node, status.shard);
            violation("R14", format!("{shard}: nodes {one} and {node} report different state hashes at entry {index}"))
        }
        _ => Ok(()),
    }
}
