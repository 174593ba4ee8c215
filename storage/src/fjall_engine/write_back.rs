//! Starts writing of the newest file of values to the disk before it is synced.
//!
//! Without it a flush leaves megabytes to its last sync, and the log's small syncs wait behind them: measured as 14 ms instead
//! of 2 ms for one sync in a hundred.

use std::fs::File;
use std::path::PathBuf;

/// Watches one ingestion.
pub(super) struct Starter {
    dir: PathBuf,
    each_bytes: usize,
    pending_bytes: usize,
    /// The number of the file that was written to last.
    newest: Option<u64>,
}

impl Starter {
    pub(super) fn new(dir: PathBuf, each_bytes: usize) -> Self {
        Self { dir, each_bytes, pending_bytes: 0, newest: None }
    }

    pub(super) fn wrote(&mut self, bytes: usize) {
        self.pending_bytes += bytes;
        if self.pending_bytes < self.each_bytes {
            return;
        }
        self.pending_bytes = 0;
        if let Some(file) = self.newest() {
            start(&file);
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

#[expect(unsafe_code, reason = "no safe crate of ours offers this call; it takes an open file and numbers, no memory")]
fn start(file: &File) {
    use std::os::fd::AsRawFd;
    // SAFETY: the descriptor is open for as long as `file` lives; the call touches no memory of this process.
    let outcome = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
    if outcome != 0 {
        tracing::debug!(error = %std::io::Error::last_os_error(), "writing was not started early");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_file_is_followed_without_listing_the_folder_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut starter = Starter::new(dir.path().to_owned(), 1);
        let mut newest_beside = |made: &[&str]| {
            for name in made {
                File::create(dir.path().join(name)).expect("is made");
            }
            starter.wrote(1);
            starter.newest
        };
        assert_eq!(newest_beside(&[]), None);
        assert_eq!(newest_beside(&["9", "12"]), Some(12));
        assert_eq!(newest_beside(&["20"]), Some(12));
        assert_eq!(newest_beside(&["13"]), Some(13));
    }
}
