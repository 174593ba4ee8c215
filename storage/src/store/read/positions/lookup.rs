//! Resolves an index entry to its write, its repairs, its persistence id and its journal's deletion watermarks.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use cairn_machine::{Head, JournalId, PersistenceId, Repair, SequenceNumber, Slice, StoredWrite};

use super::index::Index;
use crate::engine::Keyspace;
use crate::keys::block;
use crate::keys::chunk::ChunkKey;
use crate::keys::position::WriteRef;
use crate::keys::{chunk, name};
use crate::seeded::Seeded;
use crate::store::apply::{read_chunk, read_head};
use crate::store::cache::Caches;
use crate::store::read::revisions::{self, Repairs};
use crate::store::read::{Watermarks, after};
use crate::store::state::State;
use crate::store::{Inner, StoreError};

/// Longer persistence ids are not cached, because the cache is bounded only by entry count.
const CACHED_NAME_BYTES_MAX: usize = 128;

/// A write with the current state of its journal.
pub(super) struct Found {
    pub persistence_id: PersistenceId,
    pub watermarks: Watermarks,
    pub write: StoredWrite,
    pub repairs: Vec<Repair>,
}

/// Keeps the entries whose journals are in the inclusive slice range. `None` keeps all.
pub(super) fn keep_slices(
    caches: &Caches,
    wanted: &mut Vec<WriteRef>,
    slices: Option<(u16, u16)>,
    name_of: impl Fn(JournalId) -> Result<PersistenceId, StoreError>,
) -> Result<(), StoreError> {
    let Some((first, last)) = slices else { return Ok(()) };
    let mut cached = caches.slices.lock();
    for write in std::mem::take(wanted) {
        let slice = match cached.get(write.journal) {
            Some(slice) => *slice,
            None => {
                drop(cached);
                let slice = Slice::of(&name_of(write.journal)?);
                cached = caches.slices.lock();
                cached.put(write.journal, slice);
                slice
            }
        };
        if (first..=last).contains(&slice.number()) {
            wanted.push(write);
        }
    }
    Ok(())
}

/// Keeps the entries whose persistence ids start with `prefix`.
pub(super) fn keep_prefix(
    wanted: &mut Vec<WriteRef>,
    prefix: &str,
    name_of: impl Fn(JournalId) -> Result<PersistenceId, StoreError>,
) -> Result<(), StoreError> {
    if prefix.is_empty() {
        return Ok(());
    }
    for writes in std::mem::take(wanted).chunk_by(|one, other| one.journal == other.journal) {
        if name_of(writes[0].journal)?.as_bytes().starts_with(prefix.as_bytes()) {
            wanted.extend_from_slice(writes);
        }
    }
    Ok(())
}

/// The persistence id of a journal that has a write in memory.
pub(super) fn name_in_memory(state: &State, journal: JournalId) -> Result<PersistenceId, StoreError> {
    state.journal(journal).map(|(persistence_id, _)| persistence_id.clone()).ok_or_else(|| missing_name(journal))
}

/// Resolves an entry whose position is in memory. Memtables keep deleted writes too.
pub(super) fn find_in_memory(state: &State, wanted: &WriteRef) -> Result<Found, StoreError> {
    let write = write_in_memory(state, wanted);
    let (write, (persistence_id, head)) =
        write.zip(state.journal(wanted.journal)).ok_or_else(|| missing(wanted.journal, wanted.first))?;
    let repairs = revisions::in_memory(state, head, write);
    Ok(Found { persistence_id: persistence_id.clone(), watermarks: head.into(), write: write.clone(), repairs })
}

/// The total size of the writes that contain these entries.
pub(super) fn bytes_in_memory(state: &State, wanted: &[WriteRef]) -> usize {
    let mut before = None;
    let writes = wanted.iter().filter_map(|wanted| write_in_memory(state, wanted));
    writes.filter(|write| before.replace(write.position) != Some(write.position)).map(|write| write.body.len()).sum()
}

fn write_in_memory<'a>(state: &'a State, wanted: &WriteRef) -> Option<&'a StoredWrite> {
    let memtable = state.memtables().find(|memtable| memtable.first_position().is_some_and(|first| first <= wanted.position))?;
    memtable.arena.at_positions_from(wanted.position).first().filter(|write| write.journal == wanted.journal)
}

/// Resolves the writes of one page from memory or the engine. Blocks.
pub(super) struct Finder<'a> {
    sources: Sources<'a>,
    include_deleted: bool,
    journals: HashMap<JournalId, Journal, Seeded>,
}

/// A journal's state, cached for one page.
struct Journal {
    persistence_id: PersistenceId,
    /// The highest number is 0 unless the head was read.
    watermarks: Watermarks,
    repairs: Option<Box<Repairs>>,
    /// Writes that start below this number are known to be fully deleted.
    deleted_below: SequenceNumber,
}

impl<'a> Finder<'a> {
    pub(super) fn new(
        inner: &'a Inner,
        keyspace: &'a dyn Keyspace,
        caches: &'a Caches,
        index: Index<'_>,
        include_deleted: bool,
    ) -> Self {
        let sources = Sources { inner, keyspace, caches, is_tagged: matches!(index, Index::Tag(_)), is_durable: false };
        Self { sources, include_deleted, journals: HashMap::with_hasher(Seeded(inner.settings.hash_seed)) }
    }

    /// One that finds every write, unless its permanent deletion is flushed.
    pub(super) fn of_durable(inner: &'a Inner, keyspace: &'a dyn Keyspace, caches: &'a Caches) -> Self {
        let mut finder = Self::new(inner, keyspace, caches, Index::Positions, true);
        finder.sources.is_durable = true;
        finder
    }

    pub(super) fn name(&self, journal: JournalId) -> Result<PersistenceId, StoreError> {
        self.sources.name(journal)
    }

    /// Returns `None` if the entry has no visible events.
    pub(super) fn find(&mut self, wanted: &WriteRef) -> Result<Option<Found>, StoreError> {
        {
            let state = self.sources.inner.state();
            if wanted.position >= state.first_position() {
                return find_in_memory(&state, wanted).map(Some);
            }
        }
        self.find_flushed(wanted, None, None)
    }

    /// Like [`Self::find`], for a block's entry. `watermarks` is what the watermark table has for it.
    #[inline]
    pub(super) fn complete(&mut self, entry: block::Entry, watermarks: Option<Watermarks>) -> Result<Option<Found>, StoreError> {
        let block::Entry { persistence_id, write } = entry;
        match watermarks {
            Some(watermarks) if write.last <= watermarks.hidden_to(self.include_deleted) => Ok(None),
            Some(watermarks) if !write.body.is_empty() => {
                Ok(Some(Found { persistence_id, watermarks, write, repairs: Vec::new() }))
            }
            _ => {
                self.sources.inner.reads.record_lookup();
                self.find_flushed(
                    &WriteRef::from(&write),
                    Some(persistence_id),
                    Some(write).filter(|write| !write.body.is_empty()),
                )
            }
        }
    }

    /// Looks up the persistence id and the write, unless they are given.
    fn find_flushed(
        &mut self,
        wanted: &WriteRef,
        persistence_id: Option<PersistenceId>,
        write: Option<StoredWrite>,
    ) -> Result<Option<Found>, StoreError> {
        let sources = &self.sources;
        let journal = match self.journals.entry(wanted.journal) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(vacant) => {
                let persistence_id = persistence_id.map_or_else(|| sources.name(wanted.journal), Ok)?;
                let resident = sources.inner.state().watermarks.get(wanted.journal);
                vacant.insert(sources.journal(wanted.journal, persistence_id, resident)?)
            }
        };
        let is_hidden = wanted.count == 1 && wanted.first <= journal.watermarks.hidden_to(self.include_deleted);
        if is_hidden || wanted.first < journal.deleted_below {
            return Ok(None);
        }
        let Some(write) = write.map_or_else(|| sources.write(journal, wanted), |write| Ok(Some(write)))? else { return Ok(None) };
        let repairs = Repairs::of(&mut journal.repairs, &write)?;
        Ok(Some(Found { persistence_id: journal.persistence_id.clone(), watermarks: journal.watermarks, write, repairs }))
    }
}

/// The memtables and the engine.
struct Sources<'a> {
    inner: &'a Inner,
    keyspace: &'a dyn Keyspace,
    caches: &'a Caches,
    /// Whether every write to be looked up has tags.
    is_tagged: bool,
    /// Whether to ignore permanent deletions that are not flushed.
    is_durable: bool,
}

impl Sources<'_> {
    /// Reads the journal's head, unless the watermark table has what is needed.
    fn journal(
        &self,
        journal: JournalId,
        persistence_id: PersistenceId,
        resident: Option<Watermarks>,
    ) -> Result<Journal, StoreError> {
        let (watermarks, repaired_to) = match resident {
            Some(watermarks) => (watermarks, SequenceNumber(0)),
            None => self.watermarks(journal, &persistence_id)?,
        };
        let watermarks = self.as_wanted(journal, watermarks);
        let repairs = if repaired_to.0 > 0 { Repairs::new(&self.inner.state(), journal, repaired_to) } else { None };
        Ok(Journal { persistence_id, watermarks, repairs, deleted_below: SequenceNumber(0) })
    }

    fn as_wanted(&self, journal: JournalId, mut watermarks: Watermarks) -> Watermarks {
        if self.is_durable {
            watermarks.removed_to = self.inner.state().flushed_part_of(journal, watermarks.removed_to);
        }
        watermarks
    }

    fn name(&self, journal: JournalId) -> Result<PersistenceId, StoreError> {
        if let Some(persistence_id) = self.caches.names.lock().get(journal) {
            return Ok(persistence_id.clone());
        }
        if let Some((persistence_id, _)) = self.inner.state().journal(journal) {
            return Ok(persistence_id.clone());
        }
        let persistence_id = name::decode(&self.keyspace.get(&name::key(journal))?.ok_or_else(|| missing_name(journal))?)?;
        if persistence_id.as_bytes().len() <= CACHED_NAME_BYTES_MAX {
            self.caches.names.lock().put(journal, persistence_id.clone());
        }
        Ok(persistence_id)
    }

    /// The deletion watermarks, and `repaired_to`.
    ///
    /// A changed head stays in memory until it is flushed. So one that is not there is the same as before, unless a flush has ended.
    fn watermarks(&self, journal: JournalId, persistence_id: &PersistenceId) -> Result<(Watermarks, SequenceNumber), StoreError> {
        let of = |head: &Head| (Watermarks::from(head), head.repaired_to);
        let flushed = {
            let state = self.inner.state();
            if let Some(head) = state.head(persistence_id) {
                return Ok(of(head));
            }
            state.flushed.map_or(0, |entry| entry.index)
        };
        if let Some((_, watermarks)) = self.caches.watermarks.lock().get(journal).filter(|(read_at, _)| *read_at == flushed) {
            return Ok(*watermarks);
        }
        let missing = || StoreError::corrupt(format!("the head of journal {persistence_id:?} is missing"));
        let watermarks = of(&read_head(self.keyspace, persistence_id)?.ok_or_else(missing)?);
        self.caches.watermarks.lock().put(journal, (flushed, watermarks));
        Ok(watermarks)
    }

    /// Reads a flushed write. Returns `None` if it was deleted.
    fn write(&self, journal: &mut Journal, wanted: &WriteRef) -> Result<Option<StoredWrite>, StoreError> {
        // Of the writes that start at or below the deletion watermark, only the one that straddles it can be live. Seek to the
        // watermark for all of them, because seeking to each would scan all the tombstones after it.
        let sought = wanted.first.max(after(journal.watermarks.removed_to));
        // Read this before the engine, so that writes flushed in between are not expected in the result.
        let engine_end = self.inner.state().previous(wanted.journal).unwrap_or(journal.watermarks.highest);
        let deleted_to = match self.write_from(wanted, sought)? {
            Some(write) if write.first <= wanted.first => return Ok(Some(write)),
            Some(next) => next.previous,
            None if journal.watermarks.highest.0 == 0 => {
                *journal = self.journal(wanted.journal, journal.persistence_id.clone(), None)?;
                let has_writes = journal.watermarks.highest.0 > 0;
                return if has_writes { self.write(journal, wanted) } else { Err(missing(wanted.journal, wanted.first)) };
            }
            None => engine_end,
        };
        // Only a deletion explains a gap up to the next write. The cached head may predate that deletion.
        let deleted_to = deleted_to.max(wanted.first);
        if deleted_to > journal.watermarks.removed_to {
            journal.watermarks = self.watermarks(wanted.journal, &journal.persistence_id)?.0;
        }
        if deleted_to > journal.watermarks.removed_to {
            return Err(missing(wanted.journal, deleted_to));
        }
        journal.watermarks = self.as_wanted(wanted.journal, journal.watermarks);
        journal.deleted_below = after(deleted_to);
        Ok(None)
    }

    /// The first write in the engine that ends at or after `sought`.
    fn write_from(&self, wanted: &WriteRef, sought: SequenceNumber) -> Result<Option<StoredWrite>, StoreError> {
        if let Some(write) = self.caches.chunks.take(wanted.journal, sought) {
            return Ok(Some(write));
        }
        let guessed = if sought == wanted.first { self.chunk_ending_with(wanted)? } else { None };
        let chunk = match guessed {
            Some(chunk) => Some(chunk),
            None => read_chunk(self.keyspace, wanted.journal, sought)?,
        };
        Ok(chunk.and_then(|chunk| self.caches.chunks.take_from(chunk, sought)))
    }

    /// Tries point lookups, because a seek touches every run. With many interleaved journals most chunks hold one write, so their
    /// keys are predictable.
    fn chunk_ending_with(&self, wanted: &WriteRef) -> Result<Option<Vec<StoredWrite>>, StoreError> {
        let last = SequenceNumber(wanted.first.0.saturating_add(wanted.count.saturating_sub(1).into()));
        for has_tags in [false, true].into_iter().filter(|has_tags| *has_tags || !self.is_tagged) {
            if let Some(value) = self.keyspace.get(&chunk::key(ChunkKey { journal: wanted.journal, last, has_tags }))? {
                return Ok(Some(chunk::decode(&value)?));
            }
        }
        Ok(None)
    }
}

fn missing_name(journal: JournalId) -> StoreError {
    StoreError::corrupt(format!("the name of journal {journal} is missing"))
}

pub(super) fn missing(journal: JournalId, number: SequenceNumber) -> StoreError {
    StoreError::corrupt(format!("event {number} of journal {journal} is missing"))
}
