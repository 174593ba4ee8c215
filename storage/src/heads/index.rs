//! A hash index of the head table. It stores no keys, so the caller compares them in the slots.

use hashbrown::HashTable;

use super::SlotId;

/// A table that grows copies all its entries. With millions of heads in one, that would stall the Raft runtime.
const SEGMENTS: usize = 64;

/// Memory per entry in a table that is half full.
pub(super) const ENTRY_BYTES: usize = 2 * (size_of::<Entry>() + 1);

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The low half of the key's hash, so that neither growing nor a collision has to read the slot.
    hash: u32,
    slot: SlotId,
}

#[derive(Debug)]
pub(super) struct Index(Vec<HashTable<Entry>>);

impl Index {
    pub(super) fn new() -> Self {
        Self(vec![HashTable::new(); SEGMENTS])
    }

    pub(super) fn find(&self, hash: u64, has_key: impl Fn(SlotId) -> bool) -> Option<SlotId> {
        let found = self.0[segment(hash)].find(widen(hash as u32), |entry| entry.hash == hash as u32 && has_key(entry.slot));
        found.map(|entry| entry.slot)
    }

    pub(super) fn insert(&mut self, hash: u64, slot: SlotId) {
        let entry = Entry { hash: hash as u32, slot };
        self.0[segment(hash)].insert_unique(widen(entry.hash), entry, |entry| widen(entry.hash));
    }

    pub(super) fn remove(&mut self, hash: u64, slot: SlotId) {
        if let Ok(entry) = self.0[segment(hash)].find_entry(widen(hash as u32), |entry| entry.slot == slot) {
            entry.remove();
        }
    }
}

fn segment(hash: u64) -> usize {
    (hash >> 40) as usize % SEGMENTS
}

/// A table uses both ends of a 64-bit hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher;

    use cairn_machine::JournalId;

    use super::*;
    use crate::seeded::Seeded;

    #[test]
    fn consecutive_journal_ids_spread_over_the_segments() {
        let mut index = Index::new();
        (0..200 * SEGMENTS as u32).for_each(|id| index.insert(Seeded(7).hash_one(JournalId(id.into())), SlotId(id)));
        let lengths: Vec<_> = index.0.iter().map(HashTable::len).collect();
        assert!(lengths.iter().all(|length| *length < 400), "{lengths:?}");
    }
}
