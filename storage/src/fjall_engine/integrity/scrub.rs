//! Compares the files of a table with their checksums while the table is in use, a piece at a time (decision 65).
//!
//! Invariants
//! - Files never change, and their numbers are not used again: one that is there has the checksum that it had when the pass began.
//! - It holds one file open, and nothing of the table: a merge may take any other one away meanwhile, which is passed over.
//! - What is compared comes from the disk, not from the page cache, on Linux.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use fjall::{AbstractTree, Keyspace};
use xxhash_rust::xxh3::Xxh3Default;

use super::open_checks::OTHER_CHECKSUM;

/// Read at one time: flushes share the threads.
const PIECE_BYTES: u64 = 1024 * 1024;

/// One pass: see [`crate::engine::Table::scrub`].
pub(in crate::fjall_engine) struct Pass {
    /// Those that are left, the next one last.
    files: Vec<(PathBuf, u128)>,
    /// Of that one.
    reading: Option<(File, Box<Xxh3Default>)>,
    piece: Vec<u8>,
}

impl Pass {
    /// Over the files that the table has now.
    pub fn over(table: &Keyspace, draw: usize) -> Self {
        let version = table.tree.current_version();
        let runs = version.iter_tables().map(|run| (run.path.to_path_buf(), run.checksum().into_u128()));
        let values = version.blob_files.iter().map(|file| (file.path().to_owned(), file.checksum().into_u128()));
        let mut files: Vec<_> = runs.chain(values).collect();
        let first = draw.checked_rem(files.len()).unwrap_or(0);
        files.rotate_left(first);
        Self { files, reading: None, piece: Vec::new() }
    }

    /// Reads the next piece of a file; gives its checksum if that was its last.
    fn read_on(&mut self, path: &Path) -> io::Result<Option<u128>> {
        if self.reading.is_none() {
            let file = File::open(path)?;
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
            self.reading = Some((file, Box::default()));
        }
        let (file, hasher) = self.reading.as_mut().expect("opened just now");
        let bytes = file.take(PIECE_BYTES).read_to_end(&mut self.piece)?;
        hasher.update(&self.piece);
        Ok((bytes < PIECE_BYTES as usize).then(|| hasher.digest128()))
    }
}

impl Iterator for Pass {
    type Item = Result<u64, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let (path, checksum) = self.files.pop()?;
        self.piece.clear();
        let wrong = match self.read_on(&path) {
            Ok(None) => {
                self.files.push((path, checksum));
                return Some(Ok(PIECE_BYTES));
            }
            Ok(Some(found)) => (found != checksum).then(|| OTHER_CHECKSUM.to_owned()),
            // It was merged away. One that is missed is for the next start to find.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)) => {
                tracing::warn!(path = %path.display(), %error, "a file is not compared with its checksum this time");
                None
            }
            Err(error) => Some(format!("it cannot be read: {error}")),
        };
        self.reading = None;
        Some(wrong.map_or(Ok(self.piece.len() as u64), |wrong| Err(format!("{}: {wrong}", path.display()))))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::sync::Arc;

    use bytes::Bytes;

    use crate::engine::{Engine, Table};
    use crate::fjall_engine::{FjallEngine, FjallSettings, RUNS_DIR, TABLES_DIR, VALUES_DIR};

    /// A table with a run, and a file of values of several pieces; and those two files.
    fn table_in(dir: &Path) -> (FjallEngine, Arc<dyn Table>, [std::path::PathBuf; 2]) {
        let engine = FjallEngine::open(dir, FjallSettings::default()).expect("opens");
        let table = engine.open("t").expect("opens");
        let rows = (1..=40).map(|key| (Bytes::from(vec![key]), Some(Bytes::from(vec![key; 64 * 1024]))));
        table.ingest(&mut rows.into_iter()).expect("ingests");
        let only_file = |kind| {
            let mut files = std::fs::read_dir(dir.join(TABLES_DIR).join("1").join(kind)).expect("lists");
            files.next().expect("there is one").expect("lists").path()
        };
        (engine, table, [RUNS_DIR, VALUES_DIR].map(only_file))
    }

    #[test]
    fn a_pass_reads_every_byte_wherever_it_begins_and_names_each_file_in_which_one_has_changed() {
        let dir = tempfile::tempdir().expect("a directory");
        let (_engine, table, files) = table_in(dir.path());
        let lengths = files.each_ref().map(|file| std::fs::metadata(file).expect("is there").len());
        for draw in 0..3 {
            assert_eq!(table.scrub(draw).sum::<Result<u64, _>>(), Ok(lengths.iter().sum()));
        }
        for (damaged, (file, length)) in (1..).zip(files.iter().zip(lengths)) {
            let opened = std::fs::File::options().write(true).open(file).expect("opens");
            opened.write_all_at(b"damage", length / 2).expect("is written");
            let found: Vec<_> = table.scrub(0).filter_map(Result::err).collect();
            assert!(found.len() == damaged && found.concat().contains(&*file.to_string_lossy()), "{found:?}");
        }
    }

    #[test]
    fn files_that_go_during_a_pass_are_no_damage() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table, files) = table_in(dir.path());
        let mut pass = table.scrub(0);
        assert!(pass.next().is_some_and(|piece| piece.is_ok()));
        drop(table);
        engine.drop_table("t").expect("is dropped");
        files.iter().for_each(|file| drop(std::fs::remove_file(file)));
        assert!(pass.all(|piece| piece.is_ok()));
    }
}
