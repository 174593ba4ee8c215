//! J12: once a write is acknowledged at a sequence number, another write with an unknown outcome never appears there.
//!
//! This covers a write that times out and arrives after its successor has started. Every reader sees the acknowledged event.

use crate::check::index::{Evidence, WriteResult};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        for attempt in &journal.attempts {
            let WriteResult::Stored { position, timestamp, .. } = attempt.result else { continue };
            for (offset, (number, stamp)) in attempt.events.iter().enumerate() {
                let Some((operation, event)) = journal.known.get(number) else { continue };
                let is_same = event.stamp == *stamp && event.position == position + offset as u64 && event.timestamp == timestamp;
                if !is_same {
                    return Err(format!(
                        "{persistence_id:?}: {stamp} was acknowledged to operation {} at {number} as {:?}, but operation \
                         {operation} read {event:?} there",
                        attempt.operation, attempt.result
                    ));
                }
            }
        }
    }
    Ok(())
}
