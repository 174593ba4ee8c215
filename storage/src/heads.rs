//! The head table: the one copy in memory of each journal's head, which apply updates in place.
//!
//! A head is *dirty* while a memtable lists it, and *clean* once that memtable is flushed. Clean heads are evicted at random. When
//! writers cycle through more journals than fit, that still gets some hits, whereas LRU would get none.
//!
//! Invariants
//! - Each journal has at most one slot. A dirty head keeps its slot, even beyond the limits.
//! - The contents are a deterministic function of the seed and the calls.

mod index;
#[cfg(test)]
mod tests;

use std::hash::BuildHasher;

use cairn_machine::{Head, JournalId, PersistenceId, WriterId, prefetch};

use crate::seeded::Seeded;
use index::Index;

/// Slots are allocated in blocks of this many, so that growing moves none.
const BLOCK_SLOTS: usize = 1024;
/// Memory per head, without its lists and long ids.
const SLOT_BYTES: usize = size_of::<Option<Slot>>() + 2 * index::ENTRY_BYTES;
/// Eviction gives up after this many adjacent slots without a clean head.
const PROBES_MAX: usize = 256;

/// A head's place in the table. It is reused after the head is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotId(u32);

/// A journal's likely slot, from [`HeadTable::prefetch`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Guess(Option<SlotId>);

/// Locates a journal's part of a memtable. Memtables are numbered from 1, so the default is in none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartId {
    pub(crate) memtable: u64,
    pub(crate) index: u32,
}

/// One journal in the table.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) persistence_id: PersistenceId,
    pub(crate) head: Head,
    /// Where the head changed last.
    pub(crate) part: PartId,
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct HeadTable {
    seed: Seeded,
    blocks: Vec<Vec<Option<Slot>>>,
    free: Vec<SlotId>,
    by_name: Index,
    by_journal: Index,
    len: usize,
    heads_max: usize,
    bytes: usize,
    pub(crate) bytes_max: usize,
    /// The eviction count, which seeds the choice of the next victim.
    evictions: u64,
}

impl HeadTable {
    pub(crate) fn new(seed: Seeded, heads_max: usize) -> Self {
        let (blocks, free, by_name, by_journal) = (Vec::new(), Vec::new(), Index::new(), Index::new());
        Self { seed, blocks, free, by_name, by_journal, len: 0, heads_max, bytes: 0, bytes_max: usize::MAX, evictions: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len >= self.heads_max
    }

    /// Whether this many heads would fit, judging by the size of the present ones.
    pub(crate) fn has_room_for(&self, heads: u64) -> bool {
        let bytes = self.bytes.checked_div(self.len).unwrap_or(SLOT_BYTES);
        heads <= self.heads_max.min(self.bytes_max / bytes) as u64
    }

    /// Prefetches the slots of the journals with these [hashes](Seeded::hashes) into the CPU cache, and returns a guess for each.
    pub(crate) fn prefetch(&self, hashes: &[u64]) -> Vec<Guess> {
        // Without comparing ids, the lookups are so short that the CPU overlaps their cache misses.
        let guesses: Vec<Guess> = hashes.iter().map(|hash| Guess(self.by_name.find(*hash, |_| true))).collect();
        guesses.iter().filter_map(|guess| guess.0).for_each(|slot| self.prefetch_slot(slot));
        guesses
    }

    pub(crate) fn prefetch_slot(&self, slot: SlotId) {
        prefetch(self.place(slot));
    }

    /// The slot that a guess names, which may be another journal's.
    pub(crate) fn guessed(&self, guess: Guess) -> Option<&Slot> {
        self.place(guess.0?).as_ref()
    }

    /// A journal's slot. A right guess saves hashing the id.
    pub(crate) fn find(&self, persistence_id: &PersistenceId, guess: Guess) -> Option<SlotId> {
        let has_id = |slot| self.place(slot).as_ref().is_some_and(|slot| slot.persistence_id == *persistence_id);
        guess.0.filter(|slot| has_id(*slot)).or_else(|| self.by_name.find(self.seed.hash_one(persistence_id), has_id))
    }

    pub(crate) fn of_journal(&self, journal: JournalId) -> Option<&Slot> {
        let has_id = |slot| self.place(slot).as_ref().is_some_and(|slot| slot.head.journal == journal);
        self.by_journal.find(self.seed.hash_one(journal), has_id).map(|slot| &self[slot])
    }

    /// Adds the clean head of a journal that has no slot. The caller [evicts](Self::evict) later.
    pub(crate) fn insert(&mut self, persistence_id: PersistenceId, head: Head) -> SlotId {
        let id = self.free.pop().unwrap_or_else(|| self.grow());
        self.by_name.insert(self.seed.hash_one(&persistence_id), id);
        self.by_journal.insert(self.seed.hash_one(head.journal), id);
        let slot = Slot { persistence_id, head, part: PartId::default() };
        (self.len, self.bytes) = (self.len + 1, self.bytes + slot.bytes());
        *self.place_mut(id) = Some(slot);
        id
    }

    /// Replaces a head, whose change is in `part`.
    pub(crate) fn update(&mut self, id: SlotId, head: Head, part: PartId) {
        let slot = self.place_mut(id).as_mut().expect("the slot is in use");
        let before = slot.bytes();
        (slot.head, slot.part) = (head, part);
        let after = slot.bytes();
        self.bytes = self.bytes - before + after;
    }

    /// The memory beyond the limits, in bytes.
    pub(crate) fn excess_bytes(&self) -> usize {
        (self.len.saturating_sub(self.heads_max) * SLOT_BYTES).max(self.bytes.saturating_sub(self.bytes_max))
    }

    /// Evicts up to `count_max` heads that last changed before memtable `dirty_from`, until the table is within its limits.
    /// Returns whether it stopped because of `count_max`.
    pub(crate) fn evict(&mut self, dirty_from: u64, count_max: usize) -> bool {
        let slots = self.len + self.free.len();
        for _ in 0..count_max {
            if self.excess_bytes() == 0 {
                return false;
            }
            self.evictions += 1;
            let start = self.seed.hash_one(self.evictions.to_be_bytes()) as usize % slots;
            let mut probes = (start..slots).chain(0..start).take(PROBES_MAX).map(|index| SlotId(index as u32));
            let is_clean = |id: &SlotId| self.place(*id).as_ref().is_some_and(|slot| slot.part.memtable < dirty_from);
            let Some(victim) = probes.find(is_clean) else { return false };
            self.remove(victim);
        }
        true
    }

    fn remove(&mut self, id: SlotId) {
        let slot = self.place_mut(id).take().expect("the slot is in use");
        self.by_name.remove(self.seed.hash_one(&slot.persistence_id), id);
        self.by_journal.remove(self.seed.hash_one(slot.head.journal), id);
        (self.len, self.bytes) = (self.len - 1, self.bytes - slot.bytes());
        self.free.push(id);
    }

    /// Appends an empty slot. All others are in use.
    fn grow(&mut self) -> SlotId {
        if self.len.is_multiple_of(BLOCK_SLOTS) {
            self.blocks.push(Vec::with_capacity(BLOCK_SLOTS));
        }
        self.blocks[self.len / BLOCK_SLOTS].push(None);
        SlotId(u32::try_from(self.len).expect("that many heads take over a terabyte"))
    }

    fn place(&self, SlotId(index): SlotId) -> &Option<Slot> {
        &self.blocks[index as usize / BLOCK_SLOTS][index as usize % BLOCK_SLOTS]
    }

    fn place_mut(&mut self, SlotId(index): SlotId) -> &mut Option<Slot> {
        &mut self.blocks[index as usize / BLOCK_SLOTS][index as usize % BLOCK_SLOTS]
    }
}

impl std::ops::Index<SlotId> for HeadTable {
    type Output = Slot;

    fn index(&self, slot: SlotId) -> &Slot {
        self.place(slot).as_ref().expect("the slot is in use")
    }
}

impl Slot {
    /// The estimated memory.
    fn bytes(&self) -> usize {
        let on_heap = |id: &[u8], inline: usize| if id.len() > inline { id.len() } else { 0 };
        let Head { writer, former_writers, recent_saves, .. } = &self.head;
        let writer = on_heap(writer.as_bytes(), WriterId::INLINE_BYTES);
        // Former writers are assumed to have ids as long as the current one, to avoid a CPU cache miss.
        let lists = size_of_val(&**former_writers) + former_writers.len() * writer + size_of_val(&**recent_saves);
        SLOT_BYTES + on_heap(self.persistence_id.as_bytes(), PersistenceId::INLINE_BYTES) + writer + lists
    }
}
