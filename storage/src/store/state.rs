//! The in-memory state of a shard's store. Lookups search the memtables from newest to oldest, then the engine.
//!
//! Invariants
//! - Anything not in a memtable is in the engine. A memtable is dropped only after its ingestion has returned.
//! - A cached head equals the engine's unless a memtable has a newer one, because a memtable's heads are cached before it is
//!   dropped.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{Head, JournalId, PersistenceId, Position, SaveId, SequenceNumber, ShardState, SnapshotRecord, StoredWrite};
use tokio::time::Instant;

use super::StoreSettings;
use super::cache::Caches;
use super::cache::head::HeadCache;
use crate::engine::Keyspace;
use crate::entry::EntryId;
use crate::keys::meta::{Membership, Meta};
use crate::memtable::{Guess, Memtable, Seeded};

/// The maximum number of frozen memtables. Apply waits if it needs to freeze another.
const FROZEN_MAX: usize = 2;

/// An immutable memtable waiting to be flushed, with the metadata as of its last entry.
#[derive(Debug)]
pub(crate) struct Frozen {
    pub(crate) memtable: Memtable,
    pub(crate) meta: Meta,
}

/// The memtables, caches and keyspace of the current generation.
pub(crate) struct State {
    pub(crate) keyspace: Arc<dyn Keyspace>,
    pub(crate) generation: u64,
    /// The caches that belong to `keyspace`. Readers take both together.
    pub(crate) caches: Arc<Caches>,
    seed: Seeded,
    pub(crate) active: Memtable,
    /// The random value that determines the active memtable's size limit.
    random: u64,
    /// Oldest first.
    pub(crate) frozen: VecDeque<Arc<Frozen>>,
    pub(crate) cached: HeadCache,
    pub(crate) meta: Meta,
    pub(crate) flushed: Option<EntryId>,
    /// The times of the active memtable's first deletion and of the last entry applied since.
    removals: Option<(Instant, Instant)>,
}

impl State {
    pub(crate) fn new(keyspace: Arc<dyn Keyspace>, generation: u64, meta: Meta, settings: &StoreSettings) -> Self {
        let (seed, flushed) = (Seeded(settings.hash_seed), meta.applied);
        let caches = Arc::new(Caches::new(seed, settings.chunk_cache_bytes_max));
        let active = Memtable::new(seed);
        let (frozen, cached) = (VecDeque::new(), HeadCache::new(seed, settings.cached_heads_max));
        Self { keyspace, generation, caches, seed, active, random: seed.0, frozen, cached, meta, flushed, removals: None }
    }

    /// The last entry that is flushed or frozen.
    pub(crate) fn frozen_to(&self) -> Option<EntryId> {
        self.frozen.back().map_or(self.flushed, |frozen| frozen.meta.applied)
    }

    /// The count of sequence numbers covered by unflushed permanent deletions.
    pub(crate) fn numbers_removed(&self) -> u64 {
        self.frozen.iter().map(|frozen| frozen.memtable.numbers_removed).fold(self.active.numbers_removed, u64::saturating_add)
    }

    pub(crate) fn shard(&self) -> &ShardState {
        &self.meta.shard
    }

    pub(crate) fn membership(&self) -> Option<&Membership> {
        self.meta.membership.as_ref()
    }

    /// Memtables, newest first.
    pub(crate) fn memtables(&self) -> impl DoubleEndedIterator<Item = &Memtable> {
        self.frozen.iter().map(|frozen| &frozen.memtable).chain(std::iter::once(&self.active)).rev()
    }

    /// Prefetches the CPU cache lines for the journals with these [hashes](Seeded::hashes). Returns a slot hint into the active
    /// memtable for each.
    pub(crate) fn prefetch(&mut self, hashes: &[u64]) -> Vec<Guess> {
        self.cached.prefetch(hashes);
        self.active.prefetch(hashes)
    }

    /// A journal's head, if it is in memory.
    pub(crate) fn head(&self, persistence_id: &PersistenceId) -> Option<&Head> {
        let changed = self.memtables().find_map(|memtable| memtable.parts.get(persistence_id));
        changed.map(|part| &part.head).or_else(|| self.cached.get(persistence_id))
    }

    /// Like [`Self::head`], but faster if the hint is right.
    pub(crate) fn head_with_hint(&self, persistence_id: &PersistenceId, guess: Guess) -> Option<&Head> {
        let guessed = self.active.guessed(persistence_id, guess);
        guessed.map(|slot| &self.active.parts[slot].head).or_else(|| self.head(persistence_id))
    }

    /// The write that starts at `first`, if it is in memory.
    pub(crate) fn write_at(&self, journal: JournalId, first: SequenceNumber) -> Option<&StoredWrite> {
        self.memtables().find_map(|memtable| memtable.write_at(journal, first))
    }

    /// The journal's highest sequence number before its first write in memory. Everything up to it is in the engine.
    pub(crate) fn previous(&self, journal: JournalId) -> Option<SequenceNumber> {
        self.memtables().rev().find_map(|memtable| memtable.previous(journal))
    }

    /// The first position in memory. All earlier ones are in the engine.
    pub(crate) fn first_position(&self) -> Position {
        let first = self.memtables().rev().find_map(Memtable::first_position);
        first.unwrap_or(self.shard().next_position)
    }

    /// A snapshot's state in memory. `Some(None)` means deleted, and `None` means that the engine must be read.
    pub(crate) fn snapshot(&self, journal: JournalId, sequence_number: SequenceNumber) -> Option<&Option<SnapshotRecord>> {
        self.memtables().find_map(|memtable| memtable.snapshots.get(&(journal, sequence_number)))
    }

    /// A snapshot chunk's state in memory. `Some(None)` means deleted, and `None` means that the engine must be read.
    pub(crate) fn snapshot_chunk(&self, journal: JournalId, save_id: SaveId, index: u32) -> Option<Option<&Bytes>> {
        self.memtables().find_map(|memtable| {
            let dropped = memtable.dropped_saves.contains_key(&(journal, save_id)).then_some(None);
            memtable.snapshot_chunks.get(&(journal, save_id, index)).map(Some).or(dropped)
        })
    }

    /// The persistence id and head of a journal that changed since the last flush.
    pub(crate) fn journal(&self, journal: JournalId) -> Option<(&PersistenceId, &Head)> {
        self.memtables().find_map(|memtable| memtable.journal(journal))
    }

    /// The bytes that count toward flushing, over all memtables.
    pub(crate) fn bytes(&self) -> usize {
        self.memtables().map(|memtable| memtable.bytes).sum()
    }

    /// Updates the deletion timer after an entry. Returns true if the active memtable has just received its first deletion.
    pub(crate) fn track_removals(&mut self) -> bool {
        if !self.active.has_deletions() {
            return false;
        }
        let now = Instant::now();
        let since = self.removals.map(|(since, _)| since);
        self.removals = Some((since.unwrap_or(now), now));
        since.is_none()
    }

    /// When to flush the active memtable for its deletions: `delay` after its last entry, but at most `delay_max` after its first
    /// deletion.
    pub(crate) fn removals_due(&self, delay: Duration, delay_max: Duration) -> Option<Instant> {
        self.removals.map(|(since, last)| (last + delay).min(since + delay_max))
    }

    /// Whether the active memtable accepts another entry. Its limit is random, between 75% and 100% of `bytes_max`. Replicas
    /// apply the same entries, so with a fixed limit they would all flush and compact at the same time and slow down every
    /// quorum.
    pub(crate) fn has_capacity(&self, bytes_max: usize) -> bool {
        self.capacity(bytes_max) > 0
    }

    fn capacity(&self, bytes_max: usize) -> usize {
        (bytes_max - self.random as usize % (bytes_max / 4 + 1)).saturating_sub(self.active.bytes)
    }

    /// See [`super::ShardStore::headroom`].
    pub(crate) fn headroom(&self, bytes_max: usize) -> usize {
        let Some(later) = (FROZEN_MAX - 1).checked_sub(self.frozen.len()) else { return 0 };
        self.capacity(bytes_max).saturating_add(later * (bytes_max - bytes_max / 4))
    }

    /// Whether another memtable may be frozen.
    pub(crate) fn may_freeze(&self) -> bool {
        self.frozen.len() < FROZEN_MAX
    }

    /// Freezes the active memtable and starts a new one.
    pub(crate) fn freeze(&mut self) {
        self.removals = None;
        self.random = self.seed.hash_one(self.random.to_be_bytes());
        let successor = self.active.successor();
        let memtable = std::mem::replace(&mut self.active, successor);
        self.frozen.push_back(Arc::new(Frozen { memtable, meta: self.meta.clone() }));
    }

    /// Removes the oldest frozen memtable once it is flushed and its heads are cached. Returns it, so that the caller can drop it
    /// off the hot path.
    pub(crate) fn pop_flushed(&mut self) -> Option<Arc<Frozen>> {
        self.frozen.pop_front().inspect(|frozen| self.flushed = frozen.meta.applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;
    use crate::memory_engine::{MemoryDisk, MemoryEngine};

    #[test]
    fn replicas_rarely_flush_at_the_same_entry() {
        const BYTES_MAX: usize = 1_000;
        let full_at = |seed| {
            let keyspace = MemoryEngine::open(MemoryDisk::new()).open("t").expect("opens");
            let mut state = State::new(
                keyspace,
                1,
                Meta::default(),
                &StoreSettings { hash_seed: seed, cached_heads_max: 1, ..StoreSettings::default() },
            );
            let is_full = move |_: &usize| {
                state.active.bytes += 1;
                if state.has_capacity(BYTES_MAX) {
                    return false;
                }
                assert!((BYTES_MAX * 3 / 4..=BYTES_MAX).contains(&state.active.bytes), "{}", state.active.bytes);
                state.freeze();
                true
            };
            (0..100 * BYTES_MAX).filter(is_full).collect::<Vec<_>>()
        };
        let (one, other) = (full_at(1), full_at(2));
        assert!(one.iter().filter(|entry| other.contains(entry)).count() < 5, "{one:?} and {other:?}");
    }
}
