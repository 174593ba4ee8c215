//! Encodes a frozen memtable as the sorted run that one flush ingests.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use cairn_machine::{JournalId, PersistenceId, Position, StoredWrite};

use crate::engine::{Keyspace, KeyspaceView, RunRow, Scan};
use crate::keys::position::WriteRef;
use crate::keys::tag::Tagged;
use crate::keys::{
    self, RowBuffer, audit, beginning, chunk, head, meta, name, position, removal, revision, snapshot, snapshot_chunk,
    source_offset, tag,
};
use crate::memtable::{JournalPart, Memtable, Removal};
use crate::store::blocks;
use crate::store::error::StoreError;
use crate::store::gc::scheduler::rows_for_large_values;
use crate::store::state::Frozen;

/// For a save with up to this many chunks, tombstones are written without checking which chunks exist.
const BLIND_REMOVALS_MAX: u32 = 64;
/// Key limit of one scan over a save's chunks.
const CHUNK_KEYS: usize = 4096;

/// Prefetch distance, in saved heads.
const PREFETCH_DISTANCE: usize = 8;

/// The rows of one flush, in key order.
pub(crate) struct Run<'a> {
    frozen: &'a Frozen,
    /// The offsets of the saved heads, by persistence id.
    heads: Vec<usize>,
    by_journal: Vec<JournalPart>,
    /// The writes that were not deleted before this flush, by journal and sequence number.
    writes: Vec<&'a StoredWrite>,
    snapshot_chunks: BTreeMap<Bytes, Option<Bytes>>,
}

impl<'a> Run<'a> {
    /// Sorts the memtable's contents. Blocks, because it may look up deleted snapshot chunks in the engine.
    pub(crate) fn new(frozen: &'a Frozen, keyspace: &dyn KeyspaceView) -> Result<Self, StoreError> {
        let memtable = &frozen.memtable;
        let heads = heads_by_name(memtable);
        let mut by_journal = memtable.parts.clone();
        by_journal.sort_unstable_by_key(|part| part.writes.journal);
        let writes = live_writes(memtable, &by_journal);
        Ok(Self { frozen, heads, by_journal, writes, snapshot_chunks: snapshot_chunks(memtable, keyspace)? })
    }

    /// Journals with deletions that may cover previously flushed events.
    pub(crate) fn removals(&self) -> Vec<(JournalId, Removal)> {
        let find = |journal| self.by_journal.binary_search_by_key(&journal, |part| part.writes.journal);
        let is_new = |journal| find(journal).is_ok_and(|index| self.by_journal[index].is_new);
        let removals = self.frozen.memtable.removals.iter().filter(|(journal, _)| !is_new(**journal));
        removals.map(|(journal, removal)| (*journal, *removal)).collect()
    }

    /// The number of rows that this run deletes, with large values weighted as several rows. Blocks. Call it before the
    /// ingestion.
    pub(crate) fn rows_removed(&self, keyspace: &dyn Keyspace) -> u64 {
        let chunks = self.snapshot_chunks.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key);
        let snapshots = self.frozen.memtable.snapshots.values().filter(|value| value.is_none()).count();
        (chunks.clone().count() + snapshots) as u64 + rows_for_large_values(keyspace, chunks)
    }

    pub(crate) fn rows(&self, time_rows: Vec<RunRow>) -> impl Iterator<Item = RunRow> + '_ {
        let memtable = &self.frozen.memtable;
        let metas = std::iter::once((meta::key(), Some(meta::encode(&self.frozen.meta))));
        let (saved, mut buffer) = (&memtable.saved_heads, RowBuffer::default());
        let mut ahead = self.heads.iter().skip(PREFETCH_DISTANCE);
        let heads = self.heads.iter().map(move |offset| {
            ahead.next().into_iter().for_each(|offset| saved.prefetch(*offset));
            let (persistence_id, encoded) = saved.get(*offset);
            let (key, value) = head::row(&mut buffer, persistence_id, encoded);
            (key, Some(value))
        });
        let names = self.by_journal.iter().filter(|part| part.is_new).map(|part| {
            let persistence_id = PersistenceId::new(saved.get(part.saved_at).0).expect("it was valid when it was saved");
            (name::key(part.writes.journal), Some(name::encode(&persistence_id)))
        });
        let chunks = chunk_rows(&self.writes);
        let positions = memtable.arena.at_positions_from(Position(0)).chunks(position::WRITES_MAX).map(|writes| {
            let (key, value) = position::encode(&Vec::from_iter(writes.iter().map(WriteRef::from)));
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
        let repairs = memtable.repairs.iter().map(|((journal, _), found)| revision::row(*journal, found));
        let repairs_and_audit =
            repairs.chain(memtable.audit_trail.values().map(audit::row)).map(|(key, value)| (key, Some(value)));
        let source_offsets = memtable.source_offsets.iter().flat_map(|(source, runs)| {
            runs.chunks(source_offset::RUNS_MAX)
                .map(|runs| source_offset::row(*source, runs))
                .map(|(key, value)| (key, Some(value)))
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
            .chain(time_rows)
            .chain(repairs_and_audit)
            .chain(source_offsets)
    }

    /// The rows of the blocks, which follow all others.
    pub(crate) fn block_rows(
        &self,
        unbuilt: Option<&Range<Position>>,
    ) -> Result<impl Iterator<Item = RunRow> + use<'a>, StoreError> {
        let memtable = &self.frozen.memtable;
        let writes = memtable.arena.at_positions_from(Position(0));
        // The saved head of each write that is not deleted.
        let mut heads = vec![None; writes.len()];
        for part in &memtable.parts {
            let removal = memtable.removals.get(&part.writes.journal);
            let is_live = |index: &usize| removal.is_none_or(|removal| writes[*index].last > removal.to);
            memtable.arena.indexes_backward(part.writes).take_while(is_live).for_each(|index| heads[index] = Some(part.saved_at));
        }
        let named = heads.into_iter().zip(writes).filter_map(|(head, write)| Some((memtable.saved_heads.get(head?).0, write)));
        blocks::rows(self.frozen.positions(), named, unbuilt, *memtable.tags.hasher())
    }
}

fn heads_by_name(memtable: &Memtable) -> Vec<usize> {
    let id = |offset| memtable.saved_heads.get(offset).0;
    // The first bytes of an id nearly always decide, without a CPU cache miss.
    let with_prefix = |part: &JournalPart| {
        let (id, mut prefix) = (id(part.saved_at), [[0; 8]; 4]);
        let length = id.len().min(size_of_val(&prefix));
        prefix.as_flattened_mut()[..length].copy_from_slice(&id[..length]);
        (prefix.map(u64::from_be_bytes), part.saved_at)
    };
    let mut heads: Vec<_> = memtable.parts.iter().map(with_prefix).collect();
    heads.sort_unstable_by(|one, other| one.0.cmp(&other.0).then_with(|| id(one.1).cmp(id(other.1))));
    heads.into_iter().map(|(_, offset)| offset).collect()
}

fn live_writes<'a>(memtable: &'a Memtable, parts: &[JournalPart]) -> Vec<&'a StoredWrite> {
    let mut writes = Vec::with_capacity(memtable.arena.at_positions_from(Position(0)).len());
    for part in parts.iter().rev() {
        let removal = memtable.removals.get(&part.writes.journal);
        writes.extend(
            memtable.arena.backward(part.writes).take_while(|write| removal.is_none_or(|removal| write.last > removal.to)),
        );
    }
    writes.reverse();
    writes
}

/// Encodes writes as chunk rows. They must be sorted by journal and sequence number.
pub(crate) fn chunk_rows<W: Borrow<StoredWrite>>(writes: &[W]) -> impl Iterator<Item = RunRow> + '_ {
    let (mut prefetched, mut buffer) = (chunk::prefetched(writes), RowBuffer::default());
    chunk::split(writes).map(move |writes| {
        prefetched.nth(writes.len() - 1);
        let (key, value) = chunk::row(&mut buffer, writes);
        (key, Some(value))
    })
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
