//! The journal writer: assigns sequence numbers, pipelines writes and preserves their order across failures.

mod claim;
mod window;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_machine::limits::WRITE_BYTES_MAX;
use cairn_machine::{Invalid, PersistenceId, SequenceNumber, WriteOutcome, WriterEpoch, WriterId};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::error::Error;
use crate::journal::Journal;
use crate::routing::retry::Retry;
use crate::routing::router::Target;
use crate::routing::shard_map::Route;
use crate::timer::shared::WaitTimer;
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;
use crate::transport::pipeline::{AttemptResult, Body, Pipeline, RequestKind, ResponseHandler, Waiter};
use crate::write::{Appended, NewEvent, WriteHeader, appended, encode_write, reply_to_write};
use window::{Certainty, Entry, ExpectedStart, LastNumbers, Outcome, Problem, Receipt, Step, Window};

/// How often a waiting caller checks that the resend task is alive. That task may end with another runtime without notice.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The single writer of a journal. Obtained from [`Journal::claim`] or [`Journal::recover`].
///
/// A later claim permanently fences this writer. Many writes can be in flight, and each is conditional on the one before it, so a
/// failed write never leaves a gap before a later one.
///
/// # Failed writes
///
/// The sequence numbers of writes that definitely failed are reused, but only after the caller has seen the failure. Further
/// writes are rejected until a [`Submitted`] of one of the failed writes has returned its error. If all of those were dropped,
/// exactly one further write is rejected.
///
/// Await each [`Submitted`] in the task that submits. If another task consumes the error, the submitting task continues unaware,
/// and its next write takes the place of the failed one.
///
/// After an error that is not [definite](Error::is_definite), or a rejection such as [`Error::Conflict`] or [`Error::Fenced`],
/// the writer stops until [`JournalWriter::resume`] succeeds.
#[derive(derive_more::Debug)]
#[debug("JournalWriter {{ persistence_id: {:?}, epoch: {:?}, .. }}", core.journal.persistence_id(), self.epoch())]
pub struct JournalWriter {
    core: Arc<Core>,
    /// The writer id that `resume` will claim. It is the same in every attempt, so that an applied attempt is recognized.
    next_writer_id: WriterId,
}

struct Core {
    /// Carries the writer's identity.
    journal: Journal,
    /// The journal's highest sequence number when the writer was created.
    highest: SequenceNumber,
    /// Events are numbered above this: `highest`, or the sequence number of a snapshot above it.
    floor: SequenceNumber,
    target: Target,
    state: Mutex<State>,
    /// Whether the window was abandoned. Kept outside the lock, because the pipeline checks it for every write.
    is_abandoned: AtomicBool,
}

struct State {
    window: Window,
    /// The node and pipeline that writes use until one fails, or until a relay is no longer needed.
    route: Option<(Arc<Node>, Pipeline)>,
    /// The task that resends the window. It may have ended with its runtime.
    recovering: Option<JoinHandle<()>>,
    /// The caller's most recent runtime, on which that task is spawned. The current runtime may not do: pipelines are shared, and
    /// one may report its failure from another runtime that is shutting down.
    runtime: Option<Handle>,
    retry: Option<Retry>,
}

impl JournalWriter {
    /// Creates a writer with the identity of `journal`. It skips the sequence numbers up to `covered`: a recovery replays only
    /// the events above its snapshot, so it would never see events written at those numbers.
    fn new(journal: Journal, highest: SequenceNumber, covered: SequenceNumber, certainty: Certainty) -> Self {
        let target = journal.target();
        let floor = highest.max(covered).min(SequenceNumber::MAX);
        let window = Window::new(SequenceNumber(floor.0 + 1), certainty);
        let state = Mutex::new(State { window, route: None, recovering: None, runtime: None, retry: None });
        let next_writer_id = journal.new_writer_id();
        let core = Arc::new(Core { journal, highest, floor, target, state, is_abandoned: AtomicBool::new(false) });
        Self { core, next_writer_id }
    }

    /// Returns a handle to the journal. Its deletions and snapshot saves are fenced like this writer's writes.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.core.journal
    }

    /// Returns the journal's persistence id.
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        self.core.journal.persistence_id()
    }

    /// Returns this writer's id.
    #[must_use]
    pub fn writer_id(&self) -> &WriterId {
        self.core.journal.identity().0
    }

    /// Returns the epoch of this writer's claim, or `None` if it was created without one.
    #[must_use]
    pub fn epoch(&self) -> Option<WriterEpoch> {
        self.core.journal.identity().1
    }

    /// Returns the sequence number of the last submitted event. This is the journal's highest number once all writes in flight
    /// are stored.
    #[must_use]
    pub fn submitted(&self) -> SequenceNumber {
        self.core.highest_at(self.core.lock().window.submitted())
    }

    /// Returns the sequence number that the next event will get.
    ///
    /// This is one above [`submitted`](Self::submitted), unless the writer was [recovered](crate::Recovered) from a snapshot with
    /// a higher number.
    #[must_use]
    pub fn next_sequence_number(&self) -> SequenceNumber {
        SequenceNumber(self.core.lock().window.submitted().0 + 1)
    }

    /// Appends one event, and waits until it is durable on a quorum.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel a write that was already [submitted](Self::submit). The write is still retried, ahead
    /// of later writes, and stops the writer if its outcome is unknown at its deadline. A write that was still waiting for the
    /// in-flight limit is never sent, and [`submitted`](Self::submitted) is unchanged. To wait less, give the journal a [shorter
    /// deadline](Journal::with_deadline).
    ///
    /// # Errors
    ///
    /// See [`Error`]. The writer remains usable after [`Error::Invalid`] and [`Error::Unavailable`].
    pub fn append(&mut self, event: impl Into<NewEvent>) -> impl Future<Output = Result<Appended, Error>> {
        let expected_start = self.expected_start();
        async move {
            let submitted = self.submit_one(expected_start, event.into()).await?;
            submitted.await
        }
    }

    /// Appends events as one atomic write, and waits until it is durable on a quorum.
    ///
    /// # Errors
    ///
    /// Same as [`JournalWriter::append`].
    pub fn append_all<E: Into<NewEvent>>(
        &mut self,
        events: impl IntoIterator<Item = E>,
    ) -> impl Future<Output = Result<Appended, Error>> {
        let expected_start = self.expected_start();
        async move {
            let submitted = self.submit_atomic(expected_start, events.into_iter().map(Into::into).collect()).await?;
            submitted.await
        }
    }

    /// Sends one event without waiting for the response, so that many writes can be in flight. Await the returned [`Submitted`]
    /// for the outcome.
    ///
    /// This waits only while the client is at its [in-flight limit](crate::Builder::in_flight_bytes_max).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, nothing is sent.
    ///
    /// # Errors
    ///
    /// - [`Error::Invalid`] if the event exceeds a limit.
    /// - [`Error::Unavailable`] or [`Error::ReadOnly`] if an earlier write has failed, and the caller had not seen that failure
    ///   when it called this method.
    /// - [`Error::Unavailable`] if the write is shed or times out at the in-flight limit.
    /// - The error that stopped the writer, if it has stopped.
    pub fn submit(&mut self, event: impl Into<NewEvent>) -> impl Future<Output = Result<Submitted, Error>> {
        self.submit_one(self.expected_start(), event.into())
    }

    /// Like [`JournalWriter::submit`], for several events that form one atomic write.
    ///
    /// # Errors
    ///
    /// Same as [`JournalWriter::submit`].
    pub fn submit_all<E: Into<NewEvent>>(
        &mut self,
        events: impl IntoIterator<Item = E>,
    ) -> impl Future<Output = Result<Submitted, Error>> {
        self.submit_atomic(self.expected_start(), events.into_iter().map(Into::into).collect())
    }

    /// Appends several atomic writes in one request, and waits for the outcome.
    ///
    /// They are stored in order, and each only if the one before it was stored. If any of them exceeds a limit, all are rejected.
    ///
    /// # Errors
    ///
    /// Same as [`JournalWriter::append`].
    pub fn write(&mut self, atomic_writes: Vec<Vec<NewEvent>>) -> impl Future<Output = Result<Vec<Appended>, Error>> {
        let expected_start = self.expected_start();
        async move {
            if atomic_writes.is_empty() {
                return Ok(Vec::new());
            }
            let mut submitted = self.submit_many(expected_start, atomic_writes).await?;
            let receipt = poll_fn(|context| submitted.poll_receipt(context)).await?;
            Ok(std::iter::once(receipt.first).chain(receipt.rest).collect())
        }
    }

    /// Restarts a writer that was stopped by an error, and returns the journal's highest sequence number.
    ///
    /// This claims the journal under a new writer id, provided that no other writer has claimed it. Writing continues after the
    /// highest sequence number, or after the snapshot that the writer was recovered from if that is higher.
    ///
    /// The new claim fences all writes that are still in flight. To find out which were stored, read the journal up to the
    /// returned number.
    ///
    /// A writer without an epoch and without events in the journal takes it over as its first write would: only if the highest
    /// sequence number is still the one that the writer was created with. This is checked before the claim. An owner that writes
    /// between the check and the claim is fenced anyway, and the returned number includes its events.
    ///
    /// # Cancel safety
    ///
    /// The claim may be applied even if this call fails or is dropped. The writer then stays stopped until a later call succeeds.
    ///
    /// # Errors
    ///
    /// - [`Error::Fenced`] if another writer now owns the journal.
    /// - [`Error::Conflict`] if this writer has no epoch and another writer wrote to the journal first.
    /// - [`Error::Unavailable`] or [`Error::Unknown`] if the deadline expires. The call can be retried.
    /// - [`Error::Invalid`] if the writer has neither an epoch nor an id, and so cannot be fenced. The writer is unchanged.
    pub async fn resume(&mut self) -> Result<SequenceNumber, Error> {
        if self.epoch().is_none() && self.writer_id().is_empty() {
            return Err(Invalid::WriterId { reason: "empty" }.into());
        }
        let mut outcomes = Vec::new();
        self.core.lock().window.abandon(&mut outcomes);
        self.core.is_abandoned.store(true, Ordering::Relaxed);
        deliver(outcomes);
        let Core { journal, highest, floor, .. } = &*self.core;
        // Skip numbers only for a snapshot. The original `highest` may have been a wrong assumption by the caller.
        let covered = if floor > highest { *floor } else { SequenceNumber(0) };
        let claimed = journal.claim_after(self.writer_id(), self.epoch(), *highest, &self.next_writer_id).await?;
        *self = journal.claimed_writer(&self.next_writer_id, &claimed, covered);
        Ok(claimed.highest)
    }

    /// Captured at the call, not at the first poll. In a `join!`, a failure may be reported in between that the caller has not
    /// seen.
    fn expected_start(&self) -> ExpectedStart {
        self.core.lock().window.expected_start()
    }

    async fn submit_one(&mut self, expected_start: ExpectedStart, event: NewEvent) -> Result<Submitted, Error> {
        let submitting = self.core.submit(expected_start, event.encoded_len_max(), |first, header| {
            Ok((encode_write(header, &[[event.numbered(first)]])?, LastNumbers::One(first)))
        });
        submitting.await
    }

    async fn submit_atomic(&mut self, expected_start: ExpectedStart, events: Vec<NewEvent>) -> Result<Submitted, Error> {
        let submitting = self.core.submit(expected_start, size_of(&events), |first, header| {
            let mut next = first;
            let events = number(events, &mut next);
            Ok((encode_write(header, &[events])?, LastNumbers::One(before(next))))
        });
        submitting.await
    }

    async fn submit_many(
        &mut self,
        expected_start: ExpectedStart,
        atomic_writes: Vec<Vec<NewEvent>>,
    ) -> Result<Submitted, Error> {
        let size = atomic_writes.iter().map(|events| size_of(events)).sum();
        let submitting = self.core.submit(expected_start, size, |first, header| {
            let mut next = first;
            let (mut numbered, mut lasts) = (Vec::with_capacity(atomic_writes.len()), Vec::with_capacity(atomic_writes.len()));
            for events in atomic_writes {
                numbered.push(number(events, &mut next));
                lasts.push(before(next));
            }
            Ok((encode_write(header, &numbered)?, LastNumbers::Many(lasts)))
        });
        submitting.await
    }
}

/// The size used for admission. It is an upper bound, because events are encoded only after admission, when they get their
/// numbers.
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

/// A future for the outcome of a submitted write. Returned by [`JournalWriter::submit`].
///
/// It resolves when the write is stored, when it has definitely failed, or at its deadline. Dropping it does not cancel the
/// write.
#[derive(derive_more::Debug)]
#[debug("Submitted {{ .. }}")]
#[must_use = "a write may fail"]
pub struct Submitted {
    core: Arc<Core>,
    ticket: u64,
    outcome: oneshot::Receiver<Result<Receipt, Error>>,
    deadline: Instant,
    /// Armed only if the outcome is not ready at the first poll.
    timer: WaitTimer,
    is_reported: bool,
}

impl Submitted {
    fn poll_receipt(&mut self, context: &mut Context<'_>) -> Poll<Result<Receipt, Error>> {
        let outcome = ready!(self.poll_until_deadline(context));
        self.is_reported = true;
        if outcome.is_err() {
            self.core.lock().window.mark_reported(self.ticket);
        }
        Poll::Ready(outcome)
    }

    fn poll_until_deadline(&mut self, context: &mut Context<'_>) -> Poll<Result<Receipt, Error>> {
        if let Poll::Ready(outcome) = self.poll_outcome(context) {
            return Poll::Ready(outcome);
        }
        loop {
            self.core.adopt_current_runtime(&mut self.core.lock());
            let check_at = Instant::now() + CHECK_INTERVAL;
            if check_at >= self.deadline {
                break;
            }
            ready!(self.timer.poll_until(check_at, context));
        }
        ready!(self.timer.poll_until(self.deadline, context));
        match self.core.expire(self.ticket) {
            Some(error) => Poll::Ready(Err(error)),
            // The outcome arrived just as the deadline expired.
            None => self.poll_outcome(context),
        }
    }

    fn poll_outcome(&mut self, context: &mut Context<'_>) -> Poll<Result<Receipt, Error>> {
        let gone = |_| Err(Error::Unknown { message: "the writer was dropped".to_owned() });
        Pin::new(&mut self.outcome).poll(context).map(|outcome| outcome.unwrap_or_else(gone))
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if !self.is_reported {
            // Close first, so that a later failure does not expect this receiver to report it.
            self.outcome.close();
            self.core.lock().window.mark_dropped(self.ticket);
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

    /// The journal's highest sequence number once all events up to `number` are stored.
    fn highest_at(&self, number: SequenceNumber) -> SequenceNumber {
        if number == self.floor { self.highest } else { number }
    }

    /// Waits for admission, then numbers, encodes and sends the write under one lock, so that sequence order is wire order.
    async fn submit(
        self: &Arc<Self>,
        expected_start: ExpectedStart,
        bytes: usize,
        encode: impl FnOnce(SequenceNumber, &WriteHeader<'_>) -> Result<(Body, LastNumbers), Error>,
    ) -> Result<Submitted, Error> {
        let deadline = self.journal.deadline();
        // A larger write is rejected during encoding. It must not block all other writes while it waits for the entire budget.
        let permit = self.journal.client().admission().admit(bytes.min(WRITE_BYTES_MAX), deadline).await?;
        let (waiter, outcome) = oneshot::channel();
        let mut state = self.lock();
        let first = state.window.next_at(expected_start)?;
        let (persistence_id, after) = (self.journal.persistence_id(), Some(self.highest_at(before(first))));
        let (writer, epoch) = self.journal.identity();
        let (body, lasts) = encode(first, &WriteHeader { persistence_id, writer, epoch, after })?;
        let mut entry = Entry::new(first, lasts, body.clone(), deadline, waiter);
        entry.permit = Some(permit);
        let ticket = state.window.push(entry);
        if !state.window.is_held() {
            self.send(&mut state, ticket, body);
        }
        self.adopt_current_runtime(&mut state);
        drop(state);
        Ok(Submitted { core: self.clone(), ticket, outcome, deadline, timer: WaitTimer::default(), is_reported: false })
    }

    fn send(self: &Arc<Self>, state: &mut State, ticket: u64, body: Body) {
        let Some((node, pipeline)) = &state.route else { return state.window.hold() };
        // Leave a relay only after the writes in flight have their responses, so that this one cannot overtake them.
        if node.is_relay() && self.journal.client().router().route(&self.target) == Some(Route::Direct) {
            return state.window.hold();
        }
        let waiter = Waiter { handler: self.clone(), ticket };
        match pipeline.submit(RequestKind::Write, body, waiter) {
            true => state.window.sent(ticket),
            // The pipeline has closed. It completes the writes that it accepted, but did not accept this one.
            false => state.window.hold(),
        }
    }

    /// Moves current and future resends to the caller's runtime, because the previous one may have shut down.
    fn adopt_current_runtime(self: &Arc<Self>, state: &mut State) {
        state.runtime = Handle::try_current().ok().or(state.runtime.take());
        self.recover_if_stalled(state);
    }

    fn recover_if_stalled(self: &Arc<Self>, state: &mut State) {
        if state.window.is_stalled() && state.recovering.as_ref().is_none_or(JoinHandle::is_finished) {
            // Either runtime may have shut down, in which case a task spawned on it finishes immediately.
            let runtimes = state.runtime.iter().cloned().chain(Handle::try_current());
            state.recovering = runtimes.map(|runtime| runtime.spawn(self.clone().recover())).find(|task| !task.is_finished());
        }
    }

    /// Resends all writes that have no outcome.
    async fn recover(self: Arc<Self>) {
        loop {
            let Some((failed, deadline)) = self.step() else { return };
            if let Some(failed) = failed {
                let delay = self.retry_delay(&failed);
                tokio::time::sleep_until((Instant::now() + delay).min(deadline)).await;
                if Instant::now() >= deadline {
                    // Only report the outcome. Another attempt would turn a definite failure into an unknown one.
                    continue;
                }
            }
            match self.journal.client().router().locate(&self.target, deadline).await {
                Err(failed) => self.lock().window.resend_failed(failed),
                Ok(node) => {
                    if self.resend(node) {
                        return;
                    }
                }
            }
        }
    }

    /// Delivers all final outcomes. If writes remain to be resent, returns the failure to back off from and the deadline.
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
        deliver(outcomes);
        next
    }

    fn retry_delay(&self, failed: &Failed) -> Duration {
        let seed = self.journal.client().router().random_u64();
        self.lock().retry.get_or_insert_with(|| Retry::new(seed)).delay(failed)
    }

    /// Returns `false` if the window is still stalled.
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
        // If any write was sent before the pipeline closed, its failure triggers the next resend.
        let is_stalled = state.window.is_stalled();
        if is_stalled {
            state.window.resend_failed(Failed::NotSent("the connection was closed".to_owned()));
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
            // The expired writes may have been the only ones in flight.
            self.recover_if_stalled(&mut state);
            error
        };
        deliver(outcomes);
        error
    }
}

impl ResponseHandler for Core {
    fn on_response(self: Arc<Self>, ticket: u64, result: AttemptResult) {
        let outcome = {
            let mut state = self.lock();
            let State { window, route, retry, .. } = &mut *state;
            // The write was abandoned, so ignore the response.
            let Some(span) = window.span(ticket) else { return };
            let outcome = match read(result, span) {
                Ok((receipt, highest)) => {
                    *retry = None;
                    window.stored(ticket, receipt, highest)
                }
                Err(problem) => {
                    if let (Problem::Transient(failed), Some((node, _))) = (&problem, route) {
                        self.journal.client().router().note(&self.target, node.address(), failed);
                    }
                    window.failed(ticket, problem);
                    None
                }
            };
            self.recover_if_stalled(&mut state);
            outcome
        };
        deliver(outcome);
    }

    fn is_canceled(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}

/// Decodes the response to a write into its receipt and the journal's highest sequence number.
fn read(result: AttemptResult, (first, lasts): (SequenceNumber, LastNumbers)) -> Result<(Receipt, SequenceNumber), Problem> {
    let reply = reply_to_write(result?, lasts.count()).map_err(Problem::Refused)?;
    let mut outcomes = reply.outcomes.into_iter();
    let mut next = |first, last| {
        let outcome: WriteOutcome = outcomes.next().expect("as many outcomes as atomic writes");
        appended(outcome, first, last).map_err(Problem::Refused)
    };
    let receipt = match lasts {
        LastNumbers::One(last) => Receipt { first: next(first, last)?, rest: Vec::new() },
        LastNumbers::Many(lasts) => {
            let firsts = std::iter::once(first).chain(lasts.iter().map(|last| SequenceNumber(last.0 + 1)));
            let mut all = firsts.zip(&lasts).map(|(first, last)| next(first, *last)).collect::<Result<Vec<_>, _>>()?;
            let first = all.remove(0);
            Receipt { first, rest: all }
        }
    };
    Ok((receipt, reply.highest))
}

fn deliver(outcomes: impl IntoIterator<Item = Outcome>) {
    for (waiter, outcome) in outcomes {
        // The caller may have dropped the `Submitted`.
        drop(waiter.send(outcome));
    }
}
