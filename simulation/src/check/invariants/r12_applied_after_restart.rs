//! R12: after a restart a node has applied at least what it had flushed, and what had left its log.
//!
//! Raft, section 7: a checkpoint replaces the entries that it covers, and what is not in the log any more cannot be applied again.

use cairn_node::GroupStatus;

use super::past::Past;
use super::{Checked, Known, rises};

pub(super) fn look(known: &Known, node: u64, past: &Past, status: &GroupStatus) -> Checked {
    let of = (node, status.shard);
    if let Some((_, last)) = known.last.get(&of) {
        rises("R12", of, "flushed, over a restart,", last.flushed, status.flushed)?;
    }
    rises("R12", of, "what had left the log, and is applied after a restart,", past.purged, status.applied)
}
