//! The in-memory index of one shard's log: the location of each entry, and a payload cache for the newest entries.
//!
//! It is plain data. The running WAL and recovery update it through the same methods.
//!
//! Invariants
//! - Slots are dense: slot `n` is entry `first + n`, and the last slot, if any, is `last`.
//! - Pending slots are a suffix, because entries reach the disk in order.
//! - Cached payloads are also a suffix, which includes all pending slots.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use super::record::RECORD_HEADER_BYTES;
use crate::EntryId;

/// A record's location on disk. Segment numbers start at 1, and 0 marks an entry that is not on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub segment: u32,
    pub offset: u32,
    /// The record's length, header included.
    pub bytes: u32,
}

impl Location {
    /// An entry that is not written yet. `serial` identifies its append.
    pub fn pending(serial: u32) -> Self {
        Self { segment: 0, offset: serial, bytes: 1 }
    }

    /// An entry that recovery has not found yet.
    pub const MISSING: Self = Self { segment: 0, offset: 0, bytes: 0 };

    pub fn is_stored(&self) -> bool {
        self.segment != 0
    }
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    term: u64,
    leader: u64,
    location: Location,
}

/// An index lookup result.
#[derive(Clone, Debug)]
pub(super) struct Indexed {
    pub id: EntryId,
    pub location: Location,
    pub cached: Option<Bytes>,
}

impl Indexed {
    /// The payload's length in bytes.
    pub fn payload_bytes(&self) -> usize {
        match &self.cached {
            Some(payload) => payload.len(),
            None => self.location.bytes as usize - RECORD_HEADER_BYTES,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ShardIndex {
    first: u64,
    slots: VecDeque<Slot>,
    cached: VecDeque<Bytes>,
    cached_bytes: usize,
    purged: Option<EntryId>,
    last: Option<EntryId>,
    /// How many live entries each segment holds.
    live: BTreeMap<u32, u64>,
    /// The total size of the live entries on disk.
    live_bytes: u64,
}

impl ShardIndex {
    /// An empty index in the state that a segment's opening frame records.
    pub fn starting_at(purged: Option<EntryId>, last: Option<EntryId>) -> Self {
        Self { purged, last, ..Self::default() }
    }

    pub fn purged(&self) -> Option<EntryId> {
        self.purged
    }

    pub fn last(&self) -> Option<EntryId> {
        self.last
    }

    /// The index that the next entry must have. `None` allows any.
    pub fn next(&self) -> Option<u64> {
        self.last.map(|last| last.index + 1)
    }

    /// The first index that is, or could be, in the log.
    pub fn first(&self) -> u64 {
        if self.slots.is_empty() { self.next().unwrap_or(0) } else { self.first }
    }

    /// The first index of the cached suffix, or the next index if the cache is empty.
    pub fn cached_from(&self) -> u64 {
        self.next().unwrap_or(0) - self.cached.len() as u64
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    /// The oldest segment that holds a live entry.
    pub fn oldest_segment(&self) -> Option<u32> {
        self.live.keys().next().copied()
    }

    /// The total size of the live entries on disk.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub fn get(&self, index: u64) -> Option<Indexed> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        let slot = self.slots.get(at)?;
        let cached = (at + self.cached.len()).checked_sub(self.slots.len()).map(|at| self.cached[at].clone());
        Some(Indexed { id: EntryId { term: slot.term, leader: slot.leader, index }, location: slot.location, cached })
    }

    /// The entries of a range that are in the log.
    pub fn iter(&self, range: Range<u64>) -> impl Iterator<Item = Indexed> {
        (range.start.max(self.first())..range.end).map_while(move |index| self.get(index))
    }

    /// The id at an index of the log, the purge point included.
    pub fn id(&self, index: u64) -> Option<EntryId> {
        match self.get(index) {
            Some(indexed) => Some(indexed.id),
            None => [self.purged, self.last].into_iter().flatten().find(|id| id.index == index),
        }
    }

    /// Appends an entry.
    pub fn push(&mut self, id: EntryId, location: Location, payload: Option<Bytes>) {
        assert!(self.next().is_none_or(|next| next == id.index), "entries are dense: {id} after {:?}", self.last);
        if self.slots.is_empty() {
            self.first = id.index;
        }
        self.slots.push_back(Slot { term: id.term, leader: id.leader, location });
        self.last = Some(id);
        self.add_live(location);
        match payload {
            Some(payload) => {
                self.cached_bytes += payload.len();
                self.cached.push_back(payload);
            }
            None => self.drop_cached(self.cached.len()),
        }
    }

    /// Removes all entries after `last_kept`, or all entries if it is `None`.
    pub fn truncate(&mut self, last_kept: Option<EntryId>) {
        while let Some(slot) = self.slots.back() {
            let index = self.first + (self.slots.len() as u64 - 1);
            if last_kept.is_some_and(|kept| index <= kept.index) {
                break;
            }
            let location = slot.location;
            self.slots.pop_back();
            self.remove_live(location);
            if let Some(payload) = self.cached.pop_back() {
                self.cached_bytes -= payload.len();
            }
        }
        let floor = self.purged.map(|purged| purged.index);
        self.last = last_kept.filter(|kept| floor.is_none_or(|floor| kept.index > floor)).or(self.purged);
    }

    /// Removes all entries up to `up_to`. If that is past the end, the log continues from there.
    pub fn purge(&mut self, up_to: EntryId) {
        while let Some(slot) = self.slots.front() {
            if self.first > up_to.index {
                break;
            }
            let location = slot.location;
            if self.cached.len() == self.slots.len() {
                self.drop_cached(1);
            }
            self.slots.pop_front();
            self.first += 1;
            self.remove_live(location);
        }
        if self.slots.capacity() / 4 > self.slots.len() {
            // The log may have grown while entries were retained for a lagging follower.
            self.slots.shrink_to(self.slots.len() * 2);
        }
        self.purged = Some(up_to);
        if self.last.is_none_or(|last| last.index <= up_to.index) {
            self.last = Some(up_to);
        }
    }

    /// Records where a pending entry was written. Returns false if it has been removed since.
    pub fn locate_pending(&mut self, index: u64, serial: u32, location: Location) -> bool {
        self.replace(index, Location::pending(serial), location)
    }

    /// Moves an entry from `before` to a new location. Returns false if it has been removed or moved since.
    pub fn replace(&mut self, index: u64, before: Location, location: Location) -> bool {
        let Some(at) = index.checked_sub(self.first) else { return false };
        let Some(slot) = usize::try_from(at).ok().and_then(|at| self.slots.get_mut(at)) else { return false };
        if slot.location != before {
            return false;
        }
        slot.location = location;
        self.remove_live(before);
        self.add_live(location);
        true
    }

    /// Recovery: adds an entry that was copied forward. Returns false if it is inconsistent with the index.
    pub fn restore_copied(&mut self, id: EntryId, location: Location) -> bool {
        if self.last.is_none_or(|last| id.index > last.index) || self.purged.is_some_and(|purged| id.index <= purged.index) {
            return false;
        }
        if self.slots.is_empty() {
            self.first = self.next().expect("there is a last entry");
        }
        while self.first > id.index {
            self.slots.push_front(Slot { term: 0, leader: 0, location: Location::MISSING });
            self.first -= 1;
        }
        let slot = &mut self.slots[(id.index - self.first) as usize];
        let before = slot.location;
        if before.is_stored() && (slot.term, slot.leader) != (id.term, id.leader) {
            return false;
        }
        *slot = Slot { term: id.term, leader: id.leader, location };
        self.remove_live(before);
        self.add_live(location);
        true
    }

    /// Recovery's final check: the first index at or above `floor` whose entry was not found.
    pub fn first_missing(&self, floor: u64) -> Option<u64> {
        let next = self.next().unwrap_or(floor);
        (floor..next).find(|index| self.get(*index).is_none_or(|indexed| !indexed.location.is_stored()))
    }

    /// The last entry that is on disk.
    pub fn last_stored(&self) -> Option<u64> {
        let pending = self.slots.iter().rev().take_while(|slot| !slot.location.is_stored()).count();
        let stored = self.slots.len() - pending;
        if stored > 0 { Some(self.first + stored as u64 - 1) } else { self.purged.map(|purged| purged.index) }
    }

    /// Evicts at least `bytes` of the oldest cached payloads, as far as they are on disk.
    pub fn evict(&mut self, bytes: usize) {
        let before = self.cached_bytes;
        while before - self.cached_bytes < bytes && !self.cached.is_empty() {
            if !self.slots[self.slots.len() - self.cached.len()].location.is_stored() {
                break;
            }
            self.drop_cached(1);
        }
    }

    fn drop_cached(&mut self, count: usize) {
        for payload in self.cached.drain(..count) {
            self.cached_bytes -= payload.len();
        }
    }

    fn add_live(&mut self, location: Location) {
        if location.is_stored() {
            *self.live.entry(location.segment).or_default() += 1;
            self.live_bytes += u64::from(location.bytes);
        }
    }

    fn remove_live(&mut self, location: Location) {
        if !location.is_stored() {
            return;
        }
        self.live_bytes -= u64::from(location.bytes);
        let entries = self.live.get_mut(&location.segment).expect("a stored entry is counted");
        *entries -= 1;
        if *entries == 0 {
            self.live.remove(&location.segment);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> EntryId {
        EntryId { term: 1, leader: 1, index }
    }

    fn location(segment: u32) -> Location {
        Location { segment, offset: 64, bytes: 37 }
    }

    fn filled() -> ShardIndex {
        let mut index = ShardIndex::default();
        for number in 5..10 {
            index.push(id(number), Location::pending(1), Some(Bytes::from_static(b"payload")));
        }
        for number in 5..8 {
            assert!(index.locate_pending(number, 1, location(3)));
        }
        index
    }

    #[test]
    fn pending_entries_are_never_evicted() {
        let mut index = filled();
        index.evict(usize::MAX);
        assert_eq!(index.cached_bytes(), 2 * 7);
        assert!(index.get(7).expect("in the log").cached.is_none());
        assert!(index.get(8).expect("in the log").cached.is_some());
        assert_eq!(index.last_stored(), Some(7));
    }

    #[test]
    fn truncation_and_purge_release_segments_and_payloads() {
        let mut index = filled();
        index.truncate(Some(id(6)));
        assert_eq!((index.last(), index.cached_bytes()), (Some(id(6)), 14));
        assert!(!index.locate_pending(8, 1, location(3)), "it was truncated");
        index.purge(id(5));
        assert_eq!(index.oldest_segment(), Some(3));
        index.purge(id(6));
        assert_eq!((index.oldest_segment(), index.cached_bytes(), index.next()), (None, 0, Some(7)));
        index.purge(id(20));
        assert_eq!((index.last(), index.next(), index.first()), (Some(id(20)), Some(21), 21));
    }

    #[test]
    fn purge_shrinks_a_long_index() {
        let mut index = ShardIndex::default();
        (0..10_000).for_each(|number| index.push(id(number), location(1), None));
        index.purge(id(9_899));
        assert_eq!(index.len(), 100);
        assert!(index.slots.capacity() < 400, "{}", index.slots.capacity());
    }

    #[test]
    fn earlier_append_does_not_locate_an_entry_of_a_later_one() {
        let mut index = filled();
        index.truncate(Some(id(8)));
        index.push(EntryId { term: 2, ..id(9) }, Location::pending(2), Some(Bytes::new()));
        assert!(!index.locate_pending(9, 1, location(3)));
        assert!(index.locate_pending(9, 2, location(4)));
    }

    #[test]
    fn copied_entries_replace_those_of_deleted_segments() {
        let mut index = ShardIndex::starting_at(None, Some(id(7)));
        assert_eq!(index.first_missing(5), Some(5));
        index.push(id(8), location(4), None);
        for number in 5..8 {
            assert!(index.restore_copied(id(number), location(4)));
        }
        assert_eq!(index.first_missing(5), None);
        assert!(!index.restore_copied(id(9), location(4)));
    }
}
