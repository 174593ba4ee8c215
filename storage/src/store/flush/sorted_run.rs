//! Encodes a frozen memtable as the sorted run that one flush ingests.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_machine::{JournalId, PersistenceId, Position, StoredWrite, prefetch};

use crate::engine::{Keyspace, KeyspaceView, RunRow, Scan};
use crate::keys::chunk::ChunkKey;
use crate::keys::tag::Tagged;
use crate::keys::{self, beginning, chunk, head, meta, name, position, removal, snapshot, snapshot_chunk, tag};
use crate::memtable::{JournalPart, Memtable, Removal};
use crate::store::error::StoreError;
use crate::store::gc::scheduler::rows_for_large_values;
use crate::store::state::Frozen;

/// For a save with up to this many chunks, tombstones are written without checking which chunks exist.
const BLIND_REMOVALS_MAX: u32 = 64;
/// Key limit of one scan over a save's chunks.
const CHUNK_KEYS: usize = 4096;

/// Journal parts per CPU prefetch batch.
const PREFETCH_BATCH: usize = 16;

/// A journal's persistence id and its part of the memtable.
type Named<'a> = (&'a PersistenceId, &'a JournalPart);

/// The rows of one flush, in key order.
pub(crate) struct Run<'a> {
    frozen: &'a Frozen,
    by_name: Vec<Named<'a>>,
    by_journal: Vec<Named<'a>>,
    snapshot_chunks: BTreeMap<Bytes, Option<Bytes>>,
}

impl<'a> Run<'a> {
    /// Sorts the memtable's contents. Blocks, because it may look up deleted snapshot chunks in the engine.
    pub(crate) fn new(frozen: &'a Frozen, keyspace: &dyn KeyspaceView) -> Result<Self, StoreError> {
        let memtable = &frozen.memtable;
        let mut by_name: Vec<_> = memtable.parts.iter().collect();
        let mut by_journal = by_name.clone();
        by_name.sort_unstable_by_key(|(persistence_id, _)| *persistence_id);
        by_journal.sort_by_cached_key(|(_, part)| part.head.journal);
        Ok(Self { frozen, by_name, by_journal, snapshot_chunks: snapshot_chunks(memtable, keyspace)? })
    }

    /// Journals with deletions that may cover previously flushed events.
    pub(crate) fn removals(&self) -> Vec<(JournalId, Removal)> {
        let memtable = &self.frozen.memtable;
        let is_new = |journal: &JournalId| memtable.part(*journal).is_some_and(|part| part.is_new);
        let removals = memtable.removals.iter().filter(|(journal, _)| !is_new(journal));
        removals.map(|(journal, removal)| (*journal, *removal)).collect()
    }

    /// The number of rows that this run deletes, with large values weighted as several rows. Blocks. Call it before the
    /// ingestion.
    pub(crate) fn rows_removed(&self, keyspace: &dyn Keyspace) -> u64 {
        let chunks = self.snapshot_chunks.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key);
        let snapshots = self.frozen.memtable.snapshots.values().filter(|value| value.is_none()).count();
        (chunks.clone().count() + snapshots) as u64 + rows_for_large_values(keyspace, chunks)
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = RunRow> + '_ {
        let memtable = &self.frozen.memtable;
        let metas = std::iter::once((meta::key(), Some(meta::encode(&self.frozen.meta))));
        let heads = fetched(&self.by_name, |_| {})
            .map(|(persistence_id, part)| (head::key(persistence_id), Some(head::encode(&part.head))));
        let names = self.by_journal.iter().filter(|(_, part)| part.is_new);
        let names = names.map(|(persistence_id, part)| (name::key(part.head.journal), Some(name::encode(persistence_id))));
        let chunks = fetched(&self.by_journal, prefetch_first_writes)
            .flat_map(|(_, part)| chunk_rows(part.head.journal, live(memtable, part)));
        let positions = memtable.refs.chunks(position::WRITES_MAX).map(|writes| {
            let (key, value) = position::encode(writes);
            (key, Some(value))
        });
        let snapshots = memtable.snapshots.iter().map(|((journal, number), record)| {
            let value = record.as_ref().map(snapshot::encode);
            (snapshot::key(*journal, *number), value)
        });
        let snapshot_chunks = self.snapshot_chunks.iter().map(|(key, value)| (key.clone(), value.clone()));
        let removals = self.removals().into_iter();
        let removals = removals.map(|(journal, Removal { to, .. })| (removal::key(journal), Some(removal::encode(to))));
        let beginnings = memtable.beginnings_from(Position(0)).iter().map(|found| {
            let (key, value) = beginning::encode(found);
            (key, Some(value))
        });
        metas
            .chain(heads)
            .chain(names)
            .chain(chunks)
            .chain(positions)
            .chain(tag_rows(memtable))
            .chain(snapshots)
            .chain(snapshot_chunks)
            .chain(removals)
            .chain(beginnings)
    }
}

/// Iterates over sorted parts, which are scattered in memory. Prefetches them in batches, and calls `more` to prefetch further
/// data.
fn fetched<'a, 'b>(parts: &'b [Named<'a>], more: fn(&[Named<'_>])) -> impl Iterator<Item = &'b Named<'a>> {
    parts.chunks(PREFETCH_BATCH).flat_map(move |some| {
        for (persistence_id, part) in some {
            prefetch(*persistence_id);
            prefetch(*part);
        }
        more(some);
        some
    })
}

/// With many journals, most have only one write.
fn prefetch_first_writes(parts: &[Named<'_>]) {
    let writes = parts.iter().filter_map(|(_, part)| part.writes.first());
    writes.clone().for_each(prefetch);
    writes.for_each(|write| prefetch(&*write.body));
}

/// Encodes one journal's writes as chunk rows.
pub(crate) fn chunk_rows(journal: JournalId, writes: &[StoredWrite]) -> impl Iterator<Item = RunRow> + '_ {
    chunk::split(writes).map(move |writes| {
        let last = writes.last().expect("a chunk holds a write").last;
        let has_tags = writes.iter().any(StoredWrite::has_tags);
        (chunk::key(ChunkKey { journal, last, has_tags }), Some(chunk::encode(writes)))
    })
}

/// The writes that were not deleted before this flush.
fn live<'a>(memtable: &Memtable, part: &'a JournalPart) -> &'a [StoredWrite] {
    match memtable.removals.get(&part.head.journal) {
        Some(removal) => &part.writes[part.writes.partition_point(|write| write.last <= removal.to)..],
        None => &part.writes,
    }
}

/// Tag index rows for the events that were not deleted before this flush.
fn tag_rows(memtable: &Memtable) -> impl Iterator<Item = RunRow> + '_ {
    let mut tags: Vec<_> = memtable.tags.iter().collect();
    tags.sort_unstable_by_key(|(name, _)| *name);
    let is_live = |event: &Tagged| memtable.removals.get(&event.journal).is_none_or(|removal| event.sequence_number > removal.to);
    let rows = tags.into_iter().flat_map(move |(name, events)| tag::rows(name, events.iter().copied().filter(is_live)));
    rows.map(|(key, value)| (key, Some(value)))
}

fn snapshot_chunks(memtable: &Memtable, keyspace: &dyn KeyspaceView) -> Result<BTreeMap<Bytes, Option<Bytes>>, StoreError> {
    let mut rows = BTreeMap::new();
    for ((journal, save_id), chunks) in &memtable.dropped_saves {
        if *chunks <= BLIND_REMOVALS_MAX {
            rows.extend((0..*chunks).map(|index| (snapshot_chunk::key(*journal, *save_id, index), None)));
            continue;
        }
        let end = snapshot_chunk::end(*journal, *save_id);
        let mut start = snapshot_chunk::prefix(*journal, *save_id);
        loop {
            let existing = keyspace.scan_keys(Scan::ascending(&start, &end, CHUNK_KEYS, usize::MAX))?;
            let Some(last) = existing.last() else { break };
            start = keys::after(last);
            rows.extend(existing.into_iter().map(|key| (key, None)));
        }
    }
    for ((journal, save_id, index), bytes) in &memtable.snapshot_chunks {
        rows.insert(snapshot_chunk::key(*journal, *save_id, *index), Some(bytes.clone()));
    }
    Ok(rows)
}
