//! Free-space check: decides whether the disk can hold a compaction's output.
//!
//! A compaction writes its output before it deletes its input. The output is the SSTs of its levels plus the live values of the
//! blob files that it empties. It must not start without that much space, because it would fill the disk, and a failed WAL write
//! or flush stops the node.
//!
//! The check has to come first because partial output cannot be cleaned up at run time. fjall does not expose the file names, and
//! other writers use the same directories. The files remain until the next open, when fjall deletes every file that no manifest
//! lists.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use fjall::AbstractTree;

use super::picker::Task;
use super::worker::levels_of;
use crate::fjall_engine::BLOBS_DIR;
use crate::fs;

/// The minimum space that a compaction leaves free for concurrent WAL writes and flushes.
pub(in crate::fjall_engine) const FREE_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// A compaction also leaves free at least its output size divided by this, because that size is an estimate.
const HEADROOM_DIVISOR: u64 = 4;

/// Per-value overhead in a blob file: fjall's header plus a typical chunk key.
const BLOB_OVERHEAD_BYTES: u64 = 38 + 18;

/// Returns the bytes that this process may still write to a path's disk.
type FreeBytes = dyn Fn(&Path) -> io::Result<u64> + Send + Sync;

/// Free space on the engine's disk.
pub(in crate::fjall_engine) struct FreeSpace {
    free_bytes: RwLock<Box<FreeBytes>>,
    /// The last successful reading.
    known_free_bytes: AtomicU64,
}

/// The SST bytes that a deferrable compaction would write, and the free space available.
pub(in crate::fjall_engine) struct Estimate {
    pub need_bytes: u64,
    pub free_bytes: u64,
}

impl Estimate {
    pub fn suffices_with(&self, more_bytes: u64) -> bool {
        fits(self.need_bytes + more_bytes, FREE_BYTES_MIN, self.free_bytes)
    }
}

impl FreeSpace {
    /// Queries the operating system.
    pub fn from_os() -> Self {
        Self {
            free_bytes: RwLock::new(Box::new(|path| Ok(fs::disk_space(path)?.available))),
            known_free_bytes: AtomicU64::new(u64::MAX),
        }
    }

    pub fn set_probe(&self, free_bytes: Box<FreeBytes>) {
        *self.free_bytes.write().unwrap_or_else(PoisonError::into_inner) = free_bytes;
    }

    /// Falls back to the last reading if the query fails, which puts no data at risk. The node does the same, and logs a warning.
    pub fn free_bytes(&self, path: &Path) -> u64 {
        if let Ok(free_bytes) = self.free_bytes.read().unwrap_or_else(PoisonError::into_inner)(path) {
            self.known_free_bytes.store(free_bytes, Ordering::Relaxed);
        }
        self.known_free_bytes.load(Ordering::Relaxed)
    }

    pub fn for_compaction(&self, keyspace: &fjall::Keyspace) -> Estimate {
        self.for_writing(keyspace, levels_of(keyspace).bytes.iter().sum())
    }

    pub fn for_writing(&self, keyspace: &fjall::Keyspace, need_bytes: u64) -> Estimate {
        Estimate { need_bytes, free_bytes: self.free_bytes(keyspace.path()) }
    }

    /// A small compaction only has to leave as much free as it writes, because deletions on a nearly full disk wait for their
    /// runs to be compacted.
    pub fn suffices_for(&self, keyspace: &fjall::Keyspace, task: Task) -> bool {
        let run_bytes = levels_of(keyspace).written_bytes(task);
        // There is no level above L1 that the L0 runs could go to instead.
        let left_bytes_min = if task == (Task::Full { from: 0, into: 1 }) { 0 } else { FREE_BYTES_MIN };
        run_bytes == 0 || fits(run_bytes, run_bytes.min(left_bytes_min), self.free_bytes(keyspace.path()))
    }
}

/// The number of deleted rows that a major compaction would reclaim: the remaining tombstones, plus the stale values in blob
/// files that are stale by at least the fraction `staleness`.
pub(in crate::fjall_engine) fn rows_removed(keyspace: &fjall::Keyspace, staleness: f32) -> fjall::Result<u64> {
    let stale: u64 = stale_files(keyspace)?.iter().filter(|file| file.is_stale_by(staleness)).map(|file| file.stale_rows).sum();
    Ok(keyspace.tree.tombstone_count() + stale)
}

fn fits(need_bytes: u64, left_bytes_min: u64, free_bytes: u64) -> bool {
    free_bytes >= need_bytes.saturating_add((need_bytes / HEADROOM_DIVISOR).max(left_bytes_min))
}

/// A blob file with its live and stale sizes.
#[derive(Clone, Copy, Debug)]
pub(in crate::fjall_engine) struct StaleFile {
    pub number: u64,
    pub live_bytes: u64,
    pub stale_bytes: u64,
    pub stale_rows: u64,
}

impl StaleFile {
    /// Whether at least the fraction `staleness` of the file is stale.
    pub fn is_stale_by(&self, staleness: f32) -> bool {
        is_stale(self.live_bytes + self.stale_bytes, self.live_bytes, staleness)
    }
}

/// All blob files that have stale values. The sizes are estimates.
pub(in crate::fjall_engine) fn stale_files(keyspace: &fjall::Keyspace) -> fjall::Result<Vec<StaleFile>> {
    measured(keyspace, |values| values.live.rows < values.rows)
}

/// The blob files with fewer than `bytes` live bytes, stale or not.
pub(in crate::fjall_engine) fn small_files(keyspace: &fjall::Keyspace, bytes: u64) -> fjall::Result<Vec<StaleFile>> {
    measured(keyspace, |values| values.live.bytes < bytes)
}

fn measured(keyspace: &fjall::Keyspace, is_wanted: impl Fn(&Values) -> bool) -> fjall::Result<Vec<StaleFile>> {
    let files = blob_file_stats(keyspace)?.into_iter().filter(|(_, values)| is_wanted(values));
    let measured = files.map(|(number, values)| {
        let live_bytes = values.live.bytes + values.live.rows * BLOB_OVERHEAD_BYTES;
        let stale_bytes = bytes_of(keyspace, number)?.saturating_sub(live_bytes);
        Ok(StaleFile { number, live_bytes, stale_bytes, stale_rows: values.rows - values.live.rows })
    });
    measured.collect()
}

/// Total and live values of a blob file.
struct Values {
    rows: u64,
    live: Referenced,
}

/// Keyed by blob file id.
fn blob_file_stats(keyspace: &fjall::Keyspace) -> fjall::Result<BTreeMap<u64, Values>> {
    let version = keyspace.tree.current_version();
    let referenced = referenced_by(version.iter_tables())?;
    let live = |file| referenced.get(&file).copied().unwrap_or_default();
    Ok(version.blob_files.iter().map(|file| (file.id(), Values { rows: file.len(), live: live(file.id()) })).collect())
}

/// The values in a blob file that SSTs reference.
#[derive(Clone, Copy, Default)]
pub(in crate::fjall_engine) struct Referenced {
    pub rows: u64,
    pub bytes: u64,
}

/// Sums the SSTs' references by blob file id.
pub(in crate::fjall_engine) fn referenced_by<'a>(
    parts: impl Iterator<Item = &'a lsm_tree::Table>,
) -> lsm_tree::Result<BTreeMap<u64, Referenced>> {
    let mut files = BTreeMap::<u64, Referenced>::new();
    for part in parts {
        for file in part.list_blob_file_references()?.unwrap_or_default() {
            let referenced = files.entry(file.blob_file_id).or_default();
            referenced.rows += file.len as u64;
            referenced.bytes += file.on_disk_bytes;
        }
    }
    Ok(files)
}

#[expect(clippy::cast_precision_loss, reason = "it is an estimate")]
fn is_stale(all: u64, live: u64, staleness: f32) -> bool {
    all.saturating_sub(live) as f64 >= all as f64 * f64::from(staleness)
}

/// The size of a blob file, or 0 if a compaction has just deleted it.
fn bytes_of(keyspace: &fjall::Keyspace, file: u64) -> io::Result<u64> {
    match std::fs::metadata(keyspace.path().join(BLOBS_DIR).join(file.to_string())) {
        Ok(metadata) => Ok(metadata.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_file_is_stale_from_threshold_on() {
        for (size, live, expected) in
            [(1_000, 1_000, false), (1_000, 751, false), (1_000, 750, true), (1_000, 1, true), (0, 10, true)]
        {
            assert_eq!(is_stale(size, live, 0.25), expected, "{live} of {size}");
        }
    }
}
