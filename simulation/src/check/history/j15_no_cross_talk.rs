//! J15: journals are isolated, even if their ids are prefixes of each other, contain NUL or look alike.
//!
//! Persistence ids are compared byte by byte and never normalized. The workload regenerates every payload that it reads from the
//! stamp and the persistence id, and records a mismatch as `Outcome::Wrong`.

use crate::check::index::Evidence;
use crate::history::Outcome;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (id, operation) in evidence.operations.iter().enumerate() {
        if let Outcome::Wrong(what) = &operation.outcome {
            return Err(format!("operation {id} on {:?}: {what}", operation.persistence_id));
        }
    }
    Ok(())
}
