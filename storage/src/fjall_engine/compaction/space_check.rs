//! Whether the disk has room for what a merge writes.
//!
//! A merge writes what stays before it lets go what was there: the sorted runs of its levels, and the live values of the
//! files that it empties. Where a disk does not have so much the merge must not begin: it would
//! fill the disk for the log and for flushes, and those stop the node.
//!
//! What a merge wrote before the disk was full stays: fjall gives its names to nobody, and others write into the same folders. It goes
//! when the tables are opened again, as fjall then removes every file that no manifest names. So to ask before is what helps.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use fjall::{AbstractTree, Keyspace};

use super::picker::Merge;
use super::worker::levels_of;
use crate::fjall_engine::VALUES_DIR;
use crate::fs;

/// What a compaction leaves free at least, in bytes: the log and flushes go on beside it.
pub(in crate::fjall_engine) const FREE_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Beside that it leaves this part of its own need, as that is an estimate.
const FREE_PART: u64 = 4;

/// What a file of values holds beside each, in bytes: fjall's header, and a key like that of a chunk.
const BESIDE_A_VALUE_BYTES: u64 = 38 + 18;

/// Asks how many bytes this process may still write to the disk that holds a path.
type FreeBytes = dyn Fn(&Path) -> io::Result<u64> + Send + Sync;

/// The room on the disk of an engine.
pub(in crate::fjall_engine) struct Room {
    free_bytes: RwLock<Box<FreeBytes>>,
    /// What that said last.
    known_free_bytes: AtomicU64,
}

/// What a merge that can wait would write of sorted runs, and what the disk has for it.
pub(in crate::fjall_engine) struct Estimate {
    pub need_bytes: u64,
    pub free_bytes: u64,
}

impl Estimate {
    pub fn suffices_with(&self, more_bytes: u64) -> bool {
        fits(self.need_bytes + more_bytes, FREE_BYTES_MIN, self.free_bytes)
    }
}

impl Room {
    /// As the operating system tells it.
    pub fn of_disk() -> Self {
        Self {
            free_bytes: RwLock::new(Box::new(|path| Ok(fs::disk_space(path)?.available))),
            known_free_bytes: AtomicU64::new(u64::MAX),
        }
    }

    pub fn ask_instead(&self, free_bytes: Box<FreeBytes>) {
        *self.free_bytes.write().unwrap_or_else(PoisonError::into_inner) = free_bytes;
    }

    /// A disk that does not say is believed to have as much as before, as by the node, which warns of it: no row is the worse for that.
    pub fn free_bytes(&self, path: &Path) -> u64 {
        if let Ok(free_bytes) = self.free_bytes.read().unwrap_or_else(PoisonError::into_inner)(path) {
            self.known_free_bytes.store(free_bytes, Ordering::Relaxed);
        }
        self.known_free_bytes.load(Ordering::Relaxed)
    }

    pub fn for_compaction(&self, table: &Keyspace) -> Estimate {
        self.for_writing(table, levels_of(table).bytes.iter().sum())
    }

    pub fn for_writing(&self, table: &Keyspace, need_bytes: u64) -> Estimate {
        Estimate { need_bytes, free_bytes: self.free_bytes(table.path()) }
    }

    /// A small merge has to leave only as much as it takes: deletions on a disk that is nearly full wait for their runs to be merged.
    pub fn suffices_for(&self, table: &Keyspace, merge: Merge) -> bool {
        let run_bytes = levels_of(table).written_bytes(merge);
        // Above the second level there is none that the runs could go to instead.
        let left_bytes_min = if merge == (Merge::Whole { from: 0, into: 1 }) { 0 } else { FREE_BYTES_MIN };
        run_bytes == 0 || fits(run_bytes, run_bytes.min(left_bytes_min), self.free_bytes(table.path()))
    }
}

/// How many rows were removed and are given back by a compaction: those that no merge has met yet, and those that merges have left
/// without a key in files of values of which the part `staleness` is stale.
pub(in crate::fjall_engine) fn rows_removed(table: &Keyspace, staleness: f32) -> fjall::Result<u64> {
    let stale: u64 = stale_files(table)?.iter().filter(|file| file.is_stale_by(staleness)).map(|file| file.stale_rows).sum();
    Ok(table.tree.tombstone_count() + stale)
}

fn fits(need_bytes: u64, left_bytes_min: u64, free_bytes: u64) -> bool {
    free_bytes >= need_bytes.saturating_add((need_bytes / FREE_PART).max(left_bytes_min))
}

/// A file of values, and how many of them have lost their keys.
#[derive(Clone, Copy, Debug)]
pub(in crate::fjall_engine) struct StaleFile {
    pub number: u64,
    pub live_bytes: u64,
    pub stale_bytes: u64,
    pub stale_rows: u64,
}

impl StaleFile {
    /// Whether at least this part of it is stale.
    pub fn is_stale_by(&self, staleness: f32) -> bool {
        is_stale(self.live_bytes + self.stale_bytes, self.live_bytes, staleness)
    }
}

/// All of them, with estimates of their bytes.
pub(in crate::fjall_engine) fn stale_files(table: &Keyspace) -> fjall::Result<Vec<StaleFile>> {
    measured(table, |values| values.live.rows < values.rows)
}

/// The files of values in which less than so many bytes live, stale or not.
pub(in crate::fjall_engine) fn small_files(table: &Keyspace, bytes: u64) -> fjall::Result<Vec<StaleFile>> {
    measured(table, |values| values.live.bytes < bytes)
}

fn measured(table: &Keyspace, is_wanted: impl Fn(&Values) -> bool) -> fjall::Result<Vec<StaleFile>> {
    let files = files_of_values(table)?.into_iter().filter(|(_, values)| is_wanted(values));
    let measured = files.map(|(number, values)| {
        let live_bytes = values.live.bytes + values.live.rows * BESIDE_A_VALUE_BYTES;
        let stale_bytes = bytes_of(table, number)?.saturating_sub(live_bytes);
        Ok(StaleFile { number, live_bytes, stale_bytes, stale_rows: values.rows - values.live.rows })
    });
    measured.collect()
}

/// What is in a file of values.
struct Values {
    rows: u64,
    live: Referred,
}

/// By their numbers.
fn files_of_values(table: &Keyspace) -> fjall::Result<BTreeMap<u64, Values>> {
    let version = table.tree.current_version();
    let referred = referred_by(version.iter_tables())?;
    let live = |file| referred.get(&file).copied().unwrap_or_default();
    Ok(version.blob_files.iter().map(|file| (file.id(), Values { rows: file.len(), live: live(file.id()) })).collect())
}

/// The values of a file that sorted runs refer to.
#[derive(Clone, Copy, Default)]
pub(in crate::fjall_engine) struct Referred {
    pub rows: u64,
    pub bytes: u64,
}

/// For each file of values, by its number.
pub(in crate::fjall_engine) fn referred_by<'a>(
    parts: impl Iterator<Item = &'a lsm_tree::Table>,
) -> lsm_tree::Result<BTreeMap<u64, Referred>> {
    let mut files = BTreeMap::<u64, Referred>::new();
    for part in parts {
        for file in part.list_blob_file_references()?.unwrap_or_default() {
            let referred = files.entry(file.blob_file_id).or_default();
            referred.rows += file.len as u64;
            referred.bytes += file.on_disk_bytes;
        }
    }
    Ok(files)
}

/// Whether a file of values is written anew: if what is not live of it is at least the part `staleness`.
#[expect(clippy::cast_precision_loss, reason = "it is an estimate")]
fn is_stale(all: u64, live: u64, staleness: f32) -> bool {
    all.saturating_sub(live) as f64 >= all as f64 * f64::from(staleness)
}

/// The length of a file of values; none of one that a merge has just removed.
fn bytes_of(table: &Keyspace, file: u64) -> io::Result<u64> {
    match std::fs::metadata(table.path().join(VALUES_DIR).join(file.to_string())) {
        Ok(metadata) => Ok(metadata.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_values_is_written_anew_if_enough_of_it_is_stale() {
        for (size, live, expected) in
            [(1_000, 1_000, false), (1_000, 751, false), (1_000, 750, true), (1_000, 1, true), (0, 10, true)]
        {
            assert_eq!(is_stale(size, live, 0.25), expected, "{live} of {size}");
        }
    }
}
