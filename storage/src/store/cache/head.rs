//! Head cache: keeps flushed journal heads in memory, so that a write to a cached journal needs no blocking thread and no disk
//! read.
//!
//! Eviction is random. Busy journals are inserted again by every flush, so they need no priority. When writers cycle through more
//! journals than fit, random eviction still gets some hits, whereas LRU would get none.
//!
//! Invariants
//! - Each journal has at most one entry.
//! - The contents are a deterministic function of the seed and the insertions.

use std::hash::BuildHasher;

use cairn_machine::{Head, PersistenceId};
use indexmap::IndexMap;

use crate::memtable::{Seeded, prefetch_entries};

/// Up to this many heads (about 1 MB) stay in the CPU cache without prefetching.
const UNFETCHED_HEADS_MAX: usize = 4096;

/// A bounded cache of journal heads.
#[derive(Debug)]
pub(crate) struct HeadCache {
    heads: IndexMap<PersistenceId, Head, Seeded>,
    heads_max: usize,
    /// The eviction count, which seeds the choice of the next victim.
    evictions: u64,
}

impl HeadCache {
    pub(crate) fn new(seed: Seeded, heads_max: usize) -> Self {
        Self { heads: IndexMap::with_hasher(seed), heads_max, evictions: 0 }
    }

    pub(crate) fn get(&self, persistence_id: &PersistenceId) -> Option<&Head> {
        self.heads.get(persistence_id)
    }

    /// Prefetches the entries with these [hashes](Seeded::hashes) into the CPU cache.
    pub(crate) fn prefetch(&self, hashes: &[u64]) {
        if self.is_worth_prefetching() {
            prefetch_entries(&self.heads, hashes);
        }
    }

    fn is_worth_prefetching(&self) -> bool {
        self.heads.len() > UNFETCHED_HEADS_MAX
    }

    /// Prefetches the entries, then [puts](Self::put) each head.
    pub(crate) fn put_all<'a>(&mut self, heads: impl Iterator<Item = (&'a PersistenceId, &'a Head)> + Clone) {
        if self.is_worth_prefetching() {
            prefetch_entries(&self.heads, &self.heads.hasher().hashes(heads.clone().map(|(persistence_id, _)| persistence_id)));
        }
        heads.for_each(|(persistence_id, head)| self.put(persistence_id, head));
    }

    /// Inserts or replaces a journal's head.
    pub(crate) fn put(&mut self, persistence_id: &PersistenceId, head: &Head) {
        if let Some(known) = self.heads.get_mut(persistence_id) {
            known.clone_from(head);
        } else if self.evict_if_full() {
            self.heads.insert(persistence_id.clone(), head.clone());
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.heads.len()
    }

    /// Evicts an entry if the cache is full. Returns false if the capacity is 0.
    fn evict_if_full(&mut self) -> bool {
        if self.heads.len() < self.heads_max {
            return true;
        }
        self.evictions += 1;
        let random = self.heads.hasher().hash_one(self.evictions.to_be_bytes()) as usize;
        random.checked_rem(self.heads_max).and_then(|slot| self.heads.swap_remove_index(slot)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::SequenceNumber;

    use super::*;
    use crate::store::tests::world::id;

    /// Cycles through `journals` journals ten times, and returns the hits in the last round.
    fn round_robin_hits(journals: usize, heads_max: usize) -> usize {
        let mut cache = HeadCache::new(Seeded(7), heads_max);
        let mut round = |number| {
            let is_found = |journal: &usize| {
                let name = id(&journal.to_string());
                let highest = cache.get(&name).map(|head| head.highest.0);
                assert!(highest.is_none_or(|highest| highest == number - 1), "the cache returned a stale head");
                cache.put(&name, &Head { highest: SequenceNumber(number), ..Head::default() });
                assert!(cache.len() <= heads_max);
                highest.is_some()
            };
            (0..journals).filter(is_found).count()
        };
        (1..=10).map(&mut round).fold(0, |_, found| found)
    }

    #[test]
    fn hit_rate_degrades_gradually_beyond_capacity() {
        assert_eq!(round_robin_hits(1_000, 1_000), 1_000);
        assert!(round_robin_hits(1_100, 1_000) > 800, "{}", round_robin_hits(1_100, 1_000));
        assert_eq!(round_robin_hits(3, 0), 0);
    }
}
