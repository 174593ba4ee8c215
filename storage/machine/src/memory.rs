//! An in-memory state store over ordered maps, for tests, test doubles and models.

use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::{Bytes, BytesMut};

use crate::batch::Batch;
use crate::change::{Change, Head, ShardState, SnapshotRecord, StoredWrite};
use crate::codec::DecodeError;
use crate::command::Criteria;
use crate::decide::{Store, apply_batch, decide};
use crate::event::StoredEvent;
use crate::ids::{JournalId, PersistenceId, Position, SaveId, SequenceNumber};
use crate::reply::Reply;
use crate::revision::{AuditEntry, AuditKey, Repair, Skipped};
use crate::source::SourceId;
use crate::view::View;

/// One shard's journals and snapshots in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryStore {
    shard: ShardState,
    heads: BTreeMap<PersistenceId, Head>,
    names: BTreeMap<JournalId, PersistenceId>,
    writes: BTreeMap<(JournalId, SequenceNumber), StoredWrite>,
    /// Maps the first position of each atomic write to its key in `writes`.
    positions: BTreeMap<Position, (JournalId, SequenceNumber)>,
    /// Maps each journal's first position to its persistence id.
    beginnings: BTreeMap<Position, PersistenceId>,
    snapshots: BTreeMap<(JournalId, SequenceNumber), SnapshotRecord>,
    chunks: BTreeMap<(JournalId, SaveId, u32), Bytes>,
    repairs: BTreeMap<(JournalId, SequenceNumber), Repair>,
    audit_trail: BTreeMap<AuditKey, AuditEntry>,
    /// The last position of each offset.
    source_offsets: BTreeMap<(SourceId, i64), Position>,
}

/// One journal in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalSummary {
    /// The journal's persistence id.
    pub persistence_id: PersistenceId,
    /// The journal's head.
    pub head: Head,
}

/// A journal's first position in its shard. It is retained when the journal's events are deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Beginning {
    /// The journal's persistence id.
    pub persistence_id: PersistenceId,
    /// The position of the journal's first event.
    pub position: Position,
}

impl MemoryStore {
    /// Creates an empty shard.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies a batch and returns the replies to its commands.
    pub fn apply(&mut self, batch: &Batch) -> Vec<Reply> {
        let mut replies = Vec::with_capacity(batch.commands.len());
        let Ok(()) = apply_batch(self, batch, Some(&mut replies), |store, command, _| decide(store, command, batch.moment));
        replies
    }

    /// A journal's head, or `None` if the journal does not exist.
    #[must_use]
    pub fn journal(&self, persistence_id: &PersistenceId) -> Option<&Head> {
        self.heads.get(persistence_id)
    }

    /// A journal's persistence id.
    #[must_use]
    pub fn name(&self, journal: JournalId) -> Option<&PersistenceId> {
        self.names.get(&journal)
    }

    /// A journal's highest sequence number, or 0 if the journal does not exist.
    #[must_use]
    pub fn highest(&self, persistence_id: &PersistenceId) -> SequenceNumber {
        self.journal(persistence_id).map_or(SequenceNumber(0), |head| head.highest)
    }

    /// Returns up to `max` non-deleted events in `from..=to`.
    ///
    /// # Errors
    /// [`DecodeError`] if a stored body is malformed.
    pub fn replay(
        &self,
        persistence_id: &PersistenceId,
        from: SequenceNumber,
        to: SequenceNumber,
        max: usize,
    ) -> Result<Vec<StoredEvent>, DecodeError> {
        let deleted_to = self.journal(persistence_id).map_or(SequenceNumber(0), |head| head.deleted_to);
        self.scan(persistence_id, from.max(SequenceNumber(deleted_to.0 + 1)), to, max, Skipped::Omitted)
    }

    /// Like [`MemoryStore::replay`], but includes logically deleted events, marked as deleted.
    ///
    /// # Errors
    /// [`DecodeError`] if a stored body is malformed.
    pub fn replay_with_deleted(
        &self,
        persistence_id: &PersistenceId,
        from: SequenceNumber,
        to: SequenceNumber,
        max: usize,
    ) -> Result<Vec<StoredEvent>, DecodeError> {
        self.scan(persistence_id, from, to, max, Skipped::Omitted)
    }

    /// Like [`MemoryStore::replay_with_deleted`], but can include skipped events.
    ///
    /// # Errors
    /// [`DecodeError`] if a stored body is malformed.
    pub fn scan(
        &self,
        persistence_id: &PersistenceId,
        from: SequenceNumber,
        to: SequenceNumber,
        max: usize,
        skipped: Skipped,
    ) -> Result<Vec<StoredEvent>, DecodeError> {
        let mut events = Vec::new();
        let Some(head) = self.journal(persistence_id).filter(|_| max > 0 && from <= to) else {
            return Ok(events);
        };
        let start = self.write_at_or_before(head.journal, from);
        for (_, write) in self.writes.range((head.journal, start)..=(head.journal, to)) {
            for event in write.events_from(from.max(SequenceNumber(head.removed_to.0 + 1)), head.deleted_to) {
                let event = event?;
                if event.event.sequence_number > to || events.len() == max {
                    return Ok(events);
                }
                events.extend(self.repaired(head.journal, event, skipped));
            }
        }
        Ok(events)
    }

    /// An event as a read returns it, or `None` if the read omits it.
    fn repaired(&self, journal: JournalId, mut stored: StoredEvent, skipped: Skipped) -> Option<StoredEvent> {
        let repair = self.repairs.get(&(journal, stored.event.sequence_number));
        skipped.overlay(repair.map(std::slice::from_ref).unwrap_or_default(), &mut stored).then_some(stored)
    }

    /// The first atomic write of a journal that ends at or after `number`, as it was stored, and its repairs.
    #[must_use]
    pub fn write_with_repairs(&self, journal: JournalId, number: SequenceNumber) -> Option<(&StoredWrite, Vec<Repair>)> {
        let later = self.writes.range((journal, self.write_at_or_before(journal, number))..=(journal, SequenceNumber::MAX));
        let write = later.map(|(_, write)| write).find(|write| write.last >= number)?;
        Some((
            write,
            self.repairs.range((journal, write.first)..=(journal, write.last)).map(|(_, repair)| repair.clone()).collect(),
        ))
    }

    /// The position of the source's last mapped offset up to `offset`, or 0 if there is none.
    #[must_use]
    pub fn position_of_offset(&self, id: SourceId, offset: i64) -> Position {
        self.source_offsets.range((id, i64::MIN)..=(id, offset)).next_back().map_or(Position(0), |(_, position)| *position)
    }

    /// The audit trail, oldest first.
    pub fn audit_trail(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> {
        self.audit_trail.values()
    }

    /// The first sequence number of the atomic write that may contain `from`.
    fn write_at_or_before(&self, journal: JournalId, from: SequenceNumber) -> SequenceNumber {
        let before = self.writes.range((journal, SequenceNumber(0))..=(journal, from)).next_back();
        before.map_or(from, |((_, first), _)| *first)
    }

    /// Returns up to `max` events of the shard, starting at position `from`. Logically deleted events are marked, and permanently
    /// deleted events are omitted.
    ///
    /// # Errors
    /// [`DecodeError`] if a stored body is malformed.
    pub fn events_from_position(&self, from: Position, max: usize) -> Result<Vec<(PersistenceId, StoredEvent)>, DecodeError> {
        self.scan_positions(from, max, Skipped::Omitted)
    }

    /// Like [`MemoryStore::events_from_position`], but can include skipped events.
    ///
    /// # Errors
    /// [`DecodeError`] if a stored body is malformed.
    pub fn scan_positions(
        &self,
        from: Position,
        max: usize,
        skipped: Skipped,
    ) -> Result<Vec<(PersistenceId, StoredEvent)>, DecodeError> {
        let mut events = Vec::new();
        let before = self.positions.range(..=from).next_back();
        let start = before.map_or(from, |(position, _)| *position);
        for key in self.positions.range(start..).map(|(_, key)| key) {
            let persistence_id = self.names.get(&key.0).expect("a journal's head is created before its first write");
            let head = self.heads.get(persistence_id).expect("every journal has a head");
            let write = self.writes.get(key).expect("every position points to a stored write");
            for event in write.events_from(SequenceNumber(head.removed_to.0 + 1), head.deleted_to) {
                let event = event?;
                if events.len() == max {
                    return Ok(events);
                }
                if event.position >= from {
                    events.extend(self.repaired(head.journal, event, skipped).map(|event| (persistence_id.clone(), event)));
                }
            }
        }
        Ok(events)
    }

    /// Returns up to `max` journals whose first position is at least `from`, in position order.
    #[must_use]
    pub fn beginnings(&self, from: Position, max: usize) -> Vec<Beginning> {
        let beginnings = self.beginnings.range(from..).take(max);
        beginnings.map(|(position, name)| Beginning { persistence_id: name.clone(), position: *position }).collect()
    }

    /// Returns up to `max` journals whose persistence id starts with `prefix` and sorts after `after`, in bytewise order.
    #[must_use]
    pub fn journals(&self, prefix: &str, after: Option<&PersistenceId>, max: usize) -> Vec<JournalSummary> {
        self.heads
            .iter()
            .filter(|(name, _)| name.as_str().starts_with(prefix) && after.is_none_or(|after| *name > after))
            .take(max)
            .map(|(name, head)| JournalSummary { persistence_id: name.clone(), head: head.clone() })
            .collect()
    }

    /// The matching snapshot with the highest sequence number.
    #[must_use]
    pub fn latest_snapshot(&self, persistence_id: &PersistenceId, criteria: &Criteria) -> Option<&SnapshotRecord> {
        self.snapshots_of(persistence_id).rev().find(|snapshot| criteria.matches(snapshot.sequence_number, snapshot.timestamp))
    }

    /// All snapshots of a journal, in ascending order.
    pub fn snapshots_of(&self, persistence_id: &PersistenceId) -> impl DoubleEndedIterator<Item = &SnapshotRecord> {
        let journal = self.journal(persistence_id).map(|head| head.journal);
        journal.into_iter().flat_map(|journal| {
            let range = (journal, SequenceNumber(0))..=(journal, SequenceNumber::MAX);
            self.snapshots.range(range).map(|(_, snapshot)| snapshot)
        })
    }

    /// A snapshot's bytes, or `None` if its chunks no longer exist.
    #[must_use]
    pub fn snapshot_bytes(&self, snapshot: &SnapshotRecord) -> Option<Bytes> {
        let chunk = |index| self.chunks.get(&(snapshot.journal, snapshot.save_id, index));
        if snapshot.chunks == 1 {
            return chunk(0).cloned();
        }
        let mut bytes = BytesMut::new();
        for index in 0..snapshot.chunks {
            bytes.extend_from_slice(chunk(index)?);
        }
        Some(bytes.freeze())
    }

    /// The number of stored snapshot chunks, including those of uploads in progress.
    #[must_use]
    pub fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    fn put_head(&mut self, persistence_id: &PersistenceId, head: Head) {
        let removed_to = head.removed_to;
        let journal = head.journal;
        match self.heads.get_mut(persistence_id) {
            Some(known) => {
                let is_removing = removed_to > known.removed_to;
                *known = head;
                if is_removing {
                    self.reclaim(journal, removed_to);
                }
            }
            None => {
                self.names.insert(journal, persistence_id.clone());
                self.heads.insert(persistence_id.clone(), head);
            }
        }
    }

    /// Drops the atomic writes whose events are all permanently deleted.
    fn reclaim(&mut self, journal: JournalId, removed_to: SequenceNumber) {
        let range = (journal, SequenceNumber(0))..=(journal, removed_to);
        let removed: Vec<(SequenceNumber, Position)> = self
            .writes
            .range(range)
            .filter(|(_, write)| write.last <= removed_to)
            .map(|(_, write)| (write.first, write.position))
            .collect();
        for (first, position) in removed {
            self.writes.remove(&(journal, first));
            self.positions.remove(&position);
        }
        self.repairs.extract_if((journal, SequenceNumber(0))..=(journal, removed_to), |_, _| true).for_each(drop);
    }
}

impl View for MemoryStore {
    type Error = Infallible;

    fn shard(&self) -> &ShardState {
        &self.shard
    }

    fn head(&self, persistence_id: &PersistenceId) -> Result<Option<Head>, Infallible> {
        Ok(self.heads.get(persistence_id).cloned())
    }

    fn stored_write(&self, journal: JournalId, first: SequenceNumber) -> Result<Option<StoredWrite>, Infallible> {
        Ok(self.writes.get(&(journal, first)).cloned())
    }

    fn repaired_digest(
        &self,
        journal: JournalId,
        first: SequenceNumber,
        last: SequenceNumber,
    ) -> Result<Option<u128>, Infallible> {
        Ok(self.repairs.range((journal, first)..=(journal, last)).next().map(|(_, repair)| repair.write_digest))
    }

    fn snapshot(&self, journal: JournalId, sequence_number: SequenceNumber) -> Result<Option<SnapshotRecord>, Infallible> {
        Ok(self.snapshots.get(&(journal, sequence_number)).cloned())
    }

    fn has_chunks(&self, journal: JournalId, save_id: SaveId) -> Result<bool, Infallible> {
        Ok(self.chunks.contains_key(&(journal, save_id, 0)))
    }

    fn snapshots(&self, journal: JournalId, from: SequenceNumber, to: SequenceNumber) -> Result<Vec<SnapshotRecord>, Infallible> {
        if from > to {
            return Ok(Vec::new());
        }
        Ok(self.snapshots.range((journal, from)..=(journal, to)).map(|(_, snapshot)| snapshot.clone()).collect())
    }
}

impl Store for MemoryStore {
    fn change(&mut self, change: Change) -> Result<(), Infallible> {
        self.shard.apply(&change);
        match change {
            Change::Head { persistence_id, head } => self.put_head(&persistence_id, head),
            Change::Append(write) => {
                if write.begins_journal() {
                    let persistence_id =
                        self.names.get(&write.journal).expect("a journal's head is created before its first write");
                    self.beginnings.insert(write.position, persistence_id.clone());
                }
                self.positions.insert(write.position, (write.journal, write.first));
                self.writes.insert((write.journal, write.first), write);
            }
            Change::PutSnapshot(record) => {
                self.snapshots.insert((record.journal, record.sequence_number), record);
            }
            Change::DropSnapshot { journal, sequence_number } => {
                self.snapshots.remove(&(journal, sequence_number));
            }
            Change::PutChunk { journal, save_id, index, bytes } => {
                self.chunks.insert((journal, save_id, index), bytes);
            }
            Change::DropChunks { journal, save_id, chunks } => {
                for index in 0..chunks {
                    self.chunks.remove(&(journal, save_id, index));
                }
            }
            Change::PutRepair { journal, repair } => _ = self.repairs.insert((journal, repair.sequence_number), repair),
            Change::PutAuditEntry(entry) => _ = self.audit_trail.insert(entry.key(), entry),
            Change::MapOffset { id, offset, position } => _ = self.source_offsets.insert((id, offset), position),
            Change::PutUpload { .. }
            | Change::DropUpload { .. }
            | Change::PutSource { .. }
            | Change::RaiseVersion(_)
            | Change::PutRecord { .. } => {}
        }
        Ok(())
    }

    fn seal(&mut self, chain: u128) -> Result<(), Infallible> {
        self.shard.chain = chain;
        Ok(())
    }
}
