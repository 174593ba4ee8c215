//! J2: all or none of an atomic write is visible, to any replay, on any node, after any restart.
//!
//! A deletion or a replay's bounds may split an atomic write. The remaining part must be complete.

use crate::check::index::{Attempt, Evidence, by_stamp};
use crate::history::ReadEvent;

/// Checks that no stored atomic write begins in the middle of one that was sent.
pub(super) fn check_not_split(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let attempts = by_stamp(journal);
        for (operation, event) in journal.known.values() {
            let Some(sent) = attempts.get(&event.stamp).and_then(|attempts| attempts.first()) else { continue };
            if sent.events.iter().skip(1).any(|(number, _)| *number == event.write_first) {
                let first = sent.first();
                return Err(format!(
                    "{persistence_id:?}: operation {operation} read {event:?}, but its atomic write begins at {first}"
                ));
            }
        }
    }
    Ok(())
}

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let attempts = by_stamp(journal);
        // J3 checks that all other reads return the same event.
        for (operation, event) in journal.known.values() {
            is_as_written(event, attempts.get(&event.stamp).map_or(&[], Vec::as_slice))
                .map_err(|what| format!("{persistence_id:?}: operation {operation} read {event:?}, {what}"))?;
        }
        for replay in &journal.replays {
            let Some(covers_to) = replay.covers_to() else { continue };
            for event in replay.events {
                let Some(attempt) = attempts.get(&event.stamp).and_then(|attempts| attempts.first()) else { continue };
                // Deletions remove prefixes, so the events after a visible event must be visible.
                let missing = attempt
                    .events
                    .iter()
                    .find(|(number, _)| *number > event.number && *number <= covers_to && !replay.shows(*number));
                if let Some((number, _)) = missing {
                    return Err(format!(
                        "{persistence_id:?}: replay {} returned event {} of an atomic write but not its later event \
                         {number}",
                        replay.operation, event.number
                    ));
                }
                // So must the events before it, unless they may have been deleted.
                let missing = attempt.events.iter().find(|(number, _)| {
                    let is_gone = journal.may_be_deleted(*number, replay.ended, replay.include_deleted);
                    *number < event.number && *number >= replay.from && !is_gone && !replay.shows(*number)
                });
                if let Some((number, _)) = missing {
                    return Err(format!(
                        "{persistence_id:?}: replay {} returned event {} of an atomic write but not its earlier event \
                         {number}",
                        replay.operation, event.number
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Checks that an event names the atomic write and writer that it was sent with. All `attempts` belong to one write.
fn is_as_written(event: &ReadEvent, attempts: &[&Attempt<'_>]) -> Result<(), String> {
    match attempts.first() {
        None => Err("which was never written".to_owned()),
        Some(sent) if (event.write_first, event.writer.as_str()) == (sent.first(), sent.writer) => Ok(()),
        Some(sent) => Err(format!("but {:?} wrote it in the atomic write at {}", sent.writer, sent.first())),
    }
}
