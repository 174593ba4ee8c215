//! Checkpoints: a shard's whole state as a stream of records, and its installation elsewhere as a new generation.
//!
//! A checkpoint holds records, not keys, so that another layout of the tables is a local matter. It is read from one consistent
//! view of the engine; frames are read one by one and are bounded, except where one atomic write alone is larger.
//!
//! Invariants
//! - A checkpoint is the state at exactly its applied entry.
//! - Each frame's checksum covers the frames before it: one that is missing, repeated, out of order or changed is refused.
//! - An installed generation becomes current only when every record is durable, in one step.

mod digest;
mod frame;
mod install;
mod record;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;

pub use install::{CheckpointError, CheckpointInstall, CompleteCheckpoint};

use crate::blocking::BlockingExt;
use crate::engine::{Row, Scan, TableView};
use crate::entry::EntryId;
use crate::keys::meta::Meta;
use crate::keys::{self, Family, chunk};
use crate::store::{Inner, ShardStore, StoreError, read_meta};
use frame::{FrameKind, Link};
use record::Record;

/// A frame ends after the row with which it reaches this many bytes. The thread that carries consensus copies each one in a go, on both sides.
pub const FRAME_BYTES_TARGET: usize = 256 * 1024;
/// Most rows of one frame.
const FRAME_ROWS_MAX: usize = 16 * 1024;

/// A shard's state at one entry, to be read frame by frame. It holds the engine's files: read it and let it go.
pub struct Checkpoint {
    view: Arc<dyn TableView>,
    disk_bytes: u64,
    meta: Meta,
    shard: ShardId,
    /// Whose tables these are: what cannot be read there must not be asked for again.
    inner: Arc<Inner>,
}

/// Where the reading of a checkpoint stands.
#[derive(Clone, Debug)]
pub struct CheckpointCursor {
    /// Rows that were read and are in no frame yet.
    rows: VecDeque<Row>,
    /// Where the rows behind them begin.
    next_key: Bytes,
    link: Link,
    records: u64,
}

impl Default for CheckpointCursor {
    /// Before the first frame.
    fn default() -> Self {
        let next_key = Bytes::copy_from_slice(&Family::Meta.start());
        Self { rows: VecDeque::new(), next_key, link: Link::default(), records: 0 }
    }
}

impl CheckpointCursor {
    fn next_row(&mut self, view: &dyn TableView) -> Result<Option<Row>, StoreError> {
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
    /// A checkpoint at everything that is applied now, or later: flushes first.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn checkpoint(&self) -> Result<Checkpoint, StoreError> {
        self.flush().await?;
        let (table, inner) = (self.inner.table(), Arc::clone(&self.inner));
        let opened = inner.blocking.run(move || {
            let disk_bytes = table.live_bytes();
            let view: Arc<dyn TableView> = table.view().into();
            let meta = read_meta(&*view)?.unwrap_or_default();
            Ok::<_, StoreError>((view, disk_bytes, meta))
        });
        let (view, disk_bytes, meta) = opened.await.map_err(|error| inner.note(error))?;
        Ok(Checkpoint { view, disk_bytes, meta, shard: self.shard(), inner })
    }
}

impl Checkpoint {
    /// The last entry whose effects it holds; none: it is empty.
    #[must_use]
    pub fn applied(&self) -> Option<EntryId> {
        self.meta.applied
    }

    /// What it takes on this disk, as far as the engine knows what was removed.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// The next frame, and where to go on; none after the last one. Begin with the default cursor.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn read(&self, cursor: CheckpointCursor) -> Result<(Bytes, Option<CheckpointCursor>), StoreError> {
        let (view, shard) = (Arc::clone(&self.view), self.shard);
        let read = self.inner.blocking.run_in_background(move || next_frame(&*view, shard, cursor));
        read.await.map_err(|error| self.inner.note(error))
    }
}

/// Rows from a key on, as many as one frame takes; none behind the last.
fn next_rows(view: &dyn TableView, from: &[u8]) -> Result<Vec<Row>, StoreError> {
    Ok(view.scan(Scan::ascending(from, &Family::Beginning.end(), FRAME_ROWS_MAX, FRAME_BYTES_TARGET))?)
}

fn next_frame(
    view: &dyn TableView,
    shard: ShardId,
    mut cursor: CheckpointCursor,
) -> Result<(Bytes, Option<CheckpointCursor>), StoreError> {
    let mut frame = frame::begin(FRAME_BYTES_TARGET + chunk::BYTES_MAX);
    if cursor.link.is_first() {
        Record::Opening { shard }.encode(&mut frame);
        cursor.records += 1;
    }
    let mut has_rows = false;
    // Records take more than their rows, many times as much where events are small: each names its writer.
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
