//! Persistent views: read-only subscribers to an actor's journal, with their own state, id and snapshots.
//!
//! A view sees the same events as the actor, and answers its own queries from them. By default the journal pushes events to the
//! view as they are stored. It can instead poll at an interval, or update only on request. A view does not claim the journal, so
//! it never fences the actor.
//!
//! An *update* catches a view up with the journal. Messages wait while an awaited update is in progress, so they see its result.
//!
//! # Guarantees
//!
//! - Every event is applied to the state exactly once and in order. After a failed update the view resumes from the last event,
//!   and after a restart from its snapshot.
//! - Events deleted before the view reaches them are never seen. The first such gap that is followed by an event is logged.
//! - Events and messages are handled one at a time.
//! - A journal failure does not stop a view, which retries. The exception is a view with [automatic updates
//!   off](AutoUpdate::Off), which fails if its first update does.
//!
//! ```
//! use std::time::Duration;
//!
//! use cairn_actor::actor_ref::ReplyTo;
//! use cairn_actor::adapter::Format;
//! use cairn_actor::codec::Cbor;
//! use cairn_actor::format::Codec;
//! use cairn_actor::system::ActorSystem;
//! use cairn_actor::view::{Update, View, ViewContext, ViewKind};
//! use cairn_client::memory::MemoryCairn;
//!
//! struct Largest;
//!
//! impl View for Largest {
//!     type State = u64;
//!     type Event = u64;
//!     type Message = ReplyTo<u64>;
//!
//!     fn empty_state(&self) -> u64 {
//!         0
//!     }
//!
//!     fn apply(&mut self, largest: &mut u64, amount: &u64, _: &mut ViewContext<ReplyTo<u64>>) {
//!         *largest = *amount.max(largest);
//!     }
//!
//!     fn handle(&mut self, largest: &mut u64, reply_to: ReplyTo<u64>, _: &mut ViewContext<ReplyTo<u64>>) {
//!         reply_to.send(*largest);
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cairn = MemoryCairn::new().client();
//! let mut account = cairn.journal("account-1")?.claim().await?;
//! for amount in [5_u64, 9, 7] {
//!     account.append(Cbor.encode(&amount)?).await?;
//! }
//!
//! // Use the writing actor's format, here that of `ActorKind::cbor`.
//! let kind = ViewKind::new(|_| Largest, Format::cbor());
//! let view = ActorSystem::new(cairn).spawn_view(&kind, "account-1", "largest-of-account-1")?;
//! view.update(Duration::from_secs(5), Update::AWAITED).await?;
//! assert_eq!(view.ask(Duration::from_secs(5), |reply_to| reply_to).await?, 9);
//! # Ok(()) }
//! ```

mod cell;
mod context;
mod feed;
mod kind;
mod reference;

use std::time::Duration;

use cairn_client::{Error, SequenceNumber};

pub use context::{ViewContext, ViewIds};
pub use kind::{AutoUpdate, ViewKind};
pub use reference::{UpdateError, ViewRef};

use crate::format::FormatError;
use crate::signal::Signal;
use crate::snapshot_loader::{SearchFailure, Unusable};
use crate::store::is_outage;

/// The behavior of a persistent view.
///
/// Akka: `PersistentView`, `PersistentView.Receive`. Events and messages have separate handlers, which replaces `IsPersistent`.
pub trait View: Sized + Send + 'static {
    /// The state, which is built from the events.
    type State: Send + 'static;
    /// The event type of the source journal.
    type Event: Send + 'static;
    /// The messages that the view accepts.
    type Message: Send + 'static;

    /// Returns the state before the first event.
    fn empty_state(&self) -> Self::State;

    /// Updates the state with an event from the journal. If this panics, the view restarts from its snapshot.
    ///
    /// Akka: `PersistentView.receive` with `isPersistent`
    fn apply(&mut self, state: &mut Self::State, event: &Self::Event, context: &mut ViewContext<Self::Message>);

    /// Handles a message sent to the view.
    ///
    /// Akka: `PersistentView.receive`
    fn handle(&mut self, state: &mut Self::State, message: Self::Message, context: &mut ViewContext<Self::Message>);

    /// Decides whether to recover from a loaded snapshot. If this returns `false`, the view tries an older snapshot or replays
    /// all events. The default accepts every snapshot.
    ///
    /// Akka: `SnapshotOffer`
    fn accepts_snapshot(&self, snapshot: &Self::State, number: SequenceNumber) -> bool {
        let _ = (snapshot, number);
        true
    }

    /// Called when an update has failed or the journal has stopped pushing events. The default logs the failure.
    ///
    /// The view keeps its current state and retries with its next automatic update. If automatic updates are off and the first
    /// update fails, the view restarts after the supervision backoff. It also restarts, after this call, if its snapshot could
    /// not be loaded.
    ///
    /// Akka: `PersistentView.onReplayError`, `OnReplayError`
    fn update_failed(&mut self, failure: &UpdateFailure, context: &mut ViewContext<Self::Message>) {
        failure.log(context.ids());
    }

    /// Called with the result of saving, loading or deleting a snapshot. The default logs failures.
    ///
    /// Akka: `SaveSnapshotSuccess`, `SaveSnapshotFailure` and similar messages
    fn on_signal(&mut self, signal: Signal<Self::State>, state: &mut Self::State, context: &mut ViewContext<Self::Message>) {
        let _ = state;
        signal.log_failure(context.view_id());
    }
}

/// A request to catch a view up with its journal.
///
/// Akka: `Update`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Update {
    /// If `true`, messages wait until the update has completed, and if another update is running, this one runs after it. If
    /// `false`, messages are handled meanwhile, and an update that is already running satisfies the request.
    ///
    /// Akka: `Update.await`, `Update.isAwait`
    pub awaits: bool,
    /// The maximum number of stored events to apply.
    ///
    /// Akka: `Update.replayMax`
    pub max: u64,
}

impl Update {
    /// An unlimited, awaited update. Later messages see every event that was stored before it was requested.
    pub const AWAITED: Self = Self { awaits: true, max: u64::MAX };
}

impl Default for Update {
    /// An unlimited update that is not awaited.
    fn default() -> Self {
        Self { awaits: false, max: u64::MAX }
    }
}

/// The reason why a view update failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateFailure {
    /// The store failed. This includes a corrupt snapshot that neither events nor older snapshots can replace.
    #[error(transparent)]
    Store(#[from] Error),
    /// The idle timeout elapsed.
    #[error("the update made no progress for {0:?}")]
    TimedOut(Duration),
    /// A stored event could not be decoded.
    #[error("event {number}: {error}")]
    Format {
        /// The event's sequence number.
        number: SequenceNumber,
        /// The decoding error.
        error: FormatError,
    },
    /// An event arrived out of order.
    #[error("unexpected event {number} after {last}")]
    Order {
        /// The event's sequence number.
        number: SequenceNumber,
        /// The previous sequence number.
        last: SequenceNumber,
    },
    /// The journal ended a live event stream.
    #[error("the journal ended the stream of events")]
    Ended,
    /// A snapshot is unusable, and some of the events that it covers no longer exist.
    #[error("the snapshot at {snapshot} cannot be used, and events that it covers are gone: {reason}")]
    SnapshotNeeded {
        /// The snapshot's sequence number.
        snapshot: SequenceNumber,
        /// Why it cannot be used.
        reason: String,
    },
}

impl UpdateFailure {
    /// Logs the failure, as [`View::update_failed`] does by default. A store outage is logged at debug level, because the view
    /// warns once per outage. Other failures are logged as errors.
    pub fn log(&self, ViewIds { persistence_id, view_id }: &ViewIds) {
        if self.is_outage() {
            tracing::debug!(?persistence_id, ?view_id, failure = %self, "a view was not updated");
        } else {
            tracing::error!(?persistence_id, ?view_id, failure = %self, "a view was not updated");
        }
    }

    /// Whether the store was unreachable, which says nothing about the view itself.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Store(error) => is_outage(error),
            Self::TimedOut(_) => true,
            _ => false,
        }
    }
}

impl From<SearchFailure> for UpdateFailure {
    fn from(failure: SearchFailure) -> Self {
        match failure {
            SearchFailure::Store(error) => Self::Store(error),
            SearchFailure::TimedOut(idle) => Self::TimedOut(idle),
        }
    }
}

impl From<Unusable> for UpdateFailure {
    /// The failure of an update that depends on this snapshot.
    fn from(unusable: Unusable) -> Self {
        match unusable {
            Unusable::Refused { number: snapshot, reason } => Self::SnapshotNeeded { snapshot, reason },
            Unusable::Corrupt { error, .. } => Self::Store(error),
        }
    }
}

#[cfg(test)]
mod tests;
