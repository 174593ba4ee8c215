//! A data directory that must not be used again: it was found to have lost what its node had acknowledged, as when an older copy of it
//! was put back. A restart does not help, and the leader that found it out may be gone by then: so the directory itself says it.
//!
//! Invariants
//! - The file is written before the node tells that it failed, by one shard for all, and never removed by the program.
//! - One that is damaged condemns as well.

use std::path::Path;

use bytes::Bytes;
use cairn_storage::fs::{Fs, read_file, write_file_atomically};
use tokio::sync::OnceCell;

use crate::data_dir::checksummed_file;
use crate::error::StartError;

/// The file's name in the data directory.
const FILE: &str = "condemned";
/// The first line. The number is the version of the format; persisted.
const HEADING: &str = "cairn-condemned 1";
/// What is told instead of a reason that cannot be read any more: like every reason it ends with what comes next.
const DAMAGED: &str = "the file is damaged. Wipe the data directory and replace the node under a new id";
/// The file is never longer, in bytes.
const FILE_BYTES_MAX: usize = 64 * 1024;

/// Refuses a directory that is condemned.
///
/// # Errors
/// [`StartError::Condemned`]; [`StartError::Directory`] if that cannot be told.
pub(crate) async fn check(fs: &dyn Fs, dir: &Path) -> Result<(), StartError> {
    let path = dir.join(FILE);
    let failed = |error| StartError::Directory { dir: dir.to_owned(), error };
    if !fs.exists(&path).await.map_err(failed)? {
        return Ok(());
    }
    let bytes = read_file(fs, &path, FILE_BYTES_MAX).await.map_err(failed)?;
    let reason = checksummed_file::open(&bytes).ok().and_then(|body| body.strip_prefix(HEADING)).unwrap_or(DAMAGED);
    Err(StartError::Condemned { path, reason: reason.trim().to_owned() })
}

/// Condemns a directory, unless that is `done`. The shards of an older copy find it out all at once: one writes, the others wait for it.
pub(crate) async fn condemn(done: &OnceCell<()>, fs: &dyn Fs, dir: &Path, reason: &str) {
    let write = || async {
        let text = checksummed_file::seal(&format!("{HEADING}\n{reason}\n"));
        if let Err(error) = write_file_atomically(fs, &dir.join(FILE), Bytes::from(text)).await {
            tracing::error!(%error, reason, "the data directory must not be used again, and could not be marked so");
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
    fn a_condemned_directory_is_refused_with_the_reason_and_so_is_one_with_a_damaged_mark() {
        let fs = MemoryFs::new();
        fs.create_dir_all(Path::new("data")).now_or_never().expect("no wait").expect("made");
        checked(&fs).expect("nothing is said against it");
        condemn(&OnceCell::new(), &fs, Path::new("data"), "it forgot entry 7").now_or_never().expect("no wait");
        let written =
            read_file(&fs, &PathBuf::from("data").join(FILE), FILE_BYTES_MAX).now_or_never().expect("no wait").expect("read");
        assert_eq!(written, VERSION_ONE, "version one is read for ever");
        let refused = checked(&fs).expect_err("condemned");
        assert!(refused.to_string().contains("it forgot entry 7"), "{refused}");

        let file =
            fs.open(&PathBuf::from("data").join(FILE), OpenMode::ReadWrite).now_or_never().expect("no wait").expect("there");
        file.write_at(3, Bytes::from_static(b"?")).now_or_never().expect("no wait").expect("written");
        let refused = checked(&fs).expect_err("condemned all the same");
        assert!(refused.to_string().contains("damaged") && refused.to_string().contains("under a new id"), "{refused}");
    }

    #[test]
    fn of_shards_that_condemn_a_directory_at_once_one_writes_and_all_wait_for_it() {
        let fs = MemoryFs::new();
        fs.create_dir_all(Path::new("data")).now_or_never().expect("no wait").expect("made");
        let done = OnceCell::new();
        let shard = |reason| condemn(&done, &fs, Path::new("data"), reason);
        let mut first = pin!(shard("it forgot entry 7"));
        let mut second = pin!(shard("it forgot entry 12"));
        fs.hold_syncs(true);
        assert!(first.as_mut().now_or_never().is_none(), "the disk hangs");
        assert!(second.as_mut().now_or_never().is_none(), "nothing is durable yet");
        fs.hold_syncs(false);
        first.now_or_never().expect("the disk works");
        second.now_or_never().expect("it is done");
        let refused = checked(&fs).expect_err("condemned");
        assert!(refused.to_string().contains("it forgot entry 7"), "{refused}");
    }
}
