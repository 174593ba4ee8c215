//! Heads that are in the engine, kept in memory too: a write to a journal whose head is here waits for no thread and no file.
//!
//! When it is full a drawn one makes way. Busy journals come back with each flush, so they need no favour; and where more journals take
//! turns than it holds, a share of them is still found, of which the order of last use would find none.
//!
//! Invariants
//! - A journal is here at most once.
//! - Which heads are here follows from the seed and from what was put.

use std::hash::BuildHasher;

use cairn_machine::{Head, PersistenceId};
use indexmap::IndexMap;

use crate::memtable::{Seeded, prefetch_entries};

/// So many heads, a megabyte of them, stay in the processor's cache by themselves.
const UNFETCHED_HEADS_MAX: usize = 4096;

/// See the module.
#[derive(Debug)]
pub(crate) struct HeadCache {
    heads: IndexMap<PersistenceId, Head, Seeded>,
    heads_max: usize,
    /// How many have made way.
    evictions: u64,
}

impl HeadCache {
    pub(crate) fn new(seed: Seeded, heads_max: usize) -> Self {
        Self { heads: IndexMap::with_hasher(seed), heads_max, evictions: 0 }
    }

    pub(crate) fn get(&self, persistence_id: &PersistenceId) -> Option<&Head> {
        self.heads.get(persistence_id)
    }

    /// Asks for the memory of the heads with these [hashes](Seeded::hashes), which are about to be looked up, all at once.
    pub(crate) fn prefetch(&self, hashes: &[u64]) {
        if self.is_worth_prefetching() {
            prefetch_entries(&self.heads, hashes);
        }
    }

    fn is_worth_prefetching(&self) -> bool {
        self.heads.len() > UNFETCHED_HEADS_MAX
    }

    /// [Puts](Self::put) many, having asked for the memory of all at once.
    pub(crate) fn put_all<'a>(&mut self, heads: impl Iterator<Item = (&'a PersistenceId, &'a Head)> + Clone) {
        if self.is_worth_prefetching() {
            prefetch_entries(&self.heads, &self.heads.hasher().hashes(heads.clone().map(|(persistence_id, _)| persistence_id)));
        }
        heads.for_each(|(persistence_id, head)| self.put(persistence_id, head));
    }

    /// Keeps a head in the place of the journal's head before.
    pub(crate) fn put(&mut self, persistence_id: &PersistenceId, head: &Head) {
        if let Some(known) = self.heads.get_mut(persistence_id) {
            known.clone_from(head);
        } else if self.make_room() {
            self.heads.insert(persistence_id.clone(), head.clone());
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.heads.len()
    }

    /// False if it is to hold none at all.
    fn make_room(&mut self) -> bool {
        if self.heads.len() < self.heads_max {
            return true;
        }
        self.evictions += 1;
        let draw = self.heads.hasher().hash_one(self.evictions.to_be_bytes()) as usize;
        draw.checked_rem(self.heads_max).and_then(|place| self.heads.swap_remove_index(place)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::SequenceNumber;

    use super::*;
    use crate::store::tests::world::id;

    /// How many of so many journals are found when their turn comes for the tenth time.
    fn found_in_turn(journals: usize, heads_max: usize) -> usize {
        let mut cache = HeadCache::new(Seeded(7), heads_max);
        let mut round = |number| {
            let is_found = |journal: &usize| {
                let name = id(&journal.to_string());
                let highest = cache.get(&name).map(|head| head.highest.0);
                assert!(highest.is_none_or(|highest| highest == number - 1), "an older head shows");
                cache.put(&name, &Head { highest: SequenceNumber(number), ..Head::default() });
                assert!(cache.len() <= heads_max);
                highest.is_some()
            };
            (0..journals).filter(is_found).count()
        };
        (1..=10).map(&mut round).fold(0, |_, found| found)
    }

    #[test]
    fn all_journals_are_found_if_they_fit_and_most_if_they_nearly_do() {
        assert_eq!(found_in_turn(1_000, 1_000), 1_000);
        assert!(found_in_turn(1_100, 1_000) > 800, "{}", found_in_turn(1_100, 1_000));
        assert_eq!(found_in_turn(3, 0), 0);
    }
}
