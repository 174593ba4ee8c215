//! R14: at the same applied entry all nodes have the same hash over everything that was decided.
//!
//! Raft, section 2: replicated state machines "compute identical copies of the same state". What is compared is a chain over decisions
//! and not over what is stored: removed events leave each node in their own time.

use cairn_node::GroupStatus;

use super::applied::Applied;
use super::{Checked, Known, broken, named};

pub(super) fn applied(first: &Applied, now: &Applied) -> Checked {
    if first.state_hash == now.state_hash {
        return Ok(());
    }
    let (shard, one, other) = (now.shard, first.node, now.node);
    broken("R14", format!("{shard}: nodes {one} and {other} decided differently up to entry {}", named(now.entry)))
}

/// The same for nodes that an installed checkpoint brought there: what they say their hash is.
pub(super) fn look(known: &Known, node: u64, status: &GroupStatus) -> Checked {
    let Some((index, state_hash)) = status.state_hash else { return Ok(()) };
    match known.applied.get(&(status.shard, index)) {
        Some(first) if first.state_hash != state_hash => {
            let (one, shard) = (first.node, status.shard);
            broken("R14", format!("{shard}: nodes {one} and {node} have decided differently up to entry {index}"))
        }
        _ => Ok(()),
    }
}
