//! What a shard's tables hold in memory, and how one look-up goes through it: newest first, the engine last.
//!
//! Invariants
//! - What is in no memtable is in the engine; a flushed memtable is let go only after its ingestion returned.
//! - A cached head is the engine's, unless a memtable has a newer one: a memtable's heads are cached before it is let go.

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
use crate::engine::Table;
use crate::entry::EntryId;
use crate::keys::meta::{Membership, Meta};
use crate::memtable::{Guess, Memtable, Seeded};

/// Frozen memtables that may wait for their flush; apply waits when one more would be needed.
const FROZEN_MAX: usize = 2;

/// A memtable that waits for its flush, with what was true at its end.
#[derive(Debug)]
pub(crate) struct Frozen {
    pub(crate) memtable: Memtable,
    pub(crate) meta: Meta,
}

/// See the module.
pub(crate) struct State {
    pub(crate) table: Arc<dyn Table>,
    pub(crate) generation: u64,
    /// Of this table: readers take both together.
    pub(crate) caches: Arc<Caches>,
    seed: Seeded,
    pub(crate) active: Memtable,
    /// What was drawn for its size.
    draw: u64,
    /// Oldest first.
    pub(crate) frozen: VecDeque<Arc<Frozen>>,
    pub(crate) cached: HeadCache,
    pub(crate) meta: Meta,
    pub(crate) flushed: Option<EntryId>,
    /// When the active memtable got something to give back, and when an entry was applied last since then.
    removals: Option<(Instant, Instant)>,
}

impl State {
    pub(crate) fn new(table: Arc<dyn Table>, generation: u64, meta: Meta, settings: &StoreSettings) -> Self {
        let (seed, flushed) = (Seeded(settings.hash_seed), meta.applied);
        let caches = Arc::new(Caches::new(seed, settings.chunk_cache_bytes_max));
        let active = Memtable::new(seed);
        let (frozen, cached) = (VecDeque::new(), HeadCache::new(seed, settings.cached_heads_max));
        Self { table, generation, caches, seed, active, draw: seed.0, frozen, cached, meta, flushed, removals: None }
    }

    /// The last entry that is in the engine, or on its way there.
    pub(crate) fn frozen_to(&self) -> Option<EntryId> {
        self.frozen.back().map_or(self.flushed, |frozen| frozen.meta.applied)
    }

    /// How many sequence numbers were removed by deletions that are not flushed.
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

    /// Asks for the memory that commands on the journals with these [hashes](Seeded::hashes) are about to use. Gives for each where the active
    /// memtable may have it.
    pub(crate) fn prefetch(&mut self, hashes: &[u64]) -> Vec<Guess> {
        self.cached.prefetch(hashes);
        self.active.prefetch(hashes)
    }

    /// A journal's head, if it is in memory.
    pub(crate) fn head(&self, persistence_id: &PersistenceId) -> Option<&Head> {
        let changed = self.memtables().find_map(|memtable| memtable.parts.get(persistence_id));
        changed.map(|part| &part.head).or_else(|| self.cached.get(persistence_id))
    }

    /// The same, and sooner where the guess is right.
    pub(crate) fn head_by(&self, persistence_id: &PersistenceId, guess: Guess) -> Option<&Head> {
        let guessed = self.active.guessed(persistence_id, guess);
        guessed.map(|place| &self.active.parts[place].head).or_else(|| self.head(persistence_id))
    }

    /// The write that begins at a number, if it is in memory.
    pub(crate) fn write_at(&self, journal: JournalId, first: SequenceNumber) -> Option<&StoredWrite> {
        self.memtables().find_map(|memtable| memtable.write_at(journal, first))
    }

    /// The journal's highest number before its first write in memory: what is at or below it is in the engine.
    pub(crate) fn previous(&self, journal: JournalId) -> Option<SequenceNumber> {
        self.memtables().rev().find_map(|memtable| memtable.previous(journal))
    }

    /// The first position in memory: what is below it is in the engine.
    pub(crate) fn first_position(&self) -> Position {
        let first = self.memtables().rev().find_map(Memtable::first_position);
        first.unwrap_or(self.shard().next_position)
    }

    /// What memory says of a snapshot; none: ask the engine.
    pub(crate) fn snapshot(&self, journal: JournalId, sequence_number: SequenceNumber) -> Option<&Option<SnapshotRecord>> {
        self.memtables().find_map(|memtable| memtable.snapshots.get(&(journal, sequence_number)))
    }

    /// What memory says of a chunk of a save: it is there, or is gone; none: ask the engine.
    pub(crate) fn snapshot_chunk(&self, journal: JournalId, save_id: SaveId, index: u32) -> Option<Option<&Bytes>> {
        self.memtables().find_map(|memtable| {
            let dropped = memtable.dropped_saves.contains_key(&(journal, save_id)).then_some(None);
            memtable.snapshot_chunks.get(&(journal, save_id, index)).map(Some).or(dropped)
        })
    }

    /// Name and head of a journal that got something since the last flush.
    pub(crate) fn journal(&self, journal: JournalId) -> Option<(&PersistenceId, &Head)> {
        self.memtables().find_map(|memtable| memtable.journal(journal))
    }

    /// What counts towards flushes in all memtables.
    pub(crate) fn bytes(&self) -> usize {
        self.memtables().map(|memtable| memtable.bytes).sum()
    }

    /// Looks after each entry whether the active memtable has something to give back. Says whether it has since now.
    pub(crate) fn note_removals(&mut self) -> bool {
        if !self.active.gives_space_back() {
            return false;
        }
        let now = Instant::now();
        let since = self.removals.map(|(since, _)| since);
        self.removals = Some((since.unwrap_or(now), now));
        since.is_none()
    }

    /// When the active memtable is to be flushed for what it gives back: `rest` after its last entry, but `rest_max` after its first
    /// removal at the latest.
    pub(crate) fn removals_due(&self, rest: Duration, rest_max: Duration) -> Option<Instant> {
        self.removals.map(|(since, last)| (last + rest).min(since + rest_max))
    }

    /// Whether the active memtable takes another entry. Its size is drawn, from three quarters of `bytes_max` to all of it: replicas
    /// apply the same entries, and with one size all would flush and merge at the same moment, so that no quorum is ever undisturbed.
    pub(crate) fn has_room(&self, bytes_max: usize) -> bool {
        self.active.bytes < bytes_max - self.draw as usize % (bytes_max / 4 + 1)
    }

    /// Whether one more memtable may wait for its flush.
    pub(crate) fn may_freeze(&self) -> bool {
        self.frozen.len() < FROZEN_MAX
    }

    /// Freezes the active memtable as it is now.
    pub(crate) fn freeze(&mut self) {
        self.removals = None;
        self.draw = self.seed.hash_one(self.draw.to_be_bytes());
        let successor = self.active.successor();
        let memtable = std::mem::replace(&mut self.active, successor);
        self.frozen.push_back(Arc::new(Frozen { memtable, meta: self.meta.clone() }));
    }

    /// Lets the oldest frozen memtable go after it was flushed and its heads were cached. It is returned, to be dropped where nobody waits.
    pub(crate) fn thaw(&mut self) -> Option<Arc<Frozen>> {
        self.frozen.pop_front().inspect(|frozen| self.flushed = frozen.meta.applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;
    use crate::memory_engine::{MemoryDisk, MemoryEngine};

    #[test]
    fn replicas_that_apply_the_same_entries_seldom_flush_at_the_same_one() {
        const BYTES_MAX: usize = 1_000;
        let full_at = |seed| {
            let table = MemoryEngine::open(MemoryDisk::new()).open("t").expect("opens");
            let mut state = State::new(
                table,
                1,
                Meta::default(),
                &StoreSettings { hash_seed: seed, cached_heads_max: 1, ..StoreSettings::default() },
            );
            let is_full = move |_: &usize| {
                state.active.bytes += 1;
                if state.has_room(BYTES_MAX) {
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
