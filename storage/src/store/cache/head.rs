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

use cairn_machine::{Head, PersistenceId, prefetch};
use indexmap::IndexMap;
use indexmap::map::raw_entry_v1::{RawEntryApiV1, RawEntryMut};

use crate::memtable::Seeded;

/// Up to this many heads (about 1 MB) stay in the CPU cache without prefetching.
const NO_PREFETCH_HEADS_MAX: usize = 4096;
/// A map that grows copies all its entries. For one map of a million heads, that would stall the Raft runtime for longer than an
/// election timeout.
const SEGMENTS: usize = 64;
/// Memory per head in the map: the entry, its hash, and its share of the index.
const ENTRY_BYTES: usize = size_of::<(PersistenceId, Head)>() + 24;
/// Ids of up to this length are always stored inline.
const INLINE_ID_BYTES: usize = 38;

type Segment = IndexMap<PersistenceId, Head, Seeded>;

/// A cache of journal heads, bounded by count and by size.
#[derive(Debug)]
pub(crate) struct HeadCache {
    seed: Seeded,
    segments: Vec<Segment>,
    len: usize,
    heads_max: usize,
    bytes: usize,
    /// A lower value takes effect at the next insertion.
    pub(crate) bytes_max: usize,
    /// The eviction count, which seeds the choice of the next victim.
    evictions: u64,
}

impl HeadCache {
    pub(crate) fn new(seed: Seeded, heads_max: usize) -> Self {
        let segments = vec![Segment::with_hasher(seed); SEGMENTS];
        Self { seed, segments, len: 0, heads_max, bytes: 0, bytes_max: usize::MAX, evictions: 0 }
    }

    pub(crate) fn get(&self, persistence_id: &PersistenceId) -> Option<&Head> {
        let hash = self.seed.hash_one(persistence_id);
        Some(self.segments[segment_of(hash)].raw_entry_v1().from_key_hashed_nocheck(hash, persistence_id)?.1)
    }

    /// Prefetches the entries with these [hashes](Seeded::hashes) into the CPU cache.
    pub(crate) fn prefetch(&self, hashes: &[u64]) {
        if self.len <= NO_PREFETCH_HEADS_MAX {
            return;
        }
        // Comparing the keys would stall on each cache miss.
        let entry = |hash: &u64| {
            let segment = &self.segments[segment_of(*hash)];
            segment.get_index(segment.raw_entry_v1().index_from_hash(*hash, |_| true)?)
        };
        for (persistence_id, head) in hashes.iter().filter_map(entry).collect::<Vec<_>>() {
            prefetch(persistence_id);
            prefetch(head);
        }
    }

    /// Prefetches the entries, then [puts](Self::put) each head.
    pub(crate) fn put_all<'a>(&mut self, heads: impl Iterator<Item = (&'a PersistenceId, &'a Head)> + Clone) {
        let hashes = self.seed.hashes(heads.clone().map(|(persistence_id, _)| persistence_id));
        self.prefetch(&hashes);
        heads.zip(hashes).for_each(|((persistence_id, head), hash)| self.put_hashed(hash, persistence_id, head));
    }

    /// Inserts or replaces a journal's head.
    pub(crate) fn put(&mut self, persistence_id: &PersistenceId, head: &Head) {
        self.put_hashed(self.seed.hash_one(persistence_id), persistence_id, head);
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    fn put_hashed(&mut self, hash: u64, persistence_id: &PersistenceId, head: &Head) {
        let bytes = bytes_of(persistence_id, head);
        let known = self.segments[segment_of(hash)].raw_entry_mut_v1().from_key_hashed_nocheck(hash, persistence_id);
        if let RawEntryMut::Occupied(mut known) = known {
            self.bytes = self.bytes - bytes_of(persistence_id, known.get()) + bytes;
            known.get_mut().clone_from(head);
            self.evict_to_fit(hash, 0, 0);
        } else if self.evict_to_fit(hash, 1, bytes) {
            self.segments[segment_of(hash)].insert(persistence_id.clone(), head.clone());
            (self.len, self.bytes) = (self.len + 1, self.bytes + bytes);
        }
    }

    /// Evicts until this much more fits. Returns false if it does not fit into an empty cache. It starts with the segment of
    /// `hash`, so that the segments keep their sizes.
    fn evict_to_fit(&mut self, hash: u64, heads: usize, bytes: usize) -> bool {
        while self.len + heads > self.heads_max || self.bytes + bytes > self.bytes_max {
            self.evictions += 1;
            let random = self.seed.hash_one(self.evictions.to_be_bytes());
            let mut order = (segment_of(hash)..SEGMENTS).chain(0..SEGMENTS);
            let Some(victim) = order.find(|segment| !self.segments[*segment].is_empty()) else { return false };
            let segment = &mut self.segments[victim];
            let (persistence_id, head) =
                segment.swap_remove_index(random as usize % segment.len()).expect("the index is in range");
            (self.len, self.bytes) = (self.len - 1, self.bytes - bytes_of(&persistence_id, &head));
        }
        true
    }
}

/// Uses the middle of the hash, because the maps use both of its ends.
fn segment_of(hash: u64) -> usize {
    (hash >> 40) as usize % SEGMENTS
}

/// The estimated memory of an entry.
fn bytes_of(persistence_id: &PersistenceId, head: &Head) -> usize {
    let on_heap = |id: &[u8]| if id.len() > INLINE_ID_BYTES { id.len() } else { 0 };
    let writer = on_heap(head.writer.as_bytes());
    // Former writers are assumed to have ids as long as the current one, to avoid a CPU cache miss.
    let lists = size_of_val(&*head.former_writers) + head.former_writers.len() * writer + size_of_val(&*head.recent_saves);
    ENTRY_BYTES + on_heap(persistence_id.as_bytes()) + writer + lists
}

#[cfg(test)]
mod tests {
    use cairn_machine::limits::FORMER_WRITERS_MAX;
    use cairn_machine::{FormerWriter, SequenceNumber, WriterEpoch, WriterId};

    use super::*;
    use crate::store::tests::harness::id;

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

    #[test]
    fn heads_that_grow_stay_within_the_size_limit() {
        let mut cache = HeadCache::new(Seeded(7), usize::MAX);
        cache.bytes_max = 300 * ENTRY_BYTES;
        let former = FormerWriter { writer: WriterId::default(), epoch: WriterEpoch(1) };
        let counts = [0, FORMER_WRITERS_MAX, 0].map(|writers| {
            let head = Head { former_writers: std::iter::repeat_n(former.clone(), writers).collect(), ..Head::default() };
            for name in (0..3_000).map(|journal| id(&(journal % 500).to_string())) {
                cache.put(&name, &head);
                assert!(cache.get(&name).is_none_or(|found| *found == head), "the cache returned a stale head");
                assert!(cache.bytes <= cache.bytes_max);
            }
            let entries = cache.segments.iter().flatten();
            assert_eq!(
                (cache.len, cache.bytes),
                (entries.clone().count(), entries.map(|(name, head)| bytes_of(name, head)).sum())
            );
            cache.len()
        });
        assert!(counts[0] == 300 && counts[2] == 300 && (30..150).contains(&counts[1]), "{counts:?}");
    }

    #[test]
    fn no_segment_holds_a_large_share() {
        let mut cache = HeadCache::new(Seeded(7), 200 * SEGMENTS);
        (0..2_000 * SEGMENTS).for_each(|journal| cache.put(&id(&journal.to_string()), &Head::default()));
        let lengths: Vec<_> = cache.segments.iter().map(Segment::len).collect();
        assert!(lengths.iter().all(|length| *length < 400), "{lengths:?}");
    }
}
