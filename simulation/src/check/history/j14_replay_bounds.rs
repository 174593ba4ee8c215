//! J14: a replay returns nothing outside its bounds and no more events than its limit. It reports the true highest sequence
//! number regardless of its bounds.
//!
//! J5 and J6 check the reported number.

use crate::check::index::Evidence;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        for replay in &journal.replays {
            let outside = replay.events.iter().find(|event| event.number < replay.from || event.number > replay.to);
            if let Some(event) = outside {
                return Err(format!(
                    "{persistence_id:?}: replay {} returned event {} outside its bounds",
                    replay.operation, event.number
                ));
            }
            if replay.events.len() as u64 > replay.max {
                return Err(format!(
                    "{persistence_id:?}: replay {} returned {} events, but its limit was {}",
                    replay.operation,
                    replay.events.len(),
                    replay.max
                ));
            }
            if !replay.include_deleted && replay.events.iter().any(|event| event.deleted) {
                return Err(format!(
                    "{persistence_id:?}: replay {} returned deleted events that were not requested",
                    replay.operation
                ));
            }
        }
    }
    Ok(())
}
