//! Given-when-then tests for a behavior, without a store, runtime or clock.
//!
//! Handlers run in the same order as in an actor whose writes all succeed immediately. This has some limits:
//!
//! - An asynchronous persist is applied before the next command. To test commands that run while events are pending, use a real
//!   actor.
//! - [Outbox](crate::behavior::Behavior::outbox) messages are sent once. No time passes, so none is redelivered.
//! - Commands that the behavior sends to itself are handled before the next command of the test.
//! - No snapshot is taken, so `before_snapshot` does not run.
//! - No [`ActorKind`](crate::ActorKind) settings apply, such as retention or stash capacity.
//!
//! ```
//! use cairn_actor::testing::given::given;
//! # use cairn_actor::actor_ref::ReplyTo;
//! # use cairn_actor::behavior::Behavior;
//! # use cairn_actor::context::Context;
//! # use cairn_actor::effect::Effect;
//! # struct Counter;
//! # enum Command { Add(u64), Read(ReplyTo<u64>) }
//! # impl Behavior for Counter {
//! #     type State = u64;
//! #     type Command = Command;
//! #     type Event = u64;
//! #     fn empty_state(&self) -> u64 { 0 }
//! #     fn apply(total: &mut u64, added: &u64) { *total += added; }
//! #     fn handle(&mut self, total: &u64, command: Command, _: &mut Context<Self>) -> Effect<Self> {
//! #         match command {
//! #             Command::Add(number) => Effect::persist(number),
//! #             Command::Read(reply_to) => Effect::reply(reply_to, *total),
//! #         }
//! #     }
//! # }
//!
//! let counter = given(Counter).events([20]).when(Command::Add(22)).then_events(&[22]).then_state(&42);
//! let (_, answer) = counter.ask(Command::Read);
//! assert_eq!(answer, Some(42));
//! ```

mod then;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

use cairn_client::{Event, PersistenceId, Position, SequenceNumber, StoredEvent, Timestamp, WriterId};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::actor_ref::ReplyTo;
use crate::behavior::{Behavior, PersistRejected, RejectedError};
use crate::cell::encoding::{Encoded, encode};
use crate::context::Context;
use crate::effect::{Defer, Effect, Few, Handler, Maintain, Persist, Step};
use crate::format::EventFormat;
use crate::kind::CAPACITY_DEFAULT;
use crate::mailbox::{Control, Mailbox, MailboxBound, Taken};
use crate::outbox::Redelivery;
use crate::signal::Signal;
use crate::stash::Stashed;
use then::Expected;

/// The mailbox for commands that the behavior sends to itself, with the default capacity.
const BOUND: MailboxBound = MailboxBound::waiting(CAPACITY_DEFAULT);
/// The maximum number of commands handled in one test step.
const HANDLED_MAX: u32 = 1_000_000;

/// Starts a scenario with a behavior in its empty state, before recovery has completed.
///
/// Akka: `EventSourcedBehaviorTestKit`, `PersistenceTestKit`, `PersistenceProbeBehavior`
///
/// # Panics
/// If the behavior panics as it starts.
pub fn given<B: Behavior>(mut behavior: B) -> Scenario<B> {
    behavior.outbox().map(Redelivery::recovering);
    let persistence_id = PersistenceId::new("given").expect("a valid persistence id");
    let state = behavior.empty_state();
    let mailbox = Arc::new(Mailbox::active(persistence_id, BOUND));
    Scenario {
        state,
        behavior,
        context: Context::without_runtime(mailbox.clone()),
        mailbox,
        format: None,
        registered: VecDeque::new(),
        is_draining: false,
        persisted: Vec::new(),
        rejected: Vec::new(),
        maintained: Vec::new(),
        stashed: Stashed::new(),
        end: None,
        expected: Expected::default(),
    }
}

/// A behavior under test, with the results of the last step.
///
/// Akka: `CommandResult`, `CommandResultWithReply`
#[derive(derive_more::Debug)]
#[debug("Scenario {{ .. }}")]
#[must_use = "nothing is checked yet"]
pub struct Scenario<B: Behavior> {
    behavior: B,
    state: B::State,
    context: Context<B>,
    mailbox: Arc<Mailbox<B::Command>>,
    format: Option<Box<dyn EventFormat<B::Event>>>,
    registered: VecDeque<Registered<B>>,
    is_draining: bool,
    persisted: Vec<Vec<B::Event>>,
    rejected: Vec<RejectedError>,
    maintained: Vec<Maintain>,
    stashed: Stashed<B::Command>,
    end: Option<End>,
    expected: Expected,
}

/// How the actor ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It stopped through [`Effect::stop`], or by calling [`ActorRef::stop`](crate::ActorRef::stop) on itself.
    Stopped,
    /// It failed through [`Effect::fail`], or because [`Behavior::applied`] returned an error.
    Failed(String),
}

enum Registered<B: Behavior> {
    /// With the number of journal events for each event.
    Persist(Persist<B>, Vec<u64>),
    Rejected(Vec<B::Event>, RejectedError),
    Defer(Few<Handler<B>>),
    Stop,
}

impl<B: Behavior> Registered<B> {
    fn stores(&self) -> bool {
        matches!(self, Self::Persist(_, counts) if counts.iter().any(|count| *count > 0))
    }
}

impl<B: Behavior> Scenario<B> {
    /// Round-trips every later event, given or persisted, through `format`. An event uses one sequence number per journal event.
    ///
    /// For a given event, everything that is read back is applied, as in a recovery. A persisted event that reads back as exactly
    /// one event is applied in that form, and otherwise in its original form. It is rejected if it cannot be encoded or fails
    /// validation. An event that encodes but does not decode causes a panic, because a real actor would store it and never
    /// recover.
    ///
    /// Akka: `SerializationSettings`, `withVerifyEvents`, `SerializationSettings.enabled`, `withEnabled`, `verifyEvents`
    pub fn formatted_by(mut self, format: impl EventFormat<B::Event>) -> Self {
        self.format = Some(Box::new(format));
        self
    }

    /// Sets the state, as if it were recovered from a snapshot at sequence number 0. [`Behavior::accepts_snapshot`] is not
    /// called.
    ///
    /// Akka: `initialize(state)`
    ///
    /// # Panics
    /// If events were already given, or recovery has completed.
    pub fn state(mut self, state: B::State) -> Self {
        self.assert_recovering();
        assert!(self.context.last_sequence_number.0 == 0, "give the state before the events, which it would otherwise replace");
        self.state = state;
        self.behavior.after_snapshot(&mut self.state);
        self
    }

    /// Sets the state, as if it were recovered from a snapshot at `number`.
    ///
    /// # Panics
    /// If the behavior does not [accept](Behavior::accepts_snapshot) the snapshot, or as for [`state`](Self::state).
    #[track_caller]
    pub fn snapshot(self, number: SequenceNumber, state: B::State) -> Self {
        assert!(self.behavior.accepts_snapshot(&state, number), "the behavior does not accept the snapshot at {number}");
        let mut recovered = self.state(state);
        (recovered.context.last_sequence_number, recovered.context.last_snapshot_number) = (number, number);
        recovered
    }

    /// Applies events as if they were replayed. Each counts as one stored event, unless a [format](Self::formatted_by) is set.
    ///
    /// Akka: `initialize(events)`, `persistForRecovery`
    ///
    /// # Panics
    /// If the behavior or the format returns an error for an event, or recovery has completed.
    pub fn events(mut self, events: impl IntoIterator<Item = B::Event>) -> Self {
        self.assert_recovering();
        for given in events {
            let stored = match &self.format {
                Some(format) => read_back(&**format, &[given])
                    .unwrap_or_else(|error| panic!("the given event cannot be stored: {error}"))
                    .remove(0),
                None => vec![vec![given]],
            };
            for read in stored {
                self.context.last_sequence_number.0 += 1;
                for event in read {
                    B::apply(&mut self.state, &event);
                    let applied = self.behavior.applied(&self.state, &event, &mut self.context);
                    applied.unwrap_or_else(|refusal| panic!("the recovery failed: {refusal}"));
                }
            }
        }
        self
    }

    /// Completes recovery. The effects of [`Behavior::recovery_completed`] can then be checked like those of a command.
    pub fn recovered(mut self) -> Self {
        self.clear_results();
        self.recover();
        self.handle([]);
        self
    }

    /// Sends a command. The results of the previous step are cleared, and the state is kept.
    ///
    /// If recovery has not been [completed](Self::recovered), it is completed first: unconfirmed messages are sent, then
    /// [`Behavior::recovery_completed`] runs.
    ///
    /// Akka: `runCommand`
    ///
    /// # Panics
    /// If the actor has ended, or events are rejected while recovery completes.
    #[track_caller]
    pub fn when(mut self, command: B::Command) -> Self {
        self.begin();
        self.assert_running();
        self.handle([command]);
        self
    }

    /// Delivers the results of the futures [piped](Context::pipe_to_self) since the last call, in order.
    ///
    /// No time passes, so futures that are not immediately ready, such as one that sleeps, are dropped. Pass their commands to
    /// [`when`](Self::when) instead.
    #[track_caller]
    pub fn when_piped(mut self) -> Self {
        self.begin();
        let commands = ready(self.context.take_piped());
        self.handle(commands);
        self
    }

    /// Fires the [timer](Context::start_timer) with this key, and delivers its command.
    ///
    /// # Panics
    /// If there is no such timer, or as for [`when`](Self::when).
    #[track_caller]
    pub fn when_timer(mut self, key: &str) -> Self {
        self.begin();
        let Some(command) = self.context.timers.fire(key.to_owned()) else { panic!("no timer {key:?} is active") };
        self.assert_running();
        self.handle([command]);
        self
    }

    /// Delivers a signal. Snapshot operations and deletions are only [recorded](Self::maintained), so no signal arrives on its
    /// own.
    ///
    /// # Panics
    /// If the signal reports that the actor is superseded, or as for [`when`](Self::when).
    #[track_caller]
    pub fn when_signal(mut self, signal: Signal<B::State>) -> Self {
        assert!(
            signal.fenced().is_none(),
            "a scenario cannot model a superseded actor, which stores nothing more; test it with a real actor"
        );
        self.begin();
        self.assert_running();
        if let Signal::SnapshotSaved { number, .. } = signal {
            self.context.last_snapshot_number = number;
        }
        let effect = self.behavior.on_signal(signal, &self.state, &mut self.context);
        self.execute(effect);
        self.handle([]);
        self
    }

    /// Like [`when`](Self::when), for a command that expects a reply. Also returns the reply, or `None` if there was none.
    ///
    /// Akka: `runCommand(replyTo => command)`; of its result `reply`, `replyOfType`, `hasNoReply`
    #[track_caller]
    pub fn ask<R>(self, command: impl FnOnce(ReplyTo<R>) -> B::Command) -> (Self, Option<R>) {
        let (reply_to, mut reply) = ReplyTo::new();
        let after = self.when(command(reply_to));
        (after, reply.try_recv().ok())
    }

    /// Returns the events persisted in the last step, grouped by atomic write.
    ///
    /// Akka: `events`, `event`, `eventOfType`, `persistenceTestKit`, `persistedInStorage`, `receivePersisted`,
    /// `PersistenceProbe`, `Effect.events`, `EffectBuilder.events`, `eventProbe`, `stateProbe`, `PersistenceEffect`, `drain`,
    /// `extract`, `hasEffects`
    #[must_use]
    pub fn persisted(&self) -> &[Vec<B::Event>] {
        &self.persisted
    }

    /// Returns the errors of the writes rejected in the last step.
    #[must_use]
    pub fn rejected(&self) -> &[RejectedError] {
        &self.rejected
    }

    /// Returns the snapshot operations and deletions requested in the last step.
    ///
    /// Akka: `snapshotTestKit`, `snapshotProbe`
    #[must_use]
    pub fn maintained(&self) -> &[Maintain] {
        &self.maintained
    }

    /// Returns the number of stashed commands.
    #[must_use]
    pub fn stashed_count(&self) -> usize {
        self.stashed.stashed_count()
    }

    /// Returns how the actor ended, or `None` if it is still running.
    #[must_use]
    pub fn end(&self) -> Option<&End> {
        self.end.as_ref()
    }

    /// Returns the current state.
    ///
    /// Akka: `state`, `stateOfType`, `getState`
    #[must_use]
    pub fn state_now(&self) -> &B::State {
        &self.state
    }

    /// Returns the behavior.
    #[must_use]
    pub fn behavior(&self) -> &B {
        &self.behavior
    }

    /// Starts a step: completes recovery if needed, clears the previous results, and handles commands that the actor sent to
    /// itself.
    #[track_caller]
    fn begin(&mut self) {
        self.clear_results();
        self.recover();
        assert!(
            self.rejected.is_empty(),
            "events were rejected while recovery completed; call `recovered` to inspect that step: {:?}",
            self.rejected
        );
        self.clear_results();
        self.handle([]);
    }

    #[track_caller]
    fn assert_running(&self) {
        assert_eq!(self.end, None, "the actor has ended");
    }

    fn clear_results(&mut self) {
        self.persisted.clear();
        self.rejected.clear();
        self.maintained.clear();
        self.expected = Expected::default();
    }

    fn assert_recovering(&self) {
        assert!(self.context.is_recovering, "give the state and events before recovery completes: an actor recovers only once");
    }

    /// Completes recovery if it is still running.
    fn recover(&mut self) {
        if !std::mem::take(&mut self.context.is_recovering) {
            return;
        }
        if let Some(outbox) = self.behavior.outbox() {
            self.stashed.push_notifications(outbox.recovered(Instant::now()));
        }
        let effect = self.behavior.recovery_completed(&self.state, &mut self.context);
        self.execute(effect);
    }

    /// Handles commands, each preceded by unstashed commands and those that the behavior sent to itself.
    fn handle(&mut self, commands: impl IntoIterator<Item = B::Command>) {
        let (mut commands, mut handled) = (commands.into_iter(), 0);
        while self.end.is_none()
            && let Some(command) =
                self.stashed.take().or_else(|| self.arriving(&mut commands).inspect(|_| self.stashed.note_new()))
        {
            handled += 1;
            assert!(handled <= HANDLED_MAX, "the behavior keeps sending itself commands; test it with a real actor");
            let effect = self.behavior.handle(&self.state, command, &mut self.context);
            self.execute(effect);
        }
        if self.mailbox.is_stopping() {
            self.finish(End::Stopped);
        }
    }

    /// The next command that the behavior sent to itself, or else the next of `sent`, unless the actor is stopping.
    fn arriving(&self, sent: &mut impl Iterator<Item = B::Command>) -> Option<B::Command> {
        match self.mailbox.poll_take(&mut std::task::Context::from_waker(Waker::noop())) {
            Poll::Ready(Taken::Command(queued)) => Some(queued.command),
            Poll::Ready(Taken::Control(Control::Stop)) => None,
            Poll::Ready(Taken::Control(_)) | Poll::Pending => sent.next(),
        }
    }

    /// Runs an effect's steps, then completes everything that it queued, as if its events were stored.
    fn execute(&mut self, effect: Effect<B>) {
        self.steps(effect);
        self.drain_while(|_| true);
    }

    /// Runs steps until one fails.
    fn steps(&mut self, effect: Effect<B>) {
        for step in effect.steps {
            if matches!(self.end, Some(End::Failed(_))) {
                return;
            }
            self.step(step);
        }
    }

    fn step(&mut self, step: Step<B>) {
        match step {
            Step::Persist(persist) => self.register_events(persist),
            Step::Defer(Defer { then, .. }) => self.register(Registered::Defer(then)),
            Step::Run(handler) => self.run(handler),
            Step::Stash(command) => self.stashed.stash(command),
            Step::Unstash(count) => self.stashed.unstash(count),
            Step::Maintain(maintain) => self.maintained.push(maintain),
            Step::Stop => self.register(Registered::Stop),
            Step::Fail(reason) => self.finish(End::Failed(reason)),
        }
    }

    fn run(&mut self, handler: Handler<B>) {
        if matches!(self.end, Some(End::Failed(_))) {
            return;
        }
        let effect = handler(&self.state, &mut self.context);
        self.steps(effect);
    }

    fn register_events(&mut self, mut persist: Persist<B>) {
        let counts = self.stored_counts(&mut persist.events);
        self.context.pending_events += counts.as_ref().map_or(0, Vec::len);
        match counts {
            Ok(counts) => self.register(Registered::Persist(persist, counts)),
            Err(error) => self.register(Registered::Rejected(persist.events.into_vec(), error)),
        }
    }

    /// Queues an entry. It runs immediately if it has nothing to wait for.
    fn register(&mut self, registered: Registered<B>) {
        self.registered.push_back(registered);
        // An actor sends a write, or stops, only after the whole effect has run.
        self.drain_while(|next| !next.stores() && !matches!(next, Registered::Stop));
    }

    /// Returns the number of journal events for each event (1 without a format), and replaces each event with its round-tripped
    /// form.
    fn stored_counts(&self, events: &mut [B::Event]) -> Result<Vec<u64>, RejectedError> {
        let Some(format) = &self.format else { return Ok(vec![1; events.len()]) };
        let mut counts = Vec::with_capacity(events.len());
        for (stored, event) in read_back(&**format, events)?.into_iter().zip(events) {
            counts.push(stored.len() as u64);
            if let Ok([only]) = <[_; 1]>::try_from(Vec::from_iter(stored.into_iter().flatten())) {
                *event = only;
            }
        }
        Ok(counts)
    }

    fn drain_while(&mut self, is_due: impl Fn(&Registered<B>) -> bool) {
        if std::mem::replace(&mut self.is_draining, true) {
            return;
        }
        // The number of queued entries that share a write with the current one.
        let mut written: usize = 0;
        while self.end.is_none()
            && self.registered.front().is_some_and(&is_due)
            && let Some(registered) = self.registered.pop_front()
        {
            written = match written.checked_sub(1) {
                None if registered.stores() => {
                    self.registered.iter().take_while(|next| !matches!(next, Registered::Stop)).count()
                }
                left => left.unwrap_or(0),
            };
            match registered {
                Registered::Persist(persist, counts) => self.persist(persist, counts),
                Registered::Rejected(events, error) => self.reject(events, error),
                Registered::Defer(then) => then.into_iter().for_each(|handler| self.run(handler)),
                Registered::Stop => self.finish(End::Stopped),
            }
        }
        // These are stored even though an earlier handler failed.
        for registered in self.registered.drain(..written) {
            if let Registered::Persist(Persist { events, .. }, _) = registered {
                self.persisted.extend((!events.is_empty()).then(|| events.into_vec()));
            }
        }
        self.is_draining = false;
    }

    fn persist(&mut self, persist: Persist<B>, counts: Vec<u64>) {
        let Persist { events, mut each, then, .. } = persist;
        for (event, count) in events.iter().zip(counts) {
            self.context.last_sequence_number.0 += count;
            self.context.pending_events -= 1;
            B::apply(&mut self.state, event);
            if let Err(refusal) = self.behavior.applied(&self.state, event, &mut self.context) {
                self.finish(End::Failed(refusal.to_string()));
                break;
            }
            if let Some(each) = &mut each {
                let effect = each(event, &self.state, &mut self.context);
                self.steps(effect);
            }
            if matches!(self.end, Some(End::Failed(_))) {
                break;
            }
        }
        if !events.is_empty() {
            self.persisted.push(events.into_vec());
        }
        if self.end.is_none() {
            then.into_iter().for_each(|handler| self.run(handler));
        }
    }

    fn reject(&mut self, events: Vec<B::Event>, error: RejectedError) {
        self.rejected.push(error.clone());
        let rejected = PersistRejected { events, error };
        let effect = self.behavior.on_persist_rejected(&rejected, &self.state, &mut self.context);
        self.steps(effect);
    }

    fn finish(&mut self, end: End) {
        self.end.get_or_insert(end);
    }
}

/// The outputs of the futures that are immediately ready.
fn ready<C>(futures: Vec<BoxFuture<'static, C>>) -> Vec<C> {
    // Polling a future with a timer needs a runtime, so create a temporary one if the test has none.
    let runtime = Handle::try_current().is_err().then(|| Builder::new_current_thread().enable_all().build());
    let runtime = runtime.transpose().expect("a runtime can be created");
    let _entered = runtime.as_ref().map(Runtime::enter);
    // A scenario never yields, so inside a runtime its coop budget would run out and tokio's locks and channels would seem
    // pending.
    futures.into_iter().map(unconstrained).filter_map(FutureExt::now_or_never).collect()
}

/// Round-trips an atomic write. Returns, for each event and each of its journal events, the events read back.
fn read_back<E: 'static>(format: &dyn EventFormat<E>, events: &[E]) -> Result<Vec<Vec<Vec<E>>>, RejectedError> {
    let Encoded { stored, numbers, .. } = encode(format, events, SequenceNumber(0))?;
    let mut rest = stored.into_iter().peekable();
    let read =
        |stored| format.from_journal(&as_stored(stored)).unwrap_or_else(|error| panic!("an event cannot be read back: {error}"));
    let up_to = |last| std::iter::from_fn(|| rest.next_if(|stored| stored.sequence_number <= last)).map(read).collect();
    Ok(numbers.iter().map(up_to).collect())
}

/// Wraps an event as a journal would return it.
fn as_stored(event: Event) -> StoredEvent {
    StoredEvent {
        write_first: event.sequence_number,
        event,
        position: Position(1),
        timestamp: Timestamp(0),
        writer: WriterId::default(),
        deleted: false,
        repair: cairn_machine::RepairMarks::default(),
    }
}
