//! Durable state: a value that is stored whole at each change, without its history (contract section 4.4).
//!
//! An actor has one by [`DurableBehavior`]; [`DurableStates`] reads and changes one without an actor; [`changes`] reads those of a query.
//! The [book](crate::book::durable_state) has an example of each.
//!
//! The cluster knows nothing of this: a state is a journal whose events are its revisions (decision 47).
//!
//! Invariants
//! - A revision is the sequence number of its event. A deletion is a revision as any other, so that none is used twice.
//! - A revision is removed only after a later one is stored. What a failure has left goes with the next one.
//! - A journal whose last event is no revision, or is deleted, is not read as a state, and neither gains nor loses an event. An actor finds
//!   that out after it has claimed it.

mod behavior;
mod format;
mod store;

use std::fmt;

use cairn_client::SequenceNumber;
use serde::{Deserialize, Serialize};

pub use behavior::{Durable, DurableBehavior};
pub use format::{StateFormat, changes};
pub use store::{DurableStates, Revised, StateError};

/// How often a state was stored or deleted; 0 = never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl Revision {
    /// That of the next change.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl From<SequenceNumber> for Revision {
    fn from(number: SequenceNumber) -> Self {
        Self(number.0)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// What a revision made of a state.
///
/// Akka: `DurableStateChange`
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<S> {
    /// It has this value. Akka: `UpdatedDurableState`
    Updated(S),
    /// It has none. Akka: `DeletedDurableState`
    Deleted,
}

impl<S> Change<S> {
    /// The value after it.
    pub fn into_value(self) -> Option<S> {
        match self {
            Self::Updated(value) => Some(value),
            Self::Deleted => None,
        }
    }
}
