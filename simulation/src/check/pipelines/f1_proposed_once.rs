//! F1: a command that was sent once is in the log at most once. It is there if the state machine responded to it, and is not if
//! it was reported as not applied.
//!
//! Only the client knows whether a command is safe to repeat, so a relay never resends.

use super::Journal;
use crate::history::{Call, Outcome};

pub(super) fn check(journal: &Journal<'_>) -> Result<(), String> {
    for (id, operation) in journal.sent.iter().filter(|(_, operation)| matches!(operation.call, Call::Write { .. })) {
        let allowed = match operation.outcome {
            Outcome::Ok(_) => 1..=1,
            Outcome::NotApplied(_) => 0..=0,
            Outcome::Pending | Outcome::Unknown(_) | Outcome::Wrong(_) => 0..=1,
        };
        let entries: Vec<u64> = journal.occurrences(operation).iter().map(|logged| logged.index).collect();
        if !allowed.contains(&entries.len()) {
            return Err(format!(
                "operation {id} was sent once and ended as {:?}, but is in entries {entries:?}",
                operation.outcome
            ));
        }
    }
    Ok(())
}
