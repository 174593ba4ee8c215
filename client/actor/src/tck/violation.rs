//! Violations of the store requirements, and assertion helpers.

use std::fmt::Debug;

use cairn_client::Error;

/// A failed check, with a description of what was observed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Violation {
    message: String,
}

/// The result of a case.
pub type Verdict = Result<(), Violation>;

impl Violation {
    /// Creates a violation with a description of what was observed.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }
}

impl From<Error> for Violation {
    fn from(error: Error) -> Self {
        Self::new(format!("the store failed: {error}"))
    }
}

/// Checks that `found` equals `expected`.
pub(super) fn same<T: PartialEq + Debug>(what: &str, found: &T, expected: &T) -> Verdict {
    if found == expected {
        return Ok(());
    }
    Err(Violation::new(format!("{what}: found {found:?}, expected {expected:?}")))
}

/// Checks a condition.
pub(super) fn holds(condition: bool, otherwise: impl FnOnce() -> String) -> Verdict {
    if condition { Ok(()) } else { Err(Violation::new(otherwise())) }
}
