//! J2: all or none of an atomic write is visible, to any replay, on any node, after any restart.
//!
//! Contract 1.4, rule 1. A deletion may end within an atomic write, and so may the bounds of a replay; what is left is all there.

use crate::check::index::{Attempt, Evidence, by_stamp};
use crate::history::ReadEvent;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let attempts = by_stamp(journal);
        // That every other read shows the same is J3.
        for (operation, event) in journal.known.values() {
            is_as_written(event, attempts.get(&event.stamp).map_or(&[], Vec::as_slice))
                .map_err(|what| format!("{persistence_id:?}: operation {operation} read {event:?}, {what}"))?;
        }
        for replay in &journal.replays {
            let Some(covers_to) = replay.covers_to() else { continue };
            for event in replay.events {
                let Some(attempt) = attempts.get(&event.stamp).and_then(|attempts| attempts.first()) else { continue };
                // Deletions take prefixes: what follows an event that is there is there too.
                let missing = attempt
                    .events
                    .iter()
                    .find(|(number, _)| *number > event.number && *number <= covers_to && !replay.shows(*number));
                if let Some((number, _)) = missing {
                    return Err(format!(
                        "{persistence_id:?}: replay {} shows event {} of an atomic write and not event {number} of it",
                        replay.operation, event.number
                    ));
                }
                // And what precedes it, unless a deletion may have taken it.
                let missing = attempt.events.iter().find(|(number, _)| {
                    let is_gone = journal.may_be_deleted(*number, replay.ended, replay.include_deleted);
                    *number < event.number && *number >= replay.from && !is_gone && !replay.shows(*number)
                });
                if let Some((number, _)) = missing {
                    return Err(format!(
                        "{persistence_id:?}: replay {} shows event {} of an atomic write and not event {number} before it",
                        replay.operation, event.number
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Whether an event names the atomic write and the writer that it was sent with; all `attempts` are of one write.
fn is_as_written(event: &ReadEvent, attempts: &[&Attempt<'_>]) -> Result<(), String> {
    match attempts.first() {
        None => Err("which nobody wrote".to_owned()),
        Some(sent) if (event.write_first, event.writer.as_str()) == (sent.first(), sent.writer) => Ok(()),
        Some(sent) => Err(format!("but {:?} wrote it in the atomic write at {}", sent.writer, sent.first())),
    }
}
