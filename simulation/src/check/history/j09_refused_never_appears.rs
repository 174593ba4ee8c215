//! J9: a write that was rejected, or reported as not applied, never appears.
//!
//! A rejection guarantees that the event is not stored and never will be.

use crate::check::index::{Evidence, by_stamp};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        let attempts = by_stamp(journal);
        for (number, (operation, event)) in &journal.known {
            let Some(attempts) = attempts.get(&event.stamp) else { continue };
            // Another operation may have sent the same write successfully.
            if attempts.iter().any(|attempt| attempt.may_be_stored()) {
                continue;
            }
            let returned: Vec<_> = attempts.iter().map(|attempt| (attempt.operation, attempt.result)).collect();
            return Err(format!(
                "{persistence_id:?}: operation {operation} read event {number} ({}), but every attempt to write it was \
             rejected: {returned:?}",
                event.stamp
            ));
        }
    }
    Ok(())
}
