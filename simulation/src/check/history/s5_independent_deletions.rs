//! S5: deleting events never deletes snapshots, and deleting snapshots never deletes events.
//!
//! Anything read before a deletion of the other kind started must be visible to the first read after it ends. J1 and S1 also
//! detect such a loss, but this check names the deletion.

use crate::check::index::{Evidence, Journal};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        snapshots_stay(journal)
            .and_then(|()| events_stay(evidence, journal))
            .map_err(|what| format!("{persistence_id:?}: {what}"))?;
    }
    Ok(())
}

fn snapshots_stay(journal: &Journal<'_>) -> Result<(), String> {
    let snapshots = &journal.snapshots;
    for deletion in journal.deletions.iter().filter(|deletion| deletion.returned.is_some()) {
        let later_reads = snapshots.loads.iter().filter(|load| Some(load.began) > deletion.ended);
        let Some(load) = later_reads.min_by_key(|load| load.began) else { continue };
        let before = snapshots.loads.iter().filter(|before| before.ended < deletion.began);
        let lost = before.filter_map(|before| before.found).find(|found| {
            let is_missing = load.found.is_none_or(|there| there.number < found.number);
            let mut saves = snapshots.saves.iter().filter(|save| save.stamp == found.stamp);
            is_missing && load.bounds.admit(found.number, found.timestamp) && !saves.any(|save| snapshots.may_miss(load, save))
        });
        if let Some(found) = lost {
            return Err(format!(
                "load {} did not find {found:?} after operation {} deleted events up to {}",
                load.operation, deletion.operation, deletion.to
            ));
        }
    }
    Ok(())
}

fn events_stay(evidence: &Evidence<'_>, journal: &Journal<'_>) -> Result<(), String> {
    for removal in journal.snapshots.removals.iter().filter(|removal| removal.is_done) {
        let later_reads = journal.replays.iter().filter(|replay| replay.is_strong && Some(replay.began) > removal.ended);
        let Some(replay) = later_reads.min_by_key(|replay| replay.began) else { continue };
        let lost = journal.known.iter().find(|(number, (reader, _))| {
            let is_covered = replay.covers_to().is_some_and(|to| (replay.from..=to).contains(*number));
            is_covered
                && evidence.operations[*reader].ended < Some(removal.began)
                && replay.events.binary_search_by_key(*number, |event| event.number).is_err()
                && !journal.may_be_deleted(**number, replay.ended, replay.include_deleted)
        });
        if let Some((number, _)) = lost {
            return Err(format!(
                "replay {} omitted event {number} after operation {} deleted snapshots",
                replay.operation, removal.operation
            ));
        }
    }
    Ok(())
}
