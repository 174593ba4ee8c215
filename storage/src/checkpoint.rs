//! Checkpoints (Raft snapshots): a shard's full state as a stream of records, installed on another node as a new generation.
//!
//! A checkpoint carries logical records instead of engine keys, so each node can choose its own key layout. It is read from one
//! consistent engine view, a frame at a time. Frames are bounded in size unless a single atomic write is larger.
//!
//! Invariants
//! - A checkpoint is the state at exactly its applied entry.
//! - Frame checksums are chained, so a missing, repeated, reordered or modified frame is rejected.
//! - An installed generation becomes current atomically, and only after every record is durable.

mod digest;
mod frame;
mod install;
mod record;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;

pub use install::{CheckpointError, CheckpointInstall, CompleteCheckpoint};
pub(crate) use install::{check_free_space, refused};

use crate::blocking::BlockingExt;
use crate::engine::{EngineError, KeyspaceView, Row, Scan};
use crate::entry::EntryId;
use crate::keys::meta::Meta;
use crate::keys::{self, Family, chunk};
use crate::store::{Inner, ShardStore, StoreError, read_meta};
use frame::{FrameKind, Link};
use record::Record;

/// A frame ends with the row that brings it to this size. It is small because both sides copy each frame on the Raft thread
/// without yielding.
const FRAME_BYTES_TARGET: usize = 256 * 1024;
/// Maximum rows per scan.
const FRAME_ROWS_MAX: usize = 16 * 1024;

/// A shard's state at one entry, read frame by frame. It pins the engine's files, so drop it after reading.
pub struct Checkpoint {
    view: Arc<dyn KeyspaceView>,
    disk_bytes: u64,
    meta: Meta,
    shard: ShardId,
    generation: u64,
    /// The source store, to which read errors are reported.
    inner: Arc<Inner>,
}

/// A read position in a checkpoint.
#[derive(Clone, Debug)]
pub struct CheckpointCursor {
    /// Rows read but not yet encoded into a frame.
    rows: VecDeque<Row>,
    /// The start key of the next scan.
    next_key: Bytes,
    link: Link,
    records: u64,
}

impl Default for CheckpointCursor {
    /// The position before the first frame.
    fn default() -> Self {
        let next_key = Bytes::copy_from_slice(&Family::Meta.start());
        Self { rows: VecDeque::new(), next_key, link: Link::default(), records: 0 }
    }
}

impl CheckpointCursor {
    fn next_row(&mut self, view: &dyn KeyspaceView) -> Result<Option<Row>, StoreError> {
        if self.rows.is_empty() {
            self.rows = next_rows(view, &self.next_key)?.into();
            if let Some((last, _)) = self.rows.back() {
                self.next_key = keys::after(last);
            }
        }
        Ok(self.rows.pop_front())
    }
}

impl ShardStore {
    /// Flushes, then returns a checkpoint that includes at least every entry applied so far.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn checkpoint(&self) -> Result<Checkpoint, StoreError> {
        self.flush().await?;
        let inner = Arc::clone(&self.inner);
        let (keyspace, generation) = {
            let state = inner.state();
            (Arc::clone(&state.keyspace), state.generation)
        };
        let opened = inner.blocking.run(move || {
            let disk_bytes = keyspace.live_bytes();
            let view: Arc<dyn KeyspaceView> = keyspace.view().into();
            let meta = read_meta(&*view)?.unwrap_or_default();
            Ok::<_, StoreError>((view, disk_bytes, meta))
        });
        let (view, disk_bytes, meta) = opened.await.map_err(|error| inner.record_error(error))?;
        Ok(Checkpoint { view, disk_bytes, meta, shard: self.shard(), generation, inner })
    }
}

impl Checkpoint {
    /// The last applied entry that it includes, or `None` if it is empty.
    #[must_use]
    pub fn applied(&self) -> Option<EntryId> {
        self.meta.applied
    }

    /// The [state hash](ShardStore::state_hash) at [`Self::applied`].
    #[must_use]
    pub fn state_hash(&self) -> u128 {
        self.meta.shard.chain
    }

    /// The engine's estimate of its live data on this disk, in bytes.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Returns the next frame and the cursor after it, which is `None` after the last frame. Start with the default cursor.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn read(&self, cursor: CheckpointCursor) -> Result<(Bytes, Option<CheckpointCursor>), StoreError> {
        let (view, shard) = (Arc::clone(&self.view), self.shard);
        let read = self.inner.blocking.run_in_background(move || next_frame(&*view, shard, cursor));
        read.await.map_err(|error| self.inner.record_error_in(self.generation, error))
    }
}

/// Scans up to one frame of rows starting at `from`. Empty at the end. It skips the time index and the blocks.
///
/// Corruption does not fail the store. Otherwise one node's repair could stop its peers, over data that no client has requested.
pub(crate) fn next_rows(view: &dyn KeyspaceView, from: &[u8]) -> Result<Vec<Row>, StoreError> {
    let scan = |from: &[u8], to: &[u8]| {
        view.scan(Scan::ascending(from, to, FRAME_ROWS_MAX, FRAME_BYTES_TARGET)).map_err(|error| match error {
            EngineError::Corrupt { location, reason } => StoreError::corrupt(format!("{location}: {reason}")),
            failure => failure.into(),
        })
    };
    let (skipped_from, skipped_to) = (Family::Time.start(), Family::Time.end());
    let rows = if from < &skipped_from[..] { scan(from, &skipped_from)? } else { Vec::new() };
    if rows.is_empty() { scan(from.max(&skipped_to[..]), &Family::SourceOffset.end()) } else { Ok(rows) }
}

fn next_frame(
    view: &dyn KeyspaceView,
    shard: ShardId,
    mut cursor: CheckpointCursor,
) -> Result<(Bytes, Option<CheckpointCursor>), StoreError> {
    let mut frame = frame::begin(FRAME_BYTES_TARGET + chunk::BYTES_MAX);
    if cursor.link.is_first() {
        Record::Opening { shard }.encode(&mut frame);
        cursor.records += 1;
    }
    let mut has_rows = false;
    // Records are larger than their rows, many times so for small events, because each record repeats the writer id.
    while frame.len() < FRAME_BYTES_TARGET
        && let Some((key, value)) = cursor.next_row(view)?
    {
        has_rows = true;
        for record in Record::of_row(&key, &value)? {
            record.encode(&mut frame);
            cursor.records += 1;
        }
    }
    if !has_rows {
        frame.extend_from_slice(&cursor.records.to_be_bytes());
        return Ok((cursor.link.seal(FrameKind::End, frame), None));
    }
    Ok((cursor.link.seal(FrameKind::Records, frame), Some(cursor)))
}

#[cfg(test)]
pub(crate) mod tests;
