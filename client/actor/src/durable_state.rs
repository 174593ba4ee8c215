//! Durable state: a value that is stored in full on every change, without history.
//!
//! Implement [`DurableBehavior`] for an actor with a durable state, use [`DurableStates`] to read and update states without an
//! actor, and use [`changes`] to query their changes. The [book](crate::book::durable_state) has an example of each.
//!
//! The cluster has no special support for this: a state is a journal whose events are its revisions.
//!
//! # Guarantees
//!
//! - A revision number is the sequence number of its event. A deletion is also a revision, so no number is reused.
//! - A revision is removed only after a later one is stored. Revisions left behind by a failure are removed with the next change.
//! - An erased state, whose events are all permanently deleted and which has no snapshot, is like a deleted one: it has no value,
//!   and the next change continues its revisions.
//! - Any other journal whose last event is not a revision, or has been deleted, is never read as a state, and no events are added
//!   to it or removed. An actor detects this only after it has claimed the journal.

mod behavior;
mod format;
mod store;

use std::fmt;

use cairn_client::SequenceNumber;
use serde::{Deserialize, Serialize};

pub use behavior::{Durable, DurableBehavior};
pub use format::{StateFormat, changes};
pub use store::{DurableStates, Revised, StateError};

/// The number of times that a state has been stored or deleted. 0 means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl Revision {
    /// Returns the revision of the next change.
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

/// A change to a durable state.
///
/// Akka: `DurableStateChange`
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<S> {
    /// The state was set to this value. Akka: `UpdatedDurableState`
    Updated(S),
    /// The state was deleted. Akka: `DeletedDurableState`
    Deleted,
}

impl<S> Change<S> {
    /// Returns the value after the change, or `None` for a deletion.
    pub fn into_value(self) -> Option<S> {
        match self {
            Self::Updated(value) => Some(value),
            Self::Deleted => None,
        }
    }
}
