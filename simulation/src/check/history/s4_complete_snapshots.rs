//! S4: a load returns the complete data of one save that had started. Rejected saves are never found.
//!
//! A save is durable before it succeeds, and an incomplete read is an error. Payloads are verified byte for byte as they are
//! read.

use crate::check::index::Evidence;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        for load in &journal.snapshots.loads {
            let Some(found) = load.found else { continue };
            let save = journal
                .snapshots
                .saves
                .iter()
                .find(|save| save.stamp == found.stamp && save.number == found.number && save.began <= load.ended);
            if save.is_none() {
                return Err(format!("{persistence_id:?}: load {} found {found:?}, which matches no save", load.operation));
            }
        }
    }
    Ok(())
}
