//! The context passed to an actor's handlers: its identity, sequence numbers, timers and piped futures.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_client::{PersistenceId, SequenceNumber};
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::actor_ref::ActorRef;
use crate::behavior::Behavior;
use crate::common::context_methods;
use crate::mailbox::Mailbox;
use crate::timers::{Timer, Timers};

/// Piped futures that have not been started.
type Piped<C> = Mutex<Vec<BoxFuture<'static, C>>>;

/// The context passed to an actor's handlers.
///
/// Akka: `ActorContext`, and the members of `Eventsourced`
#[derive(derive_more::Debug)]
#[debug("Context {{ persistence_id: {:?}, last_sequence_number: {last_sequence_number:?}, .. }}", mailbox.persistence_id())]
pub struct Context<B: Behavior> {
    mailbox: Arc<Mailbox<B::Command>>,
    /// Collects piped futures in tests that have no runtime. `None` in a running actor.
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

    /// Creates a context that collects piped futures for [`take_piped`](Self::take_piped) instead of spawning them.
    pub(crate) fn without_runtime(mailbox: Arc<Mailbox<B::Command>>) -> Self {
        Self { piped: Some(Box::default()), ..Self::new(mailbox) }
    }

    /// Takes the futures piped since the last call.
    pub(crate) fn take_piped(&mut self) -> Vec<BoxFuture<'static, B::Command>> {
        let Some(piped) = &mut self.piped else { return Vec::new() };
        std::mem::take(piped.get_mut().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the actor's persistence id.
    ///
    /// Akka: `persistenceId`, `PersistenceId`, `PersistenceIdentity`, `PersistenceId.id`
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        self.mailbox.persistence_id()
    }

    /// Returns a reference to this actor.
    ///
    /// Akka: `self`, `Self`
    #[must_use]
    pub fn myself(&self) -> ActorRef<B::Command> {
        ActorRef::new(self.mailbox.clone())
    }

    context_methods!();

    /// Returns the number of events that are being persisted and have not been applied yet. A command handler sees a nonzero
    /// count only after [`persist_async`](crate::Effect::persist_async) or a similar non-blocking effect.
    #[must_use]
    pub fn pending_events(&self) -> usize {
        self.pending_events
    }

    /// Whether the actor can be restarted after passivation.
    pub(crate) fn can_passivate(&self) -> bool {
        self.mailbox.can_passivate()
    }

    /// Records whether there are unconfirmed deliveries, which matters when supervision stops restarting the actor.
    pub(crate) fn set_has_unconfirmed(&self, has_unconfirmed: bool) {
        self.mailbox.set_has_unconfirmed(has_unconfirmed);
    }

    /// Starts a timer that sends `command` to this actor once, after `delay`. Replaces any timer with the same key.
    ///
    /// Timers are canceled when the incarnation ends and when the actor is asked to stop. To have a timer after a restart, start
    /// it in [`recovery_completed`](Behavior::recovery_completed). A timer that is not yet due does not prevent passivation,
    /// which cancels it. For a command that must arrive regardless, use [`pipe_to_self`](Self::pipe_to_self).
    ///
    /// Once delivered, a timer's command is an ordinary command: it resets the idle time and can be stashed.
    ///
    /// Akka: `Timers`, `IWithTimers`, `AbstractPersistentActorWithTimers`, `startSingleTimer`
    pub fn start_timer(&mut self, key: impl Into<String>, delay: Duration, command: B::Command) {
        self.timers.start(key.into(), delay, Timer::Once(command));
    }

    /// Like [`start_timer`](Self::start_timer), but repeats with a fixed delay. The delay starts when the previous command is
    /// taken, so commands do not pile up behind a busy actor. The minimum delay is 1 ms.
    ///
    /// An entity is never passivated if the delay is shorter than its passivation timeout.
    ///
    /// Akka: `startTimerWithFixedDelay`, `StartPeriodicTimer`
    pub fn start_repeated_timer(
        &mut self,
        key: impl Into<String>,
        delay: Duration,
        command: impl FnMut() -> B::Command + Send + 'static,
    ) {
        // With a zero delay the timer would always be due and spin a CPU.
        let delay = delay.max(Duration::from_millis(1));
        self.timers.start(key.into(), delay, Timer::Repeated { delay, command: Box::new(command) });
    }

    /// Cancels a timer. Its command is not delivered, even if it is already due. Returns `true` if the timer existed.
    ///
    /// Akka: `TimerScheduler.cancel`
    pub fn cancel_timer(&mut self, key: &str) -> bool {
        self.timers.cancel(key).is_some()
    }

    /// Cancels all timers.
    ///
    /// Akka: `TimerScheduler.cancelAll`
    pub fn cancel_all_timers(&mut self) {
        self.timers = Timers::new();
    }

    /// Returns `true` if a timer with this key has a command still to deliver.
    ///
    /// Akka: `isTimerActive`
    #[must_use]
    pub fn is_timer_active(&self, key: &str) -> bool {
        self.timers.is_active(key)
    }

    /// Returns `true` if the actor has been [asked to stop](ActorRef::stop).
    ///
    /// A stop waits for everything that handlers persist, and no new commands or timers arrive. Handlers that persist in a loop
    /// must therefore check this and end the loop.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.mailbox.is_stopping()
    }

    /// Spawns a future, and sends its output to this actor as a command. The send waits for mailbox capacity, even if the kind
    /// refuses other senders when the mailbox is full.
    ///
    /// The command is dropped if the actor has meanwhile stopped, been superseded or exhausted its restarts, so a late future
    /// cannot take the journal back. It does survive a restart after a failure. It also wakes a passivated entity, unless another
    /// incarnation has claimed the journal since. Once stashed, it is an ordinary command: it survives a stop, and the entity
    /// that it wakes claims the journal unconditionally.
    ///
    /// If the future panics, nothing is sent and the actor is not notified. Map failures to a command, and use a timeout if the
    /// actor waits for the result.
    ///
    /// The future is never canceled, because it may be in the middle of a side effect. It runs to completion and holds its
    /// resources even after the actor has stopped, so give long waits a timeout.
    ///
    /// Akka: `pipeToSelf`, `PipeTo`
    pub fn pipe_to_self(&self, future: impl Future<Output = B::Command> + Send + 'static) {
        if let Some(piped) = &self.piped {
            return piped.lock().unwrap_or_else(PoisonError::into_inner).push(Box::pin(future));
        }
        let (mailbox, generation) = (self.mailbox.clone(), self.mailbox.generation());
        tokio::spawn(async move {
            // Catch the panic here: a runtime may be configured to shut down when any task panics, as in the simulation.
            let Ok(command) = AssertUnwindSafe(future).catch_unwind().await else { return };
            // Wait for capacity, because no caller could retry. The result is dropped if the actor has stopped.
            drop(mailbox.push_waiting(command, Some(generation)).await);
        });
    }
}
