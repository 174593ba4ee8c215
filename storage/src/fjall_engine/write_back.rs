//! Starts writing of files to the disk before they are synced: of the newest file of values, and of the sorted runs that a merge writes.
//!
//! Without it a flush leaves megabytes to its last sync, and the log's small syncs wait behind them: measured as 14 ms instead
//! of 2 ms for one sync in a hundred. A checkpoint is gigabytes, which come as fast as they are taken: of those the disk is given one small piece at a
//! time (decision 52).
//!
//! Invariant: nothing depends on it. The sync at the end is what counts, and it is told of every write that failed, as Linux tells each open file of
//! that by itself. Other systems have no such calls.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use fjall::{AbstractTree, Keyspace};
use lsm_tree::AnyTree;

use super::{RUNS_DIR, SEPARATION_BYTES};
use crate::engine::Manner;

/// What has reached a file ends at a multiple of this, as far as it is written back, in bytes: no page is larger. The page behind it is still
/// being filled, and would be written twice, or dropped and read again.
const PAGE_BYTES_MAX: u64 = 64 * 1024;

/// fjall ends a file of a merge behind so many bytes at the earliest.
const RUN_FILE_FULL_BYTES: u64 = 64_000_000;

/// So much of values is started at a time, in bytes: a sync of the log waits for the piece before it, 2.6 ms were seen for a megabyte. Of a
/// gentle writer one piece is on its way, or one value that is larger, and what has arrived leaves the page cache.
const PIECE_BYTES: usize = 256 * 1024;

/// Of sorted runs so many rows are: a megabyte at most, as larger values are not in them, and mostly far less.
const PIECE_ROWS: usize = 1024 * 1024 / SEPARATION_BYTES as usize;

/// Watches the values of one ingestion or merge.
pub(super) struct WriteBack {
    dir: PathBuf,
    manner: Manner,
    pending_bytes: usize,
    /// The number of the file that was written to last.
    newest: Option<u64>,
}

impl WriteBack {
    /// Of the files of values in this folder.
    pub(super) fn new(dir: PathBuf, manner: Manner) -> Self {
        Self { dir, manner, pending_bytes: 0, newest: None }
    }

    /// A value of so many bytes is written. May block.
    pub(super) fn wrote(&mut self, bytes: usize) {
        self.pending_bytes += bytes;
        if self.pending_bytes < PIECE_BYTES {
            return;
        }
        self.pending_bytes = 0;
        if let Some(file) = self.newest() {
            start_early(&file, self.manner);
        }
    }

    /// The file that is being written: they are numbered, and one that is full is followed by the next number. The folder is listed once,
    /// as it has a file for each flush that there ever was.
    fn newest(&mut self) -> Option<File> {
        let known = self.newest.or_else(|| self.highest_listed())?;
        let open = |number: u64| Some((number, File::open(self.dir.join(number.to_string())).ok()?));
        let (number, file) = open(known + 1).or_else(|| open(known)).unzip();
        self.newest = number;
        file
    }

    fn highest_listed(&self) -> Option<u64> {
        let names = std::fs::read_dir(&self.dir).ok()?;
        names.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).max()
    }
}

/// Watches the sorted runs of one merge.
pub(super) struct RunsWriteBack {
    tree: AnyTree,
    dir: PathBuf,
    /// Files are numbered; those of the merge are among those of flushes. From this one on none was looked at.
    next: u64,
    watched: Vec<u64>,
    rows: usize,
}

impl RunsWriteBack {
    /// Of a merge that is about to begin.
    pub(super) fn new(table: &Keyspace) -> Self {
        let (tree, dir) = (table.tree.clone(), table.path().join(RUNS_DIR));
        Self { next: tree.next_table_id(), tree, dir, watched: Vec::new(), rows: 0 }
    }

    /// A row is written. May block.
    pub(super) fn wrote(&mut self) {
        self.rows += 1;
        if self.rows.is_multiple_of(PIECE_ROWS) {
            self.start();
        }
    }

    /// Starts what is new in the files that are being written, and forgets the others: a compaction writes thousands.
    fn start(&mut self) {
        let next = self.tree.next_table_id();
        self.watched.extend(std::mem::replace(&mut self.next, next)..next);
        let version = self.tree.current_version();
        self.watched.retain(|number| {
            let Ok(file) = File::open(self.dir.join(number.to_string())) else { return false };
            start_early(&file, Manner::Eager);
            let is_full = file.metadata().is_ok_and(|file| file.len() >= RUN_FILE_FULL_BYTES);
            !is_full && version.iter_tables().all(|run| run.id() != *number)
        });
    }
}

fn start_early(file: &File, manner: Manner) {
    if let Err(error) = start_whole_pages(file, manner) {
        tracing::debug!(%error, "writing was not started early");
    }
}

fn start_whole_pages(file: &File, manner: Manner) -> io::Result<()> {
    match file.metadata()?.len() / PAGE_BYTES_MAX * PAGE_BYTES_MAX {
        // To the system that would mean all.
        0 => Ok(()),
        bytes => start(file, bytes, manner),
    }
}

/// Starts to write what is new among the first bytes of a file.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe crate of ours offers this call; it takes an open file and numbers, no memory")]
fn start(file: &File, bytes: u64, manner: Manner) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let waits = if manner == Manner::Gentle { libc::SYNC_FILE_RANGE_WAIT_BEFORE } else { 0 };
    // SAFETY: the descriptor is open for as long as `file` lives; the call touches no memory of this process.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, bytes.cast_signed(), waits | libc::SYNC_FILE_RANGE_WRITE) } != 0 {
        return Err(io::Error::last_os_error());
    }
    if manner == Manner::Gentle {
        // Takes the pieces that were waited for, and leaves the one on its way.
        rustix::fs::fadvise(file, 0, std::num::NonZeroU64::new(bytes), rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn start(_: &File, _: u64, _: Manner) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    #[test]
    fn of_the_sorted_runs_those_are_watched_that_are_being_written() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let table = engine.database.keyspace("t", || engine.options()).expect("opens");
        let mut write_back = RunsWriteBack::new(&table);
        let (dir, first) = (write_back.dir.clone(), write_back.next);
        let mut watched = || {
            write_back.start();
            write_back.watched.clone()
        };
        let mut ingestion = table.start_ingestion().expect("begins");
        ingestion.write("key", "value").expect("writes");
        assert_eq!(watched(), [first]);
        ingestion.finish().expect("ingests");
        let _next = table.start_ingestion().expect("begins");
        assert_eq!(watched(), [first + 1], "the first is a part of the table");
        let next = File::options().write(true).open(dir.join((first + 1).to_string())).expect("is there");
        next.set_len(RUN_FILE_FULL_BYTES).expect("grows");
        assert_eq!(watched(), [], "the second is full");
    }

    #[test]
    fn the_newest_file_is_followed_without_listing_the_folder_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut write_back = WriteBack::new(dir.path().to_owned(), Manner::Eager);
        let mut newest_beside = |made: &[&str]| {
            for name in made {
                File::create(dir.path().join(name)).expect("is made");
            }
            write_back.wrote(PIECE_BYTES);
            write_back.newest
        };
        assert_eq!(newest_beside(&[]), None);
        assert_eq!(newest_beside(&["9", "12"]), Some(12));
        assert_eq!(newest_beside(&["20"]), Some(12));
        assert_eq!(newest_beside(&["13"]), Some(13));
    }
}
