//! One incarnation of an actor: it recovers, and then handles one thing after the other.
//!
//! Invariants
//! - One write is outstanding; all that is registered meanwhile goes in the next one, each atomic write all or none.
//! - An event takes its number when it is registered, after it has become bytes; numbers have no gaps.
//! - The state changes only by events that are stored, in the order of their numbers.
//! - Handlers run strictly in the order of registration.
//! - Between the registration of what keeps commands back and its handlers, no command is handled, and no signal while anything can
//!   still be stored.
//! - While a snapshot of the retention is waited for, nothing is handled, applied or written (contract 3.7).

pub(crate) mod encoding;
mod pending;
mod redelivering;
mod retaining;
mod signalling;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use cairn_client::{Error, LazyTimer, SequenceNumber, Write, WriteReply};
use cairn_machine::prefetch;
use futures::FutureExt;
use tokio::time::Instant;

use crate::behavior::{Behavior, PersistFailure, PersistOutcome, PersistRejected, RejectedError};
use crate::context::Context;
use crate::effect::{Defer, Effect, Few, Handler, Persist, Step};
use crate::kind::{ActorKind, StashOverflow};
use crate::mailbox::{Asked, Mailbox, Taken};
use crate::maintenance::{Maintenance, Origin, Stores};
use crate::recovery::{Recovery, RecoveryFailure, Restored, claims_in_vain, recover};
use crate::restarts::{Failure, panic_message};
use crate::retention::{RetentionCycle, SnapshotDue};
use crate::signal::Signal;
use crate::stash::Stash;
use crate::store::Claim;
use crate::system::ActorSystem;
use crate::writing::{WriteFailure, Writing, may_pass};

use encoding::{Encoded, encode};
use pending::{Entry, Front, Pending, Persisted, Storing, Work};
use redelivering::Redelivering;
use retaining::Save;

/// Handlers that may be pending before commands are kept back, whatever kind they are.
const PENDING_MAX: usize = 4096;

/// How an incarnation ended.
pub(crate) enum Ending {
    /// It has nothing to do.
    Rests,
    /// By its own effect.
    Done,
    /// The same, before it was through with any command.
    DoneAtOnce,
    /// Its owner asked for it.
    Stopped,
    /// Another incarnation has taken the journal.
    Superseded,
    Failed(Failure),
}

pub(crate) struct Cell<B: Behavior> {
    system: ActorSystem,
    kind: ActorKind<B>,
    behavior: B,
    state: B::State,
    /// Whether the state lacks events that are stored: then no snapshot is made of it.
    is_partial: bool,
    context: Context<B>,
    stores: Stores,
    /// The highest number that an event has taken.
    numbered: SequenceNumber,
    /// The journal's highest number, as the next write expects it.
    highest: SequenceNumber,
    pending: Pending<B>,
    /// Whether handlers of pending entries are running: what they register goes behind all others.
    is_draining: bool,
    write: Option<InFlight>,
    /// Ends when a write has been in flight for too long.
    patience: LazyTimer,
    maintenance: Maintenance<B::State>,
    /// In a box, and from when it is needed: most actors keep no room for it.
    retention: Option<Box<RetentionCycle>>,
    /// Whether events before the last one are being removed, of a kind without history.
    is_removing_history: bool,
    redelivering: Redelivering,
    stash: Stash<B::Command>,
    idle: Idle,
    /// The store's answer that others have taken the journal, whatever it was asked: what a write in flight comes to is still told, and
    /// then the incarnation ends.
    superseded: Option<Box<Error>>,
    /// Nothing more is done once there is one, as after a panic.
    ending: Option<Ending>,
}

struct InFlight {
    writing: Writing,
    /// The number of its last event.
    last: SequenceNumber,
    /// When its outcome is given up as unknown; none if no clock comes to it.
    deadline: Option<Instant>,
}

/// Since when there was nothing to do.
struct Idle {
    since: Instant,
    timer: LazyTimer,
}

/// What comes to an actor.
enum Input<B: Behavior> {
    Written(Result<WriteReply, WriteFailure>, SequenceNumber),
    Signal(Origin, Signal<B::State>),
    /// A delivery may be overdue.
    Redeliver,
    /// It is the turn of the deliveries whose time was over then.
    GiveUp(Instant),
    Command(B::Command),
    Asked(Asked),
    Idle,
}

impl<B: Behavior> Cell<B> {
    /// Recovers, as soon as one more may.
    pub(crate) async fn start(
        system: &ActorSystem,
        kind: &ActorKind<B>,
        mailbox: &Arc<Mailbox<B::Command>>,
        recovery: Recovery,
    ) -> Result<Box<Self>, Ending> {
        let permit = tokio::select! {
            biased;
            permit = system.recovery_permit() => permit,
            // Its turn may come when another process has the journal.
            () = std::future::poll_fn(|cx| mailbox.poll_nothing_left(cx)) => return Err(Ending::Stopped),
        };
        let mut behavior = kind.make(mailbox.persistence_id());
        let mut context = Context::new(mailbox.clone());
        let recovered = tokio::select! {
            biased;
            recovered = AssertUnwindSafe(recover(system, kind, mailbox, recovery, &mut behavior, &mut context)).catch_unwind() => recovered,
            () = claims_in_vain(mailbox) => return Err(Ending::Stopped),
        };
        let recovered = recovered.unwrap_or_else(|panic| Err(RecoveryFailure::Panicked(panic_message(panic.as_ref()))));
        let restored = match recovered {
            Ok(restored) => restored,
            Err(failure) => {
                let told = AssertUnwindSafe(|| behavior.recovery_failed(&failure, mailbox.persistence_id()));
                return Err(match catch_unwind(told) {
                    _ if failure.is_superseded() => Ending::Superseded,
                    Err(panic) => Ending::Failed(Failure::of_panic(panic.as_ref())),
                    Ok(()) => Ending::Failed(Failure { reason: failure.to_string(), is_outage: failure.is_outage() }),
                });
            }
        };
        let Restored { state, claim, highest, replayed, is_partial, retention } = restored;
        context.is_recovering = false;
        let persistence_id = mailbox.persistence_id().clone();
        let stores = Stores { store: system.store().clone(), persistence_id, claim: Some(claim) };
        let mut cell = Box::new(Self {
            system: system.clone(),
            kind: kind.clone(),
            behavior,
            state,
            is_partial,
            numbered: context.last_sequence_number,
            retention,
            is_removing_history: false,
            context,
            stores,
            highest,
            pending: Pending::new(),
            is_draining: false,
            write: None,
            patience: LazyTimer::default(),
            maintenance: Maintenance::new(),
            redelivering: Redelivering::default(),
            stash: Stash::new(mailbox.clone()),
            idle: Idle { since: Instant::now(), timer: LazyTimer::default() },
            superseded: None,
            ending: None,
        });
        cell.on_recovered(replayed);
        drop(permit);
        // Who fails there has not recovered, as one that panics there.
        let Some(ending) = cell.ending.take() else { return Ok(cell) };
        cell.log_untold();
        Err(ending)
    }

    /// Handles what comes, until the incarnation ends.
    pub(crate) async fn run(mut self: Box<Self>) -> Ending {
        let ended = AssertUnwindSafe(self.handle_all()).catch_unwind().await;
        self.log_untold();
        match ended {
            Ok(Ending::Done) if !self.stash.has_finished_any() => Ending::DoneAtOnce,
            Ok(ending) => ending,
            // Whatever it does when it is told so: if it were started again, it would take the journal back.
            Err(_) if self.superseded.is_some() => Ending::Superseded,
            Err(panic) => Ending::Failed(Failure::of_panic(panic.as_ref())),
        }
    }

    async fn handle_all(&mut self) -> Ending {
        loop {
            // Only here, when whole effects are carried out: what they have asked of the stores behind a stop is waited for, too.
            if matches!(self.pending.front(), Front::Stop) && self.maintenance.lets_stop() {
                self.end(Ending::Done);
            }
            if let Some(ending) = self.ending.take() {
                return ending;
            }
            let mut has_waited = false;
            let input = std::future::poll_fn(|cx| {
                if std::mem::replace(&mut has_waited, true) {
                    self.prefetch();
                }
                self.poll_input(cx)
            });
            let input = input.await;
            self.on_input(input);
            // A busy actor lets others have their turn.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Asks for the memory that an answer and the next command need, all at once: it has left the processor's cache while the actor waited.
    fn prefetch(&self) {
        prefetch(self);
        if let Some(InFlight { writing: Writing::First(answer), .. }) = &self.write {
            prefetch(&**answer);
        }
        self.patience.prefetch();
        self.pending.prefetch_front();
        // Last, as these wait for what tells them where to look.
        self.stash.prefetch();
        self.pending.prefetch_handlers();
    }

    fn on_recovered(&mut self, replayed: u64) {
        // Before the user's code, which may panic at each start.
        self.note_owed();
        if self.snapshot_if(self.kind.shared().retention.due_after_recovery(replayed)) == Save::IsWaitedFor {
            self.pending.wait_for_save(Few::default());
        }
        if replayed > 1 {
            self.remove_history();
        }
        if let Some(outbox) = self.behavior.outbox() {
            self.stash.bring(outbox.recovered(Instant::now()));
        }
        self.note_owed();
        let effect = self.behavior.recovery_completed(&self.state, &mut self.context);
        self.carry_out(effect);
        self.flush();
    }

    fn poll_input(&mut self, cx: &mut TaskContext<'_>) -> Poll<Input<B>> {
        if let Poll::Ready((answer, last)) = self.poll_write(cx) {
            self.write = None;
            return Poll::Ready(Input::Written(answer, last));
        }
        if self.superseded.is_some() {
            return Poll::Pending;
        }
        // So long after a write that the next one may be far away.
        if self.write.is_none() && self.patience.release_elapsed() {
            self.pending.release();
            self.stash.release();
        }
        if let Poll::Ready((origin, signal)) = self.maintenance.poll(cx) {
            return Poll::Ready(Input::Signal(origin, signal));
        }
        if let Poll::Ready(error) = self.redelivering.poll_taken(cx) {
            return Poll::Ready(Input::Signal(Origin::Actor, Signal::Superseded { error: *error }));
        }
        if self.redelivering.poll(self.behavior.outbox(), cx).is_ready() {
            return Poll::Ready(Input::Redeliver);
        }
        if self.pending.keeps_commands_back() || self.pending.len() >= PENDING_MAX {
            return Poll::Pending;
        }
        if let Some(turn) = self.poll_giving_up() {
            return turn.map(Input::GiveUp);
        }
        match self.stash.poll_take_beside(&mut self.context.timers, cx) {
            Poll::Ready(Taken::Command(command)) => Poll::Ready(Input::Command(command)),
            Poll::Ready(Taken::Asked(asked)) if self.can_obey(asked) => Poll::Ready(Input::Asked(asked)),
            Poll::Ready(Taken::Asked(_)) | Poll::Pending => self.poll_idle(cx),
        }
    }

    fn poll_write(&mut self, cx: &mut TaskContext<'_>) -> Poll<(Result<WriteReply, WriteFailure>, SequenceNumber)> {
        let Some(InFlight { writing, last, deadline }) = &mut self.write else { return Poll::Pending };
        let backoff = self.kind.shared().write_retry.backoff;
        if let Poll::Ready(answer) = writing.poll(&self.system, backoff, *deadline, cx) {
            return Poll::Ready((answer, *last));
        }
        let Some(deadline) = *deadline else { return Poll::Pending };
        self.patience.poll_until(deadline, cx).map(|()| (Err(WriteFailure::out_of_time()), *last))
    }

    /// An actor that has put commands aside, or waits for confirmations, does not rest.
    fn can_rest(&mut self) -> bool {
        let confirmed = self.behavior.outbox().is_none_or(|outbox| outbox.next_tick().is_none());
        confirmed && self.stash.is_empty() && self.pending.is_empty() && self.maintenance.is_idle()
    }

    fn can_obey(&mut self, asked: Asked) -> bool {
        if asked == Asked::Stop { self.pending.is_empty() && self.maintenance.lets_stop() } else { self.can_rest() }
    }

    fn poll_idle(&mut self, cx: &mut TaskContext<'_>) -> Poll<Input<B>> {
        let Some(after) = self.kind.shared().passivate_after else { return Poll::Pending };
        if !self.context.can_rest() || !self.can_rest() {
            return Poll::Pending;
        }
        let Idle { since, timer } = &mut self.idle;
        let Some(rests_at) = since.checked_add(after) else { return Poll::Pending };
        timer.poll_until(rests_at, cx).map(|()| Input::Idle)
    }

    fn on_input(&mut self, input: Input<B>) {
        if self.kind.shared().passivate_after.is_some() && !matches!(input, Input::Redeliver | Input::GiveUp(_)) {
            self.idle.since = Instant::now();
        }
        match input {
            Input::Written(answer, last) => self.on_written(answer, last),
            Input::Signal(origin, signal) => self.on_signal(origin, signal),
            Input::Redeliver => self.redeliver(),
            Input::GiveUp(moment) => self.give_up(moment),
            Input::Command(command) => {
                let effect = self.behavior.handle(&self.state, command, &mut self.context);
                self.carry_out(effect);
            }
            Input::Asked(Asked::Stop) => self.ending = Some(Ending::Stopped),
            Input::Asked(Asked::Rest | Asked::Nothing) | Input::Idle => self.ending = Some(Ending::Rests),
        }
        self.flush();
    }

    /// Carries out the steps of an effect, in order, up to one that fails.
    fn carry_out(&mut self, effect: Effect<B>) {
        for step in effect.steps {
            if self.ending.is_some() {
                return;
            }
            self.step(step);
        }
    }

    fn step(&mut self, step: Step<B>) {
        match step {
            Step::Persist(persist) => self.register_events(persist),
            Step::Defer(Defer { stashes, then }) => self.register(Entry { stashes, work: Work::Defer(then) }),
            Step::Run(handler) => self.run_handler(handler),
            Step::Stash(command) => self.put_aside(command),
            Step::Unstash(count) => self.stash.bring_back(count),
            Step::Maintain(maintain) => self.maintain(maintain),
            Step::Stop => self.register(Entry { stashes: true, work: Work::Stop }),
            Step::Fail(reason) => self.fail(Failure::own(reason)),
        }
    }

    /// The first reason to end is the one that counts, but none counts more than that others have taken the journal.
    fn end(&mut self, ending: Ending) {
        self.ending.get_or_insert(if self.superseded.is_some() { Ending::Superseded } else { ending });
    }

    fn fail(&mut self, failure: Failure) {
        self.end(Ending::Failed(failure));
    }

    fn run_handler(&mut self, handler: Handler<B>) {
        if self.ending.is_none() {
            let effect = handler(&self.state, &mut self.context);
            self.carry_out(effect);
        }
    }

    fn put_aside(&mut self, command: B::Command) {
        let settings = self.kind.shared();
        if self.stash.put_aside(command, settings.stash_room).is_ok() {
            return;
        }
        match settings.stash_overflow {
            StashOverflow::Drop => {
                tracing::warn!(persistence_id = ?self.context.persistence_id(), "a command is dropped: the stash is full");
            }
            StashOverflow::Fail => self.fail(Failure::own("the stash is full")),
        }
    }

    /// Makes events bytes, and gives them their numbers.
    fn register_events(&mut self, persist: Persist<B>) {
        let Persist { events, stashes, each, then } = persist;
        let encoded = match self.encode_admitted(&events) {
            Ok(encoded) => encoded,
            Err(error) => {
                let rejected = PersistRejected { events: events.into_vec(), error };
                return self.register(Entry { stashes, work: Work::Rejected(rejected) });
            }
        };
        let Encoded { stored, numbers, bytes } = encoded;
        self.numbered = numbers.last;
        self.context.pending_events += events.len();
        let storing = if stored.is_empty() { Storing::Nothing } else { Storing::Waits { stored, bytes } };
        self.register(Entry { stashes, work: Work::Persist(Persisted { events, numbers, storing, each, then }) });
    }

    /// The events of an atomic write as they are stored, if the store can take them.
    fn encode_admitted(&self, events: &[B::Event]) -> Result<Encoded, RejectedError> {
        let encoded = encode(self.kind.shared().events.as_ref(), events, self.numbered)?;
        if !encoded.stored.is_empty() {
            self.stores.store.admit(&encoded.stored).map_err(RejectedError::NotAdmitted)?;
        }
        Ok(encoded)
    }

    /// Puts an entry behind all others. One that waits for nothing runs at once.
    fn register(&mut self, entry: Entry<B>) {
        self.pending.push(entry);
        self.drain();
    }

    /// Runs what waits for nothing, from the front on.
    fn drain(&mut self) {
        if std::mem::replace(&mut self.is_draining, true) {
            return;
        }
        while self.ending.is_none() {
            match self.pending.front() {
                Front::Ready => self.complete_front(),
                Front::Failed(failure) => self.on_write_failure(&failure),
                Front::Waits | Front::Stop => break,
            }
        }
        self.is_draining = false;
    }

    /// Takes the front, and runs its handlers.
    fn complete_front(&mut self) {
        let Some(Entry { stashes, work }) = self.pending.pop() else { return };
        match work {
            Work::Persist(persisted) => self.apply(persisted),
            Work::Rejected(rejected) => {
                let effect = self.behavior.on_persist_rejected(&rejected, &self.state, &mut self.context);
                self.carry_out(effect);
            }
            Work::Defer(then) => then.into_iter().for_each(|handler| self.run_handler(handler)),
            Work::Saving(_) | Work::Stop => {}
        }
        self.pending.ran(stashes);
    }

    /// Applies events that are stored, and runs their handlers.
    fn apply(&mut self, persisted: Persisted<B>) {
        let Persisted { events, numbers, mut each, then, .. } = persisted;
        let mut due = SnapshotDue::No;
        for (event, number) in events.iter().zip(numbers.iter()) {
            let last = std::mem::replace(&mut self.context.last_sequence_number, number);
            self.context.pending_events -= 1;
            B::apply(&mut self.state, event);
            if let Err(refusal) = self.behavior.applied(&self.state, event, &mut self.context) {
                return self.fail(Failure::own(refusal.to_string()));
            }
            due = due.max(self.due(event, last, number));
            if let Some(each) = &mut each {
                let effect = each(event, &self.state, &mut self.context);
                self.carry_out(effect);
                if self.ending.is_some() {
                    return;
                }
            }
        }
        let save = self.snapshot_if(due);
        self.remove_history();
        match save {
            Save::IsWaitedFor => self.pending.wait_for_save(then),
            Save::HoldsNothingUp => then.into_iter().for_each(|handler| self.run_handler(handler)),
        }
    }

    /// Sends all that waits in one write, if none is outstanding.
    fn flush(&mut self) {
        if self.write.is_some() || self.superseded.is_some() || self.ending.is_some() {
            return;
        }
        let Some(batch) = self.pending.next_batch() else { return };
        let Claim { writer, epoch } = self.stores.claim.clone().expect("an actor has claimed its journal");
        let write = Write {
            persistence_id: self.stores.persistence_id.clone(),
            writer,
            epoch: Some(epoch),
            after: Some(self.highest),
            atomic_writes: batch.atomic_writes,
        };
        let deadline = Instant::now().checked_add(self.kind.shared().write_retry.time);
        let writing = Writing::begin(self.stores.store.clone(), write);
        self.write = Some(InFlight { writing, last: batch.last, deadline });
        self.note_owed();
    }

    fn on_written(&mut self, answer: Result<WriteReply, WriteFailure>, last: SequenceNumber) {
        match answer {
            Ok(reply) => self.pending.answer(reply.outcomes),
            Err(failure) => {
                if failure.outcome == PersistOutcome::NotStored {
                    self.note_owed();
                }
                self.on_write_failure(&failure);
            }
        }
        self.highest = last;
        self.go_on_after_outcomes();
    }

    fn go_on_after_outcomes(&mut self) {
        self.drain();
        self.tell_signals();
        // Not where a handler fails, or panics: what was stored with its event may be a message that is not applied yet.
        if self.ending.is_none() {
            self.note_owed();
        }
    }

    /// Ends after a signal has said that others have the journal. A write in flight may have come before the other claim: it is answered first.
    fn end_if_superseded(&mut self) {
        if self.write.is_some() || self.ending.is_some() {
            return;
        }
        let Some(error) = self.superseded.clone() else { return };
        self.on_write_failure(&WriteFailure::superseded(*error));
    }

    fn on_write_failure(&mut self, failure: &WriteFailure) {
        if failure.outcome == PersistOutcome::Superseded {
            self.superseded.get_or_insert_with(|| Box::new(failure.error.clone()));
        }
        let atomic_writes = self.pending.failed(self.context.last_sequence_number, failure.outcome);
        if !atomic_writes.is_empty() {
            self.behavior.on_persist_failure(&PersistFailure { error: &failure.error, atomic_writes }, &mut self.context);
        }
        self.fail(Failure { reason: failure.error.to_string(), is_outage: may_pass(&failure.error) });
    }
}
