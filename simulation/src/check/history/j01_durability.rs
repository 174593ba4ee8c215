//! J1: an acknowledged atomic write is returned by every later replay that covers it, unless a deletion covers it.
//!
//! A write succeeds only once its events are durable and visible to any later replay. Payloads are verified byte for byte as they
//! are read.

use crate::check::index::{Evidence, WriteResult};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        for replay in journal.replays.iter().filter(|replay| replay.is_strong) {
            let Some(covers_to) = replay.covers_to() else { continue };
            for attempt in &journal.attempts {
                let WriteResult::Stored { .. } = attempt.result else { continue };
                if attempt.ended.is_none_or(|ended| ended >= replay.began) {
                    continue;
                }
                for (number, stamp) in attempt.events {
                    let is_covered = (replay.from..=covers_to).contains(number);
                    let may_be_gone = journal.may_be_deleted(*number, replay.ended, replay.include_deleted);
                    if is_covered && !may_be_gone && !replay.shows(*number) {
                        return Err(format!(
                            "{persistence_id:?}: event {number} ({stamp}) was acknowledged to operation {} but is missing \
                             from replay {}",
                            attempt.operation, replay.operation
                        ));
                    }
                }
            }
        }
    }
    Ok(())
}
