//! WAL settings and the limits derived from them.

use std::sync::Arc;
use std::time::Duration;

use super::frame::{FRAME_ALIGNMENT, HEADER_BYTES};
use super::high_water_mark::LAST_SHARDS_MAX;
use super::record::RECORD_HEADER_BYTES;
use super::segment_header::opening_bytes_max;
use crate::fs::{DirLock, Fs};

/// The maximum size of an encoded vote.
pub(super) const VOTE_BYTES_MAX: usize = 128;

/// The settings of a WAL.
#[derive(Clone)]
pub struct LogSettings {
    /// The size of a segment file. Larger segments are freed later, and smaller ones need more files.
    pub segment_bytes: u32,
    /// The maximum body size of one batch, which is one write and one sync.
    pub batch_bytes_max: u32,
    /// The maximum payload size of one entry.
    pub entry_bytes_max: u32,
    /// The size of the cache of synced payloads, for all shards together. Unsynced payloads are held in addition.
    pub cache_bytes_max: usize,
    /// How long the queue must stay empty before a closing frame is written.
    pub idle_close_after: Duration,
    /// The maximum number of shards.
    pub shards_max: u16,
    /// Mixed into the first segment's generation, so that a client cannot craft a payload that passes as a frame. It has no
    /// effect once the WAL has a segment.
    pub salt: u64,
    /// Notified of every sync.
    pub observer: Arc<dyn LogObserver>,
    /// The file system for readers, which run on other threads than the writer. `None` uses the writer's.
    pub read_fs: Option<Arc<dyn Fs>>,
    /// The directory lock. Two writers would corrupt the WAL, so it holds the lock until all its tasks have ended, even if other
    /// holders drop it first. Use `None` only if the directory cannot be opened twice.
    pub dir_lock: Option<Arc<dyn DirLock>>,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            batch_bytes_max: 8 << 20,
            entry_bytes_max: 6 << 20,
            cache_bytes_max: 32 << 20,
            idle_close_after: Duration::from_millis(50),
            shards_max: 65,
            salt: 0,
            observer: Arc::new(NoObserver),
            read_fs: None,
            dir_lock: None,
        }
    }
}

impl LogSettings {
    /// The maximum batch body that fits in any fresh segment.
    pub(super) fn body_bytes_max(&self) -> usize {
        let opening = opening_bytes_max(self.shards_max);
        let committed = usize::from(self.shards_max) * RECORD_HEADER_BYTES;
        let available = (self.segment_bytes as usize).saturating_sub(opening + HEADER_BYTES + committed + 2 * FRAME_ALIGNMENT);
        available.min(self.batch_bytes_max as usize)
    }

    /// The maximum payload that fits in a batch by itself.
    pub(super) fn payload_bytes_max(&self) -> usize {
        let available = self.body_bytes_max().saturating_sub(RECORD_HEADER_BYTES + FRAME_ALIGNMENT);
        available.min(self.entry_bytes_max as usize)
    }

    /// The first reason why these settings are invalid, if any.
    pub(super) fn problem(&self) -> Option<String> {
        if self.shards_max == 0 || self.shards_max > LAST_SHARDS_MAX {
            return Some(format!("shards_max must be between 1 and {LAST_SHARDS_MAX}"));
        }
        let smallest = opening_bytes_max(self.shards_max) + usize::from(self.shards_max) * RECORD_HEADER_BYTES + 1024;
        if !self.segment_bytes.is_multiple_of(SEGMENT_ALIGNMENT) || (self.segment_bytes as usize) < smallest {
            return Some(format!("segment_bytes must be a multiple of {SEGMENT_ALIGNMENT} and at least {smallest}"));
        }
        if self.segment_bytes > SEGMENT_BYTES_MAX {
            return Some(format!("segment_bytes must be at most {SEGMENT_BYTES_MAX}"));
        }
        None
    }
}

impl std::fmt::Debug for LogSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogSettings")
            .field("segment_bytes", &self.segment_bytes)
            .field("batch_bytes_max", &self.batch_bytes_max)
            .field("entry_bytes_max", &self.entry_bytes_max)
            .field("cache_bytes_max", &self.cache_bytes_max)
            .field("idle_close_after", &self.idle_close_after)
            .field("shards_max", &self.shards_max)
            .finish_non_exhaustive()
    }
}

/// A segment's size is a multiple of this (one page).
pub const SEGMENT_ALIGNMENT: u32 = 4096;
/// The maximum segment size. Recovery holds a whole segment in memory.
pub const SEGMENT_BYTES_MAX: u32 = 1 << 30;

/// A metrics hook. It is called on the WAL writer's thread, so it must be fast.
pub trait LogObserver: Send + Sync + 'static {
    /// Reports that a batch of `records` records and `bytes` bytes on disk was written and synced in `took`.
    fn synced(&self, took: Duration, bytes: usize, records: usize);
}

/// A no-op [`LogObserver`].
struct NoObserver;

impl LogObserver for NoObserver {
    fn synced(&self, _: Duration, _: usize, _: usize) {}
}
