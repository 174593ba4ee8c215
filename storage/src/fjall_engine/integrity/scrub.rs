//! Online scrub: verifies a keyspace's files against their checksums, one piece at a time, while the keyspace is in use.
//!
//! Invariants
//! - Files are immutable and their ids are never reused, so a file that still exists must match the checksum from the start of
//!   the pass.
//! - A pass holds one open file and no handle to the keyspace. It skips files that a compaction deletes in the meantime, and no others.
//! - On Linux it reads from the disk, not from the page cache.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use fjall::AbstractTree;
use xxhash_rust::xxh3::Xxh3Default;

use super::open_checks::{CHECKSUM_MISMATCH, MISSING};

/// Bytes read per step. Steps are short because flushes use the same threads.
const STEP_BYTES: u64 = 1024 * 1024;

/// One pass: see [`crate::engine::Keyspace::scrub`].
pub(in crate::fjall_engine) struct Pass {
    /// The remaining files. The last one is processed next.
    files: Vec<(PathBuf, u128)>,
    /// Files of the manifest that did not exist at the start.
    missing: Vec<PathBuf>,
    /// The open file and running hash of that file.
    reading: Option<(File, Box<Xxh3Default>)>,
    piece: Vec<u8>,
}

impl Pass {
    /// Starts a pass over the keyspace's current files.
    pub fn over(keyspace: &fjall::Keyspace, random: usize) -> Self {
        let version = keyspace.tree.current_version();
        let ssts = version.iter_tables().map(|run| (run.path.to_path_buf(), run.checksum().into_u128()));
        let blobs = version.blob_files.iter().map(|file| (file.path().to_owned(), file.checksum().into_u128()));
        // No compaction deletes a file while `version` is held.
        let (missing, mut files): (Vec<_>, Vec<_>) =
            ssts.chain(blobs).partition(|(path, _)| matches!(path.try_exists(), Ok(false)));
        let first = random.checked_rem(files.len()).unwrap_or(0);
        files.rotate_left(first);
        Self { files, missing: missing.into_iter().map(|(path, _)| path).collect(), reading: None, piece: Vec::new() }
    }

    /// Reads the next piece of a file. Returns the file's checksum after the last piece.
    fn read_step(&mut self, path: &Path) -> io::Result<Option<u128>> {
        if self.reading.is_none() {
            let file = File::open(path)?;
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
            self.reading = Some((file, Box::default()));
        }
        let (file, hasher) = self.reading.as_mut().expect("opened just now");
        let bytes = file.take(STEP_BYTES).read_to_end(&mut self.piece)?;
        hasher.update(&self.piece);
        Ok((bytes < STEP_BYTES as usize).then(|| hasher.digest128()))
    }
}

impl Iterator for Pass {
    type Item = Result<u64, String>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(path) = self.missing.pop() {
            return Some(Err(format!("{}: {MISSING}", path.display())));
        }
        let (path, checksum) = self.files.pop()?;
        self.piece.clear();
        let problem = match self.read_step(&path) {
            Ok(None) => {
                self.files.push((path, checksum));
                return Some(Ok(STEP_BYTES));
            }
            Ok(Some(found)) => (found != checksum).then(|| CHECKSUM_MISMATCH.to_owned()),
            // A compaction deleted it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)) => {
                tracing::debug!(path = %path.display(), %error, "the scrub retries a file");
                self.files.push((path.clone(), checksum));
                None
            }
            Err(error) => Some(format!("file cannot be read: {error}")),
        };
        self.reading = None;
        Some(problem.map_or(Ok(self.piece.len() as u64), |problem| Err(format!("{}: {problem}", path.display()))))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::sync::Arc;

    use bytes::Bytes;

    use crate::engine::{Engine, Keyspace};
    use crate::fjall_engine::{BLOBS_DIR, FjallEngine, FjallSettings, KEYSPACES_DIR, SSTS_DIR};

    /// Creates a keyspace with one SST and one blob file of several pieces, and returns their paths too.
    fn keyspace_in(dir: &Path) -> (FjallEngine, Arc<dyn Keyspace>, [std::path::PathBuf; 2]) {
        let engine = FjallEngine::open(dir, FjallSettings::default()).expect("opens");
        let keyspace = engine.open("t").expect("opens");
        let rows = (1..=40).map(|key| (Bytes::from(vec![key]), Some(Bytes::from(vec![key; 64 * 1024]))));
        keyspace.ingest(&mut rows.into_iter()).expect("ingests");
        let only_file = |kind| {
            let mut files = std::fs::read_dir(dir.join(KEYSPACES_DIR).join("1").join(kind)).expect("lists");
            files.next().expect("the directory has a file").expect("lists").path()
        };
        (engine, keyspace, [SSTS_DIR, BLOBS_DIR].map(only_file))
    }

    #[test]
    fn pass_reads_every_byte_from_any_start_and_reports_each_corrupt_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let (_engine, keyspace, files) = keyspace_in(dir.path());
        let lengths = files.each_ref().map(|file| std::fs::metadata(file).expect("is there").len());
        for random in 0..3 {
            assert_eq!(keyspace.scrub(random).sum::<Result<u64, _>>(), Ok(lengths.iter().sum()));
        }
        for (corrupt, (file, length)) in (1..).zip(files.iter().zip(lengths)) {
            let opened = std::fs::File::options().write(true).open(file).expect("opens");
            opened.write_all_at(b"damage", length / 2).expect("is written");
            let found: Vec<_> = keyspace.scrub(0).filter_map(Result::err).collect();
            assert!(found.len() == corrupt && found.concat().contains(&*file.to_string_lossy()), "{found:?}");
        }
    }

    #[test]
    fn file_that_is_missing_from_a_live_keyspace_is_corruption() {
        let dir = tempfile::tempdir().expect("a directory");
        let (_engine, keyspace, [_, blob]) = keyspace_in(dir.path());
        std::fs::remove_file(&blob).expect("is there");
        let found: Vec<_> = keyspace.scrub(0).filter_map(Result::err).collect();
        assert_eq!(found, [format!("{}: file is missing", blob.display())]);
    }

    #[test]
    fn files_deleted_during_pass_are_not_corruption() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace, files) = keyspace_in(dir.path());
        let mut pass = keyspace.scrub(0);
        assert!(pass.next().is_some_and(|piece| piece.is_ok()));
        drop(keyspace);
        engine.drop_keyspace("t").expect("is dropped");
        files.iter().for_each(|file| drop(std::fs::remove_file(file)));
        assert!(pass.all(|piece| piece.is_ok()));
    }
}
