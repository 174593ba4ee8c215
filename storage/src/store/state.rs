//! The in-memory state of a shard's store. Lookups search the head table or the memtables, newest first, and then the engine.
//!
//! Invariants
//! - Anything not in memory is in the engine. A memtable is dropped, and its heads become clean, only after its ingestion has
//!   returned.
//! - The head table holds only current heads. Before one changes, a frozen memtable that still needs it gets a copy.
//! - A frozen memtable is shared with the flush only once it has all its heads.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{
    DecodeError, Head, JournalId, PersistenceId, Position, Repair, SaveId, SequenceNumber, ShardState, SnapshotRecord,
    StoredWrite, prefetch,
};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::cache::Caches;
use super::watermark_table::WatermarkTable;
use super::{StoreSettings, TimeIndex, blocks};
use crate::engine::Keyspace;
use crate::entry::EntryId;
use crate::heads::{Guess, HeadTable, PartId};
use crate::keys::meta::{Membership, Meta};
use crate::memtable::{Arena, Chain, Memtable};
use crate::seeded::Seeded;

/// The maximum number of frozen memtables. Apply waits if it needs to freeze another.
const FROZEN_MAX: usize = 2;
/// How long a flushed memtable's arrays are kept for reuse. A load that fills memtables more slowly gains nothing from them.
const SPARE_LIFETIME: Duration = Duration::from_secs(10);

/// A memtable waiting to be flushed, with the metadata as of its last entry.
#[derive(Debug)]
pub(crate) struct Frozen {
    pub(crate) memtable: Memtable,
    pub(crate) meta: Meta,
}

impl Frozen {
    /// The positions of its events.
    pub(crate) fn positions(&self) -> Range<Position> {
        let end = self.meta.shard.next_position;
        self.memtable.first_position().unwrap_or(end)..end
    }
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
    /// A recycled memtable, and when to free it. It takes the place of a frozen one in the memory budget.
    spare: Option<(Memtable, Instant)>,
    pub(crate) heads: HeadTable,
    pub(crate) watermarks: WatermarkTable,
    pub(crate) times: TimeIndex,
    /// The flushed positions whose blocks are still to be built. `None` while the keyspace may have no blocks.
    pub(crate) unbuilt: Option<Range<Position>>,
    pub(crate) meta: Meta,
    pub(crate) flushed: Option<EntryId>,
    /// The times of the active memtable's first deletion and of the last entry applied since.
    removals: Option<(Instant, Instant)>,
    /// See [`ShardStore::deletions`](super::ShardStore::deletions).
    pub(crate) deletions: u64,
}

impl State {
    pub(crate) fn new(keyspace: Arc<dyn Keyspace>, generation: u64, meta: Meta, settings: &StoreSettings) -> Self {
        let (seed, flushed) = (Seeded(settings.hash_seed), meta.applied);
        let caches = Arc::new(Caches::new(seed, settings.chunk_cache_bytes_max));
        let active = Memtable::new(seed);
        let (frozen, heads) = (VecDeque::new(), HeadTable::new(seed, settings.cached_heads_max));
        Self {
            keyspace,
            generation,
            caches,
            seed,
            active,
            random: seed.0,
            frozen,
            spare: None,
            heads,
            watermarks: WatermarkTable::new(meta.shard.next_journal),
            times: TimeIndex::default(),
            unbuilt: None,
            meta,
            flushed,
            removals: None,
            deletions: 0,
        }
    }

    /// The last entry that is flushed or frozen.
    pub(crate) fn frozen_to(&self) -> Option<EntryId> {
        self.frozen.back().map_or(self.flushed, |frozen| frozen.meta.applied)
    }

    /// The count of sequence numbers covered by unflushed permanent deletions.
    pub(crate) fn numbers_removed(&self) -> u64 {
        self.frozen.iter().map(|frozen| frozen.memtable.numbers_removed).fold(self.active.numbers_removed, u64::saturating_add)
    }

    /// How much of a journal's permanent deletion up to `removed_to` is flushed.
    pub(crate) fn flushed_part_of(&self, journal: JournalId, removed_to: SequenceNumber) -> SequenceNumber {
        let unflushed = self.memtables().filter_map(|memtable| memtable.removals.get(&journal));
        unflushed.map(|removal| removal.after).fold(removed_to, Ord::min)
    }

    /// Whether the upgrade has just been finished, and blocks can be built for the flushed events once that is flushed too.
    pub(crate) fn backfill_awaits_flush(&self) -> bool {
        let is_pending = self.unbuilt.is_none() && blocks::has_blocks(self.shard()) && self.first_position().0 > 1;
        is_pending && self.frozen.is_empty() && self.meta.applied != self.flushed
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

    /// Prefetches the CPU cache lines for the journals with these [hashes](Seeded::hashes), and returns a guess for each.
    pub(crate) fn prefetch(&self, hashes: &[u64]) -> Vec<Guess> {
        let guesses = self.heads.prefetch(hashes);
        let parts = guesses.iter().filter_map(|guess| self.heads.guessed(*guess)).map(|slot| slot.part);
        parts
            .filter(|part| part.memtable == self.active.number)
            .for_each(|part| prefetch(&self.active.parts[part.index as usize]));
        guesses
    }

    /// A journal's head, if it is in memory.
    pub(crate) fn head(&self, persistence_id: &PersistenceId) -> Option<&Head> {
        self.head_with_hint(persistence_id, Guess::default())
    }

    /// Like [`Self::head`], but faster if the hint is right.
    pub(crate) fn head_with_hint(&self, persistence_id: &PersistenceId, guess: Guess) -> Option<&Head> {
        Some(&self.heads[self.heads.find(persistence_id, guess)?].head)
    }

    /// Whether every head is in memory, so that a journal without one does not exist. Journal ids are dense. A full table makes
    /// no such claim, so that a small limit forces lookups.
    pub(crate) fn has_all_heads(&self) -> bool {
        !self.heads.is_full() && self.heads.len() as u64 + 1 == self.shard().next_journal.0
    }

    /// Sets a head, and returns the index of its part in the active memtable. `is_new` is whether this creates the journal.
    pub(crate) fn put_head(&mut self, persistence_id: PersistenceId, guess: Guess, head: Head, is_new: bool) -> u32 {
        let id = self.heads.find(&persistence_id, guess).unwrap_or_else(|| self.heads.insert(persistence_id, head.clone()));
        let slot = &self.heads[id];
        let mut part = slot.part;
        if part.memtable != self.active.number {
            let needs_it =
                |frozen: &&mut Arc<Frozen>| frozen.memtable.number == part.memtable && !frozen.memtable.has_saved(part);
            if let Some(frozen) = self.frozen.iter_mut().find(needs_it) {
                unshared(frozen).save_head(slot);
            }
            part = self.active.add_part(id, slot, &head, is_new);
        }
        self.watermarks.update(&head);
        self.heads.update(id, head, part);
        part.index
    }

    /// Appends a write to the part that [`Self::put_head`] returned for its journal.
    ///
    /// # Errors
    /// If the body is malformed.
    pub(crate) fn append(&mut self, part: u32, write: StoredWrite) -> Result<(), DecodeError> {
        let slot = &self.heads[self.active.parts[part as usize].slot];
        assert_eq!(slot.head.journal, write.journal, "a write's head is changed just before it is appended");
        self.times.add(&write)?;
        self.active.append(part, &slot.persistence_id, write)
    }

    /// Adds a head that was read from the engine, unless its journal has changed since.
    pub(crate) fn cache_head(&mut self, persistence_id: &PersistenceId, head: &Head) {
        if self.head(persistence_id).is_none() {
            self.heads.insert(persistence_id.clone(), head.clone());
        }
    }

    /// Evicts up to `count_max` clean heads. Returns whether another call may evict more.
    pub(crate) fn evict_heads(&mut self, count_max: usize) -> bool {
        self.heads.evict(self.dirty_from(), count_max)
    }

    /// Saves up to `count` more heads of the oldest frozen memtable. Returns it once it has them all.
    pub(crate) fn save_heads(&mut self, count: usize) -> Option<Arc<Frozen>> {
        let frozen = self.frozen.front_mut().expect("a memtable is frozen");
        if !frozen.memtable.has_saved_all() {
            unshared(frozen).save_heads(&self.heads, count);
        }
        frozen.memtable.has_saved_all().then(|| Arc::clone(frozen))
    }

    /// The number of the oldest memtable.
    fn dirty_from(&self) -> u64 {
        self.active.number - self.frozen.len() as u64
    }

    /// A journal's writes in each memtable that has a part of it, oldest first.
    pub(crate) fn chains(&self, journal: JournalId) -> impl DoubleEndedIterator<Item = (&Arena, Chain)> {
        let mut next = self.heads.of_journal(journal).map_or_else(PartId::default, |slot| slot.part);
        let mut chains = SmallVec::<_, { FROZEN_MAX + 1 }>::new();
        for memtable in self.memtables() {
            if memtable.number == next.memtable {
                let part = &memtable.parts[next.index as usize];
                chains.push((&memtable.arena, part.writes));
                next = part.earlier;
            }
        }
        chains.into_iter().rev()
    }

    /// The write that starts at `first`, if it is in memory.
    pub(crate) fn write_at(&self, journal: JournalId, first: SequenceNumber) -> Option<&StoredWrite> {
        self.chains(journal)
            .find_map(|(arena, chain)| arena.backward_from(chain, first).next().filter(|write| write.first == first))
    }

    /// The journal's highest sequence number before its first write in memory. Everything up to it is in the engine.
    pub(crate) fn previous(&self, journal: JournalId) -> Option<SequenceNumber> {
        self.chains(journal).find_map(|(arena, chain)| arena.oldest(chain)).map(|write| write.previous)
    }

    /// The first position in memory. All earlier ones are in the engine.
    pub(crate) fn first_position(&self) -> Position {
        let first = self.memtables().rev().find_map(Memtable::first_position);
        first.unwrap_or(self.shard().next_position)
    }

    /// A journal's repairs in memory within an inclusive range. Of several for one event, the last is current.
    pub(crate) fn repairs(&self, journal: JournalId, from: SequenceNumber, to: SequenceNumber) -> impl Iterator<Item = &Repair> {
        let repairs = self.memtables().rev().flat_map(move |memtable| memtable.repairs.range((journal, from)..=(journal, to)));
        repairs.map(|(_, repair)| repair)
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

    /// The persistence id and head of a journal, if its head is in memory.
    pub(crate) fn journal(&self, journal: JournalId) -> Option<(&PersistenceId, &Head)> {
        self.heads.of_journal(journal).map(|slot| (&slot.persistence_id, &slot.head))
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
        let successor = self.active.freeze(self.spare.take().map(|(spare, _)| spare));
        let memtable = std::mem::replace(&mut self.active, successor);
        self.frozen.push_back(Arc::new(Frozen { memtable, meta: self.meta.clone() }));
    }

    /// Removes the oldest frozen memtable once it is flushed. Returns it, so that the caller can recycle it off the hot path.
    pub(crate) fn pop_flushed(&mut self) -> Option<Arc<Frozen>> {
        self.frozen.pop_front().inspect(|frozen| self.flushed = frozen.meta.applied)
    }

    /// Keeps a recycled memtable for the next freeze, if there is room for it.
    pub(crate) fn keep_spare(&mut self, spare: Memtable) {
        self.spare = self.may_freeze().then(|| (spare, Instant::now() + SPARE_LIFETIME));
    }

    #[cfg(test)]
    pub(crate) fn has_spare(&self) -> bool {
        self.spare.is_some()
    }

    /// Frees the spare memtable if its time is over. Otherwise returns when that is.
    pub(crate) fn expire_spare(&mut self) -> Option<Instant> {
        self.spare.take_if(|(_, until)| *until <= Instant::now());
        self.spare.as_ref().map(|(_, until)| *until)
    }
}

fn unshared(frozen: &mut Arc<Frozen>) -> &mut Memtable {
    &mut Arc::get_mut(frozen).expect("a memtable is shared only once it has all its heads").memtable
}

#[cfg(test)]
mod tests;
