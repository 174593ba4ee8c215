//! Wire conversions for snapshots: uploads, saves, criteria, deletions and descriptions.

use bytes::Bytes;
use cairn_machine::limits::{MANIFEST_BYTES_MAX, SNAPSHOT_BYTES_MAX, SNAPSHOT_CHUNK_BYTES_MAX, SNAPSHOT_CHUNKS_MAX};
use cairn_machine::{
    AbortUpload, Criteria, DeleteSnapshot, DeleteSnapshots, Invalid, Payload, PersistenceId, SaveId, SaveNumber, SaveSnapshot,
    SequenceNumber, SnapshotChunk, SnapshotData, SnapshotRecord, WriterId, check_size,
};
use prost::Message;
use uuid::Uuid;

use crate::MESSAGE_BYTES_MAX;
use crate::event::{check_metadata, persistence_id, writer_id};
use crate::journal::Freshness;
use crate::number::{epoch, save_number, sequence_number, signed};
use crate::v1;
use crate::wire::event::length_delimited_len;

fn save_id(bytes: &Bytes) -> Result<SaveId, Invalid> {
    match Uuid::from_slice(bytes) {
        Ok(uuid) if !uuid.is_nil() => Ok(SaveId(uuid)),
        Ok(_) => Err(Invalid::Field { field: "save_id", reason: "must not be the nil UUID" }),
        Err(_) => Err(Invalid::Field { field: "save_id", reason: "must be a 16-byte UUID" }),
    }
}

fn save_id_bytes(save_id: SaveId) -> Bytes {
    Bytes::copy_from_slice(save_id.0.as_bytes())
}

impl TryFrom<v1::UploadRequest> for SnapshotChunk {
    type Error = Invalid;

    fn try_from(wire: v1::UploadRequest) -> Result<Self, Invalid> {
        check_size("data bytes of a chunk", wire.data.len(), SNAPSHOT_CHUNK_BYTES_MAX)?;
        if wire.data.is_empty() {
            return Err(Invalid::Field { field: "data", reason: "a chunk must not be empty" });
        }
        check_size("index of a chunk", wire.index as usize, SNAPSHOT_CHUNKS_MAX - 1)?;
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            save_id: save_id(&wire.save_id)?,
            index: wire.index,
            bytes: wire.data,
        })
    }
}

impl From<SnapshotChunk> for v1::UploadRequest {
    fn from(chunk: SnapshotChunk) -> Self {
        Self {
            persistence_id: chunk.persistence_id.as_str().to_owned(),
            save_id: save_id_bytes(chunk.save_id),
            index: chunk.index,
            data: chunk.bytes,
        }
    }
}

impl TryFrom<v1::WithdrawRequest> for AbortUpload {
    type Error = Invalid;

    fn try_from(wire: v1::WithdrawRequest) -> Result<Self, Invalid> {
        Ok(Self { persistence_id: persistence_id(wire.persistence_id)?, save_id: save_id(&wire.save_id)? })
    }
}

impl From<AbortUpload> for v1::WithdrawRequest {
    fn from(withdraw: AbortUpload) -> Self {
        Self { persistence_id: withdraw.persistence_id.as_str().to_owned(), save_id: save_id_bytes(withdraw.save_id) }
    }
}

impl TryFrom<v1::save_request::Data> for SnapshotData {
    type Error = Invalid;

    fn try_from(wire: v1::save_request::Data) -> Result<Self, Invalid> {
        match wire {
            v1::save_request::Data::Inline(bytes) => {
                check_size("inline bytes", bytes.len(), SNAPSHOT_CHUNK_BYTES_MAX)?;
                Ok(Self::Inline(bytes))
            }
            v1::save_request::Data::Uploaded(uploaded) => {
                if uploaded.bytes_total > SNAPSHOT_BYTES_MAX {
                    return Err(Invalid::TooLarge {
                        what: "bytes_total of a snapshot",
                        found: uploaded.bytes_total,
                        limit: SNAPSHOT_BYTES_MAX,
                    });
                }
                if uploaded.chunks == 0 {
                    return Err(Invalid::Field { field: "chunks", reason: "must be at least 1; save an empty snapshot inline" });
                }
                Ok(Self::Uploaded { chunks: uploaded.chunks, bytes_total: uploaded.bytes_total })
            }
        }
    }
}

impl From<SnapshotData> for v1::save_request::Data {
    fn from(data: SnapshotData) -> Self {
        match data {
            SnapshotData::Inline(bytes) => Self::Inline(bytes),
            SnapshotData::Uploaded { chunks, bytes_total } => Self::Uploaded(v1::save_request::Uploaded { chunks, bytes_total }),
        }
    }
}

impl TryFrom<v1::SaveRequest> for SaveSnapshot {
    type Error = Invalid;

    fn try_from(wire: v1::SaveRequest) -> Result<Self, Invalid> {
        check_size("manifest bytes", wire.manifest.len(), MANIFEST_BYTES_MAX)?;
        let metadata = wire.metadata.map(Payload::from);
        check_metadata(metadata.as_ref())?;
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            sequence_number: sequence_number("sequence_number", wire.sequence_number)?,
            timestamp: wire.timestamp,
            save_id: save_id(&wire.save_id)?,
            saves_read: save_number("saves_read", wire.saves_read)?,
            payload: Payload { serializer_id: wire.serializer_id, manifest: wire.manifest, bytes: Bytes::new() },
            data: wire
                .data
                .ok_or(Invalid::Field { field: "data", reason: "neither `inline` nor `uploaded` is set" })?
                .try_into()?,
            metadata,
            writer: writer_id(wire.writer_id)?,
            epoch: wire.epoch.map(|number| epoch("epoch", number)).transpose()?,
        })
    }
}

impl From<SaveSnapshot> for v1::SaveRequest {
    fn from(save: SaveSnapshot) -> Self {
        Self {
            persistence_id: save.persistence_id.as_str().to_owned(),
            sequence_number: save.sequence_number.to_wire(),
            timestamp: save.timestamp,
            save_id: save_id_bytes(save.save_id),
            saves_read: signed(save.saves_read.0),
            serializer_id: save.payload.serializer_id,
            manifest: save.payload.manifest,
            data: Some(save.data.into()),
            metadata: save.metadata.map(v1::Payload::from),
            writer_id: save.writer.as_str().to_owned(),
            epoch: save.epoch.map(|epoch| signed(epoch.0)),
        }
    }
}

impl TryFrom<v1::SnapshotCriteria> for Criteria {
    type Error = Invalid;

    fn try_from(wire: v1::SnapshotCriteria) -> Result<Self, Invalid> {
        Ok(Self {
            sequence_number_min: sequence_number("sequence_number_min", wire.sequence_number_min)?,
            sequence_number_max: sequence_number("sequence_number_max", wire.sequence_number_max)?,
            timestamp_min: wire.timestamp_min,
            timestamp_max: wire.timestamp_max,
        })
    }
}

impl From<Criteria> for v1::SnapshotCriteria {
    fn from(criteria: Criteria) -> Self {
        Self {
            sequence_number_min: criteria.sequence_number_min.to_wire(),
            sequence_number_max: criteria.sequence_number_max.to_wire(),
            timestamp_min: criteria.timestamp_min,
            timestamp_max: criteria.timestamp_max,
        }
    }
}

/// Missing criteria are an error instead of matching everything, so that omitting them cannot delete all snapshots.
fn required(criteria: Option<v1::SnapshotCriteria>) -> Result<Criteria, Invalid> {
    criteria.ok_or(Invalid::Field { field: "criteria", reason: "missing" })?.try_into()
}

impl TryFrom<v1::DeleteSnapshotRequest> for DeleteSnapshot {
    type Error = Invalid;

    fn try_from(wire: v1::DeleteSnapshotRequest) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            sequence_number: sequence_number("sequence_number", wire.sequence_number)?,
            // On the wire, 0 matches any timestamp.
            timestamp: (wire.timestamp != 0).then_some(wire.timestamp),
            saves_read: wire.saves_read.map(|number| save_number("saves_read", number)).transpose()?,
            writer: writer_id(wire.writer_id)?,
            epoch: wire.epoch.map(|number| epoch("epoch", number)).transpose()?,
        })
    }
}

impl From<DeleteSnapshot> for v1::DeleteSnapshotRequest {
    fn from(delete: DeleteSnapshot) -> Self {
        Self {
            persistence_id: delete.persistence_id.as_str().to_owned(),
            sequence_number: delete.sequence_number.to_wire(),
            timestamp: delete.timestamp.unwrap_or(0),
            saves_read: delete.saves_read.map(|saves| signed(saves.0)),
            writer_id: delete.writer.as_str().to_owned(),
            epoch: delete.epoch.map(|epoch| signed(epoch.0)),
        }
    }
}

impl TryFrom<v1::DeleteSnapshotsRequest> for DeleteSnapshots {
    type Error = Invalid;

    fn try_from(wire: v1::DeleteSnapshotsRequest) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            criteria: required(wire.criteria)?,
            saves_read: wire.saves_read.map(|number| save_number("saves_read", number)).transpose()?,
            writer: writer_id(wire.writer_id)?,
            epoch: wire.epoch.map(|number| epoch("epoch", number)).transpose()?,
        })
    }
}

impl From<DeleteSnapshots> for v1::DeleteSnapshotsRequest {
    fn from(delete: DeleteSnapshots) -> Self {
        Self {
            persistence_id: delete.persistence_id.as_str().to_owned(),
            criteria: Some(delete.criteria.into()),
            saves_read: delete.saves_read.map(|saves| signed(saves.0)),
            writer_id: delete.writer.as_str().to_owned(),
            epoch: delete.epoch.map(|epoch| signed(epoch.0)),
        }
    }
}

/// A request for the newest snapshot that matches the criteria.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadSnapshot {
    /// The journal that the snapshot belongs to.
    pub persistence_id: PersistenceId,
    /// The bounds that the snapshot must match.
    pub criteria: Criteria,
    /// The consistency level.
    pub freshness: Freshness,
}

impl TryFrom<v1::LoadRequest> for LoadSnapshot {
    type Error = Invalid;

    fn try_from(wire: v1::LoadRequest) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            criteria: required(wire.criteria)?,
            freshness: wire.freshness.try_into()?,
        })
    }
}

/// A request to list the snapshots that match the criteria.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListSnapshots {
    /// The journal that the snapshots belong to.
    pub persistence_id: PersistenceId,
    /// The bounds that the snapshots must match.
    pub criteria: Criteria,
    /// The consistency level.
    pub freshness: Freshness,
    /// Whether the caller requests further pages when a response has `more` set.
    pub in_pages: bool,
}

/// Builds a size-limited response to [`ListSnapshots`]. Each record is bounded, but all of them together can exceed a message.
#[derive(Debug, Default)]
pub struct SnapshotList {
    response: v1::ListSnapshotsResponse,
    bytes: usize,
}

impl SnapshotList {
    /// A page ends with the snapshot that reaches this size, which keeps it within gRPC's default limit of 4 MiB.
    const PAGE_BYTES_TARGET: usize = MESSAGE_BYTES_MAX / 4;

    /// Appends a snapshot and returns whether the page can take another.
    ///
    /// # Errors
    /// [`Invalid::TooLarge`] if the list exceeds one message and the caller does not paginate.
    pub fn push(&mut self, list: &ListSnapshots, record: SnapshotRecord) -> Result<bool, Invalid> {
        let info = v1::SnapshotInfo::from(SnapshotInfo::new(list.persistence_id.clone(), record));
        self.bytes += length_delimited_len(info.encoded_len());
        self.response.snapshots.push(info);
        self.response.more = list.in_pages && self.bytes >= Self::PAGE_BYTES_TARGET;
        if self.bytes > MESSAGE_BYTES_MAX {
            let (found, limit) = (self.bytes as u64, MESSAGE_BYTES_MAX as u64);
            return Err(Invalid::TooLarge { what: "bytes of a list that is not asked for in pages", found, limit });
        }
        Ok(!self.response.more)
    }

    /// Returns the finished response.
    #[must_use]
    pub fn into_response(self) -> v1::ListSnapshotsResponse {
        self.response
    }
}

impl TryFrom<v1::ListSnapshotsRequest> for ListSnapshots {
    type Error = Invalid;

    fn try_from(wire: v1::ListSnapshotsRequest) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            criteria: required(wire.criteria)?,
            freshness: wire.freshness.try_into()?,
            in_pages: wire.in_pages,
        })
    }
}

/// Describes a snapshot, without its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The journal that the snapshot belongs to.
    pub persistence_id: PersistenceId,
    /// The sequence number of the last event that the snapshot covers.
    pub sequence_number: SequenceNumber,
    /// The timestamp, in the unit that was used to save the snapshot.
    pub timestamp: i64,
    /// The serializer's id.
    pub serializer_id: i32,
    /// The serializer's manifest.
    pub manifest: String,
    /// Optional metadata.
    pub metadata: Option<Payload>,
    /// The snapshot's size in bytes.
    pub bytes_total: u64,
    /// The writer that saved the snapshot.
    pub writer: WriterId,
    /// The ordinal of this save among all saves of the journal.
    pub save_number: SaveNumber,
}

impl SnapshotInfo {
    /// Extracts the user-visible fields of a stored snapshot record.
    #[must_use]
    pub fn new(persistence_id: PersistenceId, record: SnapshotRecord) -> Self {
        Self {
            persistence_id,
            sequence_number: record.sequence_number,
            timestamp: record.timestamp,
            serializer_id: record.payload.serializer_id,
            manifest: record.payload.manifest,
            metadata: record.metadata,
            bytes_total: record.bytes_total,
            writer: record.writer,
            save_number: record.save_number,
        }
    }
}

impl From<SnapshotInfo> for v1::SnapshotInfo {
    fn from(info: SnapshotInfo) -> Self {
        Self {
            persistence_id: info.persistence_id.as_str().to_owned(),
            sequence_number: info.sequence_number.to_wire(),
            timestamp: info.timestamp,
            serializer_id: info.serializer_id,
            manifest: info.manifest,
            metadata: info.metadata.map(v1::Payload::from),
            bytes_total: info.bytes_total,
            writer_id: info.writer.as_str().to_owned(),
            save_number: signed(info.save_number.0),
        }
    }
}

impl TryFrom<v1::SnapshotInfo> for SnapshotInfo {
    type Error = Invalid;

    fn try_from(wire: v1::SnapshotInfo) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            sequence_number: sequence_number("sequence_number", wire.sequence_number)?,
            timestamp: wire.timestamp,
            serializer_id: wire.serializer_id,
            manifest: wire.manifest,
            metadata: wire.metadata.map(Payload::from),
            bytes_total: wire.bytes_total,
            writer: writer_id(wire.writer_id)?,
            save_number: save_number("save_number", wire.save_number)?,
        })
    }
}
