//! The [`Behavior`] trait, which defines an event-sourced actor: its state, commands, events and handlers.
//!
//! [`Behavior::handle`] validates a command against the current state and returns an [`Effect`], which typically persists events.
//! Once an event is stored, [`Behavior::apply`] updates the state. Only then do the effect's handlers run and send replies. After
//! a crash, replaying the same events rebuilds the same state.
//!
//! ```
//! use std::time::Duration;
//!
//! use cairn_actor::behavior::Behavior;
//! use cairn_actor::context::Context;
//! use cairn_actor::effect::Effect;
//! use cairn_actor::actor_ref::ReplyTo;
//! use cairn_actor::kind::ActorKind;
//! use cairn_actor::system::ActorSystem;
//! use cairn_client::memory::MemoryCairn;
//!
//! struct Counter;
//!
//! enum Command {
//!     Add(u64),
//!     Read(ReplyTo<u64>),
//! }
//!
//! impl Behavior for Counter {
//!     type State = u64;
//!     type Command = Command;
//!     type Event = u64;
//!
//!     fn empty_state(&self) -> u64 {
//!         0
//!     }
//!
//!     fn apply(total: &mut u64, added: &u64) {
//!         *total += added;
//!     }
//!
//!     fn handle(&mut self, total: &u64, command: Command, _: &mut Context<Self>) -> Effect<Self> {
//!         match command {
//!             Command::Add(number) => Effect::persist(number),
//!             Command::Read(reply_to) => Effect::reply(reply_to, *total),
//!         }
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let system = ActorSystem::new(MemoryCairn::new().client());
//! let counters = system.entities(ActorKind::cbor(|_| Counter));
//! let counter = counters.get("counter-1")?;
//! counter.tell(Command::Add(20)).await.map_err(|_| "stopped")?;
//! counter.tell(Command::Add(22)).await.map_err(|_| "stopped")?;
//! assert_eq!(counter.ask(Duration::from_secs(5), Command::Read).await?, 42);
//! # Ok(()) }
//! ```

use std::ops::RangeInclusive;

use cairn_client::{Error, Invalid, PersistenceId, SequenceNumber};

use crate::context::Context;
use crate::effect::Effect;
use crate::format::{FormatError, Refusal};
use crate::outbox::Redelivery;
use crate::recovery::RecoveryFailure;
use crate::signal::Signal;

/// The behavior of an event-sourced actor.
///
/// Akka: `EventSourcedBehavior`, `EventSourcedBehaviorWithEnforcedReplies`, `PersistentActor`, `AbstractPersistentActor`,
/// `ReceivePersistentActor`, `UntypedPersistentActor`
pub trait Behavior: Sized + Send + 'static {
    /// The state, which is built from the events.
    type State: Send + 'static;
    /// The commands that the actor accepts.
    type Command: Send + 'static;
    /// The events that the actor persists.
    type Event: Send + 'static;

    /// Returns the state before the first event.
    ///
    /// Akka: `emptyState`, `withMutableState`, `withEnforcedRepliesMutableState`
    fn empty_state(&self) -> Self::State;

    /// The event handler: updates the state with an event. Called for each new event after it is stored, and for each replayed
    /// event during recovery.
    ///
    /// It must have no side effects and must not panic: an actor that cannot apply its events cannot recover.
    ///
    /// Akka: `eventHandler`, `EventHandler`, `receiveRecover`, `createReceiveRecover`, `ReceiveRecover`, `Recover`,
    /// `UpdateState`, `OnRecover`, `RecoverAny`
    fn apply(state: &mut Self::State, event: &Self::Event);

    /// The command handler: validates a command against the state and returns the effect to run.
    ///
    /// Akka: `commandHandler`, `CommandHandler`, `CommandHandlerWithReply`, `receiveCommand`, `createReceive`, `ReceiveCommand`,
    /// `Receive`, `Command`, `OnCommand`, `CommandHandler.command`
    fn handle(&mut self, state: &Self::State, command: Self::Command, context: &mut Context<Self>) -> Effect<Self>;

    /// Called after each event is applied, both during recovery (see [`Context::is_recovering`]) and live. This is the place to
    /// [deliver](crate::outbox::Outbox::deliver) and confirm messages. The default does nothing.
    ///
    /// Akka: `updateState` of an `AtLeastOnceDelivery`
    ///
    /// # Errors
    /// An error fails the recovery, or the actor if it has already recovered.
    fn applied(&mut self, state: &Self::State, event: &Self::Event, context: &mut Context<Self>) -> Result<(), Refusal> {
        let _ = (state, event, context);
        Ok(())
    }

    /// Returns the actor's outbox, so that the runtime can redeliver overdue messages. The default is `None`.
    ///
    /// Akka: `AtLeastOnceDelivery`, `AbstractPersistentActorWithAtLeastOnceDelivery`, `GuaranteedDeliveryActor`,
    /// `AtLeastOnceDeliveryLike`
    fn outbox(&mut self) -> Option<&mut dyn Redelivery<Self::Command>> {
        None
    }

    /// Called before a snapshot is saved, to copy additional data such as unconfirmed deliveries into the state. The default does
    /// nothing.
    ///
    /// Akka: `getDeliverySnapshot`
    fn before_snapshot(&self, state: &mut Self::State) {
        let _ = state;
    }

    /// Called after a snapshot is recovered, to restore the data that [`before_snapshot`](Self::before_snapshot) added. The
    /// default does nothing.
    ///
    /// Akka: `setDeliverySnapshot`, `SnapshotRecovered`
    fn after_snapshot(&mut self, state: &mut Self::State) {
        let _ = state;
    }

    /// Decides whether to recover from a loaded snapshot. If this returns `false`, recovery tries an older snapshot or replays
    /// all events. The default accepts every snapshot.
    ///
    /// Akka: `SnapshotOffer`, `RecoverSnapshot`
    fn accepts_snapshot(&self, snapshot: &Self::State, number: SequenceNumber) -> bool {
        let _ = (snapshot, number);
        true
    }

    /// Called once when recovery has completed, before the first command. The effect may persist events. The default does
    /// nothing.
    ///
    /// Akka: `RecoveryCompleted`, `OnReplaySuccess`, `onRecoveryCompleted`
    fn recovery_completed(&mut self, state: &Self::State, context: &mut Context<Self>) -> Effect<Self> {
        let _ = (state, context);
        Effect::none()
    }

    /// Called when recovery has failed. The incarnation ends afterwards. The default logs the failure.
    ///
    /// Akka: `onRecoveryFailure`, `RecoveryFailed`, `RecoveryFailure`, `OnRecoveryFailure`, `OnReplayFailure`,
    /// `ReplayMessagesFailure`
    fn recovery_failed(&mut self, failure: &RecoveryFailure, persistence_id: &PersistenceId) {
        failure.log(persistence_id);
    }

    /// Called when an atomic write was rejected, at the point where its handlers would have run. The events were not stored or
    /// applied and used no sequence numbers, and the handlers are skipped. The actor keeps running. The default logs the
    /// rejection.
    ///
    /// Akka: `onPersistRejected`, `JournalPersistRejected`, `OnPersistRejected`, `EventRejectedException`, `PersistRejected`
    fn on_persist_rejected(
        &mut self,
        rejected: &PersistRejected<Self::Event>,
        state: &Self::State,
        context: &mut Context<Self>,
    ) -> Effect<Self> {
        let _ = state;
        rejected.log(context.persistence_id());
        Effect::none()
    }

    /// Called when a write has failed. The incarnation ends afterwards. The default logs the failure.
    ///
    /// Akka: `onPersistFailure`, `JournalPersistFailed`, `OnPersistFailure`, `JournalFailureException`, `WriteMessageFailure`,
    /// `PersistFailed`
    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, Self::Event>, context: &mut Context<Self>) {
        failure.log(context.persistence_id());
    }

    /// Called with the result of saving, loading or deleting a snapshot, or of deleting events. The default logs failures. An
    /// override should call [`Signal::log_failure`] for the signals that it does not handle, or failed saves go unnoticed.
    ///
    /// Like a command, a signal waits for the handlers of a pending [`persist`](Effect::persist), so `state` includes those
    /// events. If handlers keep persisting, the newest 4096 signals are buffered. If the incarnation fails first, the failures
    /// among the buffered signals are logged.
    ///
    /// A signal reporting that another incarnation has claimed the journal does not wait for writes, and neither do the signals
    /// before it, because nothing more can be stored.
    ///
    /// Akka: `receiveSignal`, `signalHandler`, `SignalHandler`, `SaveSnapshotSuccess`, `SaveSnapshotFailure`, and the others that
    /// [`Signal`] names
    fn on_signal(&mut self, signal: Signal<Self::State>, state: &Self::State, context: &mut Context<Self>) -> Effect<Self> {
        let _ = state;
        signal.log_failure(context.persistence_id());
        Effect::none()
    }
}

/// An atomic write that was rejected. Its events were not stored and never will be.
#[derive(Debug)]
pub struct PersistRejected<E> {
    /// The events of the atomic write.
    pub events: Vec<E>,
    /// The reason for the rejection.
    pub error: RejectedError,
}

impl<E> PersistRejected<E> {
    /// Logs the rejection, as [`Behavior::on_persist_rejected`] does by default.
    pub fn log(&self, persistence_id: &PersistenceId) {
        tracing::error!(?persistence_id, error = %self.error, "events were rejected");
    }
}

/// The reason why events were rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RejectedError {
    /// An event could not be serialized.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The events failed validation, so no journal would accept them.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The store did not [admit](crate::store::JournalStore::admit) the events.
    #[error("not admitted: {0}")]
    NotAdmitted(String),
}

/// A failed write.
#[derive(Debug)]
pub struct PersistFailure<'a, E> {
    /// The last error.
    pub error: &'a Error,
    /// The atomic writes of the failed write, followed by those queued behind it, in order. Never empty.
    pub atomic_writes: Vec<FailedAtomicWrite<'a, E>>,
}

impl<E> PersistFailure<'_, E> {
    /// Logs the failure, as [`Behavior::on_persist_failure`] does by default.
    pub fn log(&self, persistence_id: &PersistenceId) {
        let [first, behind @ ..] = &self.atomic_writes[..] else { return };
        tracing::error!(
            ?persistence_id,
            outcome = ?first.outcome,
            numbers = ?first.numbers,
            events = first.events.len(),
            atomic_writes_behind = behind.len(),
            error = %self.error,
            "events were not persisted"
        );
    }
}

/// The events of one failed `persist` or `persist_all`. None of them was applied.
#[derive(Debug)]
pub struct FailedAtomicWrite<'a, E> {
    /// The outcome, which is the same for all of the events.
    pub outcome: PersistOutcome,
    /// The events, as passed to the effect.
    pub events: &'a [E],
    /// The sequence numbers assigned to the events: one per event, unless the format stores an event as several or as none.
    pub numbers: RangeInclusive<u64>,
}

/// The outcome of a failed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PersistOutcome {
    /// The events were not stored and never will be.
    NotStored,
    /// The events were not stored and never will be, because another incarnation has claimed the journal.
    Superseded,
    /// The events may have been stored, or may still be stored later.
    Unknown,
}
