//! What follows a failed batch: backoff, bisection and parking.
//!
//! A failure blames its events only with evidence that the destination works: a batch that was sent after their first failure has
//! succeeded on the same member, and no new batch has failed since the last success. A member that keeps failing without such
//! evidence gives its slices to the others for a while.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_api::v1::{BlockedJournal, Failure, GroupState, Reason};
use cairn_machine::{PersistenceId, SequenceNumber};
use tokio::time::Instant;

use super::{BatchId, Dispatcher, Part, Sent, fit};
use crate::consume::assignment::MemberId;
use crate::consume::buffer::{Event, HoldState, Size};

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
const ERROR_BYTES_MAX: usize = 200;
/// A member with this many unexplained failures in a row is broken itself, or its destination is.
const MEMBER_FAILURES_MAX: u32 = 3;
/// The size limit of the holds in a group's record. The holds of failing and skipped ids may exceed it, because that is how a
/// group gets going again.
const PARKED_BYTES_MAX: usize = 24 * 1024;
const TRIMMED_BYTES_MAX: usize = 26 * 1024;
const HOLD_BYTES_MAX: usize = 28 * 1024;
/// The memory that a failing id may take. If it filled the buffer, nothing could succeed, and so it would never be parked.
const FAILING_BYTES_MAX: usize = 512 * 1024;
const FAILING_LISTED_MAX: usize = 100;

/// The failures of some events so far.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The last batch that was sent before their first failure.
    failed_after: BatchId,
    /// The failures of a single atomic write, and those among them that it is blamed for.
    failures: u32,
    attempts: u32,
    error: String,
}

impl History {
    pub(super) fn for_later_events(&self) -> Self {
        Self { failures: 0, attempts: 0, ..self.clone() }
    }
}

/// Events that have failed together, and wait to be sent again.
pub(super) struct Retry {
    pub parts: Vec<Part>,
    pub history: History,
    pub due: Instant,
}

/// What the answers say about the destination.
#[derive(Default)]
pub(super) struct Health {
    newest_success: BatchId,
    /// Whether events have failed that are not known to fail while others succeed, with no success since.
    is_down: bool,
    /// The failures since the last success, apart from the retries of a single id.
    streak: u32,
    paused_until: Option<Instant>,
    /// Whether an id must be parked, and there is no room.
    is_stopped: bool,
    last_error: String,
}

impl Health {
    pub(super) fn pauses(&self, now: Instant) -> bool {
        self.is_stopped || self.paused_until.is_some_and(|until| now < until)
    }

    pub(super) fn succeeded(&mut self, batch: BatchId) {
        self.newest_success = self.newest_success.max(batch);
        (self.is_down, self.streak, self.paused_until) = (false, 0, None);
    }
}

/// What a member's answers say about that member.
#[derive(Default)]
pub(super) struct MemberHealth {
    newest_success: BatchId,
    /// The failures since its last success, apart from those of events that had already failed before that batch was sent.
    unexplained: u32,
    /// It owns no slices until then.
    pub suspended_until: Option<Instant>,
    pub failed_batches: u64,
}

impl MemberHealth {
    pub(super) fn succeeded(&mut self, batch: BatchId) {
        (self.newest_success, self.unexplained) = (self.newest_success.max(batch), 0);
    }

    fn is_suspect(&self) -> bool {
        self.unexplained >= MEMBER_FAILURES_MAX
    }
}

fn backoff(failures: u32) -> Duration {
    BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(failures)).min(BACKOFF_MAX)
}

impl Dispatcher {
    /// Schedules a batch's events for a retry, or parks their id. Returns false if the member has no such batch.
    pub(in crate::consume) fn fail(&mut self, member: MemberId, batch: BatchId, error: &str, now: Instant) -> bool {
        self.handle_failure(member, batch, error, false, now)
    }

    /// A member that `leaves` needs no success of its own: an event that crashes it may be the first that it gets after each join.
    pub(super) fn handle_failure(&mut self, member: MemberId, batch: BatchId, error: &str, leaves: bool, now: Instant) -> bool {
        let Some(Sent { mut parts, history, .. }) = self.take_sent(member, batch, now) else { return false };
        let (is_new, health) = (history.is_none(), &mut self.health);
        let mut history = history.unwrap_or(History { failed_after: self.last_batch, ..History::default() });
        error[..error.floor_char_boundary(ERROR_BYTES_MAX)].clone_into(&mut history.error);
        health.last_error.clone_from(&history.error);
        health.is_down |= health.newest_success <= history.failed_after;
        health.streak = health.streak.saturating_add(u32::from(is_new || parts.len() > 1));
        health.paused_until = health.streak.checked_sub(2).map(|beyond| now + backoff(beyond));
        let own = &mut self.members.get_mut(&member).expect("it had a batch").health;
        let has_succeeded = own.newest_success > history.failed_after;
        own.failed_batches += 1;
        own.unexplained = own.unexplained.saturating_add(u32::from(!has_succeeded));
        let is_blamed = !health.is_down && !own.is_suspect() && (has_succeeded || leaves);
        self.suspend_if_suspect(member, now);

        if parts.len() > 1 {
            let second = parts.split_off(parts.len() / 2);
            self.retries.extend([parts, second].map(|parts| Retry { parts, history: history.clone(), due: now + BACKOFF_MIN }));
            return true;
        }
        let Part { id, events } = &parts[0];
        if self.buffer.journal(id).oldest_write_events() == *events {
            history.failures += 1;
            // An id that was parked needs no new evidence.
            history.attempts += u32::from(is_blamed || self.buffer.holds().get(id).is_some_and(|hold| hold.was_parked));
            let later_bytes: usize = self.buffer.journal(id).events.range(*events..).map(Event::bytes).sum();
            if later_bytes > FAILING_BYTES_MAX && self.buffer.hold_bytes_with(id, "") <= TRIMMED_BYTES_MAX {
                self.buffer.trim(id);
            }
        }
        if history.attempts >= self.settings.attempts_max {
            let has_room = self.parked().count() < self.settings.parked_max as usize
                && self.buffer.hold_bytes_with(id, &history.error) <= PARKED_BYTES_MAX;
            if has_room {
                self.buffer.park(id, history.error);
                return true;
            }
            self.health.is_stopped = true;
        }
        let due = now + backoff(history.failures.saturating_sub(1));
        self.retries.push_back(Retry { parts, history, due });
        true
    }

    /// In an outage all members are suspect, and the slices stay where they are.
    fn suspend_if_suspect(&mut self, id: MemberId, now: Instant) {
        let has_substitute =
            self.members.values().any(|other| !other.health.is_suspect() && other.health.suspended_until.is_none());
        let own = &mut self.members.get_mut(&id).expect("it is a member").health;
        if own.is_suspect() && own.suspended_until.is_none() && has_substitute {
            own.suspended_until = Some(now + backoff(own.unexplained.saturating_add(1)));
            self.rebalance(VecDeque::new());
        }
    }

    /// The member's part of the first retry that is due. Of a single id it takes half, to find the atomic write that fails.
    pub(super) fn take_retry(&mut self, member: MemberId, mut room: Size, now: Instant) -> Option<Sent> {
        let is_owned = |part: &Part| self.assignment.owner(self.buffer.journal(&part.id).slice) == Some(member);
        let index = self.retries.iter().position(|retry| retry.due <= now && is_owned(&retry.parts[0]))?;
        let Retry { parts: failed, history, due } = self.retries.remove(index)?;
        let (is_single, mut suspects, mut parts, mut rest) = (failed.len() == 1, 0, Vec::new(), Vec::new());
        for part in failed {
            let wanted = if is_single { part.events / 2 } else { part.events };
            match if is_owned(&part) { fit(&self.buffer, &part.id, wanted, &mut room, parts.is_empty()) } else { 0 } {
                0 => rest.push(part),
                events => {
                    suspects = if is_single { part.events - events } else { 0 };
                    parts.push(Part { events, ..part });
                }
            }
        }
        if !rest.is_empty() {
            self.retries.push_front(Retry { parts: rest, history: history.clone(), due });
        }
        Some(Sent { id: self.last_batch + 1, parts, history: Some(history), suspects })
    }

    /// Whether a batch may become due with nothing but time passing.
    pub(in crate::consume) fn has_retries(&self) -> bool {
        !self.retries.is_empty()
    }

    pub(in crate::consume) fn state(&self) -> GroupState {
        match &self.health {
            Health { is_stopped: true, .. } => GroupState::Stopped,
            _ if self.members.is_empty() => GroupState::NoMembers,
            Health { is_down: true, .. } if self.failed().next().is_some() => GroupState::BackingOff,
            _ => GroupState::Running,
        }
    }

    pub(in crate::consume) fn last_error(&self) -> &str {
        if self.failed().next().is_some() { &self.health.last_error } else { "" }
    }

    pub(in crate::consume) fn parked(&self) -> impl Iterator<Item = BlockedJournal> {
        self.buffer.holds().iter().filter_map(|(id, hold)| match &hold.state {
            HoldState::Parked { error, last } => Some(blocked(id, hold.number, *last, error)),
            HoldState::CatchingUp | HoldState::CaughtUp => None,
        })
    }

    /// The ids whose oldest atomic write has failed alone.
    pub(in crate::consume) fn failing(&self) -> impl Iterator<Item = BlockedJournal> {
        let alone = self.failed().filter(|(_, history)| history.failures > 0).take(FAILING_LISTED_MAX);
        alone.map(|(parts, history)| {
            let journal = self.buffer.journal(&parts[0].id);
            blocked(&parts[0].id, journal.events[0].number, journal.oldest_write_last(), &history.error)
        })
    }

    /// Every retry, whether it waits or is unanswered.
    fn failed(&self) -> impl Iterator<Item = (&[Part], &History)> {
        let sent = self.members.values().flat_map(|member| &member.sent);
        let sent = sent.filter_map(|sent| Some((&sent.parts[..], sent.history.as_ref()?)));
        self.retries.iter().map(|retry| (&retry.parts[..], &retry.history)).chain(sent)
    }

    /// Releases one parked id, or all. Returns how many.
    pub(in crate::consume) fn retry(&mut self, only: Option<&PersistenceId>) -> usize {
        let parked =
            self.buffer.holds().iter().filter(|(id, hold)| hold.error().is_some() && only.is_none_or(|only| only == *id));
        let parked = Vec::from_iter(parked.map(|(id, _)| id.clone()));
        parked.iter().for_each(|id| self.buffer.release(id, false));
        self.health.is_stopped &= only.is_some() && parked.is_empty();
        parked.len()
    }

    /// Drops the event at which an id is parked or failing.
    pub(in crate::consume) fn skip(&mut self, id: &PersistenceId, number: SequenceNumber) -> Result<(), Failure> {
        let is_failing = |parts: &[Part], history: &History| {
            history.failures > 0 && parts[0].id == *id && self.buffer.journal(id).events[0].number == number
        };
        if let Some(index) = self.retries.iter().position(|retry| is_failing(&retry.parts, &retry.history)) {
            if self.buffer.hold_bytes_with(id, "") > HOLD_BYTES_MAX {
                return Err(Failure::new(Reason::TooMany, "the group's record is full; retry or skip its parked ids first"));
            }
            self.retries.remove(index);
            self.buffer.park(id, String::new());
        } else if self.failed().any(|(parts, history)| is_failing(parts, history)) {
            return Err(Failure::new(Reason::Unavailable, "a member is processing the event; try again once it has failed"));
        }
        if !self.buffer.holds().get(id).is_some_and(|hold| hold.error().is_some() && hold.number == number) {
            let message =
                format!("{id:?} is not parked or failing at event {number}; `cairn consumer show` lists those that are");
            return Err(Failure::new(Reason::NotFound, message));
        }
        self.buffer.release(id, true);
        self.health.is_stopped = false;
        Ok(())
    }
}

fn blocked(id: &PersistenceId, first: SequenceNumber, last: SequenceNumber, error: &str) -> BlockedJournal {
    let (sequence_number, last_sequence_number) = (first.to_wire(), last.to_wire());
    BlockedJournal { persistence_id: id.to_string(), sequence_number, last_sequence_number, error: error.to_owned() }
}
