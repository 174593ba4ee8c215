//! Actor recovery: claim the journal, load the latest usable snapshot, and replay the events after it.
//!
//! # Guarantees
//!
//! - The claim comes first, so the replay includes everything that any earlier incarnation has stored or will ever store.
//! - Once an actor has held the journal, a restart claims it only from its own previous incarnation. If another writer has
//!   claimed it since, that writer keeps it and the actor stops.
//! - An event above the highest sequence number at the claim means that another incarnation is writing. It ends the recovery and
//!   stops the actor.
//! - An unusable snapshot never causes an incomplete state. Recovery replays from an older snapshot or from the first event
//!   instead. It fails if the first of those events, or the event at the snapshot's own number, is gone.
//! - If sequence numbers have no events and no snapshot covers them, the state is built from the remaining events and a warning
//!   is logged. An actor may delete events that its state does not need, and a foreign writer may skip numbers.
//! - If recovery bounds leave events out, the state is marked as partial for the rest of the incarnation.

use std::time::Duration;

use cairn_client::{Criteria, Error, PersistenceId, SequenceNumber};

use crate::format::FormatError;
use crate::snapshot_loader::{SearchFailure, Unusable};
use crate::store::{is_outage, is_superseded};

/// Selects the snapshot and events that an actor recovers at start. The default is the latest snapshot and all events after it.
///
/// Akka: `Recovery`, `Recovery.default`, `Recover`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// Selects the snapshot, or `None` to use no snapshot. If it is unreadable, recovery falls back to an older one, and finally
    /// to all events.
    /// Akka: `fromSnapshot`, `SnapshotSelectionCriteria`, `SnapshotSelectionCriteria.latest`, `snapshot-is-optional`,
    /// `withSnapshotSelectionCriteria`, `SnapshotSelectionCriteria.Latest`
    pub criteria: Option<Criteria>,
    /// The last sequence number to replay, inclusive. Akka: `toSequenceNr`
    pub to: SequenceNumber,
    /// The maximum number of stored events to replay, including those that a replay filter drops. Akka: `replayMax`
    pub max: u64,
}

impl Default for Recovery {
    fn default() -> Self {
        Self { criteria: Some(Criteria::LATEST), to: SequenceNumber::MAX, max: u64::MAX }
    }
}

impl From<SearchFailure> for RecoveryFailure {
    fn from(failure: SearchFailure) -> Self {
        match failure {
            SearchFailure::Store(error) => Self::Store(error),
            SearchFailure::TimedOut(idle) => Self::TimedOut(idle),
        }
    }
}

impl From<Unusable> for RecoveryFailure {
    /// The failure of a recovery that depends on this snapshot.
    fn from(unusable: Unusable) -> Self {
        match unusable {
            Unusable::Refused { number: snapshot, reason } => Self::SnapshotNeeded { snapshot, reason },
            Unusable::Corrupt { error, .. } => Self::Store(error),
        }
    }
}

impl Recovery {
    /// Recovers neither a snapshot nor events. The actor starts with the empty state, and persists above the journal's highest
    /// sequence number. A view instead [continues with the first event](crate::view::ViewKind::recovery).
    ///
    /// Akka: `Recovery.none`, `Recovery.disabled`
    #[must_use]
    pub fn none() -> Self {
        Self { criteria: None, to: SequenceNumber(0), max: 0 }
    }

    /// Ignores snapshots and replays all events.
    ///
    /// Akka: `SnapshotSelectionCriteria.None`, `SnapshotSelectionCriteria.none`
    #[must_use]
    pub fn without_snapshot() -> Self {
        Self { criteria: None, ..Self::default() }
    }

    pub(crate) fn replays(&self) -> bool {
        self.to.0 > 0 && self.max > 0
    }

    /// Whether the bounds may have excluded events of a journal with this highest number.
    pub(crate) fn may_exclude_events(&self, highest: SequenceNumber) -> bool {
        self.to < highest || self.max < highest.0
    }

    /// Whether the bounds exclude no snapshot.
    pub(crate) fn asks_for_newest_snapshot(&self) -> bool {
        self.criteria == Some(Criteria::LATEST) && self.to >= SequenceNumber::MAX
    }
}

/// The reason why a recovery failed.
///
/// Akka: `RecoveryFailure`, `RecoveryTimedOut`, the cause of `RecoveryFailed`, `AsyncReplayTimeoutException`
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryFailure {
    /// The store failed. This includes a corrupt snapshot that neither events nor older snapshots can replace.
    #[error(transparent)]
    Store(#[from] Error),
    /// The idle timeout elapsed while waiting for the claim and a usable snapshot, or for the next event.
    #[error("recovery made no progress for {0:?}")]
    TimedOut(Duration),
    /// A stored event could not be decoded.
    #[error("event {number}: {error}")]
    Format {
        /// The event's sequence number.
        number: SequenceNumber,
        /// The decoding error.
        error: FormatError,
    },
    /// [`Behavior::applied`](crate::Behavior::applied) returned an error for an event.
    #[error("event {number}: {reason}")]
    Refused {
        /// The event's sequence number.
        number: SequenceNumber,
        /// The error message.
        reason: String,
    },
    /// An event arrived out of order, or was stored after the claim.
    #[error("unexpected event {number} after {last}; the highest at the claim was {highest}")]
    Order {
        /// The event's sequence number.
        number: SequenceNumber,
        /// The previous sequence number.
        last: SequenceNumber,
        /// The journal's highest sequence number when it was claimed.
        highest: SequenceNumber,
    },
    /// A snapshot is unusable, and some of the events that it covers no longer exist.
    #[error("the snapshot at {snapshot} cannot be used, and events that it covers are gone: {reason}")]
    SnapshotNeeded {
        /// The snapshot's sequence number.
        snapshot: SequenceNumber,
        /// Why it cannot be used.
        reason: String,
    },
    /// The store's response contained no claim.
    #[error("the store returned no claim")]
    NoClaim,
    /// The same [`Setup`](crate::Setup) started the next incarnation before this one had claimed the journal.
    #[error("the next incarnation was started before this one had claimed the journal")]
    Replaced,
    /// A handler panicked.
    #[error("panicked: {0}")]
    Panicked(String),
}

impl RecoveryFailure {
    /// Logs the failure, as [`Behavior::recovery_failed`](crate::Behavior::recovery_failed) does by default. A store outage is
    /// logged at debug level, because the supervisor warns once per outage. Other failures are logged as errors.
    pub fn log(&self, persistence_id: &PersistenceId) {
        if self.is_outage() {
            tracing::debug!(?persistence_id, failure = %self, "recovery failed");
        } else {
            tracing::error!(?persistence_id, failure = %self, "recovery failed");
        }
    }

    /// Whether the store was unreachable, which says nothing about the actor itself.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Store(error) => is_outage(error),
            Self::TimedOut(_) => true,
            _ => false,
        }
    }

    /// Whether another incarnation owns the journal: it caused the claim to be refused, took the claim over, or has stored an
    /// event since.
    pub(crate) fn is_superseded(&self) -> bool {
        match self {
            Self::Store(error) => is_superseded(error),
            Self::Order { number, highest, .. } => number > highest,
            Self::Replaced => true,
            _ => false,
        }
    }
}
