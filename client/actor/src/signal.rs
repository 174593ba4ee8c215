//! Signals: the results of snapshot operations and deletions, delivered to the actor.
//!
//! A failure does not stop the actor, unless it shows that another incarnation has claimed the journal.

use cairn_client::{Criteria, Error, PersistenceId, SequenceNumber};

use crate::format::FormatError;
use crate::store::is_superseded;

/// The result of a snapshot operation or deletion, or a notification from the runtime. See
/// [`Behavior::on_signal`](crate::Behavior::on_signal).
///
/// Akka: `EventSourcedSignal`
#[derive(Debug)]
#[non_exhaustive]
pub enum Signal<S> {
    /// A snapshot was saved.
    ///
    /// Akka: `SaveSnapshotSuccess`, `SnapshotCompleted`
    SnapshotSaved {
        /// The sequence number of the last event that it covers.
        number: SequenceNumber,
        /// When it was saved, in milliseconds since the Unix epoch.
        timestamp: i64,
    },
    /// Saving a snapshot failed.
    ///
    /// Akka: `SaveSnapshotFailure`, `SnapshotFailed`
    SnapshotNotSaved {
        /// The sequence number of the last event that it would have covered.
        number: SequenceNumber,
        /// The cause.
        error: SnapshotError,
    },
    /// A snapshot load completed.
    ///
    /// Akka: `LoadSnapshotResult`, `SnapshotOffer`
    SnapshotLoaded {
        /// The snapshot's sequence number and state, or `None` if no snapshot matched.
        snapshot: Option<(SequenceNumber, S)>,
    },
    /// Loading a snapshot failed.
    ///
    /// Akka: `LoadSnapshotFailed`
    SnapshotNotLoaded {
        /// The cause.
        error: SnapshotError,
    },
    /// A snapshot was deleted.
    ///
    /// Akka: `DeleteSnapshotSuccess`, `DeletionTarget.Individual`
    SnapshotDeleted {
        /// The snapshot's sequence number.
        number: SequenceNumber,
    },
    /// Deleting a snapshot failed.
    ///
    /// Akka: `DeleteSnapshotFailure`
    SnapshotNotDeleted {
        /// The snapshot's sequence number.
        number: SequenceNumber,
        /// The cause.
        error: Error,
    },
    /// The snapshots that match the criteria were deleted.
    ///
    /// Akka: `DeleteSnapshotsSuccess`, `DeleteSnapshotsCompleted`, `DeletionTarget.Criteria`
    SnapshotsDeleted {
        /// The requested criteria.
        criteria: Criteria,
    },
    /// Deleting snapshots by criteria failed.
    ///
    /// Akka: `DeleteSnapshotsFailure`, `DeleteSnapshotsFailed`
    SnapshotsNotDeleted {
        /// The requested criteria.
        criteria: Criteria,
        /// The cause.
        error: Error,
    },
    /// Events were deleted.
    ///
    /// Akka: `DeleteMessagesSuccess`, `DeleteEventsCompleted`
    EventsDeleted {
        /// The requested upper bound.
        to: SequenceNumber,
    },
    /// Deleting events failed.
    ///
    /// Akka: `DeleteMessagesFailure`, `DeleteEventsFailed`
    EventsNotDeleted {
        /// The requested upper bound.
        to: SequenceNumber,
        /// The cause.
        error: DeleteError,
    },
    /// An incarnation that was only [redelivering](crate::outbox::Outbox) messages found that another has claimed the journal. It
    /// ends afterwards. If a write, save or deletion reveals this instead, it is reported as the failure of that operation.
    Superseded {
        /// The store's error.
        error: Error,
    },
}

/// The reason why a snapshot was not saved or loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The actor's kind has no snapshot codec.
    #[error("this actor kind has no snapshot codec")]
    NoFormat,
    /// The actor or view recovered with [bounds](crate::recovery::Recovery) that left events out, so its state does not match its
    /// sequence number.
    #[error("the state lacks events that the recovery left out")]
    Partial,
    /// The actor has delivered messages, but did not [copy the delivery state into its own](crate::Behavior::before_snapshot). A
    /// recovery from such a snapshot would not resend them, and would reuse their ids.
    #[error("the state lacks the outbox's deliveries: store `Outbox::snapshot` in it in `before_snapshot`")]
    LacksDeliveries,
    /// The state could not be encoded or decoded.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] Error),
}

/// The reason why events were not deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeleteError {
    /// The bound is above the actor's last sequence number. No request was sent.
    #[error("{to} is above the last sequence number, {last}")]
    Beyond {
        /// The requested upper bound.
        to: SequenceNumber,
        /// The actor's last sequence number.
        last: SequenceNumber,
    },
    /// An earlier snapshot save failed, and the actor had not received that result when it requested the deletion. No request was
    /// sent.
    #[error("the preceding snapshot was not saved")]
    BehindFailedSave,
    /// The actor has [delivered](crate::outbox::Outbox) messages, and no snapshot covers all of these events. Deleting them would
    /// lose unconfirmed messages and reuse delivery ids, which a receiver would treat as duplicates. No request was sent.
    #[error("no snapshot covers the deliveries of these events")]
    HoldsDeliveries,
    /// The store failed.
    #[error(transparent)]
    Store(#[from] Error),
}

impl<S> Signal<S> {
    /// Returns the store's error if this signal shows that another incarnation has claimed the journal.
    pub(crate) fn fenced(&self) -> Option<&Error> {
        let error = match self {
            Self::SnapshotNotSaved { error: SnapshotError::Store(error), .. }
            | Self::SnapshotNotLoaded { error: SnapshotError::Store(error) }
            | Self::SnapshotNotDeleted { error, .. }
            | Self::SnapshotsNotDeleted { error, .. }
            | Self::EventsNotDeleted { error: DeleteError::Store(error), .. }
            | Self::Superseded { error } => error,
            _ => return None,
        };
        is_superseded(error).then_some(error)
    }

    /// Logs the signal if it reports a failure, as [`on_signal`](crate::Behavior::on_signal) does by default. Call it for the
    /// signals that an override does not handle.
    pub fn log_failure(&self, persistence_id: &PersistenceId) {
        let (what, error): (_, &dyn std::fmt::Display) = match self {
            Self::SnapshotNotSaved { error, .. } => ("a snapshot was not saved", error),
            Self::SnapshotNotLoaded { error } => ("a snapshot was not loaded", error),
            Self::SnapshotNotDeleted { error, .. } => ("a snapshot was not deleted", error),
            Self::SnapshotsNotDeleted { error, .. } => ("snapshots were not deleted", error),
            Self::EventsNotDeleted { error, .. } => ("events were not deleted", error),
            Self::Superseded { error } => ("another incarnation has claimed the journal", error),
            Self::SnapshotSaved { .. }
            | Self::SnapshotLoaded { .. }
            | Self::SnapshotDeleted { .. }
            | Self::SnapshotsDeleted { .. }
            | Self::EventsDeleted { .. } => return,
        };
        tracing::warn!(?persistence_id, %error, "{what}");
    }
}
