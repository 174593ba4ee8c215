//! The members of a group, what their answers say about them, and which of them own slices.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_api::v1::{self, PauseReason};
use cairn_machine::SLICES;
use tokio::time::Instant;

use super::failures::{PAUSE_MAX, PAUSE_MIN};
use super::{BatchId, Dispatcher, Queues, Search, Sent};
use crate::consume::assignment::MemberId;

/// After this many failures in a row, a member gets single writes.
const PROBED_AFTER: u32 = 2;
/// After this many, it gives its slices to the others.
const SUSPECT_AFTER: u32 = 3;
const DEPARTED_MAX: usize = 1_024;

/// How a member leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::consume) enum Departure {
    Farewell,
    /// Its oldest batch counts as failed, because that may be what made it crash.
    Lost,
    /// The same, and its batches become smaller.
    TimedOut,
}

/// What is known about a member. It is kept for its next join, if it crashes or stalls.
pub(super) struct Record {
    name: String,
    /// The size of its batches, which is below `batch_events_max` if a larger one has timed out.
    batch_events: usize,
    batch_events_max: usize,
    newest_success: Option<BatchId>,
    /// The failures that count against it since its last success.
    failures: u32,
    /// The first of those, and the end of the pause after the last. A pause is as long as the failures have lasted.
    pause: Option<(Instant, Instant)>,
    acknowledged_events: u64,
    failed_batches: u64,
}

impl Record {
    /// Whether it has succeeded, and no failure counts against it since.
    pub(super) fn is_working(&self) -> bool {
        self.failures == 0 && self.newest_success.is_some()
    }

    /// Whether it is working, and has succeeded with a later batch than this.
    pub(super) fn has_worked_after(&self, batch: BatchId) -> bool {
        self.failures == 0 && self.newest_success > Some(batch)
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.failures >= SUSPECT_AFTER
    }

    /// A batch always has at least one write.
    pub(super) fn batch_events(&self) -> usize {
        if self.failures >= PROBED_AFTER { 0 } else { self.batch_events }
    }

    /// `batch` is `None` for a write that had failed alone. That shows a destination that comes and goes, so it is no evidence
    /// against other writes, and neither is any earlier success.
    pub(super) fn succeeded(&mut self, batch: Option<BatchId>, events: usize, was_quick: bool) {
        self.newest_success = Some(batch.map_or(0, |batch| self.newest_success.unwrap_or(0).max(batch)));
        (self.failures, self.pause) = (0, None);
        self.acknowledged_events += events as u64;
        if was_quick {
            self.batch_events = self.batch_events.max(2 * events).min(self.batch_events_max);
        }
    }

    /// Notes a failed batch, which counts against the member `count` times.
    pub(super) fn failed(&mut self, count: u32, now: Instant) {
        (self.failed_batches, self.failures) = (self.failed_batches + 1, self.failures.saturating_add(count));
        if count > 0 {
            let since = self.pause.map_or(now, |(since, _)| since);
            self.pause = Some((since, now + (now - since).clamp(PAUSE_MIN, PAUSE_MAX)));
        }
    }
}

pub(super) struct Member {
    pub record: Record,
    pub window: usize,
    pub queues: Queues,
    /// The queue that supplied its last batch.
    pub turn: usize,
    pub sent: VecDeque<Sent>,
    /// When the first of `sent` became the oldest. The others wait behind it in the member.
    pub oldest_since: Instant,
}

impl Member {
    pub(super) fn has_room(&self, is_outage: bool, now: Instant) -> bool {
        if is_outage && self.record.failures >= PROBED_AFTER { self.may_be_probed(now) } else { self.sent.len() < self.window }
    }

    fn may_be_probed(&self, now: Instant) -> bool {
        self.sent.is_empty() && self.record.pause.is_none_or(|(_, until)| until <= now)
    }
}

impl Dispatcher {
    pub(in crate::consume) fn describe_members(&self) -> Vec<v1::GroupMember> {
        let shares = self.assignment.shares();
        let describe = |(id, Member { record, sent, .. }): (&MemberId, &Member)| v1::GroupMember {
            name: record.name.clone(),
            slices: shares.get(id).map_or(0, |slices| *slices as u32),
            unanswered_batches: sent.len() as u32,
            acknowledged_events: record.acknowledged_events,
            failed_batches: record.failed_batches,
        };
        self.members.iter().map(describe).collect()
    }

    pub(in crate::consume) fn join(&mut self, name: String, batch_events_max: usize, window: usize, now: Instant) -> MemberId {
        let earlier = self.departed.iter().rposition(|record| record.name == name).and_then(|index| self.departed.remove(index));
        let record = match earlier {
            Some(earlier) => Record { batch_events: earlier.batch_events.min(batch_events_max), batch_events_max, ..earlier },
            None => Record {
                name,
                batch_events: batch_events_max,
                batch_events_max,
                newest_success: None,
                failures: 0,
                pause: None,
                acknowledged_events: 0,
                failed_batches: 0,
            },
        };
        (self.last_member, self.is_assignment_stale) = (self.last_member + 1, true);
        let member = Member { record, window, queues: Queues::default(), turn: 0, sent: VecDeque::new(), oldest_since: now };
        self.members.insert(self.last_member, member);
        self.last_member
    }

    pub(in crate::consume) fn leave(&mut self, id: MemberId, departure: Departure, now: Instant) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let failed = member.sent.front().filter(|_| departure != Departure::Farewell).map(|sent| (sent.id, sent.events()));
        if let Some((batch, events)) = failed {
            let has_timed_out = departure == Departure::TimedOut;
            if has_timed_out && events > 1 {
                member.record.batch_events = member.record.batch_events.min(events / 2);
            }
            let error = if has_timed_out { "no answer within the ack timeout" } else { "the member's connection broke" };
            self.handle_failure(id, batch, error, SUSPECT_AFTER, now);
        }
        let Member { record, queues, sent, .. } = self.members.remove(&id).expect("it is a member");
        let mut unanswered = Queues::default();
        for Sent { parts, failed_after, .. } in sent {
            match failed_after {
                Some(_) if self.failures.has(&parts[0].id) => unanswered.retries.push_back(parts[0].id.clone()),
                Some(failed_after) => unanswered.searches.push_back(Search { parts, failed_after }),
                None => unanswered.ready.extend(parts.into_iter().map(|part| part.id)),
            }
        }
        [unanswered, queues].into_iter().for_each(|queues| self.set_aside(queues));
        if departure != Departure::Farewell {
            self.departed.push_back(record);
            self.departed.drain(..self.departed.len().saturating_sub(DEPARTED_MAX));
        }
        self.is_assignment_stale = true;
    }

    /// A suspect member owns slices only until it has taken one write, and again after its pause. If all are suspect, it is an
    /// outage, and the slices stay where they are. An id in an unanswered batch reaches its new owner only after the answer.
    ///
    /// Returns the number of members and slices that it visited.
    pub(super) fn reassign(&mut self, now: Instant) -> usize {
        let is_open = self.paused == PauseReason::None && !self.failures.is_stopped;
        let has_substitute = self.members.values().any(|member| !member.record.is_suspect());
        let is_active =
            |member: &Member| is_open && (!member.record.is_suspect() || !has_substitute || member.may_be_probed(now));
        let active = Vec::from_iter(self.members.iter().filter(|(_, member)| is_active(member)).map(|(id, _)| *id));
        if active == self.active {
            return self.members.len();
        }
        for loser in self.assignment.rebalance(&active) {
            let queues = self.members.get_mut(&loser).map(|member| std::mem::take(&mut member.queues));
            self.set_aside(queues.unwrap_or_default());
        }
        (self.active, self.epoch) = (active, self.epoch + 1);
        self.members.len() + usize::from(SLICES)
    }

    /// Starts what has become due. Returns whether more will, with nothing but time passing.
    pub(in crate::consume) fn tick(&mut self, now: Instant) -> bool {
        let mut waits = self.buffer.release_due(now);
        for (id, member) in self.members.iter().filter(|(_, member)| member.record.failures >= PROBED_AFTER) {
            let is_due = member.may_be_probed(now);
            self.woken.extend(is_due.then_some(*id));
            self.is_assignment_stale |= is_due && self.active.binary_search(id).is_err();
            waits |= !is_due;
        }
        waits
    }

    pub(super) fn ack_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.ack_timeout_millis)
    }

    /// The members that have left their oldest batch unanswered for too long.
    pub(in crate::consume) fn stalled(&self, now: Instant) -> Vec<MemberId> {
        let has_stalled = |member: &Member| !member.sent.is_empty() && now >= member.oldest_since + self.ack_timeout();
        self.members.iter().filter(|(_, member)| has_stalled(member)).map(|(id, _)| *id).collect()
    }
}
