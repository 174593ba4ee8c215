//! How snapshots and deletions ended: told to the actor, whom none of them stops but one: the store's answer that another incarnation
//! has taken the journal.

use cairn_client::{Criteria, Error, PersistenceId, SequenceNumber};

use crate::format::FormatError;
use crate::store::is_superseded;

/// How something that an effect asked for ended, or what the actor has found out by itself.
///
/// Akka: `EventSourcedSignal`
#[derive(Debug)]
#[non_exhaustive]
pub enum Signal<S> {
    /// Akka: `SaveSnapshotSuccess`, `SnapshotCompleted`
    SnapshotSaved {
        /// The number of the last event that it covers.
        number: SequenceNumber,
        /// When it was saved, in milliseconds since 1970 UTC.
        timestamp: i64,
    },
    /// Akka: `SaveSnapshotFailure`, `SnapshotFailed`
    SnapshotNotSaved {
        /// The number of the last event that it would cover.
        number: SequenceNumber,
        /// Why.
        error: SnapshotError,
    },
    /// Akka: `LoadSnapshotResult`, `SnapshotOffer`
    SnapshotLoaded {
        /// The snapshot, with the number of the last event that it covers; none if none matched.
        snapshot: Option<(SequenceNumber, S)>,
    },
    /// Akka: `LoadSnapshotFailed`
    SnapshotNotLoaded {
        /// Why.
        error: SnapshotError,
    },
    /// Akka: `DeleteSnapshotSuccess`, `DeletionTarget.Individual`
    SnapshotDeleted {
        /// Which.
        number: SequenceNumber,
    },
    /// Akka: `DeleteSnapshotFailure`
    SnapshotNotDeleted {
        /// Which.
        number: SequenceNumber,
        /// Why.
        error: Error,
    },
    /// Akka: `DeleteSnapshotsSuccess`, `DeleteSnapshotsCompleted`, `DeletionTarget.Criteria`
    SnapshotsDeleted {
        /// Which.
        criteria: Criteria,
    },
    /// Akka: `DeleteSnapshotsFailure`, `DeleteSnapshotsFailed`
    SnapshotsNotDeleted {
        /// Which.
        criteria: Criteria,
        /// Why.
        error: Error,
    },
    /// Akka: `DeleteMessagesSuccess`, `DeleteEventsCompleted`
    EventsDeleted {
        /// Up to which, as it was asked for.
        to: SequenceNumber,
    },
    /// Akka: `DeleteMessagesFailure`, `DeleteEventsFailed`
    EventsNotDeleted {
        /// Up to which, as it was asked for.
        to: SequenceNumber,
        /// Why.
        error: DeleteError,
    },
    /// Another incarnation has taken the journal, as one that writes nothing has found out while it [delivers](crate::outbox::Outbox). It
    /// ends then. Who finds that out by a write, a save or a deletion is told by the failure of that.
    Superseded {
        /// The store's answer.
        error: Error,
    },
}

/// Why a snapshot was not saved or loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The kind of actor has no format for snapshots.
    #[error("this kind of actor has no format for snapshots")]
    NoFormat,
    /// The actor or the view came back within [bounds](crate::recovery::Recovery) that left events out: its state is not the one at its number.
    #[error("the state lacks events that the recovery left out")]
    Partial,
    /// The actor has delivered messages, and has not [put them into its state](crate::Behavior::before_snapshot). A recovery from such a
    /// snapshot would send none of them again, and give their ids to others.
    #[error("the state lacks the deliveries of the outbox: put `Outbox::snapshot` into it in `before_snapshot`")]
    LacksDeliveries,
    /// The state did not become bytes, or the bytes no state.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] Error),
}

/// Why events were not deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeleteError {
    /// The number is above the actor's last one: nothing was asked of the journal.
    #[error("{to} is above the last number {last}")]
    Beyond {
        /// What was asked for.
        to: SequenceNumber,
        /// The actor's last number.
        last: SequenceNumber,
    },
    /// A snapshot was not saved, and the actor had not heard so when it asked for this: nothing was asked of the journal.
    #[error("the snapshot before it was not saved")]
    BehindFailedSave,
    /// The actor has [delivered](crate::outbox::Outbox) messages, and no snapshot stands for all these events: it would lose what is
    /// unconfirmed, and give ids again, which a receiver takes for repetitions. Nothing was asked of the journal.
    #[error("no snapshot holds the deliveries of these events")]
    HoldsDeliveries,
    /// The journal failed.
    #[error(transparent)]
    Store(#[from] Error),
}

impl<S> Signal<S> {
    /// The store's answer that another incarnation has taken the journal, if it is that.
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

    /// Logs it if it tells of a failure, as [`on_signal`](crate::Behavior::on_signal) does by default: for the signals that an override passes over.
    pub fn log_failure(&self, persistence_id: &PersistenceId) {
        let (what, error): (_, &dyn std::fmt::Display) = match self {
            Self::SnapshotNotSaved { error, .. } => ("a snapshot was not saved", error),
            Self::SnapshotNotLoaded { error } => ("a snapshot was not loaded", error),
            Self::SnapshotNotDeleted { error, .. } => ("a snapshot was not deleted", error),
            Self::SnapshotsNotDeleted { error, .. } => ("snapshots were not deleted", error),
            Self::EventsNotDeleted { error, .. } => ("events were not deleted", error),
            Self::Superseded { error } => ("another incarnation has taken the journal", error),
            Self::SnapshotSaved { .. }
            | Self::SnapshotLoaded { .. }
            | Self::SnapshotDeleted { .. }
            | Self::SnapshotsDeleted { .. }
            | Self::EventsDeleted { .. } => return,
        };
        tracing::warn!(?persistence_id, %error, "{what}");
    }
}
