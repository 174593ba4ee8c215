//! J4: an acknowledgement carries the previous highest sequence number, so that a loss between two acknowledgements is
//! detectable.
//!
//! An acknowledged write is visible to all later operations, in the order sent. No event lies between the returned number and the
//! write's first event. The number equals the one that the request expected, if any. It is 0 or the end of an atomic write, never
//! a number in a gap. J9 checks that rejected writes are not stored.

use std::collections::BTreeSet;

use crate::check::index::{Attempt, Evidence, WriteResult};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let stored = journal.stored();
        let ends: BTreeSet<u64> = journal.attempts.iter().map(Attempt::last).collect();
        for attempt in &journal.attempts {
            let WriteResult::Stored { previous, .. } = attempt.result else { continue };
            if let Some(after) = attempt.after.filter(|after| *after != previous) {
                return Err(format!(
                    "{persistence_id:?}: operation {} expected highest sequence number {after}, but event {} was stored \
                     after {previous}",
                    attempt.operation,
                    attempt.first()
                ));
            }
            if previous >= attempt.first() {
                return Err(format!(
                    "{persistence_id:?}: operation {} stored event {} when the highest sequence number was {previous}",
                    attempt.operation,
                    attempt.first()
                ));
            }
            if previous > 0 && !ends.contains(&previous) {
                return Err(format!(
                    "{persistence_id:?}: the response to operation {} says that event {} follows {previous}, but no write \
                     ends there",
                    attempt.operation,
                    attempt.first()
                ));
            }
            if let Some(between) = stored.range(previous + 1..attempt.first()).next() {
                return Err(format!(
                    "{persistence_id:?}: the response to operation {} says that event {} follows {previous}, but event \
                     {between} exists",
                    attempt.operation,
                    attempt.first()
                ));
            }
        }
    }
    Ok(())
}
