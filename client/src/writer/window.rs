//! The send window: one writer's unresolved writes, in order, with go-back-N retransmission.
//!
//! This is a pure state machine. It receives events, returns actions and never waits.
//!
//! Each write is conditional on the previous one (`after`), so when one fails, the server rejects those that follow. These
//! rejections carry no information. Once nothing is in flight, the window resends all unresolved writes in order. Only a
//! rejection of the first write is final.
//!
//! A sequence number does not identify its writer. If the highest number is only assumed, another writer's event may exist there,
//! so that the first write is rejected but the second is stored. Writes are therefore sent one at a time until one is stored as
//! the journal's last. A deduplicated write from an earlier incarnation is not enough, because other events may follow it. A
//! writer that fences no one always sends one at a time.
//!
//! Invariants:
//! - Sequence numbers are assigned without gaps. A number is reused only if no write with it can have been stored.
//! - A number is reused only by a write that was requested after the caller saw the failure. Otherwise that write would replace
//!   the one that it was meant to follow.
//! - At most one attempt of a write is in flight.
//! - Every write gets exactly one outcome, which is `Unknown` unless it is certain.
//! - While an abandoned write may still be in transit, nothing more is written in its epoch, because it could land after a later
//!   write.

use std::collections::VecDeque;

use cairn_machine::SequenceNumber;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::error::Error;
use crate::transport::attempt::Failed;
use crate::transport::pipeline::Body;
use crate::write::Appended;

/// An empty window keeps capacity for at most this many writes, so that one burst does not pin megabytes permanently.
const ENTRIES_KEPT_MAX: usize = 16;
/// The failure message of a write that failed only because its predecessor did.
const EARLIER_WRITE_FAILED: &str = "an earlier write has failed";

/// Where the atomic writes of one write were stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Receipt {
    pub(crate) first: Appended,
    /// The atomic writes after the first.
    pub(crate) rest: Vec<Appended>,
}

/// Delivers the outcome of one write.
pub(crate) type Waiter = oneshot::Sender<Result<Receipt, Error>>;

/// An outcome that is ready to be delivered.
pub(crate) type Outcome = (Waiter, Result<Receipt, Error>);

pub(crate) type Outcomes = Vec<Outcome>;

/// One write in the window.
pub(crate) struct Entry {
    pub(crate) ticket: u64,
    pub(crate) first: SequenceNumber,
    /// The last sequence number of each of its atomic writes.
    pub(crate) lasts: LastNumbers,
    pub(crate) body: Body,
    pub(crate) deadline: Instant,
    pub(crate) waiter: Option<Waiter>,
    /// The admission permit, held until the write has an outcome.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
    is_sent: bool,
    is_stored: bool,
    may_be_applied: bool,
    failed: Option<Problem>,
}

/// The last sequence number of each atomic write in a write. Usually there is only one.
#[derive(Clone, Debug)]
pub(crate) enum LastNumbers {
    One(SequenceNumber),
    Many(Vec<SequenceNumber>),
}

impl LastNumbers {
    pub(crate) fn last(&self) -> SequenceNumber {
        match self {
            Self::One(last) => *last,
            Self::Many(lasts) => *lasts.last().expect("a write has an atomic write"),
        }
    }

    pub(crate) fn count(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Many(lasts) => lasts.len(),
        }
    }
}

impl Entry {
    pub(crate) fn new(first: SequenceNumber, lasts: LastNumbers, body: Body, deadline: Instant, waiter: Waiter) -> Self {
        Self {
            ticket: 0,
            first,
            lasts,
            body,
            deadline,
            waiter: Some(waiter),
            permit: None,
            is_sent: false,
            is_stored: false,
            may_be_applied: false,
            failed: None,
        }
    }

    fn is_certainly_not_applied(&self) -> bool {
        !self.is_sent && !self.may_be_applied && !self.is_stored
    }

    /// Whether the deadline has passed and the write was definitely not applied. Another attempt would lose that certainty.
    fn is_overdue(&self, now: Instant) -> bool {
        now >= self.deadline && self.is_certainly_not_applied()
    }
}

/// Why an attempt of a write failed.
#[derive(Clone, Debug)]
pub(crate) enum Problem {
    /// A retry may succeed.
    Transient(Failed),
    /// The state machine or a limit rejected the write. This is final unless the write arrived before its predecessor.
    Refused(Error),
}

impl From<Failed> for Problem {
    fn from(failed: Failed) -> Self {
        let is_transient = failed.is_retryable();
        match failed {
            Failed::Responded(failure) if !is_transient => Self::Refused(Error::from_failure(*failure)),
            failed => Self::Transient(failed),
        }
    }
}

/// The next action of a stalled window.
#[derive(Debug)]
pub(crate) enum Step {
    /// Every write has an outcome.
    Idle,
    /// Resend, after the backoff for this failure.
    Resend(Option<Failed>),
}

/// How certain the writer is of the journal's highest sequence number, and of being the only writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Certainty {
    /// A claim returned the number and fences other writers.
    Certain,
    /// The caller supplied the number.
    Assumed,
    /// The caller supplied the number, and the writer has no id, so it never fences other writers.
    Unfenced,
}

/// Writes that definitely failed and released their sequence numbers, but whose failure the caller has not seen.
struct UnreportedFailure {
    /// The error returned to later writes.
    error: Error,
    /// The failed writes whose `Submitted` is still alive.
    tickets: Vec<u64>,
}

/// The first sequence number that a write expects to get. `None` if it was requested while a failure was unreported.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedStart(Option<SequenceNumber>);

/// The unresolved writes of one writer.
pub(crate) struct Window {
    entries: VecDeque<Entry>,
    ticket_next: u64,
    /// The sequence number of the next event.
    next: SequenceNumber,
    in_flight: usize,
    certainty: Certainty,
    /// Whether new writes are held back, because earlier ones must be resent first.
    is_held: bool,
    /// The error that stopped the writer.
    ended: Option<Error>,
    unreported: Option<UnreportedFailure>,
}

impl Window {
    pub(crate) fn new(next: SequenceNumber, certainty: Certainty) -> Self {
        Self {
            entries: VecDeque::new(),
            ticket_next: 0,
            next,
            in_flight: 0,
            certainty,
            is_held: true,
            ended: None,
            unreported: None,
        }
    }

    /// Returns the next sequence number. Fails if the writer has stopped, or if an earlier failure is unreported. If no
    /// `Submitted` is left to report that failure, this error reports it.
    pub(crate) fn next(&mut self) -> Result<SequenceNumber, Error> {
        let error = self.ended.as_ref().or(self.unreported.as_ref().map(|unreported| &unreported.error)).cloned();
        self.unreported.take_if(|unreported| unreported.tickets.is_empty());
        error.map_or(Ok(self.next), Err)
    }

    /// Captures the expected start of a write that is requested now.
    pub(crate) fn expected_start(&self) -> ExpectedStart {
        ExpectedStart(self.unreported.is_none().then_some(self.next))
    }

    /// Like [`Self::next`], for a write whose [start](Self::expected_start) was captured earlier. It fails if its predecessor
    /// failed, even if the caller has seen that failure since requesting it.
    pub(crate) fn next_at(&mut self, ExpectedStart(expected_start): ExpectedStart) -> Result<SequenceNumber, Error> {
        let next = self.next()?;
        if expected_start == Some(next) { Ok(next) } else { Err(Error::Unavailable { message: EARLIER_WRITE_FAILED.to_owned() }) }
    }

    /// Records that the caller has seen this write's failure.
    pub(crate) fn mark_reported(&mut self, ticket: u64) {
        self.unreported.take_if(|unreported| unreported.tickets.contains(&ticket));
    }

    /// Records that this write's `Submitted` was dropped.
    pub(crate) fn mark_dropped(&mut self, ticket: u64) {
        if let Some(unreported) = &mut self.unreported {
            unreported.tickets.retain(|other| *other != ticket);
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Adds a write and returns its ticket. The caller sends it unless the window is held.
    pub(crate) fn push(&mut self, mut entry: Entry) -> u64 {
        assert_eq!(entry.first, self.next, "the window assigns sequence numbers");
        self.next = SequenceNumber(entry.lasts.last().0 + 1);
        entry.ticket = self.ticket_next;
        self.ticket_next += 1;
        let ticket = entry.ticket;
        self.entries.push_back(entry);
        ticket
    }

    /// The sequence numbers of a write, or `None` if it is no longer in the window.
    pub(crate) fn span(&self, ticket: u64) -> Option<(SequenceNumber, LastNumbers)> {
        let entry = &self.entries[self.index(ticket)?];
        Some((entry.first, entry.lasts.clone()))
    }

    /// Records that a write was sent.
    pub(crate) fn sent(&mut self, ticket: u64) {
        if let Some(index) = self.index(ticket) {
            debug_assert!(!self.entries[index].is_sent, "in flight at most once");
            self.entries[index].is_sent = true;
            self.in_flight += 1;
        }
    }

    /// Records that a write was stored. `highest` is the journal's highest sequence number in the response.
    pub(crate) fn stored(&mut self, ticket: u64, receipt: Receipt, highest: SequenceNumber) -> Option<Outcome> {
        let index = self.complete_attempt(ticket)?;
        let entry = &mut self.entries[index];
        if self.certainty == Certainty::Assumed && entry.lasts.last() == highest {
            self.certainty = Certainty::Certain;
        }
        entry.is_stored = true;
        entry.permit = None;
        let waiter = entry.waiter.take();
        self.drop_stored();
        waiter.map(|waiter| (waiter, Ok(receipt)))
    }

    /// Records a failed attempt, and holds back new writes until the window has been resent.
    pub(crate) fn failed(&mut self, ticket: u64, problem: Problem) {
        let Some(index) = self.complete_attempt(ticket) else { return };
        let entry = &mut self.entries[index];
        entry.may_be_applied |= match &problem {
            Problem::Transient(failed) => !failed.is_not_applied(),
            Problem::Refused(error) => !error.is_definite(),
        };
        entry.failed = Some(problem);
        self.is_held = true;
    }

    /// Holds back new writes, because there is no open pipeline.
    pub(crate) fn hold(&mut self) {
        self.is_held = true;
    }

    /// Whether [`Window::step`] should be called.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_held && self.in_flight == 0 && !self.entries.is_empty()
    }

    /// Adds all final outcomes to `outcomes`, and returns the next action. The window must be stalled.
    pub(crate) fn step(&mut self, now: Instant, outcomes: &mut Outcomes) -> Step {
        debug_assert_eq!(self.in_flight, 0, "no write may be in flight");
        self.drop_stored();
        let failed = match self.entries.front().and_then(|front| front.failed.clone()) {
            Some(Problem::Refused(error)) => {
                self.refuse(&error, outcomes);
                return Step::Idle;
            }
            Some(Problem::Transient(failed)) => Some(failed),
            None => None,
        };
        if let Some(overdue) = self.entries.iter().position(|entry| entry.is_overdue(now)) {
            let message =
                failed.as_ref().map_or("the deadline expired while the write was queued behind earlier writes", Failed::message);
            self.abandon_from(overdue, message, outcomes);
        }
        let Some((front, deadline)) = self.entries.front().zip(self.deadline()) else { return Step::Idle };
        let Some(failed) = failed else { return Step::Resend(None) };
        if now >= deadline {
            self.abandon_from(0, failed.message(), outcomes);
            return Step::Idle;
        }
        // Its `Submitted` was dropped, so no caller will expire it, and each new write would extend its retries.
        if now >= front.deadline && front.waiter.as_ref().is_some_and(Waiter::is_closed) {
            self.ended.get_or_insert_with(|| Error::Unknown { message: failed.message().to_owned() });
        }
        Step::Resend(Some(failed))
    }

    /// Returns the writes to resend, in order. New writes follow immediately, unless writes must still be sent one at a time.
    pub(crate) fn resend(&mut self) -> Vec<(u64, Body)> {
        let is_alone = self.certainty != Certainty::Certain;
        self.is_held = is_alone;
        for entry in &mut self.entries {
            // A rejection caused by a missing predecessor must not count as final if the write reaches the front without being
            // resent.
            entry.failed = entry.failed.take().filter(|problem| matches!(problem, Problem::Transient(_)));
        }
        let left = self.entries.iter().filter(|entry| !entry.is_stored).map(|entry| (entry.ticket, entry.body.clone()));
        left.take(if is_alone { 1 } else { usize::MAX }).collect()
    }

    /// Records that the resend could not be started.
    pub(crate) fn resend_failed(&mut self, failed: Failed) {
        self.is_held = true;
        if let Some(front) = self.entries.iter_mut().find(|entry| !entry.is_stored) {
            front.failed = Some(failed.into());
        }
    }

    /// Expires a write at its deadline. Returns its error, or `None` if it already has an outcome.
    pub(crate) fn expire(&mut self, ticket: u64, outcomes: &mut Outcomes) -> Option<Error> {
        let index = self.index(ticket)?;
        let entry = &mut self.entries[index];
        entry.waiter.take()?;
        let message = match &entry.failed {
            Some(Problem::Transient(failed)) => failed.message().to_owned(),
            Some(Problem::Refused(error)) => error.to_string(),
            None => "no response before the deadline".to_owned(),
        };
        if !entry.is_certainly_not_applied() {
            // Keep the write, because later ones depend on it. Accept no new writes: the caller must read the journal first.
            let error = Error::Unknown { message };
            self.ended.get_or_insert_with(|| error.clone());
            return Some(error);
        }
        self.abandon_from(index, &message, outcomes);
        self.unreported = None;
        Some(Error::Unavailable { message })
    }

    /// Fails all unresolved writes and stops the window.
    pub(crate) fn abandon(&mut self, outcomes: &mut Outcomes) {
        if !self.entries.is_empty() {
            self.abandon_from(0, "the write was abandoned because its writer is resuming", outcomes);
        }
        self.ended.get_or_insert_with(|| Error::Unknown { message: "the writer is stopped until `resume` succeeds".to_owned() });
    }

    /// The last assigned sequence number.
    pub(crate) fn submitted(&self) -> SequenceNumber {
        SequenceNumber(self.next.0 - 1)
    }

    /// The deadline for resending: that of the first write that was definitely not applied, or else that of the last write.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.entries.iter().find(|entry| entry.is_certainly_not_applied()).or(self.entries.back()).map(|entry| entry.deadline)
    }

    /// Handles a final rejection of the first write, which also fails all writes that depend on it.
    fn refuse(&mut self, error: &Error, outcomes: &mut Outcomes) {
        if error.is_per_attempt() {
            return self.fail_from(0, error, &error.to_string(), outcomes);
        }
        // The journal may still reach the expected number, and an earlier attempt could then be stored.
        let is_too_early = matches!(error, Error::Conflict { highest, .. } if highest.0 + 1 < self.entries[0].first.0);
        for (index, entry) in self.entries.drain(..).enumerate() {
            // The rejection applies only to the first write. An earlier attempt of a later one may have been stored.
            let is_certain = index == 0 && !is_too_early || entry.is_certainly_not_applied();
            let outcome = if is_certain { error.clone() } else { Error::Unknown { message: error.to_string() } };
            outcomes.extend(entry.waiter.map(|waiter| (waiter, Err(outcome))));
        }
        self.ended = Some(error.clone());
    }

    /// Stops retrying the writes from `index` onward.
    fn abandon_from(&mut self, index: usize, message: &str, outcomes: &mut Outcomes) {
        self.fail_from(index, &Error::Unavailable { message: message.to_owned() }, message, outcomes);
    }

    /// Fails the writes from `index` onward with a definite error, and releases their sequence numbers. If one of them may be
    /// stored, it and all later ones fail as `Unknown` with `message`, and the writer stops.
    fn fail_from(&mut self, index: usize, error: &Error, message: &str, outcomes: &mut Outcomes) {
        let (first, first_ticket) = (self.entries[index].first, self.entries[index].ticket);
        let unknown = Error::Unknown { message: message.to_owned() };
        let behind = match error {
            Error::ReadOnly { .. } | Error::Unsafe { .. } | Error::Unauthenticated { .. } | Error::Denied { .. } => error.clone(),
            _ => Error::Unavailable { message: format!("{EARLIER_WRITE_FAILED}: {message}") },
        };
        let (mut is_certain, mut tickets) = (true, Vec::new());
        for entry in self.entries.drain(index..) {
            if entry.is_sent {
                self.in_flight -= 1;
            }
            is_certain &= entry.is_certainly_not_applied();
            let Some(waiter) = entry.waiter else { continue };
            tickets.extend((!waiter.is_closed()).then_some(entry.ticket));
            let definite = if entry.ticket == first_ticket { error } else { &behind };
            outcomes.push((waiter, Err(if is_certain { definite } else { &unknown }.clone())));
        }
        if is_certain {
            self.next = first;
            self.unreported = Some(UnreportedFailure { error: behind, tickets });
        } else {
            self.ended = Some(unknown);
        }
    }

    /// Marks an in-flight write as completed, and returns its index.
    fn complete_attempt(&mut self, ticket: u64) -> Option<usize> {
        let index = self.index(ticket)?;
        let entry = &mut self.entries[index];
        if !entry.is_sent {
            return None;
        }
        entry.is_sent = false;
        self.in_flight -= 1;
        Some(index)
    }

    fn drop_stored(&mut self) {
        while self.entries.front().is_some_and(|entry| entry.is_stored) {
            self.entries.pop_front();
        }
        if self.entries.is_empty() && self.entries.capacity() > ENTRIES_KEPT_MAX {
            self.entries = VecDeque::new();
        }
    }

    /// Tickets increase, but have gaps after writes were abandoned.
    fn index(&self, ticket: u64) -> Option<usize> {
        let front = self.entries.front()?.ticket;
        let guess = usize::try_from(ticket.checked_sub(front)?).ok()?;
        if self.entries.get(guess).is_some_and(|entry| entry.ticket == ticket) {
            return Some(guess);
        }
        self.entries.binary_search_by_key(&ticket, |entry| entry.ticket).ok()
    }
}

#[cfg(test)]
mod tests;
