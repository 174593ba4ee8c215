//! Memtable: the changes applied since the last flush.
//!
//! Write bodies and snapshot chunks are zero-copy slices of their log entries. Heads stay in the [head table](crate::heads), and a
//! memtable only lists those that changed. Apply modifies the active memtable. A frozen one first receives its heads, and is then
//! immutable until it is flushed and recycled.
//!
//! Invariants
//! - A journal has a part here if and only if its head changed, which every write does.
//! - A journal's writes are in order, and each one's `previous` is the `last` of the one before.
//! - The positions of the writes are dense.
//! - Hash maps are sorted before their content is written or returned.

mod arena;
mod saved_heads;

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_machine::{
    AuditEntry, AuditKey, Batch, Beginning, Command, DecodeError, Head, JournalId, PersistenceId, Position, Repair, SaveId,
    SequenceNumber, SnapshotRecord, SourceId, StoredWrite, TaggedEvent,
};
use indexmap::IndexMap;

use crate::heads::{HeadTable, PartId, Slot, SlotId};
use crate::keys::source_offset::{self, Run};
use crate::keys::tag::Tagged;
use crate::seeded::Seeded;
pub(crate) use arena::{Arena, Chain};
use saved_heads::SavedHeads;

/// Estimated memory per tag of an event, in a vector that may be half empty.
const TAGGED_BYTES: usize = 2 * size_of::<Tagged>();
/// Estimated memory per small row.
const ROW_BYTES: usize = 128;

/// One journal's changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalPart {
    pub(crate) slot: SlotId,
    /// The journal's part before this one, whose memtable may be flushed already.
    pub(crate) earlier: PartId,
    pub(crate) writes: Chain,
    /// Whether the journal was created in this memtable.
    pub(crate) is_new: bool,
    /// The offset of its record in [`Memtable::saved_heads`], once it is saved.
    pub(crate) saved_at: usize,
}

/// A range of permanently deleted sequence numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removal {
    /// The start, exclusive. An earlier removal covers the numbers up to it.
    pub(crate) after: SequenceNumber,
    /// The end, inclusive.
    pub(crate) to: SequenceNumber,
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Memtable {
    /// Counts the memtables of a generation, from 1.
    pub(crate) number: u64,
    /// The dirty list: the journals whose heads changed, in the order of their first change.
    pub(crate) parts: Vec<JournalPart>,
    pub(crate) arena: Arena,
    pub(crate) saved_heads: SavedHeads,
    /// The estimated size of all saved heads.
    heads_bytes: usize,
    /// The heads of this many parts are saved, and those of any later parts that have changed again.
    parts_saved: usize,
    /// By position.
    beginnings: Vec<Beginning>,
    /// The events of each tag, by position. The flush encodes their rows, off the Raft thread.
    pub(crate) tags: IndexMap<Box<str>, Vec<Tagged>, Seeded>,
    /// `None` is a deleted snapshot.
    pub(crate) snapshots: BTreeMap<(JournalId, SequenceNumber), Option<SnapshotRecord>>,
    pub(crate) snapshot_chunks: BTreeMap<(JournalId, SaveId, u32), Bytes>,
    /// Saves whose earlier chunks are deleted, with the chunk count. Any chunks in `snapshot_chunks` were written later.
    pub(crate) dropped_saves: BTreeMap<(JournalId, SaveId), u32>,
    pub(crate) repairs: BTreeMap<(JournalId, SequenceNumber), Repair>,
    pub(crate) audit_trail: BTreeMap<AuditKey, AuditEntry>,
    /// By position.
    pub(crate) source_offsets: BTreeMap<SourceId, Vec<Run>>,
    /// Permanent deletions, by journal.
    pub(crate) removals: BTreeMap<JournalId, Removal>,
    /// The total sequence numbers that these removals cover.
    pub(crate) numbers_removed: u64,
    /// The size that triggers a flush: estimated memory, plus rejected commands.
    pub(crate) bytes: usize,
}

impl Memtable {
    pub(crate) fn new(seed: Seeded) -> Self {
        Self {
            number: 1,
            parts: Vec::new(),
            arena: Arena::default(),
            saved_heads: SavedHeads::default(),
            heads_bytes: 0,
            parts_saved: 0,
            beginnings: Vec::new(),
            tags: IndexMap::with_hasher(seed),
            snapshots: BTreeMap::new(),
            snapshot_chunks: BTreeMap::new(),
            dropped_saves: BTreeMap::new(),
            repairs: BTreeMap::new(),
            audit_trail: BTreeMap::new(),
            source_offsets: BTreeMap::new(),
            removals: BTreeMap::new(),
            numbers_removed: 0,
            bytes: 0,
        }
    }

    /// Ends this memtable's changes, and returns the next one, which is `spare` if there is one. That has capacity for this one's
    /// content, because growing an array moves it, which would stall apply.
    pub(crate) fn freeze(&mut self, spare: Option<Self>) -> Self {
        self.saved_heads.0.reserve(self.heads_bytes);
        let mut next = spare.unwrap_or_else(|| Self::new(*self.tags.hasher()));
        next.number = self.number + 1;
        next.parts.reserve(self.parts.len());
        next.arena.reserve_like(&self.arena);
        next
    }

    /// An empty memtable with this one's arrays, whose pages are already mapped. Frees the log entries, which takes a while.
    pub(crate) fn recycled(self) -> Self {
        let (parts, saved_heads) = (recycled(self.parts), SavedHeads(recycled(self.saved_heads.0)));
        Self { parts, arena: self.arena.recycled(), saved_heads, ..Self::new(*self.tags.hasher()) }
    }

    /// Accounts for all commands of an entry, including rejected ones. One slice pins the whole entry, and the WAL keeps every
    /// entry until the flush.
    pub(crate) fn count(&mut self, batch: &Batch) {
        self.bytes += batch.commands.iter().map(Command::encoded_len).sum::<usize>();
    }

    /// Records that a journal's removal watermark advanced from `after` to `to`, if it did.
    pub(crate) fn remove(&mut self, journal: JournalId, after: SequenceNumber, to: SequenceNumber) {
        if to > after {
            self.removals.entry(journal).or_insert(Removal { after, to }).to = to;
            self.numbers_removed = self.numbers_removed.saturating_add(to.0 - after.0);
            self.bytes += ROW_BYTES;
        }
    }

    /// Lists a journal whose head in `slot` is about to change to `head` for the first time here. `is_new` is whether that creates
    /// the journal.
    pub(crate) fn add_part(&mut self, id: SlotId, slot: &Slot, head: &Head, is_new: bool) -> PartId {
        let head_bytes = SavedHeads::bytes_of(&slot.persistence_id, head);
        self.heads_bytes += head_bytes;
        self.bytes += size_of::<JournalPart>() + head_bytes;
        let index = u32::try_from(self.parts.len()).expect("each part has a slot");
        self.parts.push(JournalPart { slot: id, earlier: slot.part, writes: Chain::new(head.journal), is_new, saved_at: 0 });
        PartId { memtable: self.number, index }
    }

    /// Whether the head of a part here, which has not changed since, is saved.
    pub(crate) fn has_saved(&self, part: PartId) -> bool {
        (part.index as usize) < self.parts_saved
    }

    /// Whether all heads are saved, so that the memtable can be flushed.
    pub(crate) fn has_saved_all(&self) -> bool {
        self.parts_saved == self.parts.len()
    }

    /// Saves a head whose last change is in this frozen memtable.
    pub(crate) fn save_head(&mut self, slot: &Slot) {
        self.parts[slot.part.index as usize].saved_at = self.saved_heads.push(&slot.persistence_id, &slot.head);
    }

    /// Saves the heads of the next `count` parts of this frozen memtable. Those that have changed again were saved before.
    pub(crate) fn save_heads(&mut self, heads: &HeadTable, count: usize) {
        let next = self.parts_saved..self.parts.len().min(self.parts_saved + count);
        self.parts[next.clone()].iter().for_each(|part| heads.prefetch_slot(part.slot));
        self.parts_saved = next.end;
        for index in next {
            let slot = &heads[self.parts[index].slot];
            if slot.part.memtable == self.number {
                self.save_head(slot);
            }
        }
    }

    /// Appends a write to the part at `index`, which belongs to `persistence_id`.
    ///
    /// # Errors
    /// If the body is malformed.
    pub(crate) fn append(&mut self, index: u32, persistence_id: &PersistenceId, write: StoredWrite) -> Result<(), DecodeError> {
        self.bytes += arena::WRITE_BYTES;
        write.visit_tags(|name, TaggedEvent { sequence_number, position }| {
            self.put_tag(name, Tagged { position, journal: write.journal, sequence_number });
        })?;
        if write.begins_journal() {
            self.bytes += ROW_BYTES;
            self.beginnings.push(Beginning { persistence_id: persistence_id.clone(), position: write.position });
        }
        self.arena.push(&mut self.parts[index as usize].writes, write);
        Ok(())
    }

    fn put_tag(&mut self, name: &str, event: Tagged) {
        self.bytes += TAGGED_BYTES;
        match self.tags.get_mut(name) {
            // No node writes duplicate tags, but a duplicate key in a run would stop every replica.
            Some(events) if events.last() == Some(&event) => {}
            Some(events) => events.push(event),
            None => {
                self.bytes += ROW_BYTES + name.len();
                self.tags.insert(name.into(), vec![event]);
            }
        }
    }

    pub(crate) fn put_snapshot(&mut self, record: SnapshotRecord) {
        let manifests = std::iter::once(&record.payload).chain(&record.metadata).map(|payload| payload.manifest.len());
        self.bytes += 2 * ROW_BYTES + manifests.sum::<usize>();
        self.snapshots.insert((record.journal, record.sequence_number), Some(record));
    }

    pub(crate) fn drop_snapshot(&mut self, journal: JournalId, sequence_number: SequenceNumber) {
        self.bytes += ROW_BYTES;
        self.snapshots.insert((journal, sequence_number), None);
    }

    pub(crate) fn put_chunk(&mut self, journal: JournalId, save_id: SaveId, index: u32, bytes: Bytes) {
        self.bytes += ROW_BYTES;
        self.snapshot_chunks.insert((journal, save_id, index), bytes);
    }

    pub(crate) fn drop_chunks(&mut self, journal: JournalId, save_id: SaveId, chunks: u32) {
        self.bytes += ROW_BYTES;
        let here: Vec<_> =
            self.snapshot_chunks.range((journal, save_id, 0)..=(journal, save_id, u32::MAX)).map(|(key, _)| *key).collect();
        for key in &here {
            self.snapshot_chunks.remove(key);
        }
        let dropped = self.dropped_saves.entry((journal, save_id)).or_default();
        *dropped = chunks.max(*dropped);
    }

    pub(crate) fn put_repair(&mut self, journal: JournalId, repair: Repair) {
        self.bytes += 2 * ROW_BYTES;
        self.repairs.insert((journal, repair.sequence_number), repair);
    }

    pub(crate) fn put_audit_entry(&mut self, entry: AuditEntry) {
        self.bytes += ROW_BYTES;
        self.audit_trail.insert(entry.key(), entry);
    }

    pub(crate) fn map_offset(&mut self, source: SourceId, offset: i64, position: Position) {
        self.bytes += 2 * size_of::<Run>();
        source_offset::push(self.source_offsets.entry(source).or_default(), offset, position);
    }

    /// Whether flushing it makes earlier rows reclaimable.
    pub(crate) fn has_deletions(&self) -> bool {
        !self.removals.is_empty() || !self.dropped_saves.is_empty()
    }

    /// The events with a tag at `from` or later positions.
    pub(crate) fn tagged_from(&self, name: &str, from: Position) -> &[Tagged] {
        let Some(events) = self.tags.get(name) else { return &[] };
        &events[events.partition_point(|event| event.position < from)..]
    }

    /// The journals that start at `from` or later.
    pub(crate) fn beginnings_from(&self, from: Position) -> &[Beginning] {
        &self.beginnings[self.beginnings.partition_point(|beginning| beginning.position < from)..]
    }

    /// The first position here.
    pub(crate) fn first_position(&self) -> Option<Position> {
        self.arena.at_positions_from(Position(0)).first().map(|write| write.position)
    }
}

/// Empties an array, and keeps only the capacity that the same load needs.
fn recycled<T>(mut array: Vec<T>) -> Vec<T> {
    let used = array.len();
    array.clear();
    if array.capacity() > 4 * used { Vec::new() } else { array }
}
