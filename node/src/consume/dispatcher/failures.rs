//! What follows a failed batch.
//!
//! 1. It is split and sent again at once, until one atomic write fails alone. That id is then *failing*. Its events wait on disk, and
//!    the write is retried with growing pauses.
//! 2. A failure counts against its id if the member is working, and has succeeded since the events first failed. Any other counts
//!    against the member. Enough of the first kind park the id, and enough of the second take the member's slices.
//! 3. Only when more ids are failing than could be parked is it an outage, in which each failing member pauses between single writes.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::v1::{BlockedJournal, Failure, GroupState, PauseReason, Reason};
use cairn_machine::{PersistenceId, SequenceNumber};
use tokio::time::Instant;

use super::{BatchId, Dispatcher, Search, Sent};
use crate::consume::assignment::MemberId;
use crate::consume::buffer::{Buffer, Hold, HoldState};
use crate::consume::record::{HOLDS_BYTES_MAX, PARKED_BYTES_MAX};

pub(super) const PAUSE_MIN: Duration = Duration::from_millis(50);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(10);
/// After this many single writes have failed in a row without blame, one event that gets through may not be the end of an outage.
const OUTAGE_FAILURES: u32 = 6;
/// So no write is blamed until this many batches have succeeded.
const RECOVERY_SUCCESSES: u32 = 5;
const ERROR_BYTES_MAX: usize = 200;
const FAILING_LISTED_MAX: usize = 100;
/// Errors of failing ids are not stored.
const EARLIER_ERROR: &str = "it failed before the group's coordinator changed";

/// The failures of an id's oldest write.
#[derive(Default)]
struct Failing {
    /// See [`Search`].
    failed_after: BatchId,
    /// Its failures, and those that count against it. Both are 0 after an operator's retry.
    failures: u32,
    attempts: u32,
    error: String,
}

#[derive(Default)]
pub(super) struct Failures {
    /// Each has a hold.
    failing: BTreeMap<PersistenceId, Failing>,
    parked: usize,
    /// Whether a write has failed alone and found no room among the failing ids, with no success since.
    is_full: bool,
    /// The writes that have failed alone and were not to blame, since the last success.
    unexplained: u32,
    /// The batches that must still succeed before a write is blamed again.
    successes_awaited: u32,
    /// Whether an id must be parked, and there is no room.
    pub is_stopped: bool,
    last_error: String,
}

impl Failures {
    pub(super) fn of(buffer: &Buffer, is_stopped: bool) -> Self {
        let earlier = || Failing { failures: 1, error: EARLIER_ERROR.to_owned(), ..Failing::default() };
        let failing = buffer.holds().iter().filter(|(_, hold)| hold.failing_to.is_some() && hold.error().is_none());
        let parked = buffer.holds().values().filter_map(Hold::error).count();
        Self { failing: failing.map(|(id, _)| (id.clone(), earlier())).collect(), parked, is_stopped, ..Self::default() }
    }

    pub(super) fn has(&self, id: &PersistenceId) -> bool {
        self.failing.contains_key(id)
    }

    /// False for an id that an operator has released, until it fails again.
    pub(super) fn has_failed_alone(&self, id: &PersistenceId) -> bool {
        self.failing.get(id).is_some_and(|write| write.failures > 0)
    }

    pub(super) fn failed_after(&self, id: &PersistenceId) -> BatchId {
        self.failing[id].failed_after
    }

    /// `is_evidence` is false for a write that had failed alone.
    pub(super) fn succeeded(&mut self, is_evidence: bool) {
        if self.unexplained >= OUTAGE_FAILURES && self.successes_awaited == 0 {
            self.successes_awaited = RECOVERY_SUCCESSES;
        }
        self.successes_awaited =
            if self.failing.is_empty() { 0 } else { self.successes_awaited.saturating_sub(is_evidence.into()) };
        (self.is_full, self.unexplained) = (false, 0);
    }
}

fn pause(failures: u32) -> Duration {
    PAUSE_MIN.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(PAUSE_MAX)
}

impl Dispatcher {
    /// Returns the number of the batch's events, or `None` if the member has no such batch.
    pub(in crate::consume) fn fail(&mut self, member: MemberId, batch: BatchId, error: &str, now: Instant) -> Option<usize> {
        self.handle_failure(member, batch, &error[..error.floor_char_boundary(ERROR_BYTES_MAX)], 0, now)
    }

    /// `penalty` counts against the member even if the id is to blame. So one that crashes or stalls must succeed again first.
    pub(super) fn handle_failure(
        &mut self,
        member: MemberId,
        batch: BatchId,
        error: &str,
        penalty: u32,
        now: Instant,
    ) -> Option<usize> {
        let sent = self.take_sent(member, batch, now)?;
        let (events, Sent { mut parts, failed_after, .. }) = (sent.events(), sent);
        let record = &mut self.members.get_mut(&member)?.record;
        let is_blamed = parts.len() == 1
            && self.failures.successes_awaited == 0
            && failed_after.is_some_and(|batch| record.has_worked_after(batch));
        record.failed(penalty.max((!is_blamed).into()), now);
        self.is_assignment_stale |= record.is_suspect();
        error.clone_into(&mut self.failures.last_error);
        let failed_after = failed_after.unwrap_or(self.last_batch);

        if parts.len() > 1 {
            let second = parts.split_off(parts.len() / 2);
            [second, parts].into_iter().for_each(|parts| self.search_next(member, parts, failed_after));
        } else if self.buffer.journal(&parts[0].id).oldest_write_events() < events {
            self.search_next(member, parts, failed_after);
        } else {
            self.failures.unexplained = self.failures.unexplained.saturating_add((!is_blamed).into());
            if self.has_room_to_fail(&parts[0].id) {
                self.fail_alone(member, &parts[0].id, failed_after, is_blamed, now);
            } else {
                // It stays in the buffer, behind the others.
                self.failures.is_full = true;
                self.route_search(Search { parts, failed_after });
            }
        }
        Some(events)
    }

    /// There is room for one more than can be parked, which then stops the group.
    fn has_room_to_fail(&self, id: &PersistenceId) -> bool {
        let Failures { failing, parked, .. } = &self.failures;
        let is_below_limit = failing.is_empty() || failing.len() + parked <= self.settings.parked_max as usize;
        failing.contains_key(id) || (is_below_limit && self.buffer.hold_bytes_with(id, "") <= HOLDS_BYTES_MAX)
    }

    fn fail_alone(&mut self, member: MemberId, id: &PersistenceId, failed_after: BatchId, is_blamed: bool, now: Instant) {
        let Failures { failing, parked, last_error, is_stopped, .. } = &mut self.failures;
        let write = failing.entry(id.clone()).or_insert_with(|| Failing { failed_after, ..Failing::default() });
        (write.failures, write.attempts) = (write.failures.saturating_add(1), write.attempts.saturating_add(is_blamed.into()));
        write.error.clone_from(last_error);
        if is_blamed && write.attempts >= self.settings.attempts_max {
            if *parked < self.settings.parked_max as usize && self.buffer.hold_bytes_with(id, last_error) <= PARKED_BYTES_MAX {
                self.buffer.hold(id, HoldState::Parked(last_error.clone()));
                *parked += 1;
                return drop(failing.remove(id));
            }
            (*is_stopped, self.is_assignment_stale) = (true, true);
        }
        let is_suspect = self.members[&member].record.is_suspect();
        let has_substitute = is_suspect && self.members.values().any(|other| !other.record.is_suspect());
        // Otherwise it could be due just as the suspect member gets its slices back, time after time.
        let failures = if is_blamed {
            write.attempts
        } else if has_substitute {
            0
        } else {
            write.failures
        };
        self.buffer.hold(id, HoldState::Retries(now + pause(failures)));
    }

    pub(super) fn is_outage(&self) -> bool {
        self.failures.is_full
    }

    /// Whether the oldest write of a buffered id is one that has failed alone. It may have been deleted since.
    pub(super) fn is_still_failing(&mut self, id: &PersistenceId) -> bool {
        if self.failures.has(id) && self.buffer.holds()[id].failing_to < Some(self.buffer.journal(id).events[0].number) {
            self.end_failure(id);
        }
        self.failures.has(id)
    }

    pub(in crate::consume) fn end_failure(&mut self, id: &PersistenceId) {
        if self.failures.failing.remove(id).is_some() {
            self.buffer.end_failure(id);
        }
    }

    pub(in crate::consume) fn state(&self) -> GroupState {
        match &self.failures {
            _ if self.paused != PauseReason::None => GroupState::Paused,
            Failures { is_stopped: true, .. } => GroupState::Stopped,
            _ if self.members.is_empty() => GroupState::NoMembers,
            Failures { unexplained: 1.., failing, .. }
                if !failing.is_empty() && !self.members.values().any(|member| member.record.is_working()) =>
            {
                GroupState::BackingOff
            }
            _ => GroupState::Running,
        }
    }

    /// Empty unless events that have failed are waiting or unanswered.
    pub(in crate::consume) fn last_error(&self) -> &str {
        let mut queues = self.members.values().map(|member| &member.queues).chain(&self.unrouted);
        let mut sent = self.members.values().flat_map(|member| &member.sent);
        let is_searching = queues.any(|queues| !queues.searches.is_empty()) || sent.any(|sent| sent.failed_after.is_some());
        if is_searching || !self.failures.failing.is_empty() { &self.failures.last_error } else { "" }
    }

    pub(in crate::consume) fn parked(&self) -> impl Iterator<Item = BlockedJournal> {
        self.buffer.holds().iter().filter_map(|(id, hold)| Some(blocked(id, hold, hold.error()?)))
    }

    /// The ids whose oldest atomic write has failed alone.
    pub(in crate::consume) fn failing(&self) -> impl Iterator<Item = BlockedJournal> {
        let failed = self.failures.failing.iter().filter(|(_, write)| write.failures > 0).take(FAILING_LISTED_MAX);
        failed.map(|(id, write)| blocked(id, &self.buffer.holds()[id], &write.error))
    }

    /// Releases one parked id, or all. Returns how many.
    pub(in crate::consume) fn retry(&mut self, only: Option<&PersistenceId>) -> usize {
        let parked =
            self.buffer.holds().iter().filter(|(id, hold)| hold.error().is_some() && only.is_none_or(|only| only == *id));
        let parked = Vec::from_iter(parked.map(|(id, _)| id.clone()));
        for id in &parked {
            self.buffer.release(id, false);
            self.failures.failing.insert(id.clone(), Failing::default());
        }
        self.failures.parked -= parked.len();
        if only.is_none() || !parked.is_empty() {
            self.restart();
        }
        parked.len()
    }

    /// Drops the event at which an id is parked or failing.
    pub(in crate::consume) fn skip(&mut self, id: &PersistenceId, number: SequenceNumber) -> Result<(), Failure> {
        let is_failing = self.failures.has_failed_alone(id);
        let hold = self.buffer.holds().get(id).filter(|hold| hold.number == number && (is_failing || hold.error().is_some()));
        if hold.is_none() {
            let message =
                format!("{id:?} is not parked or failing at event {number}; `cairn consumer show` lists those that are");
            return Err(Failure::new(Reason::NotFound, message));
        }
        let is_in_buffer = self.buffer.contains(id);
        if is_in_buffer && !self.take_retry(id) {
            return Err(Failure::new(Reason::Unavailable, "a member is processing the event; try again once it has failed"));
        } else if is_in_buffer {
            self.buffer.hold(id, HoldState::CatchingUp);
        }
        // The event may have been deleted, and the id then waits at a later one.
        self.buffer.release(id, self.buffer.holds()[id].number == number);
        self.buffer.end_failure(id);
        self.failures.parked -= usize::from(self.failures.failing.remove(id).is_none());
        self.restart();
        Ok(())
    }

    /// Takes a failing id out of its queue. False if it is in none.
    fn take_retry(&mut self, id: &PersistenceId) -> bool {
        let queues = self.members.values_mut().map(|member| &mut member.queues).chain(&mut self.unrouted);
        let taken =
            queues.into_iter().find_map(|queues| queues.retries.remove(queues.retries.iter().position(|other| other == id)?));
        self.unrouted.retain(|queues| !queues.is_empty());
        taken.is_some()
    }

    fn restart(&mut self) {
        (self.failures.is_stopped, self.is_assignment_stale) = (false, true);
    }
}

fn blocked(id: &PersistenceId, hold: &Hold, error: &str) -> BlockedJournal {
    let (sequence_number, last_sequence_number) = (hold.number.to_wire(), hold.failing_to.unwrap_or(hold.number).to_wire());
    BlockedJournal { persistence_id: id.to_string(), sequence_number, last_sequence_number, error: error.to_owned() }
}
