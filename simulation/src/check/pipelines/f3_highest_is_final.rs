//! F3: a linearizable read of the highest sequence number is final for the writes that precede it on its pipeline.
//!
//! Each such write is either included in the result or never stored, whether or not it had a response when the read was sent.

use super::Journal;
use crate::history::{Outcome, Response};

pub(super) fn check(journal: &Journal<'_>) -> Result<(), String> {
    // The last write so far that is ever stored, and its sequence number.
    let mut stored = None;
    for (id, operation) in &journal.sent {
        if let Some(logged) = journal.occurrences(operation).iter().find(|logged| logged.is_stored) {
            stored = Some((id, logged.number));
        }
        if let (Outcome::Ok(Response::Highest { highest, .. }), Some((write, number))) = (&operation.outcome, stored)
            && *highest < number
        {
            return Err(format!(
                "operation {id} read {highest} as the highest sequence number, but operation {write}, which precedes it on the \
                 pipeline, stored {number}"
            ));
        }
    }
    Ok(())
}
