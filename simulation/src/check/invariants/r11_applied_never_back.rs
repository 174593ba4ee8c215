//! R11: what a node has applied never goes back in a life, and neither does what of it is flushed, or has left the log.
//!
//! Raft, figure 2: the last applied index "increases monotonically".

use cairn_node::GroupStatus;

use super::{Checked, rises};

pub(super) fn look(node: u64, before: &GroupStatus, status: &GroupStatus) -> Checked {
    let of = (node, status.shard);
    rises("R11", of, "applied", before.applied, status.applied)?;
    rises("R11", of, "flushed", before.flushed, status.flushed)?;
    rises("R11", of, "purged", before.purged, status.purged)
}
