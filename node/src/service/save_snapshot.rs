//! `Streams.SaveSnapshot`: cuts a stream of bytes into the uploads and the save that a routing client would send.
//!
//! Invariants
//! - Nothing is saved unless the client has marked its last message. gRPC cannot tell a cancelled stream from a closed one.
//! - Each step is idempotent and is retried, so that an election does not make the client send the snapshot again.
//! - The outcome is unknown only if an attempt of the final save may have been applied.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{self, Applied, Failure, Reason, Retry};
use cairn_machine::limits::{SNAPSHOT_BYTES_MAX, SNAPSHOT_CHUNK_BYTES_MAX};
use cairn_machine::{AbortUpload, Command, Invalid, SaveSnapshot, SnapshotChunk, SnapshotData};
use rand::RngExt;
use tokio::time::Instant;

use crate::access::{Access, Caller};
use crate::core::Core;
use crate::error::rpc_error;
use crate::limits::memory::Requests;
use crate::write::forwarding::Routing;

/// Timeout for the client's next message. A shard drops an upload that is idle for two minutes.
const IDLE_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn save(
    core: &Arc<Core>,
    mut requests: Requests,
    caller: &Caller,
    routing: Routing,
) -> Result<v1::SaveResponse, Failure> {
    let mut upload: Option<Upload> = None;
    // The bytes of the next chunk, and their memory.
    let (mut chunk, mut memory) = (Vec::new(), None);
    loop {
        let next = tokio::select! {
            biased;
            // Only here, where nothing can have been saved.
            failure = caller.revoked() => return Err(failure),
            next = core.stopping.run_until_cancelled(tokio::time::timeout(IDLE_MAX, requests.next())) => next,
        };
        let idle = |_| Failure::new(Reason::Unavailable, "timed out: no part of the snapshot arrived for 60 s");
        let next = next.ok_or_else(rpc_error::stopping)?.map_err(idle)??;
        let (v1::SaveSnapshotRequest { header, mut data, last }, _held) =
            next.ok_or(Invalid::Field { field: "last", reason: "must be set in the final message; nothing was saved" })?;
        let upload = match (&mut upload, header) {
            (Some(upload), None) => upload,
            (slot @ None, Some(header)) => {
                let upload = Upload::new(core, header, routing)?;
                caller.authorize(Access::Write, &upload.save.persistence_id)?;
                slot.insert(upload)
            }
            _ => {
                return Err(Invalid::Field { field: "header", reason: "must be set in the first message, and only there" }.into());
            }
        };
        upload.count(data.len())?;
        while !data.is_empty() {
            // A full chunk is sent only once more data follows, so that a snapshot of one chunk is saved inline.
            if chunk.len() == SNAPSHOT_CHUNK_BYTES_MAX {
                upload.send_chunk(std::mem::take(&mut chunk).into()).await?;
            }
            let piece = data.split_to(data.len().min(SNAPSHOT_CHUNK_BYTES_MAX - chunk.len()));
            drop(memory.take());
            memory = Some(requests.account().reserve_request(chunk.len() + piece.len())?);
            chunk.extend_from_slice(&piece);
        }
        if last {
            return upload.finish(chunk.into()).await;
        }
    }
}

/// A save in progress. Dropping it frees the chunks and the upload slot.
struct Upload {
    core: Arc<Core>,
    routing: Routing,
    save: SaveSnapshot,
    /// The chunks that may have been uploaded, and are not part of a saved snapshot.
    chunks: u32,
    bytes_total: u64,
}

impl Upload {
    fn new(core: &Arc<Core>, header: v1::SnapshotHeader, routing: Routing) -> Result<Self, Failure> {
        let v1::SnapshotHeader {
            persistence_id,
            sequence_number,
            timestamp,
            serializer_id,
            manifest,
            metadata,
            writer_id,
            epoch,
        } = header;
        let save_id: [u8; 16] = core.random.lock().unwrap_or_else(PoisonError::into_inner).random();
        let save = v1::SaveRequest {
            persistence_id,
            sequence_number,
            timestamp,
            save_id: Bytes::copy_from_slice(&save_id),
            saves_read: 0,
            serializer_id,
            manifest,
            data: Some(v1::save_request::Data::Inline(Bytes::new())),
            // A copy, because a slice would keep the whole first message in memory.
            metadata: metadata.map(|metadata| v1::Payload { data: Bytes::copy_from_slice(&metadata.data), ..metadata }),
            writer_id,
            epoch,
        };
        Ok(Self { core: Arc::clone(core), routing, save: save.try_into()?, chunks: 0, bytes_total: 0 })
    }

    fn count(&mut self, bytes: usize) -> Result<(), Invalid> {
        self.bytes_total += bytes as u64;
        if self.bytes_total > SNAPSHOT_BYTES_MAX {
            return Err(Invalid::TooLarge { what: "bytes of a snapshot", found: self.bytes_total, limit: SNAPSHOT_BYTES_MAX });
        }
        Ok(())
    }

    async fn send_chunk(&mut self, bytes: Bytes) -> Result<(), Failure> {
        let SaveSnapshot { persistence_id, save_id, .. } = &self.save;
        let chunk = SnapshotChunk { persistence_id: persistence_id.clone(), save_id: *save_id, index: self.chunks, bytes };
        self.chunks += 1;
        let deadline = self.step_deadline();
        loop {
            match self.core.execute::<v1::UploadResponse>(Command::SnapshotChunk(chunk.clone()), self.routing, deadline).await {
                Ok(_) => return Ok(()),
                Err(failure) if self.pause_to_retry(&failure, deadline).await => {}
                Err(failure) => return Err(not_saved(failure)),
            }
        }
    }

    async fn finish(&mut self, rest: Bytes) -> Result<v1::SaveResponse, Failure> {
        self.save.data = if self.chunks == 0 {
            SnapshotData::Inline(rest)
        } else {
            self.send_chunk(rest).await?;
            SnapshotData::Uploaded { chunks: self.chunks, bytes_total: self.bytes_total }
        };
        let (deadline, mut may_be_applied) = (self.step_deadline(), false);
        loop {
            let failure = match self.attempt_save(may_be_applied, deadline).await {
                Ok(saved) => {
                    self.chunks = 0;
                    return Ok(saved);
                }
                Err(failure) => failure,
            };
            may_be_applied |= failure.applied() != Applied::No;
            let failure = if may_be_applied { failure } else { not_saved(failure) };
            if !self.pause_to_retry(&failure, deadline).await {
                return Err(if may_be_applied { Failure::unknown(failure.message) } else { failure });
            }
        }
    }

    /// Reads the journal's save count, unless an earlier attempt may have been applied and must be repeated exactly.
    async fn attempt_save(&mut self, is_repeat: bool, deadline: Instant) -> Result<v1::SaveResponse, Failure> {
        if !is_repeat {
            let shard = self.core.shard_of(&self.save.persistence_id);
            self.core.barrier_of_member(shard, deadline).await?;
            self.save.saves_read = shard.head(&self.save.persistence_id).await?.saves;
        }
        self.core.execute(Command::SaveSnapshot(Box::new(self.save.clone())), self.routing, deadline).await
    }

    /// Waits before another attempt. Returns false if there is none.
    async fn pause_to_retry(&self, failure: &Failure, deadline: Instant) -> bool {
        let next = Instant::now() + failure.retry_after().unwrap_or(RETRY_PAUSE);
        let is_redirect = self.routing == Routing::Redirect && failure.reason() == Reason::NotLeader;
        if failure.retry() != Retry::Yes || is_redirect || next >= deadline {
            return false;
        }
        self.core.stopping.run_until_cancelled(tokio::time::sleep_until(next)).await.is_some()
    }

    fn step_deadline(&self) -> Instant {
        Instant::now() + self.core.settings.request_deadline()
    }
}

/// Restates a step's failure for a caller that knows neither chunks nor save counts. Its snapshot is not saved.
fn not_saved(failure: Failure) -> Failure {
    match failure.reason() {
        Reason::Unknown | Reason::UploadIncomplete | Reason::Overtaken | Reason::Forgotten => {
            Failure::new(Reason::Unavailable, format!("the snapshot was not saved; send it again ({})", failure.message))
        }
        _ => failure,
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.chunks == 0 {
            return;
        }
        let (core, deadline) = (Arc::clone(&self.core), self.step_deadline());
        let withdraw = AbortUpload { persistence_id: self.save.persistence_id.clone(), save_id: self.save.save_id };
        // If this fails, the upload expires.
        let withdraw = async move {
            drop(core.execute::<v1::WithdrawResponse>(Command::AbortUpload(withdraw), Routing::Forward, deadline).await);
        };
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(withdraw);
        }
    }
}
