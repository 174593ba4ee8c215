//! Forms the batches of a group's members, and decides what follows from their answers. It does no I/O and reads no clock.
//!
//! Invariants
//! - Each id in the buffer is in exactly one place: a queue, one unanswered batch, or one [`Search`]. Only its oldest events are ever
//!   sent. Together that keeps an id with one member at a time, and its events in order.
//! - A call costs at most one batch, one page or one pass over the slices, whatever the number of ids. The queues of a member that
//!   loses slices are set aside whole, and [`Dispatcher::route`] hands them to the new owners in steps.

mod failures;
mod members;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_api::v1::{GroupSettings, PauseReason};
use cairn_machine::{PersistenceId, Position, SequenceNumber};
use tokio::time::Instant;

use super::assignment::{Assignment, MemberId};
use super::buffer::{Buffer, Event, Size};
use crate::network::proto::StoredGroup;
use failures::Failures;
pub(super) use members::Departure;
use members::{Member, Record};

const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// The ids that one step hands to their owners.
const ROUTED_MAX: usize = 1_024;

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
    pub shard: usize,
    pub events: Vec<(SequenceNumber, Position, Bytes)>,
    /// No event was read before this.
    pub read_at: Instant,
}

/// The oldest events of an id.
#[derive(Clone, Debug)]
struct Part {
    id: PersistenceId,
    events: usize,
}

/// Events that have failed together, and are sent again to find the atomic write that fails.
struct Search {
    parts: Vec<Part>,
    /// The last batch that was sent before their first failure.
    failed_after: BatchId,
}

/// An unanswered batch.
struct Sent {
    id: BatchId,
    at: Instant,
    parts: Vec<Part>,
    /// Set if its events have failed before. See [`Search`].
    failed_after: Option<BatchId>,
    /// The further events of a single id that have failed too, and so are searched next.
    suspects: usize,
}

impl Sent {
    fn events(&self) -> usize {
        self.parts.iter().map(|part| part.events).sum()
    }
}

/// What waits for one member.
#[derive(Default)]
struct Queues {
    ready: VecDeque<PersistenceId>,
    searches: VecDeque<Search>,
    /// Ids whose oldest write has failed alone, and is due again.
    retries: VecDeque<PersistenceId>,
}

impl Queues {
    fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.searches.is_empty() && self.retries.is_empty()
    }
}

pub(super) struct Dispatcher {
    settings: GroupSettings,
    pub buffer: Buffer,
    members: BTreeMap<MemberId, Member>,
    /// The records of members that have crashed or stalled, oldest first.
    departed: VecDeque<Record>,
    /// The members that own slices.
    active: Vec<MemberId>,
    is_assignment_stale: bool,
    assignment: Assignment,
    epoch: u64,
    /// What has no owner, or may have another one now. None is empty.
    unrouted: VecDeque<Queues>,
    /// The members that may have a batch to take.
    woken: BTreeSet<MemberId>,
    paused: PauseReason,
    failures: Failures,
    last_member: MemberId,
    last_batch: BatchId,
}

impl Dispatcher {
    pub(super) fn new(group: &StoredGroup) -> Self {
        let buffer = Buffer::new(group);
        Self {
            settings: group.settings.clone().unwrap_or_default(),
            failures: Failures::of(&buffer, group.stopped),
            buffer,
            members: BTreeMap::new(),
            departed: VecDeque::new(),
            active: Vec::new(),
            is_assignment_stale: false,
            assignment: Assignment::new(),
            epoch: group.epoch,
            unrouted: VecDeque::new(),
            woken: BTreeSet::new(),
            paused: group.paused(),
            last_member: 0,
            last_batch: 0,
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn paused(&self) -> PauseReason {
        self.paused
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.failures.is_stopped
    }

    pub(super) fn set_paused(&mut self, reason: PauseReason) {
        (self.paused, self.is_assignment_stale) = (reason, true);
    }

    /// False while the group has no members, or is paused or stopped.
    pub(super) fn is_delivering(&self) -> bool {
        !self.active.is_empty()
    }

    /// Whether [`Self::route`] or [`Self::next_batch`] may have something to do.
    pub(super) fn has_work(&self) -> bool {
        self.is_assignment_stale || !self.woken.is_empty() || (self.is_delivering() && !self.unrouted.is_empty())
    }

    /// Brings the assignment up to date, and hands some ids to their owners. Returns the number of slices and ids that it visited.
    pub(super) fn route(&mut self, now: Instant) -> usize {
        let mut visited = if std::mem::take(&mut self.is_assignment_stale) { self.reassign(now) } else { 0 };
        while visited < ROUTED_MAX && self.is_delivering() {
            let Some(queues) = self.unrouted.front_mut() else { break };
            let search = queues.searches.pop_front();
            let id = search.is_none().then(|| queues.retries.pop_front().or_else(|| queues.ready.pop_front())).flatten();
            self.unrouted.pop_front_if(|queues| queues.is_empty());
            visited += search.as_ref().map_or(1, |search| search.parts.len());
            search.into_iter().for_each(|search| self.route_search(search));
            id.into_iter().for_each(|id| self.make_ready(id));
        }
        visited
    }

    fn route_search(&mut self, Search { parts, failed_after }: Search) {
        let mut by_owner = BTreeMap::<_, Vec<_>>::new();
        parts.into_iter().for_each(|part| by_owner.entry(self.owner(&part.id)).or_default().push(part));
        for (owner, parts) in by_owner {
            self.queues_of(owner).searches.push_back(Search { parts, failed_after });
        }
    }

    fn owner(&self, id: &PersistenceId) -> Option<MemberId> {
        self.assignment.owner(self.buffer.journal(id).slice)
    }

    /// The caller must add something.
    fn queues_of(&mut self, owner: Option<MemberId>) -> &mut Queues {
        if let Some((id, member)) = owner.and_then(|id| Some((id, self.members.get_mut(&id)?))) {
            if member.sent.len() < member.window {
                self.woken.insert(id);
            }
            return &mut member.queues;
        }
        if self.unrouted.is_empty() {
            self.unrouted.push_back(Queues::default());
        }
        self.unrouted.back_mut().expect("it is not empty")
    }

    fn set_aside(&mut self, queues: Queues) {
        self.unrouted.extend(Some(queues).filter(|queues| !queues.is_empty()));
    }

    fn make_ready(&mut self, id: PersistenceId) {
        let (is_retry, owner) = (self.is_still_failing(&id), self.owner(&id));
        let queues = self.queues_of(owner);
        if is_retry { &mut queues.retries } else { &mut queues.ready }.push_back(id);
    }

    /// Takes some ids out of the queues of a group that is not delivering, to check them for deletions. [`Self::put_back`] must follow.
    pub(super) fn take_idle(&mut self, count: usize) -> Vec<PersistenceId> {
        let mut taken = Vec::new();
        for queues in &mut self.unrouted {
            for queue in [&mut queues.ready, &mut queues.retries] {
                taken.extend(queue.drain(..queue.len().min(count - taken.len())));
            }
        }
        self.unrouted.retain(|queues| !queues.is_empty());
        taken
    }

    /// The number of ids that [`Self::take_idle`] can take.
    pub(super) fn idle_ids(&self) -> usize {
        self.unrouted.iter().map(|queues| queues.ready.len() + queues.retries.len()).sum()
    }

    /// Queues an id again, without its events up to `deleted_to`. Returns their number.
    pub(super) fn put_back(&mut self, id: PersistenceId, deleted_to: SequenceNumber) -> usize {
        let deleted = self.buffer.journal(&id).events.partition_point(|event| event.number <= deleted_to);
        if deleted == 0 || self.buffer.drop_deleted(&id, deleted) {
            self.make_ready(id);
        } else {
            self.end_failure(&id);
        }
        deleted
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
        let deleted = self.buffer.add_caught_up(&id, events, next, read_at);
        if self.buffer.contains(&id) {
            self.make_ready(id);
        } else if next.is_none() {
            self.end_failure(&id);
        }
        deleted
    }

    /// The next batch of any member. Call [`Self::route`] before each.
    pub(super) fn next_batch(&mut self, now: Instant) -> Option<(MemberId, Batch)> {
        while let Some(&member) = self.woken.first().filter(|_| !self.is_assignment_stale) {
            if let Some(sent) = self.take_batch(member, now) {
                return Some((member, self.send(member, sent)));
            }
            self.woken.remove(&member);
        }
        None
    }

    /// A member's queues take turns, so that none starves.
    fn take_batch(&mut self, id: MemberId, now: Instant) -> Option<Sent> {
        let is_outage = self.is_outage();
        let member = self.members.get_mut(&id).filter(|member| member.has_room(is_outage, now))?;
        let (room, queues) = (Size { events: member.record.batch_events(), bytes: BATCH_BYTES_MAX }, &mut member.queues);
        // A write that fails says most on a member that has just handled another.
        let may_retry =
            member.record.is_working() || (member.sent.is_empty() && queues.ready.is_empty() && queues.searches.is_empty());
        let has_work = [!queues.searches.is_empty(), !queues.ready.is_empty(), may_retry && !queues.retries.is_empty()];
        member.turn = (1..=has_work.len()).map(|step| (member.turn + step) % has_work.len()).find(|turn| has_work[*turn])?;
        let mut sent = Sent { id: self.last_batch + 1, at: now, parts: Vec::new(), failed_after: None, suspects: 0 };
        match member.turn {
            0 if is_outage && room.events == 0 => take_probe(&self.buffer, &mut queues.searches, &mut sent),
            0 => take_search(&self.buffer, &mut queues.searches, room, &mut sent),
            1 => take_ready(&self.buffer, &mut queues.ready, room, &mut sent),
            _ => {
                let id = queues.retries.pop_front()?;
                sent.failed_after = Some(self.failures.failed_after(&id));
                sent.parts.push(Part { events: self.buffer.journal(&id).oldest_write_events(), id });
            }
        }
        Some(sent)
    }

    fn send(&mut self, id: MemberId, sent: Sent) -> Batch {
        let journal = |part: &Part| {
            let journal = self.buffer.journal(&part.id);
            let events = journal.events.range(..part.events).map(|event| (event.number, event.position, event.encoded.clone()));
            BatchJournal { id: part.id.clone(), shard: journal.shard, events: events.collect(), read_at: journal.read_at }
        };
        let batch = Batch { id: sent.id, epoch: self.epoch, journals: sent.parts.iter().map(journal).collect() };
        let member = self.members.get_mut(&id).expect("it has taken the batch");
        if member.sent.is_empty() {
            member.oldest_since = sent.at;
        }
        self.last_batch = sent.id;
        self.is_assignment_stale |= member.record.is_suspect();
        member.sent.push_back(sent);
        batch
    }

    /// Finishes a batch's events. Returns their number, or `None` if the member has no such batch.
    pub(super) fn ack(&mut self, member: MemberId, batch: BatchId, now: Instant) -> Option<usize> {
        let sent = self.take_sent(member, batch, now)?;
        let (events, timeout) = (sent.events(), self.ack_timeout());
        let has_recovered = self.failures.has_failed_alone(&sent.parts[0].id);
        let record = &mut self.members.get_mut(&member)?.record;
        self.is_assignment_stale |= record.is_suspect();
        record.succeeded((!has_recovered).then_some(batch), events, now - sent.at < timeout / 4);
        self.failures.succeeded(!has_recovered);
        for Part { id, events } in sent.parts {
            self.end_failure(&id);
            match (self.buffer.finish(&id, events), sent.failed_after.filter(|_| sent.suspects > 0)) {
                (false, _) => {}
                (true, Some(failed_after)) => self.search_next(member, vec![Part { id, events: sent.suspects }], failed_after),
                (true, None) => self.make_ready(id),
            }
        }
        Some(events)
    }

    /// Puts a search before the others of the member that had its events, so that one is finished before the next begins.
    fn search_next(&mut self, member: MemberId, parts: Vec<Part>, failed_after: BatchId) {
        let owner = Some(member).filter(|member| parts.iter().all(|part| self.owner(&part.id) == Some(*member)));
        self.queues_of(owner).searches.push_front(Search { parts, failed_after });
    }

    /// Takes the oldest events of some ids out of a batch that is not sent yet, because they are deleted. Returns their number.
    pub(super) fn drop_deleted(&mut self, member: MemberId, batch: BatchId, deleted: &[(usize, usize)], now: Instant) -> usize {
        let sent = self.members.get_mut(&member).and_then(|member| member.sent.iter_mut().find(|sent| sent.id == batch));
        let Some(sent) = sent else { return 0 };
        let mut emptied = Vec::new();
        for &(index, events) in deleted {
            let part = &mut sent.parts[index];
            part.events -= events;
            let has_more = self.buffer.drop_deleted(&part.id, events);
            emptied.extend((part.events == 0).then(|| (part.id.clone(), has_more)));
        }
        sent.parts.retain(|part| part.events > 0);
        if sent.parts.is_empty() {
            self.take_sent(member, batch, now);
        }
        for (id, has_more) in emptied {
            self.end_failure(&id);
            if has_more {
                self.make_ready(id);
            }
        }
        deleted.iter().map(|(_, events)| events).sum()
    }

    fn take_sent(&mut self, id: MemberId, batch: BatchId, now: Instant) -> Option<Sent> {
        let member = self.members.get_mut(&id)?;
        let index = member.sent.iter().position(|sent| sent.id == batch)?;
        if index == 0 {
            member.oldest_since = now;
        }
        self.woken.insert(id);
        member.sent.remove(index)
    }
}

fn take_ready(buffer: &Buffer, ready: &mut VecDeque<PersistenceId>, mut room: Size, sent: &mut Sent) {
    while let Some(id) = ready.front()
        && let events @ 1.. = fit(buffer, id, usize::MAX, &mut room, sent.parts.is_empty())
    {
        sent.parts.extend(ready.pop_front().map(|id| Part { id, events }));
    }
}

/// Takes as much of the first search as fits. Of a single id it takes half, to find the atomic write that fails.
fn take_search(buffer: &Buffer, searches: &mut VecDeque<Search>, mut room: Size, sent: &mut Sent) {
    let Some(Search { mut parts, failed_after }) = searches.pop_front() else { return };
    let is_single = parts.len() == 1;
    for part in &parts {
        let wanted = if is_single { part.events / 2 } else { part.events };
        let events @ 1.. = fit(buffer, &part.id, wanted, &mut room, sent.parts.is_empty()) else { break };
        sent.suspects = if sent.parts.is_empty() { part.events - events } else { 0 };
        sent.parts.push(Part { id: part.id.clone(), events });
    }
    sent.failed_after = Some(failed_after);
    parts.drain(..sent.parts.len());
    if !parts.is_empty() {
        searches.push_front(Search { parts, failed_after });
    }
}

/// Takes the last id of the largest search. The failing ids may all be from one run of bad events, and this is the furthest from it.
fn take_probe(buffer: &Buffer, searches: &mut VecDeque<Search>, sent: &mut Sent) {
    if let Some(largest) = searches.iter_mut().filter(|search| search.parts.len() > 1).max_by_key(|search| search.parts.len()) {
        let probe = Search { parts: Vec::from_iter(largest.parts.pop()), failed_after: largest.failed_after };
        searches.push_front(probe);
    }
    take_search(buffer, searches, Size::default(), sent);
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
