//! Write-ahead log (WAL): one segmented log that holds the Raft logs of all shards on a node.
//!
//! A single loop, [`LogWriter`], does group commit: it takes the queued operations of all shards, writes them as one frame, syncs
//! once, and completes them in order. The WAL does not interpret entries: each is an opaque payload with a term, a leader and an
//! index.
//!
//! Start reading at [`Log::open`]. `frame`, `record` and `segment_header` define the format, and `index` is a shard's in-memory
//! index. `writer` and `preallocator` are the two loops, and `recovery` runs at startup. [`inspect`] decodes a segment without
//! opening the WAL. See also `ops/docs/design/wal.md`.
//!
//! Segments are preallocated files named `0000000001.segment` and so on. The newest may be an unused spare. A segment holds an
//! opening frame, then data frames, with a closing frame wherever the WAL went idle. The file `LAST` is a high-water mark that
//! lags by up to 1 s.
//!
//! Invariants
//! - One batch is one frame and one sync. A batch is written only after the previous one is synced.
//! - Batch numbers are dense over the whole WAL. A bad frame in place of batch n is a torn tail if and only if no frame of a
//!   later batch exists. A torn tail is truncated and synced before the node responds to any request. Anything else is
//!   corruption, and the WAL does not open.
//! - A failed write or sync is fatal and is never retried.
//! - Operations complete in call order, across all shards.
//! - Segments are freed oldest first, once they durably hold no live entry.

mod copy_forward;
mod durable;
mod entry;
mod erase;
mod error;
mod frame;
mod high_water_mark;
mod index;
pub mod inspect;
mod preallocator;
mod read;
mod record;
mod recovery;
mod replay;
mod segment_files;
mod segment_header;
mod settings;
mod shard;
mod state;
mod thread;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_machine::ShardId;

pub use entry::{LogEntry, Pin, ShardLogState};
pub use error::LogError;
pub use high_water_mark::LAST_NAME;
pub use preallocator::PREPARING_SUFFIX;
pub use recovery::{RecoveryReport, TornTail};
pub use segment_files::DESCRIPTORS_MAX;
pub use settings::{LogObserver, LogSettings, SEGMENT_ALIGNMENT, SEGMENT_BYTES_MAX};
pub use shard::ShardLog;
pub use state::OnDurable;
pub use thread::spawn_log_thread;
pub use writer::LogWriter;

use crate::fs::Fs;
use index::ShardIndex;
use state::{Handles, ShardState, Shared};

/// A node's WAL. Cheap to clone. It stops on [`Self::shutdown`], or when all clones and all [`ShardLog`]s are dropped.
#[derive(Clone)]
pub struct Log {
    shared: Arc<Handles>,
}

impl Log {
    /// Durably creates an empty WAL in `dir`. It is a no-op if an empty one exists.
    ///
    /// This is separate from [`Self::open`] so that a lost WAL is never mistaken for a new one. The caller must then durably
    /// record that the WAL exists.
    ///
    /// # Errors
    /// [`LogError::Unusable`] if `dir` holds a WAL that was written to; [`LogError::Corrupt`]; [`LogError::Io`].
    pub async fn create(fs: &dyn Fs, dir: &Path) -> Result<(), LogError> {
        recovery::create(fs, dir).await
    }

    /// Opens and recovers the WAL in `dir`. The caller must hold the directory lock: see [`LogSettings::dir_lock`]. Recovery
    /// truncates a torn tail, and rewrites the last batch and `LAST`. Nothing else is written until the writer runs.
    ///
    /// # Errors
    /// [`LogError::Unusable`] for invalid settings, [`LogError::Corrupt`] and [`LogError::UnsupportedVersion`] leave the files
    /// unchanged. [`LogError::Io`] if a disk operation fails.
    pub async fn open(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        settings: LogSettings,
    ) -> Result<(Self, LogWriter, RecoveryReport), LogError> {
        let recovered = recovery::recover(&fs, &dir, &settings).await?;
        let shared = Arc::new(Shared::new(fs, dir, settings, recovered.state));
        let writer = LogWriter::new(shared.clone(), recovered.position, recovered.written, recovered.last);
        Ok((Self { shared: Arc::new(Handles(shared)) }, writer, recovered.report))
    }

    /// Returns a shard's log, creating it if needed.
    ///
    /// # Panics
    /// If that would exceed [`LogSettings::shards_max`].
    pub fn shard(&self, shard: ShardId) -> ShardLog {
        let mut state = self.shared.lock();
        let count = state.shards.len();
        state.shards.entry(shard).or_insert_with(|| {
            assert!(count < usize::from(self.shared.settings.shards_max), "the WAL has at most shards_max shards");
            ShardState::new(ShardIndex::default(), None, None)
        });
        drop(state);
        ShardLog::new(self.shared.clone(), shard)
    }

    /// Resolves with the cause when the WAL fails. It never resolves after a clean shutdown.
    pub fn failed(&self) -> impl Future<Output = LogError> + Send + use<> {
        let mut failed = self.shared.failed.subscribe();
        async move {
            loop {
                match failed.borrow_and_update().clone() {
                    None | Some(LogError::Stopped) => {}
                    Some(error) => return error,
                }
                if failed.changed().await.is_err() {
                    // The last handle is gone, so the WAL can no longer fail.
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// The oldest segment that each shard pins, oldest first.
    pub fn pins(&self) -> Vec<Pin> {
        let state = self.shared.lock();
        let mut pins: Vec<_> = state
            .shards
            .iter()
            .filter_map(|(shard, shard_state)| {
                let oldest_segment = shard_state.index.oldest_segment()?;
                Some(Pin { shard: *shard, oldest_segment, segments_behind: state.current - oldest_segment })
            })
            .collect();
        pins.sort_by_key(|pin| (pin.oldest_segment, pin.shard));
        pins
    }

    /// The number of the segment being written. It never decreases.
    pub fn current_segment(&self) -> u32 {
        self.shared.lock().current
    }

    /// The number of operations submitted since the WAL was opened.
    pub fn operations(&self) -> u64 {
        self.shared.lock().submitted
    }

    /// How many segments the live entries of all shards would fill.
    pub fn segments_filled(&self) -> u32 {
        let bytes: u64 = self.shared.lock().shards.values().map(|shard| shard.index.live_bytes()).sum();
        u32::try_from(bytes / u64::from(self.shared.settings.segment_bytes)).unwrap_or(u32::MAX)
    }

    /// How many segment files may hold live entries.
    pub fn segment_count(&self) -> usize {
        self.shared.lock().segments.len()
    }

    /// Stops retaining freed segments for recycling until the next segment starts. For an idle WAL. The spare is kept.
    pub fn shrink(&self) {
        let mut state = self.shared.lock();
        let current = state.current;
        if state.shrunk_at.replace(current) != Some(current) {
            self.shared.preallocator_work.notify_one();
        }
    }

    /// Copies a shard's live entries from older segments to the current one, so that the older ones can be freed. Returns the
    /// number of entries copied.
    ///
    /// If the disk has no space for another segment, it stops before a step that would use more than half of the current
    /// segment's remaining space.
    ///
    /// # Errors
    /// If the WAL has failed or stopped.
    pub async fn copy_forward(&self, shard: ShardId) -> Result<u64, LogError> {
        copy_forward::copy_forward(&self.shared, shard).await
    }

    /// Durably deletes every file that may hold an entry that was purged or truncated before this call. Live entries are copied
    /// forward. Returns false if the disk has no space for the new segments.
    ///
    /// # Errors
    /// If the WAL has failed or stopped, or its directory cannot be read.
    pub async fn erase_purged(&self) -> Result<bool, LogError> {
        erase::erase_purged(&self.shared).await
    }

    /// Lets the writer finish the queued operations, write a closing frame and exit. Later calls fail with [`LogError::Stopped`],
    /// as do operations that are waiting for space on a full disk. No task accesses the directory after this returns.
    ///
    /// # Errors
    /// The error that failed the WAL, if any.
    pub async fn shutdown(&self) -> Result<(), LogError> {
        self.shared.stop();
        // The sender lives as long as this handle.
        drop(self.shared.loops.subscribe().wait_for(|loops| loops.running == 0).await);
        match self.shared.failed.borrow().clone() {
            None | Some(LogError::Stopped) => Ok(()),
            Some(error) => Err(error),
        }
    }
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
