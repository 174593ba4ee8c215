//! Quarantine marker (the file `condemned`): prevents reuse of a data directory that lost acknowledged entries, for example
//! because an older copy was restored. A restart does not fix that, and the leader that detected it may be gone by then, so it is
//! recorded in the directory.
//!
//! Invariants
//! - One shard writes the file for all, before the node reports its failure. It goes only together with the identity.
//! - A corrupt marker also quarantines the directory.

use std::path::Path;

use bytes::Bytes;
use cairn_storage::fs::{Fs, read_file, write_file_atomically};
use tokio::sync::OnceCell;

use super::checksummed_file;
use crate::error::StartError;

pub(super) const FILE: &str = "condemned";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-condemned 1";
/// Reported when the stored reason is unreadable. Like every reason, it ends with the remedy.
const CORRUPT_REASON: &str = "the file is corrupt; wipe the data directory and replace the node under a new id";
const FILE_BYTES_MAX: usize = 64 * 1024;

/// Rejects a quarantined directory.
///
/// # Errors
/// [`StartError::Quarantined`], or [`StartError::Directory`] if the marker cannot be read.
pub(crate) async fn check(fs: &dyn Fs, dir: &Path) -> Result<(), StartError> {
    let path = dir.join(FILE);
    let failed = |error| StartError::Directory { dir: dir.to_owned(), error };
    if !fs.exists(&path).await.map_err(failed)? {
        return Ok(());
    }
    let bytes = read_file(fs, &path, FILE_BYTES_MAX).await.map_err(failed)?;
    let reason = checksummed_file::open(&bytes).ok().and_then(|body| body.strip_prefix(HEADING)).unwrap_or(CORRUPT_REASON);
    Err(StartError::Quarantined { path, reason: reason.trim().to_owned() })
}

/// Writes the marker once. The shards of a restored copy all detect the loss concurrently: one writes and the others wait on
/// `done`.
pub(crate) async fn write_marker(done: &OnceCell<()>, fs: &dyn Fs, dir: &Path, reason: &str) {
    let write = || async {
        let text = checksummed_file::seal(&format!("{HEADING}\n{reason}\n"));
        if let Err(error) = write_file_atomically(fs, &dir.join(FILE), Bytes::from(text)).await {
            tracing::error!(%error, reason, "the data directory must not be used again, but the quarantine marker could not be written");
        }
    };
    done.get_or_init(write).await;
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::pin::pin;

    use cairn_storage::fs::{MemoryFs, OpenMode};
    use futures::FutureExt;

    use super::*;

    const VERSION_ONE: &[u8] = b"cairn-condemned 1\nit forgot entry 7\nchecksum 770c5e1a\n";

    fn checked(fs: &MemoryFs) -> Result<(), StartError> {
        check(fs, Path::new("data")).now_or_never().expect("memory does not wait")
    }

    #[test]
    fn quarantined_directory_is_rejected_even_if_the_marker_is_corrupt() {
        let fs = MemoryFs::new();
        fs.create_dir_all(Path::new("data")).now_or_never().expect("no wait").expect("made");
        checked(&fs).expect("not quarantined");
        write_marker(&OnceCell::new(), &fs, Path::new("data"), "it forgot entry 7").now_or_never().expect("no wait");
        let written =
            read_file(&fs, &PathBuf::from("data").join(FILE), FILE_BYTES_MAX).now_or_never().expect("no wait").expect("read");
        assert_eq!(written, VERSION_ONE, "the version 1 format must not change");
        let refused = checked(&fs).expect_err("quarantined");
        assert!(refused.to_string().contains("it forgot entry 7"), "{refused}");

        let file =
            fs.open(&PathBuf::from("data").join(FILE), OpenMode::ReadWrite).now_or_never().expect("no wait").expect("there");
        file.write_at(3, Bytes::from_static(b"?")).now_or_never().expect("no wait").expect("written");
        let refused = checked(&fs).expect_err("still quarantined");
        assert!(refused.to_string().contains("corrupt") && refused.to_string().contains("under a new id"), "{refused}");
    }

    #[test]
    fn concurrent_quarantines_write_once_and_all_wait_for_the_sync() {
        let fs = MemoryFs::new();
        fs.create_dir_all(Path::new("data")).now_or_never().expect("no wait").expect("made");
        let done = OnceCell::new();
        let shard = |reason| write_marker(&done, &fs, Path::new("data"), reason);
        let mut first = pin!(shard("it forgot entry 7"));
        let mut second = pin!(shard("it forgot entry 12"));
        fs.hold_syncs(true);
        assert!(first.as_mut().now_or_never().is_none(), "the disk is stalled");
        assert!(second.as_mut().now_or_never().is_none(), "nothing is durable yet");
        fs.hold_syncs(false);
        first.now_or_never().expect("the disk works");
        second.now_or_never().expect("it is done");
        let refused = checked(&fs).expect_err("condemned");
        assert!(refused.to_string().contains("it forgot entry 7"), "{refused}");
    }
}
