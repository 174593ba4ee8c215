//! Forms the batches of a group's members, and decides what follows from their answers. It does no I/O and reads no clock.
//!
//! Invariant: each id in the buffer is in exactly one place: its owner's ready queue, one unanswered batch, or one [`Retry`]. Only
//! its oldest events are ever sent. Together that keeps an id with one member at a time, and its events in order.

mod failures;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{self, GroupSettings};
use cairn_machine::{PersistenceId, Position, SequenceNumber};
use tokio::time::Instant;

use super::assignment::{Assignment, MemberId};
use super::buffer::{Buffer, Event, Size};
use failures::{Health, History, MemberHealth, Retry};

const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Rises with each batch of a coordinator, from 1.
pub(super) type BatchId = u64;

/// A batch to send.
#[derive(Debug)]
pub(super) struct Batch {
    pub id: BatchId,
    pub epoch: u64,
    pub journals: Vec<BatchJournal>,
}

#[derive(Debug)]
pub(super) struct BatchJournal {
    pub id: PersistenceId,
    pub events: Vec<(SequenceNumber, Bytes)>,
    /// No event was read before this.
    pub read_at: Instant,
}

/// The oldest events of an id.
#[derive(Clone, Debug)]
struct Part {
    id: PersistenceId,
    events: usize,
}

/// An unanswered batch.
struct Sent {
    id: BatchId,
    parts: Vec<Part>,
    /// Set if it is a retry.
    history: Option<History>,
    /// The further events of a single id that have failed too, and so are retried alone as well.
    suspects: usize,
}

struct Member {
    name: String,
    batch_events_max: usize,
    window: usize,
    ready: VecDeque<PersistenceId>,
    sent: VecDeque<Sent>,
    /// When the first of `sent` became the oldest. The others wait behind it in the member.
    oldest_since: Instant,
    /// Retries and new events take turns, so that neither starves.
    retries_next: bool,
    health: MemberHealth,
    acknowledged: u64,
}

pub(super) struct Dispatcher {
    settings: GroupSettings,
    pub buffer: Buffer,
    members: BTreeMap<MemberId, Member>,
    assignment: Assignment,
    epoch: u64,
    /// The ready ids while there are no members.
    unassigned: VecDeque<PersistenceId>,
    retries: VecDeque<Retry>,
    health: Health,
    last_member: MemberId,
    last_batch: BatchId,
}

impl Dispatcher {
    pub(super) fn new(settings: GroupSettings, buffer: Buffer, generation: u32) -> Self {
        Self {
            settings,
            buffer,
            members: BTreeMap::new(),
            assignment: Assignment::new(),
            epoch: u64::from(generation) << 32,
            unassigned: VecDeque::new(),
            retries: VecDeque::new(),
            health: Health::default(),
            last_member: 0,
            last_batch: 0,
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn describe_members(&self) -> Vec<v1::GroupMember> {
        let describe = |(id, member): (&MemberId, &Member)| v1::GroupMember {
            name: member.name.clone(),
            slices: self.assignment.slices_of(*id) as u32,
            unanswered_batches: member.sent.len() as u32,
            acknowledged_events: member.acknowledged,
            failed_batches: member.health.failed_batches,
        };
        self.members.iter().map(describe).collect()
    }

    pub(super) fn join(&mut self, name: String, batch_events_max: usize, window: usize, now: Instant) -> MemberId {
        self.last_member += 1;
        let (ready, sent, oldest_since) = (VecDeque::new(), VecDeque::new(), now);
        let member = Member {
            name,
            batch_events_max,
            window,
            ready,
            sent,
            oldest_since,
            retries_next: true,
            health: MemberHealth::default(),
            acknowledged: 0,
        };
        self.members.insert(self.last_member, member);
        self.rebalance(VecDeque::new());
        self.last_member
    }

    /// Removes a member. With an error its oldest batch counts as failed, because that may be what made it crash or hang.
    pub(super) fn leave(&mut self, id: MemberId, error: Option<&str>, now: Instant) {
        let Some(oldest) = self.members.get(&id).map(|member| member.sent.front().map(|sent| sent.id)) else { return };
        if let Some((batch, error)) = oldest.zip(error) {
            self.handle_failure(id, batch, error, true, now);
        }
        let Member { mut ready, sent, .. } = self.members.remove(&id).expect("it is a member");
        for Sent { parts, history, .. } in sent {
            match history {
                Some(history) => self.retries.push_back(Retry { parts, history, due: now }),
                None => ready.extend(parts.into_iter().map(|part| part.id)),
            }
        }
        self.rebalance(ready);
    }

    /// An id in an unanswered batch reaches its new owner only after the answer.
    fn rebalance(&mut self, mut ready: VecDeque<PersistenceId>) {
        self.epoch += 1;
        if self.members.values().all(|member| member.health.suspended_until.is_some()) {
            self.members.values_mut().for_each(|member| member.health.suspended_until = None);
        }
        let active = self.members.iter().filter(|(_, member)| member.health.suspended_until.is_none());
        self.assignment.rebalance(&Vec::from_iter(active.map(|(id, _)| *id)));
        ready.append(&mut self.unassigned);
        self.members.values_mut().for_each(|member| ready.append(&mut member.ready));
        ready.make_contiguous().sort_by_cached_key(|id| self.buffer.journal(id).events[0].position);
        ready.into_iter().for_each(|id| self.make_ready(id));
    }

    fn make_ready(&mut self, id: PersistenceId) {
        let owner = self.assignment.owner(self.buffer.journal(&id).slice).and_then(|owner| self.members.get_mut(&owner));
        owner.map_or(&mut self.unassigned, |member| &mut member.ready).push_back(id);
    }

    /// The members that have left their oldest batch unanswered for too long.
    pub(super) fn stalled(&self, now: Instant) -> Vec<MemberId> {
        let timeout = Duration::from_millis(self.settings.ack_timeout_millis);
        let has_stalled = |member: &Member| !member.sent.is_empty() && now >= member.oldest_since + timeout;
        self.members.iter().filter(|(_, member)| has_stalled(member)).map(|(id, _)| *id).collect()
    }

    /// See [`Buffer::add_page`].
    pub(super) fn add_page(
        &mut self,
        shard: usize,
        events: impl IntoIterator<Item = (PersistenceId, Event)>,
        reached: Position,
        read_at: Instant,
    ) {
        self.buffer.add_page(shard, events, reached, read_at).into_iter().for_each(|id| self.make_ready(id));
    }

    /// See [`Buffer::add_caught_up`].
    pub(super) fn add_caught_up(
        &mut self,
        id: PersistenceId,
        events: Vec<Event>,
        next: Option<SequenceNumber>,
        read_at: Instant,
    ) -> u64 {
        let has_events = !events.is_empty();
        let deleted = self.buffer.add_caught_up(&id, events, next, read_at);
        if has_events {
            self.make_ready(id);
        }
        deleted
    }

    /// A member's next batch, if it has room for one and the group is not pausing.
    pub(super) fn next_batch(&mut self, id: MemberId, now: Instant) -> Option<Batch> {
        if self.members.get_mut(&id)?.health.suspended_until.take_if(|until| *until <= now).is_some() {
            self.rebalance(VecDeque::new());
        }
        let member = self.members.get(&id).filter(|member| member.sent.len() < member.window && !self.health.pauses(now))?;
        let room = Size { events: member.batch_events_max, bytes: BATCH_BYTES_MAX };
        let retry = if member.retries_next || member.ready.is_empty() { self.take_retry(id, room, now) } else { None };
        let sent = retry.or_else(|| self.take_ready(id, room))?;
        self.last_batch = sent.id;
        let journal = |part: &Part| {
            let journal = self.buffer.journal(&part.id);
            let events = journal.events.iter().take(part.events).map(|event| (event.number, event.encoded.clone())).collect();
            BatchJournal { id: part.id.clone(), events, read_at: journal.read_at }
        };
        let batch = Batch { id: sent.id, epoch: self.epoch, journals: sent.parts.iter().map(journal).collect() };
        let member = self.members.get_mut(&id)?;
        member.retries_next = sent.history.is_none();
        if member.sent.is_empty() {
            member.oldest_since = now;
        }
        member.sent.push_back(sent);
        Some(batch)
    }

    fn take_ready(&mut self, id: MemberId, mut room: Size) -> Option<Sent> {
        let (ready, mut parts) = (&mut self.members.get_mut(&id)?.ready, Vec::new());
        while let Some(id) = ready.front()
            && let events @ 1.. = fit(&self.buffer, id, usize::MAX, &mut room, parts.is_empty())
        {
            parts.extend(ready.pop_front().map(|id| Part { id, events }));
        }
        (!parts.is_empty()).then(|| Sent { id: self.last_batch + 1, parts, history: None, suspects: 0 })
    }

    /// Finishes a batch's events. Returns false if the member has no such batch.
    pub(super) fn ack(&mut self, member: MemberId, batch: BatchId, now: Instant) -> bool {
        let Some(Sent { parts, history, suspects, .. }) = self.take_sent(member, batch, now) else { return false };
        self.health.succeeded(batch);
        if let Some(member) = self.members.get_mut(&member) {
            member.health.succeeded(batch);
            member.acknowledged += parts.iter().map(|part| part.events as u64).sum::<u64>();
        }
        for Part { id, events } in parts {
            match (self.buffer.finish(&id, events), &history) {
                (false, _) => {}
                (true, Some(history)) if suspects > 0 => {
                    let (parts, history) = (vec![Part { id, events: suspects }], history.for_later_events());
                    self.retries.push_back(Retry { parts, history, due: now });
                }
                (true, _) => self.make_ready(id),
            }
        }
        true
    }

    /// Takes the oldest events of some ids out of a batch that is not sent yet, because they are deleted. Returns their number.
    pub(super) fn drop_deleted(&mut self, member: MemberId, batch: BatchId, deleted: &[(usize, usize)], now: Instant) -> usize {
        let sent = self.members.get_mut(&member).and_then(|member| member.sent.iter_mut().find(|sent| sent.id == batch));
        let Some(sent) = sent else { return 0 };
        let mut freed = Vec::new();
        for &(index, events) in deleted {
            let part = &mut sent.parts[index];
            part.events -= events;
            if self.buffer.finish(&part.id, events) && part.events == 0 {
                freed.push(part.id.clone());
            }
        }
        sent.parts.retain(|part| part.events > 0);
        if sent.parts.is_empty() {
            self.take_sent(member, batch, now);
        }
        freed.into_iter().for_each(|id| self.make_ready(id));
        deleted.iter().map(|(_, events)| events).sum()
    }

    fn take_sent(&mut self, member: MemberId, batch: BatchId, now: Instant) -> Option<Sent> {
        let member = self.members.get_mut(&member)?;
        let index = member.sent.iter().position(|sent| sent.id == batch)?;
        if index == 0 {
            member.oldest_since = now;
        }
        member.sent.remove(index)
    }
}

/// How many of an id's events go into a batch, at most `events_max` unless that is inside its first write. Reduces `room`.
fn fit(buffer: &Buffer, id: &PersistenceId, events_max: usize, room: &mut Size, is_first: bool) -> usize {
    let size = buffer.journal(id).whole_writes(Size { events: room.events.min(events_max), ..*room }, is_first);
    room.events = room.events.saturating_sub(size.events);
    room.bytes = room.bytes.saturating_sub(size.bytes + id.as_bytes().len());
    size.events
}

#[cfg(test)]
mod tests;
