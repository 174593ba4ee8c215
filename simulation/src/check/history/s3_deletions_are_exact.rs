//! S3: a snapshot that an acknowledged deletion covers is never found again. Timestamp 0 matches any timestamp.
//!
//! A deletion covers the saves that were acknowledged or found before it started. S1 checks that nothing else is deleted.

use crate::check::index::Evidence;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let snapshots = &journal.snapshots;
        for load in &snapshots.loads {
            let Some(found) = load.found else { continue };
            let Some(save) = snapshots.saves.iter().find(|save| save.stamp == found.stamp) else {
                continue;
            };
            let over = snapshots.removals.iter().find(|removal| {
                let is_between =
                    save.is_done_by(removal.began) && removal.is_done && removal.ended.is_some_and(|ended| ended < load.began);
                is_between && removal.bounds.admit(found.number, found.timestamp)
            });
            if let Some(removal) = over {
                return Err(format!(
                    "{persistence_id:?}: load {} found {save:?}, which operation {} deleted ({removal:?})",
                    load.operation, removal.operation
                ));
            }
        }
    }
    Ok(())
}
