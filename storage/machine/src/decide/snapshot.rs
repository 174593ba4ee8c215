//! Snapshots: chunked upload, save and deletion.
//!
//! Chunks are stored under their save id and are invisible until the save creates the snapshot record. A save replaces any
//! snapshot at the same sequence number in the same step. Saves are therefore atomic, and a failed save leaves the previous
//! snapshot intact. A save only replaces a snapshot that existed when the save began, so a delayed save never overwrites a later
//! one.
//!
//! An abandoned upload is dropped by a later upload, save or deletion in its shard, once it has been idle long enough.

use xxhash_rust::xxh3::xxh3_64;

use super::fencing::fence_maintenance;
use super::{head_or_new, unchanged};
use crate::change::{Change, Decision, Head, RecentSave, ShardState, SnapshotRecord, Upload};
use crate::codec::{bytes_field, option, put_payload, signed, varint};
use crate::command::{AbortUpload, DeleteSnapshot, DeleteSnapshots, SaveSnapshot, SnapshotChunk, SnapshotData};
use crate::event::Invalid;
use crate::ids::{PersistenceId, SaveId, SaveNumber, SequenceNumber, Timestamp, WriterEpoch, WriterId};
use crate::limits::{RECENT_SAVES_MAX, SNAPSHOT_BYTES_MAX, SNAPSHOTS_MAX, UPLOAD_IDLE_MICROS_MAX, UPLOADS_MAX};
use crate::reply::{DeleteSnapshotsReply, Refusal, Reply, SaveReply, TooMany};
use crate::view::View;

/// Stores a chunk if it is the next one of its upload. Chunk 0 starts an upload.
pub(super) fn decide_chunk<V: View>(view: &V, chunk: &SnapshotChunk, moment: Timestamp) -> Result<Decision, V::Error> {
    let known = view.head(&chunk.persistence_id)?;
    let chunk_count = chunk.index.saturating_add(1);
    if known.as_ref().is_some_and(|head| recent(head, chunk.save_id).is_some()) {
        return Ok(unchanged(Reply::SnapshotChunk(Ok(chunk_count))));
    }
    match view.shard().uploads.get(&chunk.save_id) {
        None if chunk.index > 0 => return Ok(incomplete(0)),
        None => {}
        Some(upload) if known.as_ref().is_some_and(|head| head.journal == upload.journal) => {
            return Ok(continue_upload(upload, chunk, moment));
        }
        // The id belongs to another journal's upload, so this journal has no chunks under it.
        Some(_) => return Ok(incomplete(0)),
    }
    if let Some(head) = &known
        && is_saved(view, head, chunk.save_id)?
    {
        return Ok(unchanged(Reply::SnapshotChunk(Ok(chunk_count))));
    }
    Ok(begin_upload(view, known, chunk, moment))
}

fn continue_upload(upload: &Upload, chunk: &SnapshotChunk, moment: Timestamp) -> Decision {
    if chunk.index < upload.chunks {
        return unchanged(Reply::SnapshotChunk(Ok(upload.chunks)));
    }
    if chunk.index > upload.chunks {
        return incomplete(upload.chunks);
    }
    let bytes_total = upload.bytes_total.saturating_add(chunk.bytes.len() as u64);
    if bytes_total > SNAPSHOT_BYTES_MAX {
        return reject_chunk(Refusal::TooMany { what: TooMany::SnapshotBytes });
    }
    let chunks = upload.chunks.saturating_add(1);
    let upload = Upload { journal: upload.journal, chunks, bytes_total, timestamp: upload.timestamp.max(moment) };
    Decision { reply: Reply::SnapshotChunk(Ok(chunks)), changes: put_chunk(chunk, upload).into() }
}

fn begin_upload<V: View>(view: &V, known: Option<Head>, chunk: &SnapshotChunk, moment: Timestamp) -> Decision {
    if !view.shard().accepts_upload(chunk.save_id, moment) {
        return reject_chunk(Refusal::TooMany { what: TooMany::Uploads });
    }
    let mut changes = Vec::new();
    let journal = known.as_ref().map_or(view.shard().next_journal, |head| head.journal);
    if known.is_none() {
        changes.push(Change::Head { persistence_id: chunk.persistence_id.clone(), head: super::new_head(view.shard()) });
    }
    changes.extend(drop_idle_uploads(view.shard(), moment, None));
    let upload = Upload { journal, chunks: 1, bytes_total: chunk.bytes.len() as u64, timestamp: moment };
    changes.extend(put_chunk(chunk, upload));
    Decision { reply: Reply::SnapshotChunk(Ok(1)), changes }
}

/// Aborts an upload of this journal. A save ends its upload, so this can never drop the chunks of a saved snapshot.
pub(super) fn decide_abort_upload<V: View>(view: &V, abort: &AbortUpload) -> Result<Decision, V::Error> {
    let journal = view.head(&abort.persistence_id)?.map(|head| head.journal);
    let upload = view.shard().uploads.get(&abort.save_id).filter(|upload| Some(upload.journal) == journal);
    let changes = upload.into_iter().flat_map(|upload| drop_upload(abort.save_id, upload)).collect();
    Ok(Decision { reply: Reply::AbortUpload, changes })
}

impl ShardState {
    /// Whether the shard can accept the first chunk of `save_id` at `moment`: the upload already exists, or a slot is free.
    #[must_use]
    pub fn accepts_upload(&self, save_id: SaveId, moment: Timestamp) -> bool {
        self.uploads.contains_key(&save_id) || self.uploads.len() - idle_uploads(self, moment).count() < UPLOADS_MAX
    }
}

/// Uploads that have been idle long enough to count as abandoned.
fn idle_uploads(shard: &ShardState, moment: Timestamp) -> impl Iterator<Item = (SaveId, &Upload)> {
    let uploads = shard.uploads.iter().map(|(save_id, upload)| (*save_id, upload));
    uploads.filter(move |(_, upload)| moment.0.saturating_sub(upload.timestamp.0) > UPLOAD_IDLE_MICROS_MAX)
}

/// Drops the idle uploads, except `own`, which the command ends itself.
fn drop_idle_uploads(shard: &ShardState, moment: Timestamp, own: Option<SaveId>) -> impl Iterator<Item = Change> {
    let others = idle_uploads(shard, moment).filter(move |(save_id, _)| Some(*save_id) != own);
    others.flat_map(|(save_id, idle)| drop_upload(save_id, idle))
}

/// Makes an effective deletion also drop idle uploads. On a nearly full disk, no other command that drops them is admitted.
pub(super) fn with_idle_uploads_dropped(shard: &ShardState, mut deletion: Decision, moment: Timestamp) -> Decision {
    if !deletion.changes.is_empty() {
        deletion.changes.extend(drop_idle_uploads(shard, moment, None));
    }
    deletion
}

/// Whether `save_id` belongs to an existing snapshot whose save is no longer in `recent_saves`. A delayed or mistaken command
/// with that id must not modify the snapshot's chunks. Every snapshot has a chunk, so chunks without an upload in progress
/// identify this case.
fn is_saved<V: View>(view: &V, head: &Head, save_id: SaveId) -> Result<bool, V::Error> {
    Ok(may_be_forgotten(head) && view.has_chunks(head.journal, save_id)?)
}

fn put_chunk(chunk: &SnapshotChunk, upload: Upload) -> [Change; 2] {
    let SnapshotChunk { save_id, index, ref bytes, .. } = *chunk;
    [Change::PutChunk { journal: upload.journal, save_id, index, bytes: bytes.clone() }, Change::PutUpload { save_id, upload }]
}

fn drop_upload(save_id: SaveId, upload: &Upload) -> [Change; 2] {
    [Change::DropChunks { journal: upload.journal, save_id, chunks: upload.chunks }, Change::DropUpload { save_id }]
}

fn incomplete(chunks: u32) -> Decision {
    reject_chunk(Refusal::UploadIncomplete { chunks })
}

fn reject_chunk(refusal: Refusal) -> Decision {
    unchanged(Reply::SnapshotChunk(Err(refusal)))
}

/// Makes a snapshot visible, at most once per save id.
pub(super) fn decide_save<V: View>(view: &V, save: &SaveSnapshot, moment: Timestamp) -> Result<Decision, V::Error> {
    let mut head = head_or_new(view, &save.persistence_id)?;
    if let Some(earlier) = recent(&head, save.save_id) {
        if earlier.digest != digest(save) {
            let taken = Invalid::Field { field: "save_id", reason: "it names another save" };
            return Ok(unchanged(Reply::SaveSnapshot(Err(Refusal::Invalid(taken)))));
        }
        let reply = SaveReply { timestamp: earlier.timestamp, save_number: earlier.number };
        return Ok(unchanged(Reply::SaveSnapshot(Ok(reply))));
    }
    let upload = view.shard().uploads.get(&save.save_id).filter(|upload| upload.journal == head.journal);
    if upload.is_none() && is_saved(view, &head, save.save_id)? {
        return Ok(unchanged(Reply::SaveSnapshot(Err(Refusal::Forgotten))));
    }
    let replaced = view.snapshot(head.journal, save.sequence_number)?;
    if let Err(refusal) = admit_save(&head, save, replaced.as_ref(), upload) {
        return Ok(unchanged(Reply::SaveSnapshot(Err(refusal))));
    }
    let record = record(&head, save, moment);
    let reply = SaveReply { timestamp: record.timestamp, save_number: record.save_number };
    remember(&mut head, &record, digest(save), replaced.is_some());
    let mut changes = vec![Change::Head { persistence_id: save.persistence_id.clone(), head }];
    changes.extend(replaced.as_ref().map(drop_chunks));
    changes.extend(data_changes(save, &record, upload));
    changes.push(Change::PutSnapshot(record));
    changes.extend(drop_idle_uploads(view.shard(), moment, Some(save.save_id)));
    Ok(Decision { reply: Reply::SaveSnapshot(Ok(reply)), changes })
}

fn admit_save(
    head: &Head,
    save: &SaveSnapshot,
    replaced: Option<&SnapshotRecord>,
    upload: Option<&Upload>,
) -> Result<(), Refusal> {
    // If an earlier attempt was applied, its save number is above `saves_read`. All such saves are in `recent_saves`, unless more
    // than `RECENT_SAVES_MAX` have happened since. A `saves_read` above the journal's count cannot be a retry, and is accepted.
    if head.saves.0.saturating_sub(save.saves_read.0) > RECENT_SAVES_MAX as u64 {
        return Err(Refusal::Forgotten);
    }
    fence_maintenance(head, &save.writer, save.epoch)?;
    if replaced.is_some_and(|replaced| replaced.save_number > save.saves_read) {
        return Err(Refusal::Overtaken { saves: head.saves });
    }
    if replaced.is_none() && head.snapshots as usize >= SNAPSHOTS_MAX {
        return Err(Refusal::TooMany { what: TooMany::Snapshots });
    }
    match save.data {
        SnapshotData::Inline(_) => Ok(()),
        SnapshotData::Uploaded { chunks, bytes_total } => match upload {
            Some(upload) if (upload.chunks, upload.bytes_total) == (chunks, bytes_total) => Ok(()),
            upload => Err(Refusal::UploadIncomplete { chunks: upload.map_or(0, |upload| upload.chunks) }),
        },
    }
}

fn record(head: &Head, save: &SaveSnapshot, moment: Timestamp) -> SnapshotRecord {
    let (chunks, bytes_total) = match &save.data {
        SnapshotData::Inline(bytes) => (1, bytes.len() as u64),
        SnapshotData::Uploaded { chunks, bytes_total } => (*chunks, *bytes_total),
    };
    SnapshotRecord {
        journal: head.journal,
        sequence_number: save.sequence_number,
        timestamp: save.timestamp.unwrap_or_else(|| moment.as_millis()),
        save_id: save.save_id,
        save_number: SaveNumber(head.saves.0 + 1),
        writer: save.writer.clone(),
        payload: save.payload.clone(),
        metadata: save.metadata.clone(),
        chunks,
        bytes_total,
    }
}

fn remember(head: &mut Head, record: &SnapshotRecord, digest: u64, is_replacing: bool) {
    head.saves = record.save_number;
    head.snapshots += u32::from(!is_replacing);
    let SnapshotRecord { save_id, save_number: number, timestamp, .. } = *record;
    head.recent_saves.push(RecentSave { save_id, number, timestamp, digest }, RECENT_SAVES_MAX);
}

/// Digests the fields that a retry repeats, to distinguish a retry from a different save with the same id. Persisted in heads, so
/// it must never change.
fn digest(save: &SaveSnapshot) -> u64 {
    let mut sent = Vec::new();
    varint(&mut sent, save.sequence_number.0);
    option(&mut sent, save.timestamp, signed);
    put_payload(&mut sent, &save.payload);
    option(&mut sent, save.metadata.as_ref(), put_payload);
    bytes_field(&mut sent, save.writer.as_bytes());
    match &save.data {
        SnapshotData::Inline(bytes) => {
            sent.push(0);
            sent.extend_from_slice(&xxh3_64(bytes).to_le_bytes());
        }
        SnapshotData::Uploaded { chunks, bytes_total } => {
            sent.push(1);
            varint(&mut sent, u64::from(*chunks));
            varint(&mut sent, *bytes_total);
        }
    }
    xxh3_64(&sent)
}

/// Stores inline data as a chunk, and ends the save's upload.
fn data_changes(save: &SaveSnapshot, record: &SnapshotRecord, upload: Option<&Upload>) -> Vec<Change> {
    let save_id = save.save_id;
    match &save.data {
        SnapshotData::Uploaded { .. } => vec![Change::DropUpload { save_id }],
        SnapshotData::Inline(bytes) => {
            // The sender may have started an upload before switching to an inline save.
            let mut changes: Vec<Change> = upload.into_iter().flat_map(|upload| drop_upload(save_id, upload)).collect();
            changes.push(Change::PutChunk { journal: record.journal, save_id, index: 0, bytes: bytes.clone() });
            changes
        }
    }
}

/// Deletes the snapshot at one sequence number.
pub(super) fn decide_delete_one<V: View>(view: &V, delete: &DeleteSnapshot) -> Result<Decision, V::Error> {
    let deletion = Deletion {
        persistence_id: &delete.persistence_id,
        from: delete.sequence_number,
        to: delete.sequence_number,
        saves_read: delete.saves_read,
        writer: &delete.writer,
        epoch: delete.epoch,
    };
    deletion.decide(view, |snapshot| delete.timestamp.is_none_or(|timestamp| timestamp == snapshot.timestamp))
}

/// Deletes every snapshot that matches.
pub(super) fn decide_delete_matching<V: View>(view: &V, delete: &DeleteSnapshots) -> Result<Decision, V::Error> {
    let deletion = Deletion {
        persistence_id: &delete.persistence_id,
        from: delete.criteria.sequence_number_min,
        to: delete.criteria.sequence_number_max,
        saves_read: delete.saves_read,
        writer: &delete.writer,
        epoch: delete.epoch,
    };
    deletion.decide(view, |snapshot| delete.criteria.matches(snapshot.sequence_number, snapshot.timestamp))
}

/// The parameters common to both deletion commands.
struct Deletion<'a> {
    persistence_id: &'a PersistenceId,
    from: SequenceNumber,
    to: SequenceNumber,
    saves_read: Option<SaveNumber>,
    writer: &'a WriterId,
    epoch: Option<WriterEpoch>,
}

impl Deletion<'_> {
    fn decide<V: View>(&self, view: &V, matches: impl Fn(&SnapshotRecord) -> bool) -> Result<Decision, V::Error> {
        let Some(mut head) = view.head(self.persistence_id)? else {
            return Ok(unchanged(deleted(0)));
        };
        let matching = if head.snapshots == 0 || self.from > self.to {
            Vec::new()
        } else {
            let mut snapshots = view.snapshots(head.journal, self.from, self.to)?;
            snapshots.retain(|snapshot| self.saves_read.is_none_or(|read| snapshot.save_number <= read) && matches(snapshot));
            snapshots
        };
        // Check this before fencing, so that a retry succeeds even if the writer has changed since.
        if matching.is_empty() {
            return Ok(unchanged(deleted(0)));
        }
        if let Err(refusal) = fence_maintenance(&head, self.writer, self.epoch) {
            return Ok(unchanged(Reply::DeleteSnapshots(Err(refusal))));
        }
        head.snapshots = head.snapshots.saturating_sub(u32::try_from(matching.len()).unwrap_or(u32::MAX));
        let mut changes = vec![Change::Head { persistence_id: self.persistence_id.clone(), head }];
        for snapshot in &matching {
            changes.push(Change::DropSnapshot { journal: snapshot.journal, sequence_number: snapshot.sequence_number });
            changes.push(drop_chunks(snapshot));
        }
        Ok(Decision { reply: deleted(matching.len() as u64), changes })
    }
}

fn drop_chunks(snapshot: &SnapshotRecord) -> Change {
    Change::DropChunks { journal: snapshot.journal, save_id: snapshot.save_id, chunks: snapshot.chunks }
}

fn deleted(count: u64) -> Reply {
    Reply::DeleteSnapshots(Ok(DeleteSnapshotsReply { deleted: count }))
}

/// Whether there may be snapshots of saves that are not remembered.
fn may_be_forgotten(head: &Head) -> bool {
    head.snapshots > 0 && head.saves.0 > head.recent_saves.len() as u64
}

fn recent(head: &Head, save_id: SaveId) -> Option<&RecentSave> {
    head.recent_saves.iter().find(|save| save.save_id == save_id)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use uuid::Uuid;

    use super::*;
    use crate::event::Payload;

    // Digests are persisted in heads, and later versions compare against them.
    #[test]
    fn save_digest_matches_version_1() {
        let save = SaveSnapshot {
            persistence_id: PersistenceId::new("cart").expect("a legal name"),
            sequence_number: SequenceNumber(7),
            timestamp: Some(-1),
            save_id: SaveId(Uuid::from_u128(1)),
            saves_read: SaveNumber(0),
            payload: Payload { serializer_id: 3, manifest: "state".to_owned(), bytes: Bytes::new() },
            data: SnapshotData::Inline(Bytes::from_static(b"body")),
            metadata: Some(Payload::default()),
            writer: WriterId::new("writer").expect("a legal writer"),
            epoch: None,
        };
        assert_eq!(digest(&save), 12_291_630_743_635_289_079);
        let uploaded = SaveSnapshot { data: SnapshotData::Uploaded { chunks: 2, bytes_total: 4 }, ..save };
        assert_eq!(digest(&uploaded), 3_941_228_303_063_590_595);
    }
}
