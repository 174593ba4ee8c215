//! The events that a group has read and not finished, by persistence id, and the progress that follows from them.
//!
//! Invariant: every matching event up to a shard's cursor is finished, in the buffer, or at or after the [`Hold`] of its id.

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use cairn_machine::{PersistenceId, Position, SequenceNumber, Slice, Timestamp};
use tokio::time::Instant;

use crate::network::proto::StoredHold;

/// The memory of a buffered event beside its encoding, including its share of a journal.
const EVENT_OVERHEAD_BYTES: usize = 256;
/// The most that a hold takes in the record beside its id and error.
const HOLD_OVERHEAD_BYTES: usize = 42;

/// An event, encoded as it is sent.
#[derive(Clone, Debug)]
pub(super) struct Event {
    pub number: SequenceNumber,
    pub write_first: SequenceNumber,
    pub position: Position,
    pub timestamp: Timestamp,
    pub encoded: Bytes,
}

impl Event {
    /// The memory that it takes.
    pub(super) fn bytes(&self) -> usize {
        self.encoded.len() + EVENT_OVERHEAD_BYTES
    }
}

/// The unfinished events of one id.
pub(super) struct Journal {
    pub slice: u16,
    shard: usize,
    /// Whole atomic writes, oldest first. Never empty.
    pub events: VecDeque<Event>,
    /// No event was read before this.
    pub read_at: Instant,
}

/// An id whose events are finished exactly up to the one before `number` and `position`, whatever its shard's progress is.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    pub number: SequenceNumber,
    pub position: Position,
    pub state: HoldState,
    /// Whether this coordinator has seen it parked.
    pub was_parked: bool,
    /// Its unfinished events that this coordinator has read and not kept. Those that a catch-up does not find were deleted.
    passed: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HoldState {
    /// Its events wait for an operator. `last` ends the write that fails.
    Parked { error: String, last: SequenceNumber },
    /// Its events up to the cursor are read from its journal.
    CatchingUp,
    /// The shard's reads supply its events again. The hold ends once the shard's progress says the same.
    CaughtUp,
}

/// A size of a batch, or of its part.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub events: usize,
    pub bytes: usize,
}

struct ShardProgress {
    /// The last position that was read. It is never inside the matching events of an atomic write.
    cursor: Position,
    /// Every matching event up to here is finished, unless its id is held.
    finished: Position,
    /// The position and time of each journal's oldest event.
    oldest: BTreeMap<Position, Timestamp>,
}

pub(super) struct Buffer {
    /// Never iterated, because its order is random.
    journals: HashMap<PersistenceId, Journal>,
    holds: BTreeMap<PersistenceId, Hold>,
    shards: Vec<ShardProgress>,
    size: Size,
}

impl Buffer {
    pub(super) fn new(finished: &[u64], holds: &[StoredHold]) -> Self {
        let shard = |at: &u64| ShardProgress { cursor: Position(*at), finished: Position(*at), oldest: BTreeMap::new() };
        let hold = |stored: &StoredHold| {
            let [number, last] = [stored.sequence_number, stored.last_sequence_number].map(SequenceNumber);
            let state = stored.error.clone().map_or(HoldState::CatchingUp, |error| HoldState::Parked { error, last });
            let hold = Hold { number, position: Position(stored.position), state, was_parked: stored.error.is_some(), passed: 0 };
            (PersistenceId::new(&stored.persistence_id).expect("it was the id of an event"), hold)
        };
        let (shards, holds) = (finished.iter().map(shard).collect(), holds.iter().map(hold).collect());
        Self { journals: HashMap::new(), holds, shards, size: Size::default() }
    }

    /// The events, and the memory that they take.
    pub(super) fn size(&self) -> Size {
        self.size
    }

    pub(super) fn cursor(&self, shard: usize) -> Position {
        self.shards[shard].cursor
    }

    pub(super) fn journal(&self, id: &PersistenceId) -> &Journal {
        &self.journals[id]
    }

    pub(super) fn holds(&self) -> &BTreeMap<PersistenceId, Hold> {
        &self.holds
    }

    /// The earliest time among the oldest events of the shards.
    pub(super) fn oldest_time(&self) -> Option<Timestamp> {
        self.shards.iter().filter_map(|shard| Some(*shard.oldest.first_key_value()?.1)).min()
    }

    /// Adds a shard's matching events up to `reached`. Returns the ids that had none in the buffer.
    pub(super) fn add_page(
        &mut self,
        shard: usize,
        events: impl IntoIterator<Item = (PersistenceId, Event)>,
        reached: Position,
        read_at: Instant,
    ) -> Vec<PersistenceId> {
        let mut new = Vec::new();
        for (id, event) in events {
            match self.holds.get_mut(&id) {
                Some(hold) if event.position < hold.position => {}
                Some(hold) if hold.state != HoldState::CaughtUp => hold.passed += 1,
                _ => new.extend(self.push(&id, event, read_at).then_some(id)),
            }
        }
        self.shards[shard].cursor = reached;
        new
    }

    /// A lower bound of the events that ids have yet to read from their journals.
    pub(super) fn events_to_catch_up(&self) -> u64 {
        self.holds.values().filter(|hold| hold.state == HoldState::CatchingUp).map(|hold| hold.passed).sum()
    }

    /// Whether a held id may have events that are not in the buffer yet.
    pub(super) fn is_catching_up(&self) -> bool {
        self.holds.values().any(|hold| hold.state == HoldState::CatchingUp)
    }

    /// An id whose next events must be read from its journal, with its hold and its shard's cursor.
    pub(super) fn next_to_catch_up(&self) -> Option<(&PersistenceId, &Hold, Position)> {
        let mut holds = self.holds.iter();
        let (id, hold) = holds.find(|(id, hold)| hold.state == HoldState::CatchingUp && !self.journals.contains_key(*id))?;
        Some((id, hold, self.cursor(self.shard_of(Slice::of(id)))))
    }

    /// Adds the result of that read. `next` is where it continues, or `None` if it has reached the cursor. Returns the
    /// number of events that have turned out to be deleted.
    pub(super) fn add_caught_up(
        &mut self,
        id: &PersistenceId,
        events: Vec<Event>,
        next: Option<SequenceNumber>,
        read_at: Instant,
    ) -> u64 {
        let (hold, mut deleted) = (self.holds.get_mut(id).expect("only its own events end a catch-up"), 0);
        hold.passed = hold.passed.saturating_sub(events.len() as u64);
        match next {
            None => (hold.state, deleted) = (HoldState::CaughtUp, std::mem::take(&mut hold.passed)),
            Some(next) if events.is_empty() => hold.number = next,
            Some(_) => {}
        }
        events.into_iter().for_each(|event| _ = self.push(id, event, read_at));
        deleted
    }

    fn shard_of(&self, slice: Slice) -> usize {
        slice.shard(self.shards.len() as u16).0.into()
    }

    /// Returns whether it is the id's only event.
    fn push(&mut self, id: &PersistenceId, event: Event, read_at: Instant) -> bool {
        self.size.events += 1;
        self.size.bytes += event.bytes();
        if let Some(journal) = self.journals.get_mut(id) {
            journal.events.push_back(event);
            return false;
        }
        let slice = Slice::of(id);
        let shard = self.shard_of(slice);
        self.shards[shard].oldest.insert(event.position, event.timestamp);
        self.journals.insert(id.clone(), Journal { slice: slice.number(), shard, events: [event].into(), read_at });
        true
    }

    /// Finishes an id's `count` oldest events. Returns whether it has more.
    pub(super) fn finish(&mut self, id: &PersistenceId, count: usize) -> bool {
        if let Some(hold) = self.holds.get_mut(id).filter(|hold| hold.state == HoldState::CatchingUp) {
            let last = &self.journals[id].events[count - 1];
            (hold.number, hold.position) = (SequenceNumber(last.number.0 + 1), Position(last.position.0 + 1));
        }
        self.remove(id, count)
    }

    fn remove(&mut self, id: &PersistenceId, count: usize) -> bool {
        let journal = self.journals.get_mut(id).expect("it has events");
        let oldest = &mut self.shards[journal.shard].oldest;
        oldest.remove(&journal.events[0].position);
        self.size.events -= count;
        self.size.bytes -= journal.events.drain(..count).map(|event| event.bytes()).sum::<usize>();
        let Some(next) = journal.events.front() else {
            self.journals.remove(id);
            return false;
        };
        oldest.insert(next.position, next.timestamp);
        true
    }

    /// Holds an id at its oldest event, and drops its events from the buffer.
    pub(super) fn park(&mut self, id: &PersistenceId, error: String) {
        let (count, last) = (self.journals[id].events.len(), self.journals[id].oldest_write_last());
        self.hold(id, HoldState::Parked { error, last }, count).was_parked = true;
        self.remove(id, count);
    }

    /// Keeps only an id's oldest write. The rest is read from its journal once that is finished.
    pub(super) fn trim(&mut self, id: &PersistenceId) {
        let journal = self.journals.get_mut(id).expect("it has events");
        let later = journal.events.split_off(journal.oldest_write_events());
        self.size.events -= later.len();
        self.size.bytes -= later.iter().map(Event::bytes).sum::<usize>();
        self.hold(id, HoldState::CatchingUp, later.len());
    }

    /// Holds an id at its oldest event, and counts the events that leave the buffer.
    fn hold(&mut self, id: &PersistenceId, state: HoldState, dropped: usize) -> &mut Hold {
        let Event { number, position, .. } = self.journals[id].events[0];
        let (was_parked, passed) = self.holds.get(id).map_or((false, 0), |old| (old.was_parked, old.passed));
        let hold = Hold { number, position, state, was_parked, passed: passed + dropped as u64 };
        self.holds.entry(id.clone()).insert_entry(hold).into_mut()
    }

    /// Lets a parked id catch up, after the event that it waits at if `skips` is set.
    pub(super) fn release(&mut self, id: &PersistenceId, skips: bool) {
        let hold = self.holds.get_mut(id).expect("it is parked");
        hold.number.0 += u64::from(skips);
        hold.position.0 += u64::from(skips);
        hold.passed = hold.passed.saturating_sub(skips.into());
        hold.state = HoldState::CatchingUp;
    }

    /// The most bytes that the holds would take in the record, with `id` parked.
    pub(super) fn hold_bytes_with(&self, id: &PersistenceId, error: &str) -> usize {
        let bytes = |id: &PersistenceId, error: &str| id.as_bytes().len() + error.len() + HOLD_OVERHEAD_BYTES;
        let others = self.holds.iter().filter(|(other, _)| *other != id);
        others.map(|(id, hold)| bytes(id, hold.error().unwrap_or(""))).sum::<usize>() + bytes(id, error)
    }

    /// The position of each shard and the holds, from which a new buffer would miss no unfinished event.
    pub(super) fn progress(&mut self) -> (Vec<u64>, Vec<StoredHold>) {
        for shard in &mut self.shards {
            let before_oldest = shard.oldest.first_key_value().map(|(oldest, _)| Position(oldest.0 - 1));
            // The events of an id that catches up may be older. Its hold covers them.
            shard.finished = shard.finished.max(before_oldest.unwrap_or(shard.cursor));
        }
        let mut holds = std::mem::take(&mut self.holds);
        holds.retain(|id, hold| {
            let finished = self.shards[self.shard_of(Slice::of(id))].finished;
            let has_older_event = self.journals.get(id).is_some_and(|journal| journal.events[0].position <= finished);
            hold.state != HoldState::CaughtUp || has_older_event || hold.position.0 > finished.0 + 1
        });
        self.holds = holds;
        let stored = |(id, hold): (&PersistenceId, &Hold)| StoredHold {
            persistence_id: id.to_string(),
            sequence_number: hold.number.0,
            position: hold.position.0,
            error: hold.error().map(str::to_owned),
            last_sequence_number: if let HoldState::Parked { last, .. } = hold.state { last.0 } else { 0 },
        };
        (self.shards.iter().map(|shard| shard.finished.0).collect(), self.holds.iter().map(stored).collect())
    }
}

impl Hold {
    /// `None` unless it is parked.
    pub(super) fn error(&self) -> Option<&str> {
        match &self.state {
            HoldState::Parked { error, .. } => Some(error),
            HoldState::CatchingUp | HoldState::CaughtUp => None,
        }
    }
}

impl Journal {
    pub(super) fn oldest_write_events(&self) -> usize {
        self.whole_writes(Size::default(), true).events
    }

    pub(super) fn oldest_write_last(&self) -> SequenceNumber {
        self.events[self.oldest_write_events() - 1].number
    }

    /// The size of the oldest atomic writes that fit in `room`. If none does, that of the first if it is `needed`.
    pub(super) fn whole_writes(&self, room: Size, is_needed: bool) -> Size {
        let (mut whole, mut size) = (Size::default(), Size::default());
        for (index, event) in self.events.iter().enumerate() {
            size = Size { events: index + 1, bytes: size.bytes + event.encoded.len() };
            if (size.events > room.events || size.bytes > room.bytes) && (whole.events > 0 || !is_needed) {
                break;
            }
            if self.events.get(index + 1).is_none_or(|next| next.write_first != event.write_first) {
                whole = size;
            }
        }
        whole
    }
}
