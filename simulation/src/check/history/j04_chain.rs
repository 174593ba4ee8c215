//! J4: an acknowledged atomic write is told the highest number before it, so that loss between two acknowledgements shows.
//!
//! Contract 1.4, rules 3 and 5: what is acknowledged is seen by all that comes later, and in the order in which it was sent. No event lies
//! between what it was told and its first one, and what it was told is what its request expected, if it did. It is 0, or where an atomic
//! write ends, and so no number in a gap; that a refused one is not stored is J9.

use std::collections::BTreeSet;

use crate::check::index::{Attempt, Evidence, Fate};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let stored = journal.stored();
        let ends: BTreeSet<u64> = journal.attempts.iter().map(Attempt::last).collect();
        for attempt in &journal.attempts {
            let Fate::Stored { previous, .. } = attempt.fate else { continue };
            if let Some(after) = attempt.after.filter(|after| *after != previous) {
                return Err(format!(
                    "{persistence_id:?}: operation {} expected the highest number {after}, and event {} was stored after {previous}",
                    attempt.operation,
                    attempt.first()
                ));
            }
            if previous >= attempt.first() {
                return Err(format!(
                    "{persistence_id:?}: operation {} stored event {} when the highest number was {previous}",
                    attempt.operation,
                    attempt.first()
                ));
            }
            if previous > 0 && !ends.contains(&previous) {
                return Err(format!(
                    "{persistence_id:?}: operation {} was told that event {} follows {previous}, where no write ends",
                    attempt.operation,
                    attempt.first()
                ));
            }
            if let Some(between) = stored.range(previous + 1..attempt.first()).next() {
                return Err(format!(
                    "{persistence_id:?}: operation {} was told that event {} follows {previous}, but event {between} is there",
                    attempt.operation,
                    attempt.first()
                ));
            }
        }
    }
    Ok(())
}
