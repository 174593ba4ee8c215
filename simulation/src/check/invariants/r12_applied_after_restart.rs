//! R12: after a restart, a node has applied at least what it had flushed or purged.
//!
//! Raft paper, section 7: a checkpoint replaces the entries that it covers, and purged entries cannot be reapplied.

use cairn_node::internals::GroupStatus;

use super::progress::Progress;
use super::{Checked, Observed, check_monotonic};

pub(super) fn check_status(observed: &Observed, node: u64, progress: &Progress, status: &GroupStatus) -> Checked {
    let of = (node, status.shard);
    if let Some((_, last)) = observed.last.get(&of) {
        check_monotonic("R12", of, "the flushed index, across a restart,", last.flushed, status.flushed)?;
    }
    check_monotonic(
        "R12",
        of,
        "the applied index after a restart, compared with the purged index before it,",
        progress.purged,
        status.applied,
    )
}
