//! What an actor knows of itself while it handles something.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_client::{PersistenceId, SequenceNumber};
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::actor_ref::ActorRef;
use crate::behavior::Behavior;
use crate::mailbox::Mailbox;
use crate::timers::{Timer, Timers};

/// Futures that were piped, and that nobody runs yet.
type Piped<C> = Mutex<Vec<BoxFuture<'static, C>>>;

/// What an actor knows of itself.
///
/// Akka: `ActorContext`, and the members of `Eventsourced`
#[derive(derive_more::Debug)]
#[debug("Context {{ persistence_id: {:?}, last_sequence_number: {last_sequence_number:?}, .. }}", mailbox.persistence_id())]
pub struct Context<B: Behavior> {
    mailbox: Arc<Mailbox<B::Command>>,
    /// Where futures are kept that are not to be run; none in an actor, which has a runtime.
    piped: Option<Box<Piped<B::Command>>>,
    pub(crate) timers: Timers<B::Command>,
    pub(crate) is_recovering: bool,
    pub(crate) pending_events: usize,
    pub(crate) last_sequence_number: SequenceNumber,
    pub(crate) last_snapshot_number: SequenceNumber,
}

impl<B: Behavior> Context<B> {
    pub(crate) fn new(mailbox: Arc<Mailbox<B::Command>>) -> Self {
        Self {
            mailbox,
            piped: None,
            timers: Timers::new(),
            is_recovering: true,
            pending_events: 0,
            last_sequence_number: SequenceNumber(0),
            last_snapshot_number: SequenceNumber(0),
        }
    }

    /// That of a behavior without a runtime: what is piped is kept, until it is [taken](Self::take_piped).
    pub(crate) fn without_runtime(mailbox: Arc<Mailbox<B::Command>>) -> Self {
        Self { piped: Some(Box::default()), ..Self::new(mailbox) }
    }

    /// The futures that were kept since this was asked last.
    pub(crate) fn take_piped(&mut self) -> Vec<BoxFuture<'static, B::Command>> {
        let Some(piped) = &mut self.piped else { return Vec::new() };
        std::mem::take(piped.get_mut().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whose events these are.
    ///
    /// Akka: `persistenceId`, `PersistenceId`, `PersistenceIdentity`, `PersistenceId.id`
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        self.mailbox.persistence_id()
    }

    /// A reference to this actor.
    ///
    /// Akka: `self`, `Self`
    #[must_use]
    pub fn myself(&self) -> ActorRef<B::Command> {
        ActorRef::new(self.mailbox.clone())
    }

    /// Whether events are being replayed.
    ///
    /// Akka: `recoveryRunning`, `IsRecovering`, the negation of `recoveryFinished`
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// The number of the event that was applied last; after recovery the highest of the journal, whatever was replayed.
    ///
    /// Akka: `lastSequenceNr`, `LastSequenceNr`, `EventSourcedBehavior.lastSequenceNumber`
    #[must_use]
    pub fn last_sequence_number(&self) -> SequenceNumber {
        self.last_sequence_number
    }

    /// The number that a snapshot would have if it were saved now: that of the [last event](Self::last_sequence_number).
    ///
    /// Akka: `snapshotSequenceNr`, `SnapshotSequenceNr`
    #[must_use]
    pub fn snapshot_sequence_number(&self) -> SequenceNumber {
        self.last_sequence_number
    }

    /// The number of the snapshot that was recovered or saved last; 0 if there is none.
    #[must_use]
    pub fn last_snapshot_number(&self) -> SequenceNumber {
        self.last_snapshot_number
    }

    /// How many events are being persisted, and are not in the state yet. A command meets some only after
    /// [`persist_async`](crate::Effect::persist_async) and its kin.
    #[must_use]
    pub fn pending_events(&self) -> usize {
        self.pending_events
    }

    /// Whether the actor could be woken again.
    pub(crate) fn can_rest(&self) -> bool {
        self.mailbox.can_rest()
    }

    /// Notes whether messages of the actor wait for confirmation: that counts when it is given up.
    pub(crate) fn set_owes(&self, owes: bool) {
        self.mailbox.set_owes(owes);
    }

    /// Sends the actor a command after a while, once, in the place of the timer that has this key.
    ///
    /// Timers end with their incarnation, and when it is asked to stop: an actor that needs one after a restart starts it in
    /// [`recovery_completed`](Behavior::recovery_completed). One that is not due keeps no entity from resting, and ends then; what must come
    /// all the same is [piped](Self::pipe_to_self). Once it has come its command is one as any other: it ends idleness, and may be stashed.
    ///
    /// Akka: `Timers`, `IWithTimers`, `AbstractPersistentActorWithTimers`, `startSingleTimer`
    pub fn start_timer(&mut self, key: impl Into<String>, delay: Duration, command: B::Command) {
        self.timers.start(key.into(), delay, Timer::Once(command));
    }

    /// As [`start_timer`](Self::start_timer), again and again: each command comes a delay after the one before was taken, so that none pile up
    /// behind a busy actor. An entity whose timer comes more often than it would rest never does. A delay below a millisecond counts as one.
    ///
    /// Akka: `startTimerWithFixedDelay`, `StartPeriodicTimer`
    pub fn start_repeated_timer(
        &mut self,
        key: impl Into<String>,
        delay: Duration,
        command: impl FnMut() -> B::Command + Send + 'static,
    ) {
        // Without any it would always be due, and keep a processor busy.
        let delay = delay.max(Duration::from_millis(1));
        self.timers.start(key.into(), delay, Timer::Repeated { delay, command: Box::new(command) });
    }

    /// Ends a timer: its command does not come, even if it is due already. Says whether there was one.
    ///
    /// Akka: `TimerScheduler.cancel`
    pub fn cancel_timer(&mut self, key: &str) -> bool {
        self.timers.cancel(key).is_some()
    }

    /// Ends every timer.
    ///
    /// Akka: `TimerScheduler.cancelAll`
    pub fn cancel_all_timers(&mut self) {
        self.timers = Timers::new();
    }

    /// Whether the command of a timer with this key is still to come.
    ///
    /// Akka: `isTimerActive`
    #[must_use]
    pub fn is_timer_active(&self, key: &str) -> bool {
        self.timers.is_active(key)
    }

    /// Whether its owner has [asked it to stop](ActorRef::stop). A stop waits for all that handlers persist, and no command or timer comes
    /// any more: so handlers that persist on and on look at this, and end.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.mailbox.is_stopping()
    }

    /// Runs a future beside the actor, and sends the actor what it ends with, as soon as there is room, also where the kind refuses
    /// others; nothing if the actor has stopped by then, was superseded, or was given up: so nothing that sleeps takes a journal back. It does
    /// outlive a restart after a failure, and wakes an entity that was passivated, unless another incarnation has claimed its journal since.
    /// Once the actor has stashed it, it is a command as any other: it outlives a stop, and the entity that it wakes claims its journal from anybody.
    ///
    /// A future that panics sends nothing, and the actor is not told: what must be known to have failed ends with a command that says
    /// so, and an actor that waits for it sets itself a time. Nothing cancels a future, as it may be half way through an effect: also when its
    /// actor has stopped it runs to its end, and keeps what it holds until then. One that waits for long sets itself a time, too.
    ///
    /// Akka: `pipeToSelf`, `PipeTo`
    pub fn pipe_to_self(&self, future: impl Future<Output = B::Command> + Send + 'static) {
        if let Some(piped) = &self.piped {
            return piped.lock().unwrap_or_else(PoisonError::into_inner).push(Box::pin(future));
        }
        let (mailbox, run) = (self.mailbox.clone(), self.mailbox.run());
        tokio::spawn(async move {
            // Caught here: a runtime may be made to end with any task that panics, as those of a simulation are.
            let Ok(command) = AssertUnwindSafe(future).catch_unwind().await else { return };
            // Nobody is there to try again: so it waits. An actor that has stopped has no use for it.
            drop(mailbox.push_waiting(command, Some(run)).await);
        });
    }
}
