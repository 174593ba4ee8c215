//! The writes of one writer that have no final outcome yet, in order.
//!
//! A pure state machine: it is told what happens and says what to do; nothing waits here.
//!
//! Every write expects the one before it (`after`), so that when one of them does not get through, those behind it are refused.
//! Such a refusal says nothing of its own. So the window goes back: once nothing is in flight any more, everything without an
//! outcome is sent again, in order, from the first on. Only the first write's own refusal is final.
//!
//! A number alone does not tell whose event it is. Whoever assumes a highest number could meet a foreign event there: its first write is
//! refused, and the second fits. So writes go alone until one is stored and is the journal's last: one that is only
//! recognised, as an earlier life of the writer has stored it, may have others behind it. Those of a writer that fences nobody always go alone.
//!
//! Invariants
//! - Numbers are given out without gaps, and a number is given out again only if no write with it can have been stored.
//! - It is given out again only to a write that is asked for after the caller has been told of a failure: else that would take the place of one
//!   that it was to follow.
//! - A write is in flight at most once.
//! - Every write gets exactly one outcome; `Unknown` unless it is certain.
//! - Where a write may still be on its way, nothing more is written under its epoch: it could land behind a later one.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_machine::SequenceNumber;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::error::Error;
use crate::routing::attempt::Failed;
use crate::write::Appended;

/// An empty window keeps room for so many writes: one burst must not cost its writer megabytes for good.
const ENTRIES_KEPT_MAX: usize = 16;
/// Why a write fails that has nothing wrong with it.
const BEHIND_FAILED: &str = "a write before it has failed";

/// Where the atomic writes of one write were stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Receipt {
    pub(crate) first: Appended,
    /// Those after the first.
    pub(crate) rest: Vec<Appended>,
}

/// Hears the outcome of one write.
pub(crate) type Waiter = oneshot::Sender<Result<Receipt, Error>>;

/// An outcome that is to be handed out.
pub(crate) type Outcome = (Waiter, Result<Receipt, Error>);

/// Those of several writes.
pub(crate) type Outcomes = Vec<Outcome>;

/// One write.
pub(crate) struct Entry {
    pub(crate) ticket: u64,
    pub(crate) first: SequenceNumber,
    /// The last number of each of its atomic writes.
    pub(crate) lasts: Lasts,
    pub(crate) body: Bytes,
    pub(crate) deadline: Instant,
    pub(crate) waiter: Option<Waiter>,
    /// Held until there is an outcome: bounds what is in flight.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
    is_sent: bool,
    is_stored: bool,
    may_be_applied: bool,
    failed: Option<Problem>,
}

/// The last numbers of a write's atomic writes; one in most cases.
#[derive(Clone, Debug)]
pub(crate) enum Lasts {
    One(SequenceNumber),
    Many(Vec<SequenceNumber>),
}

impl Lasts {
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
    pub(crate) fn new(first: SequenceNumber, lasts: Lasts, body: Bytes, deadline: Instant, waiter: Waiter) -> Self {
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

    /// Whether a try would come after its deadline, and put in doubt what is certain.
    fn is_overdue(&self, now: Instant) -> bool {
        now >= self.deadline && self.is_certainly_not_applied()
    }
}

/// Why a try of a write brought no outcome.
#[derive(Clone, Debug)]
pub(crate) enum Problem {
    /// It may succeed when tried again.
    Passing(Failed),
    /// The rules or the limits refuse it, unless it was tried too early.
    Refused(Error),
}

impl From<Failed> for Problem {
    fn from(failed: Failed) -> Self {
        let is_passing = failed.is_worth_retrying();
        match failed {
            Failed::Answered(failure) if !is_passing => Self::Refused(Error::from_failure(*failure)),
            failed => Self::Passing(failed),
        }
    }
}

/// What to do next, when nothing is in flight.
#[derive(Debug)]
pub(crate) enum Step {
    /// Everything has its outcome.
    Rest,
    /// Send again, after a wait that this failure calls for.
    Resend(Option<Failed>),
}

/// How sure it is that the journal's highest number is what it is said to be, and that nobody else writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Knowledge {
    /// A claim found it, and keeps others away.
    Certain,
    /// The caller says so.
    Assumed,
    /// The caller says so, and nothing ever keeps others away: it has no name.
    Unfenced,
}

/// Writes that have failed for certain and given their numbers back, of which the caller knows nothing yet.
struct Untold {
    /// What a write behind them is refused with.
    error: Error,
    /// Those whose outcome can still be asked for.
    tickets: Vec<u64>,
}

/// The number that a write is to begin with; none behind one that has failed, as long as the caller has not been told.
#[derive(Clone, Copy)]
pub(crate) struct Place(Option<SequenceNumber>);

/// The window.
pub(crate) struct Window {
    entries: VecDeque<Entry>,
    ticket_next: u64,
    /// The number that the next event gets.
    next: SequenceNumber,
    in_flight: usize,
    knowledge: Knowledge,
    /// Whether new writes wait, because earlier ones must be sent again before them.
    is_held: bool,
    /// Why nothing can be written any more.
    ended: Option<Error>,
    untold: Option<Untold>,
}

impl Window {
    pub(crate) fn new(next: SequenceNumber, knowledge: Knowledge) -> Self {
        Self { entries: VecDeque::new(), ticket_next: 0, next, in_flight: 0, knowledge, is_held: true, ended: None, untold: None }
    }

    /// The number that the next event gets; an error if nothing can be written any more, or until the caller is told that a write before
    /// it has failed. Where nobody can ask for that outcome any more, this error tells of it.
    pub(crate) fn next(&mut self) -> Result<SequenceNumber, Error> {
        let error = self.ended.as_ref().or(self.untold.as_ref().map(|untold| &untold.error)).cloned();
        self.untold.take_if(|untold| untold.tickets.is_empty());
        error.map_or(Ok(self.next), Err)
    }

    /// That of a write which is asked for now.
    pub(crate) fn place(&self) -> Place {
        Place(self.untold.is_none().then_some(self.next))
    }

    /// As [`Self::next`], for a write that was given its [place](Self::place) earlier. If the one before it has failed it fails too, though the
    /// caller may know by now: it did not when it asked.
    pub(crate) fn next_at(&mut self, Place(place): Place) -> Result<SequenceNumber, Error> {
        let next = self.next()?;
        if place == Some(next) { Ok(next) } else { Err(Error::Unavailable { message: BEHIND_FAILED.to_owned() }) }
    }

    /// The caller has been told that a write has failed.
    pub(crate) fn told(&mut self, ticket: u64) {
        self.untold.take_if(|untold| untold.tickets.contains(&ticket));
    }

    /// Nobody will ask for the outcome of a write.
    pub(crate) fn forsaken(&mut self, ticket: u64) {
        if let Some(untold) = &mut self.untold {
            untold.tickets.retain(|other| *other != ticket);
        }
    }

    /// Whether new writes wait.
    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Takes a write in; the caller sends it if the window is not held. Returns its ticket.
    pub(crate) fn push(&mut self, mut entry: Entry) -> u64 {
        assert_eq!(entry.first, self.next, "numbers are given out by the window");
        self.next = SequenceNumber(entry.lasts.last().0 + 1);
        entry.ticket = self.ticket_next;
        self.ticket_next += 1;
        let ticket = entry.ticket;
        self.entries.push_back(entry);
        ticket
    }

    /// The numbers of a write; none if it was given up.
    pub(crate) fn span(&self, ticket: u64) -> Option<(SequenceNumber, Lasts)> {
        let entry = &self.entries[self.index(ticket)?];
        Some((entry.first, entry.lasts.clone()))
    }

    /// A write left for the server.
    pub(crate) fn sent(&mut self, ticket: u64) {
        if let Some(index) = self.index(ticket) {
            debug_assert!(!self.entries[index].is_sent, "in flight at most once");
            self.entries[index].is_sent = true;
            self.in_flight += 1;
        }
    }

    /// A write is stored, in a journal whose highest number is this.
    pub(crate) fn stored(&mut self, ticket: u64, receipt: Receipt, highest: SequenceNumber) -> Option<Outcome> {
        let index = self.landed(ticket)?;
        let entry = &mut self.entries[index];
        if self.knowledge == Knowledge::Assumed && entry.lasts.last() == highest {
            self.knowledge = Knowledge::Certain;
        }
        entry.is_stored = true;
        entry.permit = None;
        let waiter = entry.waiter.take();
        self.drop_stored();
        waiter.map(|waiter| (waiter, Ok(receipt)))
    }

    /// A try of a write brought nothing: hold back what comes, to send again from the first one on.
    pub(crate) fn failed(&mut self, ticket: u64, problem: Problem) {
        let Some(index) = self.landed(ticket) else { return };
        let entry = &mut self.entries[index];
        entry.may_be_applied |= match &problem {
            Problem::Passing(failed) => !failed.is_not_applied(),
            Problem::Refused(error) => !error.is_definite(),
        };
        entry.failed = Some(problem);
        self.is_held = true;
    }

    /// Holds back what comes, as there is no connection to send on.
    pub(crate) fn hold(&mut self) {
        self.is_held = true;
    }

    /// Whether it is time for [`Window::step`].
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_held && self.in_flight == 0 && !self.entries.is_empty()
    }

    /// What to do, when it is stalled; first the outcomes that are certain by now.
    pub(crate) fn step(&mut self, now: Instant, outcomes: &mut Outcomes) -> Step {
        debug_assert_eq!(self.in_flight, 0, "waits for what is in flight");
        self.drop_stored();
        let failed = match self.entries.front().and_then(|front| front.failed.clone()) {
            Some(Problem::Refused(error)) => {
                self.refuse(&error, outcomes);
                return Step::Rest;
            }
            Some(Problem::Passing(failed)) => Some(failed),
            None => None,
        };
        if let Some(overdue) = self.entries.iter().position(|entry| entry.is_overdue(now)) {
            let message = failed.as_ref().map_or("its turn has not come before the deadline", Failed::message);
            self.give_up_from(overdue, message, outcomes);
        }
        let Some((front, deadline)) = self.entries.front().zip(self.deadline()) else { return Step::Rest };
        let Some(failed) = failed else { return Step::Resend(None) };
        if now >= deadline {
            self.give_up_from(0, failed.message(), outcomes);
            return Step::Rest;
        }
        // Nobody else tells that its deadline has come, and each new write would keep it on its way for longer.
        if now >= front.deadline && front.waiter.as_ref().is_some_and(Waiter::is_closed) {
            self.ended.get_or_insert_with(|| Error::Unknown { message: failed.message().to_owned() });
        }
        Step::Resend(Some(failed))
    }

    /// The writes to send again, in order; from now on new ones follow them at once, unless the first one has to prove something.
    pub(crate) fn resend(&mut self) -> Vec<(u64, Bytes)> {
        let is_alone = self.knowledge != Knowledge::Certain;
        self.is_held = is_alone;
        for entry in &mut self.entries {
            // It was refused as one before it was missing: that says nothing once it stands first without having been sent again.
            entry.failed = entry.failed.take().filter(|problem| matches!(problem, Problem::Passing(_)));
        }
        let left = self.entries.iter().filter(|entry| !entry.is_stored).map(|entry| (entry.ticket, entry.body.clone()));
        left.take(if is_alone { 1 } else { usize::MAX }).collect()
    }

    /// The last try could not even be made.
    pub(crate) fn not_tried(&mut self, failed: Failed) {
        self.is_held = true;
        if let Some(front) = self.entries.iter_mut().find(|entry| !entry.is_stored) {
            front.failed = Some(Problem::Passing(failed));
        }
    }

    /// The deadline of a write has come. Returns its outcome; none if it has one already.
    pub(crate) fn expire(&mut self, ticket: u64, outcomes: &mut Outcomes) -> Option<Error> {
        let index = self.index(ticket)?;
        let entry = &mut self.entries[index];
        entry.waiter.take()?;
        let message = match &entry.failed {
            Some(Problem::Passing(failed)) => failed.message().to_owned(),
            Some(Problem::Refused(error)) => error.to_string(),
            None => "no answer before the deadline".to_owned(),
        };
        if !entry.is_certainly_not_applied() {
            // It stays, as those behind it expect it; nothing follows them, as whoever writes must look first.
            let error = Error::Unknown { message };
            self.ended.get_or_insert_with(|| error.clone());
            return Some(error);
        }
        self.give_up_from(index, &message, outcomes);
        self.untold = None;
        Some(Error::Unavailable { message })
    }

    /// Gives up whatever has no outcome yet: the window is not used any more.
    pub(crate) fn abandon(&mut self, outcomes: &mut Outcomes) {
        if !self.entries.is_empty() {
            self.give_up_from(0, "abandoned by its writer", outcomes);
        }
        self.ended.get_or_insert_with(|| Error::Unknown { message: "the writer has begun to resume".to_owned() });
    }

    /// The last number that was given out.
    pub(crate) fn submitted(&self) -> SequenceNumber {
        SequenceNumber(self.next.0 - 1)
    }

    /// Until when it is worth sending again: the furthest deadline, but that of the first write that is certainly not applied, if there is one.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.entries.iter().find(|entry| entry.is_certainly_not_applied()).or(self.entries.back()).map(|entry| entry.deadline)
    }

    /// The first write is refused for good, and with it all that expect it.
    fn refuse(&mut self, error: &Error, outcomes: &mut Outcomes) {
        if error.is_of_one_try() {
            return self.take_back_from(0, error, &error.to_string(), outcomes);
        }
        // The journal may yet come to the number that it expects, and an earlier try after that.
        let is_too_early = matches!(error, Error::Conflict { highest, .. } if highest.0 + 1 < self.entries[0].first.0);
        for (index, entry) in self.entries.drain(..).enumerate() {
            // The refusal is the first one's; an earlier try of a later one may have got through.
            let is_certain = index == 0 && !is_too_early || entry.is_certainly_not_applied();
            let outcome = if is_certain { error.clone() } else { Error::Unknown { message: error.to_string() } };
            outcomes.extend(entry.waiter.map(|waiter| (waiter, Err(outcome))));
        }
        self.ended = Some(error.clone());
    }

    /// Nothing more is tried for the writes from this one on.
    fn give_up_from(&mut self, index: usize, message: &str, outcomes: &mut Outcomes) {
        self.take_back_from(index, &Error::Unavailable { message: message.to_owned() }, message, outcomes);
    }

    /// The writes from this one on end with a definite error, and give their numbers back. If one of them may be stored, it and those
    /// behind it end as unknown, with `message`, and so does the writer.
    fn take_back_from(&mut self, index: usize, error: &Error, message: &str, outcomes: &mut Outcomes) {
        let (first, first_ticket) = (self.entries[index].first, self.entries[index].ticket);
        let unknown = Error::Unknown { message: message.to_owned() };
        let behind = match error {
            Error::ReadOnly { .. } | Error::Unsafe { .. } => error.clone(),
            _ => Error::Unavailable { message: format!("{BEHIND_FAILED}: {message}") },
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
            self.untold = Some(Untold { error: behind, tickets });
        } else {
            self.ended = Some(unknown);
        }
    }

    /// A write that was in flight has come back.
    fn landed(&mut self, ticket: u64) -> Option<usize> {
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

    /// Tickets rise, but not densely once writes were given up.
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
