//! Snapshot operations on a journal: save, load, list and delete. Large snapshots are uploaded in chunks.

mod abort_upload;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cairn_api::v1::pipeline_response::response;
use cairn_api::{HighestReply, SnapshotInfo, v1};
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{
    Command, Criteria, DeleteSnapshot, DeleteSnapshots, Payload, Refusal, SaveId, SaveNumber, SaveReply, SaveSnapshot,
    SequenceNumber, SnapshotChunk, SnapshotData,
};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::save_queue::SaveTicket;
use crate::error::Error;
use crate::journal::Journal;
use crate::limits::{OVERTAKEN_RETRIES_MAX, PIPELINED_SAVE_BYTES_MAX, UPLOAD_RETRIES_MAX};
use crate::routing::router::Effect;
use crate::stream::download::{Incoming, Incomplete};
use crate::transport::activity::ServerActivity;
use crate::transport::attempt::Failed;
use crate::transport::node_channels::{Node, rpc_attempt};
use crate::transport::pipeline::RequestKind;
use abort_upload::UploadAbort;

/// A snapshot to save with [`Journal::save_snapshot`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewSnapshot {
    /// The sequence number of the last event that the snapshot covers. May be 0.
    pub sequence_number: SequenceNumber,
    /// The serialized state, up to 256 MiB.
    pub payload: Payload,
    /// Optional metadata, up to 64 KiB.
    pub metadata: Option<Payload>,
    /// A timestamp that is stored unchanged. `None` uses the cluster's time, in milliseconds since the Unix epoch.
    pub timestamp: Option<i64>,
}

/// A stored snapshot.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot's sequence number, timestamp and other attributes.
    pub info: SnapshotInfo,
    /// The serialized state.
    #[debug(skip)]
    pub bytes: Bytes,
}

impl From<Snapshot> for Payload {
    /// Returns the saved bytes with their serializer id and manifest.
    fn from(snapshot: Snapshot) -> Self {
        let Snapshot { info, bytes } = snapshot;
        Self { serializer_id: info.serializer_id, manifest: info.manifest, bytes }
    }
}

/// Returns a handle that neither replaces nor deletes a snapshot that was saved after the journal had `saves` saves. A save fails
/// with [`Error::Overtaken`] or [`Error::Forgotten`] where another handle would read the count again.
#[must_use]
pub fn with_saves_read(journal: &Journal, saves: SaveNumber) -> Journal {
    let mut journal = journal.clone();
    journal.saves_read = Some(saves);
    journal
}

/// Returns a handle whose saves the cluster records in its audit trail if they replace a snapshot.
#[must_use]
pub fn with_audited_saves(mut journal: Journal) -> Journal {
    journal.audits_saves = true;
    journal
}

impl Journal {
    /// Saves a snapshot atomically, replacing any snapshot at the same sequence number.
    ///
    /// # Ordering
    ///
    /// A client performs the saves of one journal sequentially, in call order, so the last save at a sequence number wins. A save
    /// that was dropped or failed with [`Error::Unknown`] may still be applied after later saves, but never replaces one of them.
    ///
    /// # Concurrency limits
    ///
    /// Snapshots larger than 512 KiB are uploaded in chunks, and a client runs at most four uploads per shard. Smaller snapshots
    /// are limited to 4 MiB in flight, divided among the shards, with at least 512 KiB per shard. A save waits for these limits
    /// for at most half of its remaining time.
    ///
    /// # Cancellation
    ///
    /// If a chunked save fails or is dropped, the client aborts the upload. If the abort does not reach the server, the chunks
    /// occupy one of the shard's 64 upload slots for two minutes. To avoid this at process exit, wait for
    /// [`Cairn::wait_for_uploads`](crate::Cairn::wait_for_uploads).
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn save_snapshot(&self, snapshot: NewSnapshot) -> Result<SaveReply, Error> {
        let deadline = self.deadline();
        let bytes = snapshot.payload.bytes.clone();
        let save = self.checked_save(snapshot)?;
        let ticket = self.client().save_queues().enqueue(self.persistence_id());
        // Run in a task that is aborted on drop. Otherwise a future that is kept but not polled would block later saves.
        let mut saving = JoinSet::new();
        saving.spawn(ServerActivity::propagate(self.clone().save_in_order(ticket, save, bytes, deadline)));
        let saved = saving.join_next().await.expect("there is one task");
        saved.unwrap_or_else(|ended| Err(Error::Unknown { message: ended.to_string() }))
    }

    /// Builds the command that commits the snapshot, and checks all limits before any chunk is sent.
    fn checked_save(&self, snapshot: NewSnapshot) -> Result<SaveSnapshot, Error> {
        let NewSnapshot { sequence_number, payload, metadata, timestamp } = snapshot;
        check_number(sequence_number)?;
        let bytes = payload.bytes;
        let (writer, epoch) = self.identity();
        let save = SaveSnapshot {
            persistence_id: self.persistence_id().clone(),
            sequence_number,
            timestamp,
            // Identical in every attempt, which distinguishes a retry from a second save.
            save_id: SaveId(self.client().router().random_uuid()),
            // Filled in when the save reaches the front of the queue.
            saves_read: SaveNumber(0),
            payload: Payload { bytes: Bytes::new(), ..payload },
            data: if bytes.len() > SNAPSHOT_CHUNK_BYTES_MAX { uploaded(&bytes) } else { SnapshotData::Inline(bytes) },
            metadata,
            writer: writer.clone(),
            epoch,
        };
        Command::SaveSnapshot(Box::new(save.clone())).check()?;
        Ok(save)
    }

    async fn save_in_order(
        self,
        mut ticket: SaveTicket,
        mut save: SaveSnapshot,
        bytes: Bytes,
        deadline: Instant,
    ) -> Result<SaveReply, Error> {
        ticket.wait_until_first(deadline).await?;
        let is_large = matches!(save.data, SnapshotData::Uploaded { .. });
        let permit = if is_large { Some(self.client().upload_permit(self.persistence_id(), deadline).await?) } else { None };
        if let Some(saves) = self.saves_read {
            save.saves_read = saves;
        } else {
            let HighestReply { highest, epoch, writer, saves, .. } = self.read_at_leader(deadline).await?;
            // Chunks carry no writer identity, so check for fencing now to avoid a useless upload.
            if is_large && save.epoch.is_some_and(|own| own < epoch) {
                return Err(Refusal::Fenced { epoch, writer, highest }.into());
            }
            save.saves_read = saves;
        }
        let Some(permit) = permit else { return self.upload_and_save(save, &bytes, deadline).await };
        let abort = UploadAbort::new(&self, save.save_id, permit);
        let saved = self.upload_and_save(save, &bytes, UploadAbort::save_deadline(deadline)).await;
        match saved {
            Ok(_) => abort.disarm(),
            Err(_) => abort.run(deadline).await,
        }
        saved
    }

    async fn upload_and_save(&self, save: SaveSnapshot, bytes: &Bytes, deadline: Instant) -> Result<SaveReply, Error> {
        let mut may_be_saved = false;
        self.try_until_saved(save, bytes, &mut may_be_saved, deadline).await.map_err(|error| match error {
            // These errors say nothing about an attempt that got no response. It may still be applied, or may have consumed the
            // chunks.
            Error::Overtaken { .. } | Error::UploadIncomplete { .. } | Error::Unavailable { .. } if may_be_saved => {
                Error::Unknown { message: error.to_string() }
            }
            error => error,
        })
    }

    async fn try_until_saved(
        &self,
        mut save: SaveSnapshot,
        bytes: &Bytes,
        may_be_saved: &mut bool,
        deadline: Instant,
    ) -> Result<SaveReply, Error> {
        let (mut chunks_stored, mut uploads, mut overtaken) = (0, 0, 0);
        loop {
            if matches!(save.data, SnapshotData::Uploaded { .. }) {
                chunks_stored = self.upload(&save, bytes, chunks_stored, may_be_saved, deadline).await?;
            }
            match self.send_save(save.clone(), may_be_saved, deadline).await {
                // The server evicted the upload, or lost it in a leader change. Resume from the chunks that it has.
                Err(Error::UploadIncomplete { chunks }) if uploads < UPLOAD_RETRIES_MAX => {
                    uploads += 1;
                    chunks_stored = chunks;
                }
                outcome if self.saves_read.is_some() => return outcome,
                // After this many saves since the read, the server cannot rule out a late retry of an applied save. The client
                // can: no earlier attempt was applied.
                Err(Error::Forgotten) if !*may_be_saved => {
                    let saves = self.read_at_leader(deadline).await?.saves;
                    // If the count is unchanged, the save id collides with an old snapshot, and retrying cannot help.
                    if std::mem::replace(&mut save.saves_read, saves) == saves {
                        return Err(Error::Forgotten);
                    }
                }
                // None of those saves is an attempt of this one, and a late attempt would get a higher save number, so it is
                // never stored twice.
                Err(Error::Overtaken { saves }) if overtaken < OVERTAKEN_RETRIES_MAX => {
                    overtaken += 1;
                    save.saves_read = saves;
                }
                outcome => return outcome,
            }
        }
    }

    /// Loads the snapshot with the highest sequence number that matches `criteria`, or returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn load_snapshot(&self, criteria: Criteria) -> Result<Option<Snapshot>, Error> {
        let request = v1::LoadRequest {
            persistence_id: self.persistence_id().as_str().to_owned(),
            criteria: Some(criteria.into()),
            freshness: Some(self.freshness().into()),
        };
        let open = |node: Arc<Node>| {
            let request = node.request(request.clone());
            async move { Ok(futures::StreamExt::boxed(node.snapshot_streams().load(request).await?.into_inner())) }
        };
        let read = |incoming| receive(self, incoming);
        self.client().router().receive(&self.read_target(), Effect::Read, self.deadline(), open, read).await
    }

    /// Lists the snapshots that match `criteria` in ascending order, without their contents.
    ///
    /// A long list is fetched in pages, so concurrent saves and deletions may or may not be reflected.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn snapshots(&self, mut criteria: Criteria) -> Result<Vec<SnapshotInfo>, Error> {
        let deadline = self.deadline();
        let mut snapshots = Vec::new();
        loop {
            let page = self.snapshots_page(criteria, deadline).await?;
            let listed = page.snapshots.into_iter().map(snapshot_info).collect::<Result<Vec<_>, _>>()?;
            let last = listed.last().map(|last| last.sequence_number);
            snapshots.extend(listed);
            match last {
                _ if !page.more => return Ok(snapshots),
                Some(last) if last >= criteria.sequence_number_max => return Ok(snapshots),
                Some(last) if last >= criteria.sequence_number_min => criteria.sequence_number_min = SequenceNumber(last.0 + 1),
                _ => return Err(Error::protocol("received a page of snapshots that does not advance the listing")),
            }
        }
    }

    async fn snapshots_page(&self, criteria: Criteria, deadline: Instant) -> Result<v1::ListSnapshotsResponse, Error> {
        let request = v1::ListSnapshotsRequest {
            persistence_id: self.persistence_id().as_str().to_owned(),
            criteria: Some(criteria.into()),
            freshness: Some(self.freshness().into()),
            in_pages: true,
        };
        let attempt = rpc_attempt(request, |node, request| async move { node.snapshots().list(request).await });
        self.client().router().call(&self.read_target(), Effect::Read, deadline, attempt).await
    }

    /// Deletes the snapshot at `sequence_number`, if its timestamp matches. A `timestamp` of `None` matches any.
    ///
    /// Otherwise this behaves like [`Journal::delete_snapshots`].
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete_snapshot(&self, sequence_number: SequenceNumber, timestamp: Option<i64>) -> Result<u64, Error> {
        check_number(sequence_number)?;
        if timestamp == Some(0) {
            // In a single-snapshot request, timestamp 0 means any timestamp.
            let (sequence_number_min, sequence_number_max) = (sequence_number, sequence_number);
            let exactly = Criteria { sequence_number_min, sequence_number_max, timestamp_min: 0, timestamp_max: 0 };
            return self.delete_snapshots(exactly).await;
        }
        let deadline = self.deadline();
        let (writer, epoch) = self.identity();
        let delete = DeleteSnapshot {
            persistence_id: self.persistence_id().clone(),
            sequence_number,
            timestamp,
            saves_read: Some(self.saves(deadline).await?),
            writer: writer.clone(),
            epoch,
        };
        let request = v1::DeleteSnapshotRequest::from(delete);
        let attempt = rpc_attempt(request, |node, request| async move { node.snapshots().delete(request).await });
        Ok(self.client().router().call(&self.target(), Effect::Command, deadline, attempt).await?.deleted)
    }

    /// Deletes the snapshots that match `criteria`, and returns the number deleted by the last attempt.
    ///
    /// The call first reads the journal's save count, including saves that the leader has accepted but not yet acknowledged. A
    /// concurrent save may therefore be deleted. Snapshots saved after that read are kept, however often the deletion is retried.
    ///
    /// # Performance
    ///
    /// A deletion blocks its shard while it is applied. The shard spreads out large deletions if it knows their size, which it
    /// does only for recently written journals. Clean up other journals that have thousands of snapshots a few at a time: dozens
    /// of concurrent deletions can trigger a leader election.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete_snapshots(&self, criteria: Criteria) -> Result<u64, Error> {
        check_number(criteria.sequence_number_min)?;
        let deadline = self.deadline();
        let (writer, epoch) = self.identity();
        let delete = DeleteSnapshots {
            persistence_id: self.persistence_id().clone(),
            criteria,
            saves_read: Some(self.saves(deadline).await?),
            writer: writer.clone(),
            epoch,
        };
        let request = self.command(RequestKind::DeleteSnapshots, &v1::DeleteSnapshotsRequest::from(delete), deadline);
        match request.call(self.client().router()).await? {
            response::Kind::DeleteSnapshots(response) => Ok(response.deleted),
            _ => Err(Error::unexpected_response()),
        }
    }

    /// Reads the save count, including pending saves. Read before the first attempt, so that a retry does not delete later saves.
    async fn saves(&self, deadline: Instant) -> Result<SaveNumber, Error> {
        Ok(match self.saves_read {
            Some(saves) => saves,
            None => self.read_with_pending(deadline).await?.saves,
        })
    }

    async fn send_save(&self, save: SaveSnapshot, may_be_saved: &mut bool, deadline: Instant) -> Result<SaveReply, Error> {
        // A chunked save already holds an upload permit, and its chunks could expire while it waits in a second queue.
        let has_permit = matches!(save.data, SnapshotData::Uploaded { .. });
        let request = v1::SaveRequest::from(save);
        let bytes = request.encoded_len();
        let _permit =
            if has_permit { None } else { Some(self.client().small_save_permit(self.persistence_id(), bytes, deadline).await?) };
        if bytes <= PIPELINED_SAVE_BYTES_MAX && !self.audits_saves {
            let request = self.command(RequestKind::Save, &request, deadline);
            return match request.call_as_part(self.client().router(), may_be_saved).await? {
                response::Kind::Save(saved) => SaveReply::try_from(saved).map_err(Error::unreadable),
                _ => Err(Error::unexpected_response()),
            };
        }
        let attempt = rpc_attempt(request, |node, mut request| async move {
            if self.audits_saves {
                request.metadata_mut().insert(cairn_api::AUDITED_METADATA, 1.into());
            }
            node.snapshots().save(request).await
        });
        let saved = self.client().router().call_as_part(&self.target(), Effect::Command, may_be_saved, deadline, attempt).await?;
        SaveReply::try_from(saved).map_err(Error::unreadable)
    }

    /// Uploads the chunks starting at `chunks_stored`, and returns the total number. Each chunk is acknowledged before the next
    /// is sent, so they arrive in order. They are invisible until the save is applied.
    async fn upload(
        &self,
        save: &SaveSnapshot,
        bytes: &Bytes,
        chunks_stored: u32,
        may_be_saved: &mut bool,
        deadline: Instant,
    ) -> Result<u32, Error> {
        let mut index = chunks_stored;
        let mut losses = 0;
        let count = chunk_count(bytes);
        while index < count {
            let start = index as usize * SNAPSHOT_CHUNK_BYTES_MAX;
            let end = bytes.len().min(start + SNAPSHOT_CHUNK_BYTES_MAX);
            let chunk = SnapshotChunk {
                persistence_id: save.persistence_id.clone(),
                save_id: save.save_id,
                index,
                bytes: bytes.slice(start..end),
            };
            let request = v1::UploadRequest::from(chunk);
            let attempt = rpc_attempt(request, |node, request| async move { node.snapshots().upload(request).await });
            let uploaded =
                self.client().router().call_as_part(&self.target(), Effect::Read, may_be_saved, deadline, attempt).await;
            match uploaded.map(|uploaded| uploaded.chunks) {
                Ok(chunks) if chunks > index => index = chunks.min(count),
                Ok(chunks) => {
                    return Err(Error::protocol(format!("the server reports {chunks} chunks after chunk {index} was sent")));
                }
                Err(Error::UploadIncomplete { chunks }) if losses < UPLOAD_RETRIES_MAX && chunks < index => {
                    losses += 1;
                    index = chunks;
                }
                Err(Error::Unavailable { message }) if index > 0 => {
                    let total = bytes.len();
                    return Err(Error::Unavailable {
                        message: format!(
                            "{message}; {start} of {total} bytes were uploaded, and the deadline covers the whole upload"
                        ),
                    });
                }
                Err(error) => return Err(error),
            }
            self.report_progress(bytes.len().min(index as usize * SNAPSHOT_CHUNK_BYTES_MAX), bytes.len() as u64);
        }
        Ok(count)
    }
}

/// Rejects a number that the wire encoding would clamp, which would save or delete a different snapshot.
fn check_number(number: SequenceNumber) -> Result<(), Error> {
    if number <= SequenceNumber::MAX {
        return Ok(());
    }
    Err(Error::Invalid { message: format!("sequence number {number}: above the maximum of {}", SequenceNumber::MAX) })
}

fn chunk_count(bytes: &Bytes) -> u32 {
    u32::try_from(bytes.len().div_ceil(SNAPSHOT_CHUNK_BYTES_MAX)).unwrap_or(u32::MAX)
}

fn uploaded(bytes: &Bytes) -> SnapshotData {
    SnapshotData::Uploaded { chunks: chunk_count(bytes), bytes_total: bytes.len() as u64 }
}

pub(crate) fn snapshot_info(info: v1::SnapshotInfo) -> Result<SnapshotInfo, Error> {
    SnapshotInfo::try_from(info).map_err(Error::unreadable)
}

async fn receive(journal: &Journal, mut incoming: Incoming<v1::LoadResponse>) -> Result<Option<Snapshot>, Incomplete> {
    let mut download: Option<SnapshotDownload> = None;
    while let Some(message) = incoming.next().await? {
        match (message.kind, &mut download) {
            (Some(v1::load_response::Kind::Snapshot(info)), None) => download = Some(SnapshotDownload::new(snapshot_info(info)?)),
            (Some(v1::load_response::Kind::Data(data)), Some(download)) => download.push(&data, journal)?,
            _ => return Err(Error::protocol("received snapshot messages out of order").into()),
        }
    }
    match download {
        None => Ok(None),
        Some(download) if download.is_complete() => Ok(Some(download.finish())),
        Some(_) => Err(Failed::Lost("the snapshot stream ended early".to_owned()).into()),
    }
}

/// A snapshot that is being downloaded.
pub(crate) struct SnapshotDownload {
    info: SnapshotInfo,
    bytes: BytesMut,
}

impl SnapshotDownload {
    pub(crate) fn new(info: SnapshotInfo) -> Self {
        Self { info, bytes: BytesMut::new() }
    }

    /// Appends received bytes and reports the progress.
    pub(crate) fn push(&mut self, data: &Bytes, journal: &Journal) -> Result<(), Error> {
        if self.bytes.len() as u64 + data.len() as u64 > self.info.bytes_total {
            return Err(Error::protocol("received more bytes than the snapshot's declared size"));
        }
        self.bytes.extend_from_slice(data);
        journal.report_progress(self.bytes.len(), self.info.bytes_total);
        Ok(())
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.bytes.len() as u64 == self.info.bytes_total
    }

    pub(crate) fn finish(self) -> Snapshot {
        Snapshot { info: self.info, bytes: self.bytes.freeze() }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::memory::MemoryCairn;

    /// Describes a four-byte snapshot.
    pub(crate) fn info() -> v1::SnapshotInfo {
        v1::SnapshotInfo { persistence_id: "account".to_owned(), bytes_total: 4, ..Default::default() }
    }

    #[test]
    fn debug_output_of_a_large_snapshot_is_truncated() {
        let snapshot =
            Snapshot { info: snapshot_info(info()).expect("valid snapshot info"), bytes: vec![b'x'; 1_000_000].into() };
        let printed = format!("{snapshot:?} {:?}", Payload::from(snapshot.clone()));
        assert!(printed.len() < 600 && printed.contains("xxx\", further_bytes: 999872"), "{printed}");
    }

    #[tokio::test]
    async fn snapshot_with_the_wrong_length_is_rejected() {
        let journal = MemoryCairn::new().client().journal("account").expect("valid id");
        let received = async |bytes: usize| {
            let kinds = [v1::load_response::Kind::Snapshot(info()), v1::load_response::Kind::Data(vec![7; bytes].into())];
            receive(&journal, Incoming::of(kinds.into_iter().map(|kind| Ok(v1::LoadResponse { kind: Some(kind) })))).await
        };
        assert!(matches!(received(3).await, Err(Incomplete::Failed(_))), "a truncated snapshot is retried");
        assert!(matches!(received(4).await, Ok(Some(_))));
        assert!(matches!(received(5).await, Err(Incomplete::Error(Error::Protocol { .. }))));
    }
}
