//! A shard's state, and the changes that a decision makes to it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::event::Payload;
use crate::ids::{JournalId, PersistenceId, Position, SaveId, SaveNumber, SequenceNumber, Timestamp, WriterEpoch, WriterId};
use crate::newest::Newest;
use crate::reply::Reply;
use crate::revision::{AuditEntry, Repair};
use crate::source::{SourceId, SourceState};

/// The result of one command: its reply, and the state changes that it causes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The reply to the sender.
    pub reply: Reply,
    /// The changes to apply, in order. Empty for a rejected command and for a retry.
    pub changes: Vec<Change>,
}

/// One change to a shard's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a journal's head, creating the journal if it does not exist.
    Head {
        /// The journal's persistence id.
        persistence_id: PersistenceId,
        /// The new head.
        head: Head,
    },
    /// Appends an atomic write to its journal. Its events take consecutive positions from `position`.
    Append(StoredWrite),
    /// Makes a snapshot visible, replacing any at the same sequence number. A separate change drops the replaced chunks.
    PutSnapshot(SnapshotRecord),
    /// Removes a snapshot record.
    DropSnapshot {
        /// The snapshot's journal.
        journal: JournalId,
        /// The snapshot's sequence number.
        sequence_number: SequenceNumber,
    },
    /// Stores one chunk of a snapshot.
    PutChunk {
        /// The snapshot's journal.
        journal: JournalId,
        /// The save that the chunk belongs to.
        save_id: SaveId,
        /// The chunk's index, from 0.
        index: u32,
        /// The chunk's contents.
        bytes: Bytes,
    },
    /// Removes all chunks of one save: indexes `0..chunks`.
    DropChunks {
        /// The snapshot's journal.
        journal: JournalId,
        /// The save that the chunks belong to.
        save_id: SaveId,
        /// The number of chunks.
        chunks: u32,
    },
    /// Starts an upload, or records that it has another chunk.
    PutUpload {
        /// The save that the upload belongs to.
        save_id: SaveId,
        /// The upload's new state.
        upload: Upload,
    },
    /// Ends an upload, because it was saved or dropped.
    DropUpload {
        /// The save that the upload belongs to.
        save_id: SaveId,
    },
    /// Records that the log has a batch of a newer state machine version, even if all its commands are rejected.
    RaiseVersion(u16),
    /// Sets or deletes a record.
    PutRecord {
        /// The record's key.
        key: PersistenceId,
        /// `None` deletes the record.
        value: Option<Bytes>,
    },
    /// Sets the repair of an event.
    PutRepair {
        /// The event's journal.
        journal: JournalId,
        /// The new repair.
        repair: Repair,
    },
    /// Adds an entry to the audit trail.
    PutAuditEntry(AuditEntry),
    /// Sets the state of a source, or adds the next source.
    PutSource {
        /// The source.
        id: SourceId,
        /// Its new state.
        state: Box<SourceState>,
    },
    /// Maps an offset of a source, which is not below any that was mapped before.
    MapOffset {
        /// The source.
        id: SourceId,
        /// The offset of an atomic write.
        offset: i64,
        /// The position of that write's last event.
        position: Position,
    },
}

/// A journal's metadata: everything that the state machine knows about it without reading its events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The journal's id within its shard.
    pub journal: JournalId,
    /// The highest sequence number ever stored. Never decreases.
    pub highest: SequenceNumber,
    /// Events up to this sequence number are logically deleted and hidden from replay.
    pub deleted_to: SequenceNumber,
    /// Events up to this sequence number are permanently deleted. At most `deleted_to`.
    pub removed_to: SequenceNumber,
    /// The current writer's epoch: the number of claims and takeovers so far.
    pub epoch: WriterEpoch,
    /// The current writer. Empty before the first write or claim.
    pub writer: WriterId,
    /// The most recent former writers, oldest first. At most [`crate::limits::FORMER_WRITERS_MAX`].
    pub former_writers: Newest<FormerWriter>,
    /// The last atomic write stored, so that its retry is recognized even after its events are deleted.
    pub last_write: Option<LastWrite>,
    /// The timestamp of the last event, which is a lower bound for the next one.
    pub timestamp: Timestamp,
    /// The number of snapshots ever saved.
    pub saves: SaveNumber,
    /// The most recent saves, oldest first. At most [`crate::limits::RECENT_SAVES_MAX`].
    pub recent_saves: Newest<RecentSave>,
    /// The number of snapshots currently stored.
    pub snapshots: u32,
    /// The number of repairs and undeletes so far.
    pub revisions: u32,
    /// No event above this sequence number has a repair, so reading those needs no lookup.
    pub repaired_to: SequenceNumber,
    /// The highest sequence number at the time of the last guarded undelete, or 0 if there was none.
    pub undeleted_at: SequenceNumber,
}

impl Head {
    /// The revision count that a deletion must carry, to show that it was made after the last undelete.
    #[must_use]
    pub fn revisions_to_delete(&self) -> Option<u32> {
        (self.undeleted_at.0 > 0).then_some(self.revisions)
    }

    /// The last number that is already deleted in this way.
    #[must_use]
    pub fn watermark(&self, permanent: bool) -> SequenceNumber {
        if permanent { self.removed_to } else { self.deleted_to }
    }

    /// Raises the watermarks to `to`, which must not exceed the highest number.
    pub(crate) fn delete_to(&mut self, to: SequenceNumber, permanent: bool) {
        self.deleted_to = self.deleted_to.max(to);
        if permanent {
            self.removed_to = self.removed_to.max(to);
        }
    }
}

/// A writer that has been superseded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerWriter {
    /// The writer's id.
    pub writer: WriterId,
    /// The epoch that the writer held.
    pub epoch: WriterEpoch,
}

/// Deduplication record for a journal's last atomic write: its original reply, and a digest of the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastWrite {
    /// The first sequence number.
    pub first: SequenceNumber,
    /// The last sequence number.
    pub last: SequenceNumber,
    /// The journal's highest sequence number before the write.
    pub previous: SequenceNumber,
    /// The position of the first event.
    pub position: Position,
    /// When the write was stored.
    pub timestamp: Timestamp,
    /// A 128-bit digest of the writer id and the body.
    pub digest: u128,
}

/// Deduplication record for a snapshot save: its original reply, and a digest of the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentSave {
    /// The save's id.
    pub save_id: SaveId,
    /// The ordinal of this save among all saves of the journal.
    pub number: SaveNumber,
    /// The snapshot's timestamp.
    pub timestamp: i64,
    /// A 64-bit digest of the request. Distinguishes a retry from a different save with the same id.
    pub digest: u64,
}

/// An atomic write as stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredWrite {
    /// The write's journal.
    pub journal: JournalId,
    /// The journal's highest sequence number before the write.
    pub previous: SequenceNumber,
    /// The first sequence number.
    pub first: SequenceNumber,
    /// The last sequence number.
    pub last: SequenceNumber,
    /// The number of events.
    pub count: u32,
    /// The position of the first event. The other events have consecutive positions.
    pub position: Position,
    /// When the write was stored.
    pub timestamp: Timestamp,
    /// The writer.
    pub writer: WriterId,
    /// The events as encoded by [`crate::AtomicWrite`].
    pub body: Bytes,
}

/// A saved snapshot. Its bytes are stored separately, in chunks keyed by its save id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRecord {
    /// The snapshot's journal.
    pub journal: JournalId,
    /// The sequence number of the last event that the snapshot covers.
    pub sequence_number: SequenceNumber,
    /// The caller's timestamp, or the cluster's time in milliseconds if the caller gave none.
    pub timestamp: i64,
    /// The id of the save that created the snapshot.
    pub save_id: SaveId,
    /// The ordinal of that save among all saves of the journal.
    pub save_number: SaveNumber,
    /// The writer that saved the snapshot.
    pub writer: WriterId,
    /// The serializer id and manifest. The bytes are in the chunks.
    pub payload: Payload,
    /// Optional metadata.
    pub metadata: Option<Payload>,
    /// The number of chunks. Even an empty snapshot has one.
    pub chunks: u32,
    /// The total size in bytes.
    pub bytes_total: u64,
}

/// A snapshot upload in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upload {
    /// The snapshot's journal.
    pub journal: JournalId,
    /// The number of chunks received.
    pub chunks: u32,
    /// The total size of those chunks in bytes.
    pub bytes_total: u64,
    /// When the last chunk was received.
    pub timestamp: Timestamp,
}

/// The shard-wide part of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardState {
    /// The id to assign to the next new journal.
    pub next_journal: JournalId,
    /// The position to assign to the next event.
    pub next_position: Position,
    /// Snapshot uploads in progress. At most [`crate::limits::UPLOADS_MAX`].
    pub uploads: BTreeMap<SaveId, Upload>,
    /// The state hash: a hash chain over every decision so far. Equal on all replicas at the same applied index.
    pub chain: u128,
    /// The newest state machine version of any batch so far. Every member must support it.
    pub version: u16,
    /// At most [`crate::limits::RECORDS_MAX`].
    pub records: BTreeMap<PersistenceId, Bytes>,
    /// By [`SourceId`]. At most [`crate::limits::SOURCES_MAX`].
    pub sources: Vec<SourceState>,
}

impl Default for ShardState {
    fn default() -> Self {
        Self {
            next_journal: JournalId(1),
            next_position: Position(1),
            uploads: BTreeMap::new(),
            chain: 0,
            version: 1,
            records: BTreeMap::new(),
            sources: Vec::new(),
        }
    }
}

impl ShardState {
    /// Updates the state for one change. Every store calls this for every change, so that all stores derive the same state.
    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Head { head, .. } if head.journal >= self.next_journal => {
                self.next_journal = JournalId(head.journal.0 + 1);
            }
            Change::Append(write) => self.next_position = Position(write.position.0 + u64::from(write.count)),
            Change::PutUpload { save_id, upload } => {
                self.uploads.insert(*save_id, upload.clone());
            }
            Change::DropUpload { save_id } => {
                self.uploads.remove(save_id);
            }
            Change::RaiseVersion(version) => self.version = *version,
            // Copied, so that it does not keep its log entry in memory.
            Change::PutRecord { key, value: Some(value) } => _ = self.records.insert(key.clone(), Bytes::copy_from_slice(value)),
            Change::PutRecord { key, value: None } => _ = self.records.remove(key),
            Change::PutSource { id, state } => match self.sources.get_mut(usize::from(id.0)) {
                Some(known) => known.clone_from(state),
                None => self.sources.push(SourceState::clone(state)),
            },
            Change::Head { .. }
            | Change::MapOffset { .. }
            | Change::PutSnapshot(_)
            | Change::DropSnapshot { .. }
            | Change::PutChunk { .. }
            | Change::DropChunks { .. }
            | Change::PutRepair { .. }
            | Change::PutAuditEntry(_) => {}
        }
    }
}
