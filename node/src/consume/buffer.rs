//! The events that a group has read and not finished, by persistence id, and the progress that follows from them.
//!
//! Invariant: every matching event up to a shard's cursor is finished, in the buffer, or at or after the [`Hold`] of its id.

mod holds;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use cairn_machine::{PersistenceId, Position, SequenceNumber, Slice, Timestamp};
use tokio::time::Instant;

use crate::network::proto::StoredGroup;
pub(super) use holds::{Hold, HoldState};

/// The memory of a buffered event beside its encoding, including its share of a journal.
const EVENT_OVERHEAD_BYTES: usize = 320;
/// The memory of a position that is remembered until the progress passes it.
const POSITION_BYTES: usize = 16;

/// An event, encoded as it is sent.
#[derive(Clone, Debug)]
pub(super) struct Event {
    pub number: SequenceNumber,
    pub write_first: SequenceNumber,
    pub position: Position,
    pub timestamp: Timestamp,
    pub encoded: Bytes,
    /// How many events its shard's pages had supplied before it. `None` if it was read from its journal.
    pub index: Option<u64>,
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
    pub shard: usize,
    /// Whole atomic writes, oldest first. Never empty.
    pub events: VecDeque<Event>,
    /// No event was read before this.
    pub read_at: Instant,
}

/// A size of a batch, or of its part.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub events: usize,
    pub bytes: usize,
}

#[derive(Default)]
struct ShardProgress {
    /// The last position that was read. It is never inside the matching events of an atomic write.
    cursor: Position,
    /// The furthest position that any coordinator has read.
    read: Position,
    /// Every matching event up to here is finished, unless its id is held.
    finished: Position,
    /// The events that pages have supplied up to those two positions.
    read_events: u64,
    finished_events: u64,
    /// Those after `finished` that have been deleted since.
    dropped: BTreeSet<Position>,
    /// The position, time and index of each journal's oldest event, if a page has supplied it. Otherwise a hold covers it.
    oldest: BTreeMap<Position, (Timestamp, u64)>,
}

impl ShardProgress {
    /// Whether a new coordinator would get this event only through a hold.
    fn has_passed(&self, event: &Event) -> bool {
        event.index.is_none() || event.position <= self.finished
    }

    fn add_oldest(&mut self, event: &Event) {
        self.oldest.extend(event.index.map(|index| (event.position, (event.timestamp, index))));
    }

    fn advance(&mut self) {
        let before_oldest = self.oldest.first_key_value().map(|(oldest, (_, index))| (Position(oldest.0 - 1), *index));
        let reached = before_oldest.unwrap_or((self.cursor, self.read_events));
        (self.finished, self.finished_events) = reached.max((self.finished, self.finished_events));
        self.dropped = self.dropped.split_off(&Position(self.finished.0 + 1));
    }
}

pub(super) struct Buffer {
    /// Never iterated, because its order is random.
    journals: HashMap<PersistenceId, Journal>,
    holds: BTreeMap<PersistenceId, Hold>,
    shards: Vec<ShardProgress>,
    size: Size,
}

impl Buffer {
    pub(super) fn new(group: &StoredGroup) -> Self {
        let shard = |(finished, read): (&u64, &u64)| {
            let (finished, read) = (Position(*finished), Position(*read));
            ShardProgress { cursor: finished, read, finished, ..ShardProgress::default() }
        };
        let shards = group.finished.iter().zip(&group.read).map(shard).collect();
        Self { journals: HashMap::new(), holds: holds::from_record(group), shards, size: Size::default() }
    }

    /// The events, and the memory that they take.
    pub(super) fn size(&self) -> Size {
        let positions = self.shards.iter().map(|shard| &shard.dropped).chain(self.holds.values().map(|hold| &hold.recent));
        Size { bytes: self.size.bytes + POSITION_BYTES * positions.map(BTreeSet::len).sum::<usize>(), ..self.size }
    }

    pub(super) fn cursor(&self, shard: usize) -> Position {
        self.shards[shard].cursor
    }

    pub(super) fn journal(&self, id: &PersistenceId) -> &Journal {
        &self.journals[id]
    }

    pub(super) fn contains(&self, id: &PersistenceId) -> bool {
        self.journals.contains_key(id)
    }

    /// The earliest time among the oldest events of the shards, and of the held ids that are not parked.
    pub(super) fn oldest_time(&self) -> Option<Timestamp> {
        let of_shards = self.shards.iter().filter_map(|shard| Some(shard.oldest.first_key_value()?.1.0));
        let held = self.holds.iter().filter(|(_, hold)| hold.error().is_none());
        let of_held =
            held.filter_map(|(id, hold)| self.journals.get(id).map(|found| found.events[0].timestamp).or(hold.timestamp));
        of_shards.chain(of_held).min()
    }

    /// Whether a page's event would enter the buffer.
    pub(super) fn takes(&self, id: &PersistenceId, position: Position) -> bool {
        self.holds.get(id).is_none_or(|hold| position >= hold.position && !hold.is_on_disk())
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
            let index = Some(self.shards[shard].read_events);
            self.shards[shard].read_events += 1;
            if self.takes(&id, event.position) {
                new.extend(self.push(&id, Event { index, ..event }, read_at).then_some(id));
            } else if let Some(hold) = self.holds.get_mut(&id) {
                hold.pass(event.position);
            }
        }
        let shard = &mut self.shards[shard];
        (shard.cursor, shard.read) = (reached, shard.read.max(reached));
        new
    }

    /// Returns whether it is the id's only event.
    fn push(&mut self, id: &PersistenceId, event: Event, read_at: Instant) -> bool {
        self.size.events += 1;
        self.size.bytes += event.bytes();
        if let Some(journal) = self.journals.get_mut(id) {
            journal.events.push_back(event);
            return false;
        }
        let (slice, shard) = (Slice::of(id).number(), shard_of(id, self.shards.len()));
        self.shards[shard].add_oldest(&event);
        self.size.bytes += id.as_bytes().len();
        self.journals.insert(id.clone(), Journal { slice, shard, events: [event].into(), read_at });
        true
    }

    /// Finishes an id's `count` oldest events. Returns whether it has more.
    pub(super) fn finish(&mut self, id: &PersistenceId, count: usize) -> bool {
        if let Some(hold) = self.holds.get_mut(id)
            && let Journal { shard, events, .. } = &self.journals[id]
            && let Some(last) = events.range(..count).rfind(|event| self.shards[*shard].has_passed(event))
        {
            (hold.number, hold.position) = (SequenceNumber(last.number.0 + 1), Position(last.position.0 + 1));
        }
        self.remove(id, count)
    }

    /// Like [`Self::finish`], for events that have been deleted since they were read.
    pub(super) fn drop_deleted(&mut self, id: &PersistenceId, count: usize) -> bool {
        let journal = &self.journals[id];
        self.shards[journal.shard].dropped.extend(journal.events.range(..count).map(|event| event.position));
        self.finish(id, count)
    }

    fn remove(&mut self, id: &PersistenceId, count: usize) -> bool {
        let journal = self.journals.get_mut(id).expect("it has events");
        let shard = &mut self.shards[journal.shard];
        shard.oldest.remove(&journal.events[0].position);
        self.size.events -= count;
        self.size.bytes -= journal.events.drain(..count).map(|event| event.bytes()).sum::<usize>();
        let Some(next) = journal.events.front() else {
            self.size.bytes -= id.as_bytes().len();
            self.journals.remove(id);
            return false;
        };
        shard.add_oldest(next);
        true
    }

    /// A record from which a new buffer would miss no unfinished event. It has only the progress, counted up to the cursors.
    pub(super) fn progress(&mut self) -> StoredGroup {
        self.shards.iter_mut().for_each(ShardProgress::advance);
        let of_shards = |value: fn(&ShardProgress) -> u64| self.shards.iter().map(value).collect();
        StoredGroup {
            finished: of_shards(|shard| shard.finished.0),
            read: of_shards(|shard| shard.read.0),
            counted: of_shards(|shard| shard.cursor.0),
            counted_events: of_shards(|shard| {
                (shard.read_events - shard.finished_events).saturating_sub(shard.dropped.len() as u64)
            }),
            holds: self.stored_holds(),
            ..StoredGroup::default()
        }
    }
}

fn shard_of(id: &PersistenceId, shards: usize) -> usize {
    Slice::of(id).shard(shards as u16).0.into()
}

impl Journal {
    pub(super) fn oldest_write_events(&self) -> usize {
        self.whole_writes(Size::default(), true).events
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
