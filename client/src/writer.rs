//! The writer of one journal: it numbers events, keeps many writes in flight, and keeps their order through every failure.

mod window;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::limits::WRITE_BYTES_MAX;
use cairn_machine::{Invalid, PersistenceId, SequenceNumber, WriteOutcome, WriterEpoch, WriterId};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::error::Error;
use crate::journal::Journal;
use crate::routing::attempt::Failed;
use crate::routing::retry::Retry;
use crate::routing::router::Target;
use crate::timer::shared::WaitTimer;
use crate::transport::node_channels::Node;
use crate::transport::pipeline::{Answer, Hears, Pipeline, RequestKind, Submission, Waiter};
use crate::write::{Appended, Heading, NewEvent, appended, encode_write, reply_to_write};
use window::{Entry, Lasts, Outcome, Place, Problem, Receipt, Step, Window};

pub(crate) use window::Knowledge;

/// Whoever waits for a write looks after it so often: the task that is to send it again may end with another runtime, and tells nobody.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The writer of one journal: got by [`Journal::claim`], or by recovery.
///
/// There is one at a time: a later claim fences this one for ever. Every write expects the one before it, so that however many
/// are in flight, no write is ever stored after a gap that an earlier, failed one left. The numbers of writes that have failed for certain are
/// given out again once the caller has been told: until a [`Submitted`] of them has given its error, further writes are refused. If all of
/// those were dropped, one further write is. So await them in the task that submits: another one would go on, and its next write take
/// the place of the failed one.
///
/// After an [`Error`] that is not [`Error::is_definite`], or a refusal, it writes no more until [`JournalWriter::resume`].
#[derive(derive_more::Debug)]
#[debug("JournalWriter {{ persistence_id: {:?}, epoch: {:?}, .. }}", core.journal.persistence_id(), self.epoch())]
pub struct JournalWriter {
    core: Arc<Core>,
    /// The name under which it will begin anew: the same in each try, so that one that got through is known.
    resuming: WriterId,
}

struct Core {
    /// In the writer's name.
    journal: Journal,
    /// The journal's highest number when it was made.
    highest: SequenceNumber,
    /// Its events are numbered from above this on: that, or the number of a snapshot above it.
    floor: SequenceNumber,
    target: Target,
    state: Mutex<State>,
    /// Whether its window was given up. Beside the state, as the pipeline asks for each write that is to leave.
    is_abandoned: AtomicBool,
}

struct State {
    window: Window,
    /// Where writes go while nothing fails.
    route: Option<(Arc<Node>, Pipeline)>,
    /// The task that is bringing the window back on its way, unless it has ended with its runtime.
    recovering: Option<JoinHandle<()>>,
    /// That of the last write that was made on one, for that task. Pipelines are shared: one may end with another runtime, and tell so there.
    runtime: Option<Handle>,
    retry: Option<Retry>,
}

impl JournalWriter {
    /// The writer in whose name `journal` is. It leaves out the numbers that a snapshot has `covered`: a recovery from that would skip their
    /// events (contract 1.2).
    pub(crate) fn new(journal: Journal, highest: SequenceNumber, covered: SequenceNumber, knowledge: Knowledge) -> Self {
        let target = journal.target();
        let floor = highest.max(covered).min(SequenceNumber::MAX);
        let window = Window::new(SequenceNumber(floor.0 + 1), knowledge);
        let state = Mutex::new(State { window, route: None, recovering: None, runtime: None, retry: None });
        let resuming = journal.new_writer_id();
        let core = Arc::new(Core { journal, highest, floor, target, state, is_abandoned: AtomicBool::new(false) });
        Self { core, resuming }
    }

    /// The journal.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.core.journal
    }

    /// The journal's name.
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        self.core.journal.persistence_id()
    }

    /// Who writes.
    #[must_use]
    pub fn writer_id(&self) -> &WriterId {
        self.core.journal.identity().0
    }

    /// The epoch of the claim; none if the writer was made without one.
    #[must_use]
    pub fn epoch(&self) -> Option<WriterEpoch> {
        self.core.journal.identity().1
    }

    /// The number of the last event that was submitted: the journal's highest once all writes in flight are stored.
    #[must_use]
    pub fn submitted(&self) -> SequenceNumber {
        self.core.highest_at(self.core.lock().window.submitted())
    }

    /// The number that the next event gets: the one after [`submitted`](Self::submitted), unless the writer was [recovered](crate::Recovered)
    /// from a snapshot above that.
    #[must_use]
    pub fn next_sequence_number(&self) -> SequenceNumber {
        SequenceNumber(self.core.lock().window.submitted().0 + 1)
    }

    /// Stores one event and waits until it is synced on a quorum.
    ///
    /// Dropping the call does not take back a write that was [submitted](Self::submit): it is tried on, before any later one, and ends the
    /// writer if its outcome is unknown at its deadline. One that still waited for room is never sent: [`submitted`](Self::submitted) has not
    /// moved then. For less patience, give the journal a [shorter deadline](Journal::with_deadline).
    ///
    /// # Errors
    /// See [`Error`]. [`Error::Invalid`] and [`Error::Unavailable`] leave the writer as it was.
    pub fn append(&mut self, event: impl Into<NewEvent>) -> impl Future<Output = Result<Appended, Error>> {
        let place = self.place();
        async move {
            let submitted = self.submit_one(place, event.into()).await?;
            submitted.await
        }
    }

    /// Stores events as one atomic write, all or none, and waits until it is synced on a quorum.
    ///
    /// # Errors
    /// As [`JournalWriter::append`].
    pub fn append_all<E: Into<NewEvent>>(
        &mut self,
        events: impl IntoIterator<Item = E>,
    ) -> impl Future<Output = Result<Appended, Error>> {
        let place = self.place();
        async move {
            let submitted = self.submit_atomic(place, events.into_iter().map(Into::into).collect()).await?;
            submitted.await
        }
    }

    /// Sends one event without waiting for the answer; many may be in flight. Waits only while the client has as much in flight
    /// as it may have; dropped meanwhile, it has sent nothing.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it is over a limit; the error with which the writer ended, if it did; [`Error::Unavailable`] or
    /// [`Error::ReadOnly`] if a write before it has failed, and the caller had not been told when it called; the former also if it
    /// [gets no room](crate::Builder::in_flight_bytes_max).
    pub fn submit(&mut self, event: impl Into<NewEvent>) -> impl Future<Output = Result<Submitted, Error>> {
        self.submit_one(self.place(), event.into())
    }

    /// As [`JournalWriter::submit`], for events that are stored all or none.
    ///
    /// # Errors
    /// As [`JournalWriter::submit`].
    pub fn submit_all<E: Into<NewEvent>>(
        &mut self,
        events: impl IntoIterator<Item = E>,
    ) -> impl Future<Output = Result<Submitted, Error>> {
        self.submit_atomic(self.place(), events.into_iter().map(Into::into).collect())
    }

    /// Stores several atomic writes in one request: each of them all or none, in order, and only behind the one before it. So one that is
    /// over a limit is refused with all others.
    ///
    /// # Errors
    /// As [`JournalWriter::append`].
    pub fn write(&mut self, atomic_writes: Vec<Vec<NewEvent>>) -> impl Future<Output = Result<Vec<Appended>, Error>> {
        let place = self.place();
        async move {
            if atomic_writes.is_empty() {
                return Ok(Vec::new());
            }
            let mut submitted = self.submit_many(place, atomic_writes).await?;
            let receipt = poll_fn(|context| submitted.poll_receipt(context)).await?;
            Ok(std::iter::once(receipt.first).chain(receipt.rest).collect())
        }
    }

    /// Begins anew after an error that ended the writer: claims the journal again, under a new name, if nobody else has claimed
    /// it, and goes on behind its highest number, or behind the snapshot that it was recovered from if that is higher. Returns the highest number.
    /// A writer without an epoch that has no event in the journal takes it as
    /// its first write would: only if the highest number is found to be the one that the writer was made with. That is looked at before the claim: an
    /// owner that writes in between is fenced all the same, and its events are counted.
    ///
    /// The caller finds out what became of its writes by reading up to that number: the new claim fences those that are still on
    /// their way, so that none of them is stored any more. It may do so also where the call fails or is dropped: the writer has ended
    /// then, until another call succeeds.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the journal belongs to another writer by now; [`Error::Conflict`] if others have written to it before a writer
    /// without an epoch could; [`Error::Unavailable`]; [`Error::Unknown`], after which it may be tried again; [`Error::Invalid`] for a
    /// writer without an epoch and without a name, which nothing can fence: it stays as it was.
    pub async fn resume(&mut self) -> Result<SequenceNumber, Error> {
        if self.epoch().is_none() && self.writer_id().is_empty() {
            return Err(Invalid::WriterId { reason: "empty" }.into());
        }
        let mut outcomes = Vec::new();
        self.core.lock().window.abandon(&mut outcomes);
        self.core.is_abandoned.store(true, Ordering::Relaxed);
        hand_out(outcomes);
        let Core { journal, highest, floor, .. } = &*self.core;
        // Only a snapshot keeps numbers from being used: the highest number that it was made with may have been assumed, and wrong.
        let covered = if floor > highest { *floor } else { SequenceNumber(0) };
        let claimed = journal.claim_after(self.writer_id(), self.epoch(), *highest, &self.resuming).await?;
        *self = journal.claimed_writer(&self.resuming, &claimed, covered);
        Ok(claimed.highest)
    }

    /// Taken at the call, not at its first poll: in a `join!` a failure may be told in between, which the caller has not seen.
    fn place(&self) -> Place {
        self.core.lock().window.place()
    }

    async fn submit_one(&mut self, place: Place, event: NewEvent) -> Result<Submitted, Error> {
        let submitting = self.core.submit(place, event.encoded_len_max(), |first, heading| {
            Ok((encode_write(heading, &[[event.numbered(first)]])?, Lasts::One(first)))
        });
        submitting.await
    }

    async fn submit_atomic(&mut self, place: Place, events: Vec<NewEvent>) -> Result<Submitted, Error> {
        let submitting = self.core.submit(place, size_of(&events), |first, heading| {
            let mut next = first;
            let events = number(events, &mut next);
            Ok((encode_write(heading, &[events])?, Lasts::One(before(next))))
        });
        submitting.await
    }

    async fn submit_many(&mut self, place: Place, atomic_writes: Vec<Vec<NewEvent>>) -> Result<Submitted, Error> {
        let size = atomic_writes.iter().map(|events| size_of(events)).sum();
        let submitting = self.core.submit(place, size, |first, heading| {
            let mut next = first;
            let (mut numbered, mut lasts) = (Vec::with_capacity(atomic_writes.len()), Vec::with_capacity(atomic_writes.len()));
            for events in atomic_writes {
                numbered.push(number(events, &mut next));
                lasts.push(before(next));
            }
            Ok((encode_write(heading, &numbered)?, Lasts::Many(lasts)))
        });
        submitting.await
    }
}

/// What events are admitted by: they are encoded only once they have their numbers, and that is when they leave.
fn size_of(events: &[NewEvent]) -> usize {
    events.iter().map(NewEvent::encoded_len_max).sum()
}

fn before(number: SequenceNumber) -> SequenceNumber {
    SequenceNumber(number.0 - 1)
}

fn number(events: Vec<NewEvent>, next: &mut SequenceNumber) -> Vec<cairn_machine::Event> {
    let numbered = events.into_iter().map(|event| {
        let event = event.numbered(*next);
        *next = SequenceNumber(next.0 + 1);
        event
    });
    numbered.collect()
}

/// A write on its way: resolves once it is stored, or once it is certain that it is not, or at its deadline.
///
/// Dropping it does not take the write back.
#[derive(derive_more::Debug)]
#[debug("Submitted {{ .. }}")]
#[must_use = "a write may fail"]
pub struct Submitted {
    core: Arc<Core>,
    ticket: u64,
    outcome: oneshot::Receiver<Result<Receipt, Error>>,
    deadline: Instant,
    /// Set when the outcome is not there at once.
    timer: WaitTimer,
    is_told: bool,
}

impl Submitted {
    fn poll_receipt(&mut self, context: &mut Context<'_>) -> Poll<Result<Receipt, Error>> {
        let outcome = ready!(self.poll_until_deadline(context));
        self.is_told = true;
        if outcome.is_err() {
            self.core.lock().window.told(self.ticket);
        }
        Poll::Ready(outcome)
    }

    fn poll_until_deadline(&mut self, context: &mut Context<'_>) -> Poll<Result<Receipt, Error>> {
        if let Poll::Ready(outcome) = self.poll_outcome(context) {
            return Poll::Ready(outcome);
        }
        loop {
            self.core.go_on_here(&mut self.core.lock());
            let looks_at = Instant::now() + LOOK_INTERVAL;
            if looks_at >= self.deadline {
                break;
            }
            ready!(self.timer.poll_until(looks_at, context));
        }
        ready!(self.timer.poll_until(self.deadline, context));
        match self.core.expire(self.ticket) {
            Some(error) => Poll::Ready(Err(error)),
            // It got its outcome at this very moment.
            None => self.poll_outcome(context),
        }
    }

    fn poll_outcome(&mut self, context: &mut Context<'_>) -> Poll<Result<Receipt, Error>> {
        let gone = |_| Err(Error::Unknown { message: "the writer is gone".to_owned() });
        Pin::new(&mut self.outcome).poll(context).map(|outcome| outcome.unwrap_or_else(gone))
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if !self.is_told {
            // First, so that a failure from now on does not count on it.
            self.outcome.close();
            self.core.lock().window.forsaken(self.ticket);
        }
    }
}

impl Future for Submitted {
    type Output = Result<Appended, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.get_mut().poll_receipt(context).map_ok(|receipt| receipt.first)
    }
}

impl Core {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The journal's highest number when all events up to this one are stored.
    fn highest_at(&self, number: SequenceNumber) -> SequenceNumber {
        if number == self.floor { self.highest } else { number }
    }

    /// Waits until there is room for so many bytes, then numbers, encodes and sends a write: all at once, so that the order of numbers is the
    /// order on the wire.
    async fn submit(
        self: &Arc<Self>,
        place: Place,
        bytes: usize,
        encode: impl FnOnce(SequenceNumber, &Heading<'_>) -> Result<(Bytes, Lasts), Error>,
    ) -> Result<Submitted, Error> {
        let deadline = self.journal.deadline();
        // More is refused when it is encoded: it must not hold up all other writes until the whole room is free.
        let permit = self.journal.client().admission().admit(bytes.min(WRITE_BYTES_MAX), deadline).await?;
        let (waiter, outcome) = oneshot::channel();
        let mut state = self.lock();
        let first = state.window.next_at(place)?;
        let (persistence_id, after) = (self.journal.persistence_id(), Some(self.highest_at(before(first))));
        let (writer, epoch) = self.journal.identity();
        let (body, lasts) = encode(first, &Heading { persistence_id, writer, epoch, after })?;
        let mut entry = Entry::new(first, lasts, body.clone(), deadline, waiter);
        entry.permit = Some(permit);
        let ticket = state.window.push(entry);
        if !state.window.is_held() {
            self.send(&mut state, ticket, body);
        }
        self.go_on_here(&mut state);
        drop(state);
        Ok(Submitted { core: self.clone(), ticket, outcome, deadline, timer: WaitTimer::default(), is_told: false })
    }

    fn send(self: &Arc<Self>, state: &mut State, ticket: u64, body: Bytes) {
        let Some((_, pipeline)) = &state.route else { return state.window.hold() };
        let waiter = Waiter { hears: self.clone(), ticket };
        match pipeline.submit(Submission { kind: RequestKind::Write, body: body.into(), waiter }) {
            Ok(()) => state.window.sent(ticket),
            // The pipeline has ended, and answers those that it took; this one it did not take.
            Err(_) => state.window.hold(),
        }
    }

    /// Has what is to be sent again sent on the caller's runtime, now and later: the one before may have ended.
    fn go_on_here(self: &Arc<Self>, state: &mut State) {
        state.runtime = Handle::try_current().ok().or(state.runtime.take());
        self.recover_if_stalled(state);
    }

    fn recover_if_stalled(self: &Arc<Self>, state: &mut State) {
        if state.window.is_stalled() && state.recovering.as_ref().is_none_or(JoinHandle::is_finished) {
            // Either may have ended, and then so has what it is given.
            let runtimes = state.runtime.iter().cloned().chain(Handle::try_current());
            state.recovering = runtimes.map(|runtime| runtime.spawn(self.clone().recover())).find(|task| !task.is_finished());
        }
    }

    /// Brings everything without an outcome on its way again.
    async fn recover(self: Arc<Self>) {
        loop {
            let Some((failed, deadline)) = self.step() else { return };
            if let Some(failed) = failed {
                let delay = self.retry_delay(&failed);
                tokio::time::sleep_until((Instant::now() + delay).min(deadline)).await;
                if Instant::now() >= deadline {
                    // Only the outcome is left to be handed out: another try would put in doubt what is certain.
                    continue;
                }
            }
            match self.journal.client().router().locate(&self.target, deadline).await {
                Err(failed) => self.lock().window.not_tried(failed),
                Ok(node) => {
                    if self.resend(node) {
                        return;
                    }
                }
            }
        }
    }

    /// Hands out what is certain; says after which failure to send the rest again, and until when; none if there is no rest.
    fn step(&self) -> Option<(Option<Failed>, Instant)> {
        let mut outcomes = Vec::new();
        let next = {
            let mut state = self.lock();
            let step = state.window.step(Instant::now(), &mut outcomes);
            match (step, state.window.deadline()) {
                (Step::Resend(failed), Some(deadline)) => Some((failed, deadline)),
                _ => {
                    state.recovering = None;
                    state.retry = None;
                    None
                }
            }
        };
        hand_out(outcomes);
        next
    }

    fn retry_delay(&self, failed: &Failed) -> Duration {
        let seed = self.journal.client().router().random_u64();
        self.lock().retry.get_or_insert_with(|| Retry::new(seed)).delay(failed)
    }

    /// Whether everything is on its way.
    fn resend(self: &Arc<Self>, node: Arc<Node>) -> bool {
        let pipeline = node.with_pipeline(Pipeline::clone);
        let mut state = self.lock();
        state.route = Some((node, pipeline));
        for (ticket, body) in state.window.resend() {
            self.send(&mut state, ticket, body);
            if state.window.is_held() {
                break;
            }
        }
        // What went out before the pipeline ended will be answered by it, and then it goes on.
        let is_stalled = state.window.is_stalled();
        if is_stalled {
            state.window.not_tried(Failed::NotSent("the connection ended".to_owned()));
        } else {
            state.recovering = None;
        }
        !is_stalled
    }

    fn expire(self: &Arc<Self>, ticket: u64) -> Option<Error> {
        let mut outcomes = Vec::new();
        let error = {
            let mut state = self.lock();
            let error = state.window.expire(ticket, &mut outcomes);
            // What was given up may have been all that was in flight.
            self.recover_if_stalled(&mut state);
            error
        };
        hand_out(outcomes);
        error
    }
}

impl Hears for Core {
    fn hear(self: Arc<Self>, ticket: u64, answer: Answer) {
        let outcome = {
            let mut state = self.lock();
            let State { window, route, retry, .. } = &mut *state;
            // Given up meanwhile: whatever it says, nobody asks.
            let Some(span) = window.span(ticket) else { return };
            let outcome = match read(answer, span) {
                Ok((receipt, highest)) => {
                    *retry = None;
                    window.stored(ticket, receipt, highest)
                }
                Err(problem) => {
                    if let (Problem::Passing(failed), Some((node, _))) = (&problem, route) {
                        self.journal.client().router().note(&self.target, node.address(), failed);
                    }
                    window.failed(ticket, problem);
                    None
                }
            };
            self.recover_if_stalled(&mut state);
            outcome
        };
        hand_out(outcome);
    }

    fn is_gone(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}

/// Reads an answer to the write with these numbers: where it was stored, and the journal's highest number.
fn read(answer: Answer, (first, lasts): (SequenceNumber, Lasts)) -> Result<(Receipt, SequenceNumber), Problem> {
    let reply = reply_to_write(answer?, lasts.count()).map_err(Problem::Refused)?;
    let mut outcomes = reply.outcomes.into_iter();
    let mut next = |first, last| {
        let outcome: WriteOutcome = outcomes.next().expect("as many outcomes as atomic writes");
        appended(outcome, first, last).map_err(Problem::Refused)
    };
    let receipt = match lasts {
        Lasts::One(last) => Receipt { first: next(first, last)?, rest: Vec::new() },
        Lasts::Many(lasts) => {
            let firsts = std::iter::once(first).chain(lasts.iter().map(|last| SequenceNumber(last.0 + 1)));
            let mut all = firsts.zip(&lasts).map(|(first, last)| next(first, *last)).collect::<Result<Vec<_>, _>>()?;
            let first = all.remove(0);
            Receipt { first, rest: all }
        }
    };
    Ok((receipt, reply.highest))
}

fn hand_out(outcomes: impl IntoIterator<Item = Outcome>) {
    for (waiter, outcome) in outcomes {
        // Nobody waits for it any more: that is the caller's right.
        drop(waiter.send(outcome));
    }
}
