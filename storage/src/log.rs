//! The Raft log: one for all shards of a node, in segments of its own.
//!
//! One loop, [`LogWriter`], takes what waits from all shards, writes it as one frame, syncs once, and completes in order. The
//! log knows nothing of consensus: entries are bytes with a term, a leader and an index.
//!
//! Start reading at [`Log::open`]; `frame`, `record` and `opening` are the format, `index` is a shard's log in memory, `writer`
//! and `preparer` are the two loops, `recovery` reads what a crash left, [`inspect`] looks into a segment without opening the log.
//!
//! Files: `0000000001.segment` and so on, preallocated; the newest may be a spare that was not begun. A segment is an opening
//! frame, then data frames, and a closing frame wherever the log was idle. `LAST` says how far the log surely came,
//! up to a second ago.
//!
//! Invariants
//! - The frame is the batch is the sync: a batch is written only after the one before it is synced.
//! - Batches are numbered without gaps over the whole log. A bad frame where batch n belongs is a torn tail if and only if no
//!   frame of a later batch exists; then it is cut, and the cut is synced, before anybody is answered. Anything else is damage:
//!   the log does not open.
//! - A write or sync that failed ends the log for good. It is never tried again.
//! - Callers hear of durability in the order of their calls, over all shards.
//! - A segment is given back when no live entry is in it, and that fact is durable; the oldest first.

mod copy_forward;
mod durable;
mod entry;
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
pub use preallocator::PREPARING_ENDING;
pub use recovery::{RecoveryReport, TornTail};
pub use settings::{LogObserver, LogSettings, NoObserver, SEGMENT_ALIGNMENT, SEGMENT_BYTES_MAX, VOTE_BYTES_MAX};
pub use shard::ShardLog;
pub use state::OnDurable;
pub use thread::spawn_log_thread;
pub use writer::LogWriter;

use crate::fs::Fs;
use index::ShardIndex;
use state::{Handles, ShardState, Shared};

/// The log of a node. Cheap to clone. It ends with [`Self::shutdown`], or once this, its clones and all [`ShardLog`]s are dropped.
#[derive(Clone)]
pub struct Log {
    shared: Arc<Handles>,
}

impl Log {
    /// Makes a new, empty log in `dir`, durably; nothing if an empty one is there. It is a call of its own, so that a log that is
    /// gone is never taken for a new one: whoever makes it notes behind it, durably, that there must be one from then on.
    ///
    /// # Errors
    /// [`LogError::Unusable`] if a log that was written to is there; [`LogError::Damaged`]; [`LogError::Io`] from the disk.
    pub async fn create(fs: &dyn Fs, dir: &Path) -> Result<(), LogError> {
        recovery::create(fs, dir).await
    }

    /// Opens the log in `dir`. The caller holds the folder for itself, see [`LogSettings::dir_lock`]. Nothing is written before the writer
    /// runs; except that a torn tail is cut, and that the last batch and `LAST` are written again.
    ///
    /// # Errors
    /// [`LogError::Unusable`] if the settings cannot work, [`LogError::Damaged`], [`LogError::UnsupportedVersion`]: the files stay as they
    /// are. [`LogError::Io`] from the disk.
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

    /// The log of one shard; made if it is new.
    ///
    /// # Panics
    /// If that would be more shards than [`LogSettings::shards_max`].
    pub fn shard(&self, shard: ShardId) -> ShardLog {
        let mut state = self.shared.lock();
        let count = state.shards.len();
        state.shards.entry(shard).or_insert_with(|| {
            assert!(count < usize::from(self.shared.settings.shards_max), "a log serves as many shards as its settings say");
            ShardState::new(ShardIndex::default(), None, None)
        });
        drop(state);
        ShardLog::new(self.shared.clone(), shard)
    }

    /// Resolves when the log broke, with the cause. A log that was shut down never resolves it.
    pub fn failed(&self) -> impl Future<Output = LogError> + Send + use<> {
        let mut failed = self.shared.failed.subscribe();
        async move {
            loop {
                match failed.borrow_and_update().clone() {
                    None | Some(LogError::Stopped) => {}
                    Some(error) => return error,
                }
                if failed.changed().await.is_err() {
                    // The last handle is gone: nobody can break it any more.
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// Which shards keep which old segments on disk, the oldest first.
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

    /// The number of the segment that is written now; it only rises.
    pub fn current_segment(&self) -> u32 {
        self.shared.lock().current
    }

    /// How often the log was asked to write since it was opened.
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

    /// Keeps no freed segment to be used again, until the next segment is begun: for a log that nobody writes to. The spare stays.
    pub fn shrink(&self) {
        let mut state = self.shared.lock();
        let current = state.current;
        if state.shrunk_at.replace(current) != Some(current) {
            self.shared.housework.notify_one();
        }
    }

    /// Writes the live entries of a shard that lie in older segments into the current one, so that the old ones can go. Says
    /// how many entries it wrote.
    /// Where the disk has no room for another segment it ends before a step that would take more than half of what is left of the last one.
    ///
    /// # Errors
    /// As the log's.
    pub async fn copy_forward(&self, shard: ShardId) -> Result<u64, LogError> {
        copy_forward::copy_forward(&self.shared, shard).await
    }

    /// Lets the writer finish what waits, close the last batch and end; later calls fail with [`LogError::Stopped`], and so do
    /// those that wait for room on a full disk. Nothing works in the folder any more when it returns.
    ///
    /// # Errors
    /// What broke the log, if it broke.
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
