//! Given these events, when this command comes, then these events follow: a behavior by itself, without store, runtime or time.
//!
//! Handlers run in the order in which they would run in an actor whose writes all succeed at once: an asynchronous persist is applied before
//! the next command, so what commands do beside pending events takes a test with an actor. Messages of an
//! [outbox](crate::behavior::Behavior::outbox) go out as they would there, once: no time passes, so that none is overdue. What the
//! behavior tells itself comes before the next command. No snapshot is made, so that `before_snapshot` does not run; and nothing of an
//! actor's kind applies, such as its retention or the room of its stash.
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
use crate::mailbox::{Asked, Mailbox, MailboxBound, Taken};
use crate::outbox::Redelivery;
use crate::signal::Signal;
use crate::stash::Stashed;
use then::Expected;

/// Commands that the actor may send itself in a test: as many as by default.
const BOUND: MailboxBound = MailboxBound::waiting(CAPACITY_DEFAULT);
/// Commands that one step of a test may come to.
const HANDLED_MAX: u32 = 1_000_000;

/// An actor that has recovered from nothing so far.
///
/// Akka: `EventSourcedBehaviorTestKit`, `PersistenceTestKit`, `PersistenceProbeBehavior`
///
/// # Panics
/// If the behavior refuses to start.
pub fn given<B: Behavior>(mut behavior: B) -> Scenario<B> {
    behavior.outbox().map(Redelivery::recovering);
    let persistence_id = PersistenceId::new("given").expect("a legal name");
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

/// A behavior, and what became of it.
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
    /// By [`Effect::stop`], or by [`ActorRef::stop`](crate::ActorRef::stop) of itself.
    Stopped,
    /// By [`Effect::fail`], or as [`Behavior::applied`] refused an event.
    Failed(String),
}

enum Registered<B: Behavior> {
    /// And for each event as how many it is stored.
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
    /// Has each event from here on, given or persisted, become bytes and come back by this format; it takes as many numbers as it is stored as events.
    ///
    /// Of one that is given all that comes back is applied, as at a recovery. One that is persisted and comes back as another is applied as that one;
    /// as none or several, it is applied as it was persisted; it is rejected if it does not become bytes, or if no journal takes it. Bytes that do not
    /// come back are a panic: an actor would store them, and never recover.
    ///
    /// Akka: `SerializationSettings`, `withVerifyEvents`, `SerializationSettings.enabled`, `withEnabled`, `verifyEvents`
    pub fn formatted_by(mut self, format: impl EventFormat<B::Event>) -> Self {
        self.format = Some(Box::new(format));
        self
    }

    /// A state that was recovered from a snapshot whose number does not matter: it counts as 0, and the behavior is not asked whether it accepts it.
    ///
    /// Akka: `initialize(state)`
    ///
    /// # Panics
    /// Behind events, or if the recovery is over: no actor does so.
    pub fn state(mut self, state: B::State) -> Self {
        self.check_recovers();
        assert!(
            self.context.last_sequence_number.0 == 0,
            "the state of a snapshot comes before the events, which it would replace"
        );
        self.state = state;
        self.behavior.after_snapshot(&mut self.state);
        self
    }

    /// A state that was recovered from a snapshot at this number.
    ///
    /// # Panics
    /// If the behavior does not [accept](Behavior::accepts_snapshot) it; as [`state`](Self::state).
    #[track_caller]
    pub fn snapshot(self, number: SequenceNumber, state: B::State) -> Self {
        assert!(self.behavior.accepts_snapshot(&state, number), "the behavior does not accept the snapshot at {number}");
        let mut recovered = self.state(state);
        (recovered.context.last_sequence_number, recovered.context.last_snapshot_number) = (number, number);
        recovered
    }

    /// Events that were recovered, each from one that was stored unless there is a [format](Self::formatted_by).
    ///
    /// Akka: `initialize(events)`, `persistForRecovery`
    ///
    /// # Panics
    /// If the behavior refuses one, or the format does; if the recovery is over.
    pub fn events(mut self, events: impl IntoIterator<Item = B::Event>) -> Self {
        self.check_recovers();
        for given in events {
            let stored = match &self.format {
                Some(format) => {
                    read_back(&**format, &[given]).unwrap_or_else(|error| panic!("no journal holds it: {error}")).remove(0)
                }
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

    /// Recovery is over: what the behavior does then is seen as if it were a command.
    pub fn recovered(mut self) -> Self {
        self.forget();
        self.recover();
        self.handle([]);
        self
    }

    /// A command comes. What was seen before is forgotten, but not the state.
    ///
    /// If recovery was not [over](Self::recovered), it is now, and [`Behavior::recovery_completed`] runs before; messages that were not confirmed go
    /// out first.
    ///
    /// Akka: `runCommand`
    ///
    /// # Panics
    /// If the actor has ended, or events are rejected as the recovery ends.
    #[track_caller]
    pub fn when(mut self, command: B::Command) -> Self {
        self.begin();
        self.check_goes_on();
        self.handle([command]);
        self
    }

    /// What the actor has [piped to itself](Context::pipe_to_self) since this was asked last comes, in that order, as if it were sent.
    ///
    /// Only what is there without waiting, as no time passes: the others, such as one that sleeps, are dropped, and a test that wants their
    /// commands gives them to [`when`](Self::when).
    #[track_caller]
    pub fn when_piped(mut self) -> Self {
        self.begin();
        let commands = ready(self.context.take_piped());
        self.handle(commands);
        self
    }

    /// The [timer](Context::start_timer) with this key runs out, and its command comes.
    ///
    /// # Panics
    /// If the actor has no such timer, and as [`when`](Self::when).
    #[track_caller]
    pub fn when_timer(mut self, key: &str) -> Self {
        self.begin();
        let Some(command) = self.context.timers.run_out(key.to_owned()) else { panic!("no timer {key:?} is active") };
        self.check_goes_on();
        self.handle([command]);
        self
    }

    /// The stores answer: what is [asked of them](Self::maintained) is only noted, so that no signal comes by itself.
    ///
    /// # Panics
    /// As [`when`](Self::when); and if the signal says that others have the journal, as nothing is stored then.
    #[track_caller]
    pub fn when_signal(mut self, signal: Signal<B::State>) -> Self {
        assert!(signal.fenced().is_none(), "an actor that is superseded stores nothing more: that takes a test with an actor");
        self.begin();
        self.check_goes_on();
        if let Signal::SnapshotSaved { number, .. } = signal {
            self.context.last_snapshot_number = number;
        }
        let effect = self.behavior.on_signal(signal, &self.state, &mut self.context);
        self.carry_out(effect);
        self.handle([]);
        self
    }

    /// A command comes that asks for an answer: none if it got none.
    ///
    /// Akka: `runCommand(replyTo => command)`; of its result `reply`, `replyOfType`, `hasNoReply`
    #[track_caller]
    pub fn ask<R>(self, command: impl FnOnce(ReplyTo<R>) -> B::Command) -> (Self, Option<R>) {
        let (reply_to, mut answer) = ReplyTo::new();
        let after = self.when(command(reply_to));
        (after, answer.try_recv().ok())
    }

    /// What was persisted, atomic write by atomic write.
    ///
    /// Akka: `events`, `event`, `eventOfType`, `persistenceTestKit`, `persistedInStorage`, `receivePersisted`, `PersistenceProbe`, `Effect.events`,
    /// `EffectBuilder.events`, `eventProbe`, `stateProbe`, `PersistenceEffect`, `drain`, `extract`, `hasEffects`
    #[must_use]
    pub fn persisted(&self) -> &[Vec<B::Event>] {
        &self.persisted
    }

    /// Why events were rejected.
    #[must_use]
    pub fn rejected(&self) -> &[RejectedError] {
        &self.rejected
    }

    /// What the stores were asked for beside the events.
    ///
    /// Akka: `snapshotTestKit`, `snapshotProbe`
    #[must_use]
    pub fn maintained(&self) -> &[Maintain] {
        &self.maintained
    }

    /// How many commands are stashed.
    #[must_use]
    pub fn stashed_count(&self) -> usize {
        self.stashed.aside_count()
    }

    /// How the actor ended; none if it goes on.
    #[must_use]
    pub fn end(&self) -> Option<&End> {
        self.end.as_ref()
    }

    /// The state.
    ///
    /// Akka: `state`, `stateOfType`, `getState`
    #[must_use]
    pub fn state_now(&self) -> &B::State {
        &self.state
    }

    /// The behavior.
    #[must_use]
    pub fn behavior(&self) -> &B {
        &self.behavior
    }

    /// Ends the recovery if that is not over, forgets what was seen before, and handles what the actor has told itself.
    #[track_caller]
    fn begin(&mut self) {
        self.forget();
        self.recover();
        assert!(
            self.rejected.is_empty(),
            "events were rejected as the recovery ended, which `recovered` shows: {:?}",
            self.rejected
        );
        self.forget();
        self.handle([]);
    }

    #[track_caller]
    fn check_goes_on(&self) {
        assert_eq!(self.end, None, "the actor has ended");
    }

    fn forget(&mut self) {
        self.persisted.clear();
        self.rejected.clear();
        self.maintained.clear();
        self.expected = Expected::default();
    }

    fn check_recovers(&self) {
        assert!(self.context.is_recovering, "the past is given before the recovery is over: an actor recovers once");
    }

    /// Ends the recovery if it is not over.
    fn recover(&mut self) {
        if !std::mem::take(&mut self.context.is_recovering) {
            return;
        }
        if let Some(outbox) = self.behavior.outbox() {
            self.stashed.bring(outbox.recovered(Instant::now()));
        }
        let effect = self.behavior.recovery_completed(&self.state, &mut self.context);
        self.carry_out(effect);
    }

    /// Handles commands, and before each of them what was brought back, and what the behavior has told itself.
    fn handle(&mut self, commands: impl IntoIterator<Item = B::Command>) {
        let (mut commands, mut handled) = (commands.into_iter(), 0);
        while self.end.is_none()
            && let Some(command) =
                self.stashed.take().or_else(|| self.arriving(&mut commands).inspect(|_| self.stashed.note_new()))
        {
            handled += 1;
            assert!(handled <= HANDLED_MAX, "the behavior sends itself commands without end: that takes a test with an actor");
            let effect = self.behavior.handle(&self.state, command, &mut self.context);
            self.carry_out(effect);
        }
        if self.mailbox.is_stopping() {
            self.finish(End::Stopped);
        }
    }

    /// What the behavior has told itself, or else the next of those that are sent, unless it has stopped taking them.
    fn arriving(&self, sent: &mut impl Iterator<Item = B::Command>) -> Option<B::Command> {
        match self.mailbox.poll_take(&mut std::task::Context::from_waker(Waker::noop())) {
            Poll::Ready(Taken::Command(queued)) => Some(queued.command),
            Poll::Ready(Taken::Asked(Asked::Stop)) => None,
            Poll::Ready(Taken::Asked(_)) | Poll::Pending => sent.next(),
        }
    }

    /// What is registered runs when the effect is carried out: its events are stored then.
    fn carry_out(&mut self, effect: Effect<B>) {
        self.steps(effect);
        self.drain_while(|_| true);
    }

    /// What stands behind a failure is not done.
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
            Step::Stash(command) => self.stashed.put_aside(command),
            Step::Unstash(count) => self.stashed.bring_back(count),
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

    /// What waits for nothing runs at once.
    fn register(&mut self, registered: Registered<B>) {
        self.registered.push_back(registered);
        // A write leaves an actor, and a stop ends it, only when the whole effect is carried out.
        self.drain_while(|next| !next.stores() && !matches!(next, Registered::Stop));
    }

    /// For each event as how many it is stored, as one if there is no format; and puts what comes back in its place.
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
        // How many of those in front went in one write with what runs now.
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
        // They are stored, though a handler before them has failed.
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

/// What those futures end with that wait for nothing.
fn ready<C>(futures: Vec<BoxFuture<'static, C>>) -> Vec<C> {
    // One with a deadline cannot be looked at without a runtime: a test that has none gets one for as long as this takes.
    let runtime = Handle::try_current().is_err().then(|| Builder::new_current_thread().enable_all().build());
    let runtime = runtime.transpose().expect("a runtime can be made");
    let _entered = runtime.as_ref().map(Runtime::enter);
    // A scenario never yields: in a test with a runtime its budget would run out, and tokio's locks and channels would seem to wait.
    futures.into_iter().map(unconstrained).filter_map(FutureExt::now_or_never).collect()
}

/// For each event of an atomic write, and each one that it is stored as: what that is read as.
fn read_back<E: 'static>(format: &dyn EventFormat<E>, events: &[E]) -> Result<Vec<Vec<Vec<E>>>, RejectedError> {
    let Encoded { stored, numbers, .. } = encode(format, events, SequenceNumber(0))?;
    let mut rest = stored.into_iter().peekable();
    let read =
        |stored| format.from_journal(&as_stored(stored)).unwrap_or_else(|error| panic!("an event does not come back: {error}"));
    let up_to = |last| std::iter::from_fn(|| rest.next_if(|stored| stored.sequence_number <= last)).map(read).collect();
    Ok(numbers.iter().map(up_to).collect())
}

/// An event as a journal would give it back.
fn as_stored(event: Event) -> StoredEvent {
    StoredEvent {
        write_first: event.sequence_number,
        event,
        position: Position(1),
        timestamp: Timestamp(0),
        writer: WriterId::default(),
        deleted: false,
    }
}
