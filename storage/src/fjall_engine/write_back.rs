//! Early write-back: uses `sync_file_range` to start writing the newest blob file and SSTs before their fsync.
//!
//! Without it, a flush leaves megabytes for its final fsync, and the WAL's small fsyncs queue behind them. That raised their
//! measured p99 from 2 ms to 14 ms. A checkpoint is gigabytes that arrive as fast as they are accepted, so it is written back one
//! small piece at a time.
//!
//! Invariant: durability does not depend on this module. The final fsync provides it, and still sees every write error because
//! Linux reports them per open file. On other systems this module does nothing.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use fjall::AbstractTree;
use lsm_tree::AnyTree;

use super::{SEPARATION_BYTES, SSTS_DIR};
use crate::engine::IoPriority;

/// Write-back ends at a multiple of this size, which no page exceeds. The page after that is still being filled, and would be
/// written twice, or evicted and read again.
const PAGE_BYTES_MAX: u64 = 64 * 1024;

/// The minimum size at which fjall rotates a compaction's output SST.
const SST_FULL_BYTES: u64 = 64_000_000;

/// Blob bytes per write-back call. A WAL fsync waits for the piece ahead of it, which measured 2.6 ms for 1 MB. With
/// [`IoPriority::Low`], only one piece (or one larger value) is in flight, and written pages are evicted from the page cache.
const STEP_BYTES: usize = 256 * 1024;

/// SST rows per write-back call. That is at most 1 MiB because larger values are in blob files, and usually far less.
const STEP_ROWS: usize = 1024 * 1024 / SEPARATION_BYTES as usize;

/// Write-back for the blob files of one ingestion or compaction.
pub(super) struct WriteBack {
    dir: PathBuf,
    priority: IoPriority,
    pending_bytes: usize,
    /// The id of the file written last.
    newest: Option<u64>,
}

impl WriteBack {
    /// `dir` is the blob directory.
    pub(super) fn new(dir: PathBuf, priority: IoPriority) -> Self {
        Self { dir, priority, pending_bytes: 0, newest: None }
    }

    /// Records that a value of `bytes` bytes was written. May block.
    pub(super) fn wrote(&mut self, bytes: usize) {
        self.pending_bytes += bytes;
        if self.pending_bytes < STEP_BYTES {
            return;
        }
        self.pending_bytes = 0;
        if let Some(file) = self.newest() {
            start_write_back(&file, self.priority);
        }
    }

    /// Opens the file being written. A full file is followed by the next id. The directory is listed only once, because it can
    /// hold a file for every past flush.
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

/// Write-back for the SSTs of one ingestion or compaction.
pub(super) struct SstWriteBack {
    tree: AnyTree,
    dir: PathBuf,
    /// The first SST id not yet examined. The ids of compactions and flushes are interleaved.
    next: u64,
    watched: Vec<u64>,
    rows: usize,
}

impl SstWriteBack {
    /// Call this just before it starts.
    pub(super) fn new(keyspace: &fjall::Keyspace) -> Self {
        let (tree, dir) = (keyspace.tree.clone(), keyspace.path().join(SSTS_DIR));
        Self { next: tree.next_table_id(), tree, dir, watched: Vec::new(), rows: 0 }
    }

    /// Records that a row was written. May block.
    pub(super) fn wrote(&mut self) {
        self.rows += 1;
        if self.rows.is_multiple_of(STEP_ROWS) {
            self.start();
        }
    }

    /// Starts write-back of the unfinished SSTs and stops watching the others, since a major compaction writes thousands.
    fn start(&mut self) {
        let next = self.tree.next_table_id();
        self.watched.extend(std::mem::replace(&mut self.next, next)..next);
        let version = self.tree.current_version();
        self.watched.retain(|number| {
            let Ok(file) = File::open(self.dir.join(number.to_string())) else { return false };
            start_write_back(&file, IoPriority::High);
            let is_full = file.metadata().is_ok_and(|file| file.len() >= SST_FULL_BYTES);
            !is_full && version.iter_tables().all(|run| run.id() != *number)
        });
    }
}

fn start_write_back(file: &File, priority: IoPriority) {
    if let Err(error) = start_whole_pages(file, priority) {
        tracing::debug!(%error, "failed to start early write-back");
    }
}

fn start_whole_pages(file: &File, priority: IoPriority) -> io::Result<()> {
    match file.metadata()?.len() / PAGE_BYTES_MAX * PAGE_BYTES_MAX {
        // To `sync_file_range`, a length of 0 means the whole file.
        0 => Ok(()),
        bytes => start(file, bytes, priority),
    }
}

/// Starts write-back of the dirty pages in the first `bytes` of a file.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no dependency wraps this call safely; it takes a descriptor and integers, and no pointers")]
fn start(file: &File, bytes: u64, priority: IoPriority) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let waits = if priority == IoPriority::Low { libc::SYNC_FILE_RANGE_WAIT_BEFORE } else { 0 };
    // SAFETY: the descriptor is open for as long as `file` lives; the call touches no memory of this process.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, bytes.cast_signed(), waits | libc::SYNC_FILE_RANGE_WRITE) } != 0 {
        return Err(io::Error::last_os_error());
    }
    if priority == IoPriority::Low {
        // Evicts the completed pieces. The one in flight stays cached.
        rustix::fs::fadvise(file, 0, std::num::NonZeroU64::new(bytes), rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn start(_: &File, _: u64, _: IoPriority) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    #[test]
    fn only_unfinished_ssts_are_watched() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
        let mut write_back = SstWriteBack::new(&keyspace);
        let (dir, first) = (write_back.dir.clone(), write_back.next);
        let mut watched = || {
            write_back.start();
            write_back.watched.clone()
        };
        let mut ingestion = keyspace.start_ingestion().expect("begins");
        ingestion.write("key", "value").expect("writes");
        assert_eq!(watched(), [first]);
        ingestion.finish().expect("ingests");
        let _next = keyspace.start_ingestion().expect("begins");
        assert_eq!(watched(), [first + 1], "the first SST is committed");
        let next = File::options().write(true).open(dir.join((first + 1).to_string())).expect("is there");
        next.set_len(SST_FULL_BYTES).expect("grows");
        assert!(watched().is_empty(), "the second is full");
    }

    #[test]
    fn newest_file_is_tracked_without_relisting_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut write_back = WriteBack::new(dir.path().to_owned(), IoPriority::High);
        let mut newest_beside = |made: &[&str]| {
            for name in made {
                File::create(dir.path().join(name)).expect("is made");
            }
            write_back.wrote(STEP_BYTES);
            write_back.newest
        };
        assert_eq!(newest_beside(&[]), None);
        assert_eq!(newest_beside(&["9", "12"]), Some(12));
        assert_eq!(newest_beside(&["20"]), Some(12));
        assert_eq!(newest_beside(&["13"]), Some(13));
    }
}
