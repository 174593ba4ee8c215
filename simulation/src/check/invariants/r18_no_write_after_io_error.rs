//! R18: after a WAL write or fsync fails, the node writes nothing more to the WAL until it restarts.
//!
//! Rebello et al., "Can applications recover from fsync failures?": a successful fsync after a failed one says nothing about
//! earlier writes. A node that does not write cannot acknowledge entries (R13) or vote (R1).

use cairn_storage::log::inspect::Frame;

use super::{Checked, violation};

pub(super) fn written(node: u64, has_failed: bool, frame: &Frame) -> Checked {
    if has_failed && !frame.records.is_empty() {
        let (batch, segment) = (frame.batch, frame.segment);
        return violation("R18", format!("node {node} wrote batch {batch} to segment {segment} after a WAL I/O error"));
    }
    Ok(())
}
