//! Actor cell: the event loop of one incarnation. It recovers, then handles inputs one at a time.
//!
//! Invariants
//! - At most one write is in flight. Events registered meanwhile are batched into the next one, and each atomic write stays
//!   atomic.
//! - An event gets its sequence number at registration, after it is encoded, so numbers have no gaps.
//! - Only stored events change the state, in sequence number order.
//! - Handlers run strictly in registration order.
//! - From the registration of a blocking (stashing) entry until its handlers have run, no command is handled. Signals wait too,
//!   unless nothing more can be stored.
//! - While the actor waits for a retention snapshot, nothing is handled, applied or written.

pub(crate) mod encoding;
mod pending;
mod recovery;
mod redelivery;
mod retention;
mod signals;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use cairn_client::internals::LazyTimer;
use cairn_client::{Error, SequenceNumber, Write, WriteReply};
use cairn_machine::prefetch;
use futures::FutureExt;
use tokio::time::Instant;

use crate::behavior::{Behavior, PersistFailure, PersistOutcome, PersistRejected, RejectedError};
use crate::context::Context;
use crate::effect::{Defer, Effect, Few, Handler, Persist, Step};
use crate::kind::{ActorKind, StashOverflow};
use crate::mailbox::{Control, Mailbox, Taken};
use crate::recovery::{Recovery, RecoveryFailure};
use crate::restart_policy::{Failure, panic_message};
use crate::retention::{RetentionCycle, SnapshotDue};
use crate::signal::Signal;
use crate::stash::Stash;
use crate::store::Claim;
use crate::store_queue::{Maintenance, Origin, Stores};
use crate::system::ActorSystem;
use crate::write_retry::{WriteFailure, Writing, is_transient};

use encoding::{Encoded, encode};
use pending::{Entry, Front, Pending, Persisted, Storing, Work};
use recovery::{Restored, claim_abandoned, recover};
use redelivery::Redelivering;
use retention::Save;

/// Back-pressure: with this many pending entries, blocking or not, the actor takes no more commands.
const PENDING_MAX: usize = 4096;

/// How an incarnation ended.
pub(crate) enum Ending {
    /// Passivated because it had no work.
    Passivated,
    /// Stopped by its own effect.
    Done,
    /// Stopped by its own effect before it finished any command.
    DoneImmediately,
    /// Stopped by its owner.
    Stopped,
    /// Another incarnation has claimed the journal.
    Superseded,
    Failed(Failure),
}

pub(crate) struct Cell<B: Behavior> {
    system: ActorSystem,
    kind: ActorKind<B>,
    behavior: B,
    state: B::State,
    /// The state lacks some stored events, so it must not be snapshotted.
    is_partial: bool,
    context: Context<B>,
    stores: Stores,
    /// The highest sequence number assigned to an event.
    numbered: SequenceNumber,
    /// The journal's highest sequence number, as expected by the next write.
    highest: SequenceNumber,
    pending: Pending<B>,
    /// Handlers of pending entries are running. Entries that they register go to the back of the queue.
    is_draining: bool,
    write: Option<InFlight>,
    /// Fires when the write in flight reaches its deadline.
    write_timer: LazyTimer,
    maintenance: Maintenance<B::State>,
    /// Boxed and allocated on first use, because most actors never need it.
    retention: Option<Box<RetentionCycle>>,
    /// For a kind that keeps no history: a deletion of all but the last event is in flight.
    is_removing_history: bool,
    redelivering: Redelivering,
    stash: Stash<B::Command>,
    idle: Idle,
    /// The fencing error from any store request. The result of a write in flight is still reported, and then the incarnation
    /// ends.
    superseded: Option<Box<Error>>,
    /// Once set, no further step or handler runs, as after a panic.
    ending: Option<Ending>,
}

struct InFlight {
    writing: Writing,
    /// The sequence number of the write's last event.
    last: SequenceNumber,
    /// When to stop retrying and report an unknown outcome. `None` if the deadline overflows `Instant`.
    deadline: Option<Instant>,
}

/// Idle tracking for passivation.
struct Idle {
    since: Instant,
    timer: LazyTimer,
}

/// An input of the event loop.
enum Input<B: Behavior> {
    Written(Result<WriteReply, WriteFailure>, SequenceNumber),
    Signal(Origin, Signal<B::State>),
    /// A delivery may be overdue.
    Redeliver,
    /// Abandon the deliveries that had expired at this instant.
    Expired(Instant),
    Command(B::Command),
    Control(Control),
    Idle,
}

impl<B: Behavior> Cell<B> {
    /// Waits for a recovery permit, then recovers.
    pub(crate) async fn start(
        system: &ActorSystem,
        kind: &ActorKind<B>,
        mailbox: &Arc<Mailbox<B::Command>>,
        recovery: Recovery,
    ) -> Result<Box<Self>, Ending> {
        let permit = tokio::select! {
            biased;
            permit = system.recovery_permit() => permit,
            // By the time a permit is free, another process may own the journal.
            () = std::future::poll_fn(|cx| mailbox.poll_drained(cx)) => return Err(Ending::Stopped),
        };
        let mut behavior = kind.make(mailbox.persistence_id());
        let mut context = Context::new(mailbox.clone());
        let recovered = tokio::select! {
            biased;
            recovered = AssertUnwindSafe(recover(system, kind, mailbox, recovery, &mut behavior, &mut context)).catch_unwind() => recovered,
            () = claim_abandoned(mailbox) => return Err(Ending::Stopped),
        };
        let recovered = recovered.unwrap_or_else(|panic| Err(RecoveryFailure::Panicked(panic_message(panic.as_ref()))));
        let restored = match recovered {
            Ok(restored) => restored,
            Err(failure) => {
                let hook = AssertUnwindSafe(|| behavior.recovery_failed(&failure, mailbox.persistence_id()));
                return Err(match catch_unwind(hook) {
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
            write_timer: LazyTimer::default(),
            maintenance: Maintenance::new(),
            redelivering: Redelivering::default(),
            stash: Stash::new(mailbox.clone()),
            idle: Idle { since: Instant::now(), timer: LazyTimer::default() },
            superseded: None,
            ending: None,
        });
        cell.on_recovered(replayed);
        drop(permit);
        // A failure in `on_recovered` counts as a failed recovery, as a panic there does.
        let Some(ending) = cell.ending.take() else { return Ok(cell) };
        cell.log_undispatched();
        Err(ending)
    }

    /// Runs the event loop until the incarnation ends.
    pub(crate) async fn run(mut self: Box<Self>) -> Ending {
        let ended = AssertUnwindSafe(self.handle_all()).catch_unwind().await;
        self.log_undispatched();
        match ended {
            Ok(Ending::Done) if !self.stash.has_finished_any() => Ending::DoneImmediately,
            Ok(ending) => ending,
            // A superseded actor must not restart even if its hook panics: it would claim the journal back.
            Err(_) if self.superseded.is_some() => Ending::Superseded,
            Err(panic) => Ending::Failed(Failure::of_panic(panic.as_ref())),
        }
    }

    async fn handle_all(&mut self) -> Ending {
        loop {
            // Checked only between complete effects, so that store requests issued after the stop step are awaited too.
            if matches!(self.pending.front(), Front::Stop) && self.maintenance.is_ready_to_stop() {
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
            // Yield to other tasks when busy.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Prefetches the memory needed for a write response and the next command, which left the CPU cache while the actor waited.
    fn prefetch(&self) {
        prefetch(self);
        if let Some(InFlight { writing: Writing::First(result), .. }) = &self.write {
            prefetch(&**result);
        }
        self.write_timer.prefetch();
        self.pending.prefetch_front();
        // Last, because these follow pointers loaded above.
        self.stash.prefetch();
        self.pending.prefetch_handlers();
    }

    fn on_recovered(&mut self, replayed: u64) {
        // Before user code, which may panic on every start.
        self.record_unconfirmed();
        if self.snapshot_if(self.kind.shared().retention.due_after_recovery(replayed)) == Save::Blocking {
            self.pending.wait_for_save(Few::default());
        }
        if replayed > 1 {
            self.remove_history();
        }
        if let Some(outbox) = self.behavior.outbox() {
            self.stash.push_notifications(outbox.recovered(Instant::now()));
        }
        self.record_unconfirmed();
        let effect = self.behavior.recovery_completed(&self.state, &mut self.context);
        self.execute(effect);
        self.flush();
    }

    fn poll_input(&mut self, cx: &mut TaskContext<'_>) -> Poll<Input<B>> {
        if let Poll::Ready((result, last)) = self.poll_write(cx) {
            self.write = None;
            return Poll::Ready(Input::Written(result, last));
        }
        if self.superseded.is_some() {
            return Poll::Pending;
        }
        // No write for a while, so free the spare buffers.
        if self.write.is_none() && self.write_timer.release_elapsed() {
            self.pending.release();
            self.stash.release();
        }
        if let Poll::Ready((origin, signal)) = self.maintenance.poll(cx) {
            return Poll::Ready(Input::Signal(origin, signal));
        }
        if let Poll::Ready(error) = self.redelivering.poll_fencing_check(cx) {
            return Poll::Ready(Input::Signal(Origin::Actor, Signal::Superseded { error: *error }));
        }
        if self.redelivering.poll(self.behavior.outbox(), cx).is_ready() {
            return Poll::Ready(Input::Redeliver);
        }
        if self.pending.blocks_commands() || self.pending.len() >= PENDING_MAX {
            return Poll::Pending;
        }
        if let Some(expiry) = self.poll_expiry() {
            return expiry.map(Input::Expired);
        }
        match self.stash.poll_take_with_timers(&mut self.context.timers, cx) {
            Poll::Ready(Taken::Command(command)) => Poll::Ready(Input::Command(command)),
            Poll::Ready(Taken::Control(control)) if self.can_honor(control) => Poll::Ready(Input::Control(control)),
            Poll::Ready(Taken::Control(_)) | Poll::Pending => self.poll_idle(cx),
        }
    }

    fn poll_write(&mut self, cx: &mut TaskContext<'_>) -> Poll<(Result<WriteReply, WriteFailure>, SequenceNumber)> {
        let Some(InFlight { writing, last, deadline }) = &mut self.write else { return Poll::Pending };
        let backoff = self.kind.shared().write_retry.backoff;
        if let Poll::Ready(result) = writing.poll(&self.system, backoff, *deadline, cx) {
            return Poll::Ready((result, *last));
        }
        let Some(deadline) = *deadline else { return Poll::Pending };
        self.write_timer.poll_until(deadline, cx).map(|()| (Err(WriteFailure::timed_out()), *last))
    }

    /// An actor with stashed commands or unconfirmed deliveries is not passivated.
    fn can_passivate(&mut self) -> bool {
        let confirmed = self.behavior.outbox().is_none_or(|outbox| outbox.next_tick().is_none());
        confirmed && self.stash.is_empty() && self.pending.is_empty() && self.maintenance.is_idle()
    }

    fn can_honor(&mut self, control: Control) -> bool {
        if control == Control::Stop {
            self.pending.is_empty() && self.maintenance.is_ready_to_stop()
        } else {
            self.can_passivate()
        }
    }

    fn poll_idle(&mut self, cx: &mut TaskContext<'_>) -> Poll<Input<B>> {
        let Some(after) = self.kind.shared().passivate_after else { return Poll::Pending };
        if !self.context.can_passivate() || !self.can_passivate() {
            return Poll::Pending;
        }
        let Idle { since, timer } = &mut self.idle;
        let Some(passivates_at) = since.checked_add(after) else { return Poll::Pending };
        timer.poll_until(passivates_at, cx).map(|()| Input::Idle)
    }

    fn on_input(&mut self, input: Input<B>) {
        if self.kind.shared().passivate_after.is_some() && !matches!(input, Input::Redeliver | Input::Expired(_)) {
            self.idle.since = Instant::now();
        }
        match input {
            Input::Written(result, last) => self.on_written(result, last),
            Input::Signal(origin, signal) => self.on_signal(origin, signal),
            Input::Redeliver => self.redeliver(),
            Input::Expired(expired_at) => self.abandon_expired(expired_at),
            Input::Command(command) => {
                let effect = self.behavior.handle(&self.state, command, &mut self.context);
                self.execute(effect);
            }
            Input::Control(Control::Stop) => self.ending = Some(Ending::Stopped),
            Input::Control(Control::Passivate | Control::None) | Input::Idle => self.ending = Some(Ending::Passivated),
        }
        self.flush();
    }

    /// Runs the steps of an effect in order, stopping at the first failure.
    fn execute(&mut self, effect: Effect<B>) {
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
            Step::Stash(command) => self.stash(command),
            Step::Unstash(count) => self.stash.unstash(count),
            Step::Maintain(maintain) => self.maintain(maintain),
            Step::Stop => self.register(Entry { stashes: true, work: Work::Stop }),
            Step::Fail(reason) => self.fail(Failure::own(reason)),
        }
    }

    /// The first reason to end wins, but is recorded as `Superseded` if the actor is known to be fenced.
    fn end(&mut self, ending: Ending) {
        self.ending.get_or_insert(if self.superseded.is_some() { Ending::Superseded } else { ending });
    }

    fn fail(&mut self, failure: Failure) {
        self.end(Ending::Failed(failure));
    }

    fn run_handler(&mut self, handler: Handler<B>) {
        if self.ending.is_none() {
            let effect = handler(&self.state, &mut self.context);
            self.execute(effect);
        }
    }

    fn stash(&mut self, command: B::Command) {
        let settings = self.kind.shared();
        if self.stash.stash(command, settings.stash_room).is_ok() {
            return;
        }
        match settings.stash_overflow {
            StashOverflow::Drop => {
                tracing::warn!(persistence_id = ?self.context.persistence_id(), "dropping a command: the stash is full");
            }
            StashOverflow::Fail => self.fail(Failure::own("the stash is full")),
        }
    }

    /// Encodes the events, assigns their sequence numbers and queues them.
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

    /// Encodes an atomic write and checks that the store admits it.
    fn encode_admitted(&self, events: &[B::Event]) -> Result<Encoded, RejectedError> {
        let encoded = encode(self.kind.shared().events.as_ref(), events, self.numbered)?;
        if !encoded.stored.is_empty() {
            self.stores.store.admit(&encoded.stored).map_err(RejectedError::NotAdmitted)?;
        }
        Ok(encoded)
    }

    /// Queues an entry. It runs immediately if it has nothing to wait for.
    fn register(&mut self, entry: Entry<B>) {
        self.pending.push(entry);
        self.drain();
    }

    /// Completes ready entries from the front of the queue.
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

    fn complete_front(&mut self) {
        let Some(Entry { stashes, work }) = self.pending.pop() else { return };
        match work {
            Work::Persist(persisted) => self.apply(persisted),
            Work::Rejected(rejected) => {
                let effect = self.behavior.on_persist_rejected(&rejected, &self.state, &mut self.context);
                self.execute(effect);
            }
            Work::Defer(then) => then.into_iter().for_each(|handler| self.run_handler(handler)),
            Work::Saving(_) | Work::Stop => {}
        }
        self.pending.ran(stashes);
    }

    /// Applies stored events and runs their handlers.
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
                self.execute(effect);
                if self.ending.is_some() {
                    return;
                }
            }
        }
        let save = self.snapshot_if(due);
        self.remove_history();
        match save {
            Save::Blocking => self.pending.wait_for_save(then),
            Save::NonBlocking => then.into_iter().for_each(|handler| self.run_handler(handler)),
        }
    }

    /// Sends the queued atomic writes as one batch, unless a write is in flight.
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
        self.record_unconfirmed();
    }

    fn on_written(&mut self, result: Result<WriteReply, WriteFailure>, last: SequenceNumber) {
        match result {
            Ok(reply) => self.pending.record_outcomes(reply.outcomes),
            Err(failure) => {
                if failure.outcome == PersistOutcome::NotStored {
                    self.record_unconfirmed();
                }
                self.on_write_failure(&failure);
            }
        }
        self.highest = last;
        self.process_outcomes();
    }

    fn process_outcomes(&mut self) {
        self.drain();
        self.dispatch_signals();
        // Skipped if a handler fails or panics: events stored in the same batch but not yet applied may contain deliveries.
        if self.ending.is_none() {
            self.record_unconfirmed();
        }
    }

    /// Ends the incarnation once a signal has reported fencing. A write in flight may have preceded the other claim, so its
    /// response is handled first.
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
        self.fail(Failure { reason: failure.error.to_string(), is_outage: is_transient(&failure.error) });
    }
}
