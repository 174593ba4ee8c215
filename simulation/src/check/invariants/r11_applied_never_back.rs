//! R11: a node's applied, flushed and purged indexes never decrease while it runs.
//!
//! Raft paper, figure 2: the last applied index "increases monotonically".

use cairn_node::internals::GroupStatus;

use super::{Checked, check_monotonic};

pub(super) fn check_status(node: u64, before: &GroupStatus, status: &GroupStatus) -> Checked {
    let of = (node, status.shard);
    check_monotonic("R11", of, "applied", before.applied, status.applied)?;
    check_monotonic("R11", of, "flushed", before.flushed, status.flushed)?;
    check_monotonic("R11", of, "purged", before.purged, status.purged)
}
