//! The commands that can be proposed to a shard. Each must pass [`Command::check`] first.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::event::{AtomicWrite, Invalid, Payload, check_metadata, check_size};
use crate::ids::{PersistenceId, SaveId, SaveNumber, SequenceNumber, WriterEpoch, WriterId};
use crate::limits::{
    ATOMIC_WRITE_EVENTS_MAX, IMPORT_BYTES_MAX, MANIFEST_BYTES_MAX, RECORD_BYTES_MAX, SNAPSHOT_BYTES_MAX,
    SNAPSHOT_CHUNK_BYTES_MAX, SNAPSHOT_CHUNKS_MAX, VERSION_2_IMPORT_BYTES_MAX, WRITE_ATOMIC_WRITES_MAX, WRITE_BYTES_MAX,
};
use crate::revision::{Audit, Revise};
use crate::source::{MarkSource, SourcedWrite};

/// A state machine command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Stores atomic writes of one journal.
    Write(Write),
    /// Stores migrated atomic writes with the offsets that they had in their source.
    SourcedWrite(Box<SourcedWrite>),
    /// Records a fact about a source.
    MarkSource(Box<MarkSource>),
    /// Makes its sender the writer of a journal.
    Claim(Claim),
    /// Deletes events up to a sequence number.
    DeleteTo(DeleteTo),
    /// Uploads one chunk of a large snapshot, which becomes visible only with [`SaveSnapshot`].
    SnapshotChunk(SnapshotChunk),
    /// Aborts a snapshot upload and drops its chunks.
    AbortUpload(AbortUpload),
    /// Saves a snapshot, replacing any at the same sequence number. Boxed to keep the enum small.
    SaveSnapshot(Box<SaveSnapshot>),
    /// Deletes the snapshot at one sequence number.
    DeleteSnapshot(DeleteSnapshot),
    /// Deletes all snapshots that match the criteria.
    DeleteSnapshots(DeleteSnapshots),
    /// Creates, replaces or deletes a record.
    PutRecord(PutRecord),
    /// An operator's repair, deletion or undelete, with its audit entry.
    Revise(Box<Revise>),
    /// Adds an entry to the audit trail.
    Audit(Audit),
    /// Raises the shard's state machine version.
    FinishUpgrade(FinishUpgrade),
}

impl Command {
    /// The journal that the command applies to, or the key of its record or audit entry. It selects the shard.
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        match self {
            Self::Write(write) => &write.persistence_id,
            Self::SourcedWrite(sourced) => &sourced.write.persistence_id,
            Self::MarkSource(mark) => &mark.key,
            Self::Claim(claim) => &claim.persistence_id,
            Self::DeleteTo(delete) => &delete.persistence_id,
            Self::SnapshotChunk(chunk) => &chunk.persistence_id,
            Self::AbortUpload(abort) => &abort.persistence_id,
            Self::SaveSnapshot(save) => &save.persistence_id,
            Self::DeleteSnapshot(delete) => &delete.persistence_id,
            Self::DeleteSnapshots(delete) => &delete.persistence_id,
            Self::PutRecord(put) => &put.key,
            Self::Revise(revise) => &revise.persistence_id,
            Self::Audit(audit) => &audit.key,
            Self::FinishUpgrade(finish) => &finish.key,
        }
    }

    /// The write that it makes, with or without source offsets.
    #[must_use]
    pub fn as_write(&self) -> Option<&Write> {
        match self {
            Self::Write(write) => Some(write),
            Self::SourcedWrite(sourced) => Some(&sourced.write),
            _ => None,
        }
    }

    /// The oldest state machine version that applies the command.
    #[must_use]
    pub fn version(&self) -> u16 {
        match self {
            Self::SourcedWrite(_) | Self::MarkSource(_) => 3,
            Self::Write(Write { marks: Some(marks), .. }) if !marks.skipped_events.is_empty() => 3,
            Self::Write(write) if write.is_import() && self.encoded_len() > VERSION_2_IMPORT_BYTES_MAX => 3,
            Self::Write(write) if write.is_import() => 2,
            Self::PutRecord(PutRecord { kept: Some(_), .. }) => 3,
            Self::PutRecord(_) | Self::Audit(_) => 2,
            Self::Revise(revise) => revise.revision.version(),
            Self::DeleteTo(DeleteTo { revisions_read: Some(_), .. }) => 3,
            Self::FinishUpgrade(finish) => finish.version,
            _ => 1,
        }
    }

    /// The command's exact size in an encoded batch.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        crate::codec::command_len(self)
    }

    /// Checks every limit that does not depend on stored state. A command that passes may be proposed.
    ///
    /// # Errors
    /// [`Invalid`] describes the violation.
    pub fn check(&self) -> Result<(), Invalid> {
        match self {
            Self::Write(write) => {
                write.check()?;
                check_size(
                    "bytes of a write",
                    self.encoded_len(),
                    if write.is_import() { IMPORT_BYTES_MAX } else { WRITE_BYTES_MAX },
                )
            }
            Self::SourcedWrite(sourced) => {
                sourced.check()?;
                check_size("bytes of a write", self.encoded_len(), IMPORT_BYTES_MAX)
            }
            Self::MarkSource(mark) => mark.source.check(),
            Self::Claim(claim) if claim.writer.is_empty() => Err(Invalid::WriterId { reason: "must not be empty in a claim" }),
            Self::Claim(_) | Self::AbortUpload(_) | Self::FinishUpgrade(_) => Ok(()),
            Self::DeleteTo(delete) => check_range(delete.to),
            Self::SnapshotChunk(chunk) => chunk.check(),
            Self::SaveSnapshot(save) => save.check(),
            Self::PutRecord(put) => check_size("bytes of a record", put.len(), RECORD_BYTES_MAX),
            Self::Revise(revise) => revise.check(),
            Self::Audit(audit) => audit.entry.check(),
            Self::DeleteSnapshot(delete) => check_range(delete.sequence_number),
            Self::DeleteSnapshots(delete) => delete.criteria.check(),
        }
    }
}

fn check_range(number: SequenceNumber) -> Result<(), Invalid> {
    if number <= SequenceNumber::MAX {
        return Ok(());
    }
    Err(Invalid::SequenceNumber { found: number.0.cast_signed(), reason: "exceeds the maximum" })
}

/// The atomic writes of a command. Nearly always there is one, which needs no allocation.
pub type AtomicWrites = SmallVec<AtomicWrite, 1>;

/// Atomic writes to one journal. They are applied in order, and each succeeds or fails separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The writer.
    pub writer: WriterId,
    /// The epoch of the writer's claim. Without one, the write is fenced by writer id: the current writer is accepted, a
    /// remembered former writer is fenced, and any other writer takes over the journal.
    pub epoch: Option<WriterEpoch>,
    /// If set, the journal's highest sequence number must equal this value before the first atomic write that is not a retry.
    pub after: Option<SequenceNumber>,
    /// The atomic writes, with strictly increasing sequence numbers. If empty, the command is only a check of `after`.
    pub atomic_writes: AtomicWrites,
    /// Deletes events in the same step, so that no reader sees an imported event that is deleted. Boxed, because it is rare.
    pub marks: Option<Box<DeleteMarks>>,
}

/// The delete watermarks that a write raises if it stores anything. They are clamped to the new highest sequence number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteMarks {
    /// Events up to this number are deleted.
    pub deleted_to: SequenceNumber,
    /// Events up to this number are deleted permanently. At most `deleted_to`.
    pub removed_to: SequenceNumber,
    /// If the last atomic write that it stores ends with this number, that event is skipped, so no reader sees it.
    pub skipped: SequenceNumber,
    /// Any other events of the write that are skipped if they are stored, in ascending order. Needs state machine version 3.
    pub skipped_events: Vec<SequenceNumber>,
}

impl Write {
    /// Whether it imports events with their [origins](crate::Origin).
    #[must_use]
    pub fn has_origins(&self) -> bool {
        self.atomic_writes.iter().any(AtomicWrite::has_origins)
    }

    fn is_import(&self) -> bool {
        self.marks.is_some() || self.has_origins()
    }

    pub(crate) fn check(&self) -> Result<(), Invalid> {
        if let Some(marks) = &self.marks {
            check_range(marks.deleted_to.max(marks.skipped))?;
            if marks.removed_to > marks.deleted_to {
                return Err(Invalid::Field { field: "removed_to", reason: "must not exceed deleted_to" });
            }
            check_size("skipped events of a write", marks.skipped_events.len(), ATOMIC_WRITE_EVENTS_MAX)?;
            let mut events = self.atomic_writes.iter().flat_map(AtomicWrite::events).map_while(Result::ok);
            if !marks.skipped_events.iter().all(|number| events.any(|event| event.sequence_number == *number)) {
                return Err(Invalid::Field {
                    field: "skipped_events",
                    reason: "must be events of the write, in ascending order",
                });
            }
        }
        check_size("atomic writes in a write", self.atomic_writes.len(), WRITE_ATOMIC_WRITES_MAX)?;
        self.after.map_or(Ok(()), check_range)?;
        let mut previous = SequenceNumber(0);
        for atomic_write in &self.atomic_writes {
            if atomic_write.first() <= previous {
                let found = atomic_write.first().to_wire();
                return Err(Invalid::SequenceNumber { found, reason: "must be strictly increasing" });
            }
            previous = atomic_write.last();
        }
        Ok(())
    }
}

/// Makes the sender the journal's writer, if the journal is still at `epoch_read`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The new writer. Must not be empty.
    pub writer: WriterId,
    /// The epoch that the sender last read.
    pub epoch_read: WriterEpoch,
}

/// Deletes all events up to a sequence number, inclusive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteTo {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The last sequence number to delete. Clamped to the journal's highest, so that events written later are never deleted.
    pub to: SequenceNumber,
    /// Whether to delete permanently and reclaim the space. Such events can no longer be read by any means.
    pub permanent: bool,
    /// The [`Head::revisions_to_delete`](crate::Head::revisions_to_delete) that the sender read before its first attempt.
    pub revisions_read: Option<u32>,
    /// The sender, for fencing.
    pub writer: WriterId,
    /// The writer's epoch, if it has one.
    pub epoch: Option<WriterEpoch>,
}

/// One chunk of a snapshot upload. Chunks must arrive in order, starting at index 0. A duplicate is ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The snapshot's journal.
    pub persistence_id: PersistenceId,
    /// The save that the chunk belongs to.
    pub save_id: SaveId,
    /// The chunk's index, from 0.
    pub index: u32,
    /// The chunk's contents. Must not be empty.
    pub bytes: Bytes,
}

impl SnapshotChunk {
    fn check(&self) -> Result<(), Invalid> {
        if self.bytes.is_empty() {
            return Err(Invalid::Field { field: "bytes", reason: "a snapshot chunk must not be empty" });
        }
        check_size("index of a snapshot's chunk", self.index as usize, SNAPSHOT_CHUNKS_MAX - 1)?;
        check_size("bytes of a snapshot's chunk", self.bytes.len(), SNAPSHOT_CHUNK_BYTES_MAX)
    }
}

/// Aborts an upload, which immediately frees its upload slot and space. A snapshot already saved with this id is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbortUpload {
    /// The snapshot's journal.
    pub persistence_id: PersistenceId,
    /// The save that the chunks belong to.
    pub save_id: SaveId,
}

/// The bytes of a snapshot to save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotData {
    /// The bytes are part of the command.
    Inline(Bytes),
    /// The bytes were uploaded earlier, in chunks with the same save id.
    Uploaded {
        /// The number of chunks.
        chunks: u32,
        /// The total size in bytes.
        bytes_total: u64,
    },
}

/// Saves a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SaveSnapshot {
    /// The snapshot's journal.
    pub persistence_id: PersistenceId,
    /// The sequence number of the last event that the snapshot covers. May be 0.
    pub sequence_number: SequenceNumber,
    /// The caller's timestamp, stored as given. Cairn's client uses milliseconds since the Unix epoch. `None` uses the leader's
    /// clock in that unit.
    pub timestamp: Option<i64>,
    /// The idempotency key. A retry must use the same id.
    pub save_id: SaveId,
    /// The journal's save count as read by the sender. It distinguishes a new save from the retry of one that is no longer
    /// remembered, and prevents the save from replacing a later one.
    pub saves_read: SaveNumber,
    /// The serializer id and manifest. Its bytes must be empty: the snapshot's bytes are in `data`.
    pub payload: Payload,
    /// The snapshot's bytes.
    pub data: SnapshotData,
    /// Optional metadata.
    pub metadata: Option<Payload>,
    /// The sender, for fencing.
    pub writer: WriterId,
    /// The writer's epoch, if it has one.
    pub epoch: Option<WriterEpoch>,
}

impl SaveSnapshot {
    fn check(&self) -> Result<(), Invalid> {
        check_range(self.sequence_number)?;
        check_size("bytes of a serializer manifest", self.payload.manifest.len(), MANIFEST_BYTES_MAX)?;
        if !self.payload.bytes.is_empty() {
            return Err(Invalid::Field { field: "payload", reason: "must have no bytes; a snapshot's bytes belong in `data`" });
        }
        self.metadata.as_ref().map_or(Ok(()), check_metadata)?;
        match &self.data {
            SnapshotData::Inline(bytes) => {
                check_size("bytes of a snapshot in one command", bytes.len(), SNAPSHOT_CHUNK_BYTES_MAX)
            }
            SnapshotData::Uploaded { bytes_total, .. } if *bytes_total > SNAPSHOT_BYTES_MAX => {
                Err(Invalid::TooLarge { what: "bytes of a snapshot", found: *bytes_total, limit: SNAPSHOT_BYTES_MAX })
            }
            SnapshotData::Uploaded { .. } => Ok(()),
        }
    }
}

/// Deletes the snapshot at one sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteSnapshot {
    /// The snapshot's journal.
    pub persistence_id: PersistenceId,
    /// The snapshot's sequence number.
    pub sequence_number: SequenceNumber,
    /// The snapshot's exact timestamp. `None` (0 on the wire) matches any.
    pub timestamp: Option<i64>,
    /// If set, only saves up to this number are deleted, so that a retry never deletes a later save.
    pub saves_read: Option<SaveNumber>,
    /// The sender, for fencing.
    pub writer: WriterId,
    /// The writer's epoch, if it has one.
    pub epoch: Option<WriterEpoch>,
}

/// Deletes all snapshots that match the criteria.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteSnapshots {
    /// The snapshots' journal.
    pub persistence_id: PersistenceId,
    /// Selects the snapshots to delete.
    pub criteria: Criteria,
    /// If set, only saves up to this number are deleted, so that a retry never deletes a later save.
    pub saves_read: Option<SaveNumber>,
    /// The sender, for fencing.
    pub writer: WriterId,
    /// The writer's epoch, if it has one.
    pub epoch: Option<WriterEpoch>,
}

/// Sets a record, if it is still the one that the sender read. A record is a small value of the cluster's own, such as the progress
/// of a consumer group. It belongs to no journal and takes no position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutRecord {
    /// Independent of a journal with the same name.
    pub key: PersistenceId,
    /// The digest of the value that the sender read, or `None` if there was no record.
    pub replaces: Option<[u8; 16]>,
    /// `None` deletes the record.
    pub value: Option<Bytes>,
    /// How many bytes stay at the start and at the end of the old value. `value` goes between them. Needs state machine version 3.
    pub kept: Option<[u16; 2]>,
}

impl PutRecord {
    /// The command that replaces `old` by `value`.
    #[must_use]
    pub fn new(key: PersistenceId, old: Option<&Bytes>, value: Option<Bytes>) -> Self {
        Self { key, replaces: old.map(record_digest), value, kept: None }
    }

    /// Like [`Self::new`], with only the part that differs. Its repetition is refused, because the record has changed by then.
    #[must_use]
    pub fn of_difference(key: PersistenceId, old: &Bytes, new: &Bytes) -> Self {
        let same = |(old, new): &(&u8, &u8)| old == new;
        let start = old.iter().zip(new).take(RECORD_BYTES_MAX).take_while(same).count();
        let end = old[start..].iter().rev().zip(new[start..].iter().rev()).take(RECORD_BYTES_MAX).take_while(same).count();
        Self { kept: Some([start as u16, end as u16]), ..Self::new(key, Some(old), Some(new.slice(start..new.len() - end))) }
    }

    /// The value that replaces `old`.
    pub(crate) fn applied_to(&self, old: &[u8]) -> Option<Bytes> {
        let (value, Some(kept)) = (self.value.as_ref()?, self.kept) else { return self.value.clone() };
        let [start, end] = kept.map(|bytes| usize::from(bytes).min(old.len()));
        Some([&old[..start], value, &old[old.len() - end..]].concat().into())
    }

    fn len(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len) + self.kept.into_iter().flatten().map(usize::from).sum::<usize>()
    }
}

pub(crate) fn record_digest(value: &Bytes) -> [u8; 16] {
    xxhash_rust::xxh3::xxh3_128(value).to_le_bytes()
}

/// Lets a shard use the commands of a newer state machine version. No older release can apply its log from here on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinishUpgrade {
    /// Selects the shard.
    pub key: PersistenceId,
    /// At least [`FIRST_FINISHED_VERSION`](crate::FIRST_FINISHED_VERSION).
    pub version: u16,
}

/// Snapshot selection criteria. A snapshot matches if it is within all four inclusive bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Criteria {
    /// Lowest sequence number.
    pub sequence_number_min: SequenceNumber,
    /// Highest sequence number.
    pub sequence_number_max: SequenceNumber,
    /// Lowest timestamp, in milliseconds since the Unix epoch unless the snapshots were saved with a different unit. Note that
    /// event timestamps are in [microseconds](crate::Timestamp::as_millis).
    pub timestamp_min: i64,
    /// Highest timestamp, in the same unit.
    pub timestamp_max: i64,
}

impl Criteria {
    /// Matches every snapshot.
    pub const LATEST: Self = Self {
        sequence_number_min: SequenceNumber(0),
        sequence_number_max: SequenceNumber::MAX,
        timestamp_min: i64::MIN,
        timestamp_max: i64::MAX,
    };

    pub(crate) fn check(&self) -> Result<(), Invalid> {
        check_range(self.sequence_number_min)?;
        check_range(self.sequence_number_max)
    }

    /// Whether a snapshot with this sequence number and timestamp matches.
    #[must_use]
    pub fn matches(&self, sequence_number: SequenceNumber, timestamp: i64) -> bool {
        (self.sequence_number_min..=self.sequence_number_max).contains(&sequence_number)
            && (self.timestamp_min..=self.timestamp_max).contains(&timestamp)
    }
}
