//! R12: after a restart, a node has applied at least what it had flushed or purged.
//!
//! Raft paper, section 7: a checkpoint replaces the entries that it covers, and purged entries cannot be reapplied.

use cairn_node::GroupStatus;

use super::past::Past;
use super::{Checked, Known, check_monotonic};

pub(super) fn check_status(known: &Known, node: u64, past: &Past, status: &GroupStatus) -> Checked {
    let of = (node, status.shard);
    if let Some((_, last)) = known.last.get(&of) {
        check_monotonic("R12", of, "the flushed index, across a restart,", last.flushed, status.flushed)?;
    }
    check_monotonic(
        "R12",
        of,
        "the applied index after a restart, compared with the purged index before it,",
        past.purged,
        status.applied,
    )
}
