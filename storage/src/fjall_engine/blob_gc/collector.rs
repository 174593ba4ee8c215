//! Blob GC: reclaims stale values in files that are not stale enough for a [major
//! compaction](crate::fjall_engine::compaction::major) to rewrite.
//!
//! Each pass over the SSTs [empties](super::relocate) some of the stalest files and deletes them at its end. Blob GC therefore
//! needs free space only for the SSTs and one blob file, however large the keyspace is.
//!
//! Invariants
//! - The files are chosen once, so blob GC terminates despite concurrent deletions.
//! - The invariants of major compaction apply.

use std::cmp::Reverse;

use crate::engine::{CompactionOutcome, EngineError, Keyspace};
use crate::fjall_engine::FjallKeyspace;
use crate::fjall_engine::compaction::major::{
    empty, has_released_files, is_dropped, pinned_by_reader, release_obsolete_files, run_exclusive,
};
use crate::fjall_engine::compaction::space_check::{StaleFile, stale_files};

/// The maximum bytes relocated per byte reclaimed. The same ratio limits the SST bytes rewritten.
const WRITE_AMPLIFICATION_MAX: u64 = 64;
/// The most expensive files are skipped, up to the total stale bytes divided by this.
const SKIPPED_DIVISOR: u64 = 32;

pub(in crate::fjall_engine) fn run(
    keyspace: &FjallKeyspace,
    is_wanted: &dyn Fn() -> bool,
) -> Result<CompactionOutcome, EngineError> {
    run_exclusive(keyspace, || passes(keyspace, is_wanted))
}

fn passes(keyspace: &FjallKeyspace, is_wanted: &dyn Fn() -> bool) -> fjall::Result<CompactionOutcome> {
    let chosen = pick_stale_files(stale_files(&keyspace.raw)?, keyspace.compacted_bytes());
    let emptied = empty(keyspace, &chosen, is_wanted)?;
    if emptied != CompactionOutcome::Done || is_dropped(keyspace) {
        return Ok(emptied);
    }
    // An earlier, postponed run may have left the obsolete files of its last pass.
    Ok(if has_released_files(keyspace) || release_obsolete_files(keyspace)? {
        CompactionOutcome::Done
    } else {
        pinned_by_reader()
    })
}

/// Picks the files to empty, stalest first.
fn pick_stale_files(mut files: Vec<StaleFile>, run_bytes: u64) -> Vec<StaleFile> {
    files.retain(|file| file.stale_bytes * WRITE_AMPLIFICATION_MAX >= file.live_bytes);
    let stale_bytes: u64 = files.iter().map(|file| file.stale_bytes).sum();
    if stale_bytes * WRITE_AMPLIFICATION_MAX < run_bytes {
        return Vec::new();
    }
    files.sort_by_key(|file| Reverse(file.stale_bytes * 1_000 / file.live_bytes.max(1)));
    let mut skippable_bytes = stale_bytes / SKIPPED_DIVISOR;
    while let Some(skipped) = files.pop_if(|file| file.stale_bytes <= skippable_bytes) {
        skippable_bytes -= skipped.stale_bytes;
    }
    files
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use bytes::Bytes;
    use fjall::AbstractTree;

    use super::*;
    use crate::engine::Engine;
    use crate::fjall_engine::blob_gc::relocate::Files;
    use crate::fjall_engine::compaction::major::tests::{bytes_below, delete_during_pass, key};
    use crate::fjall_engine::compaction::space_check::FREE_BYTES_MIN;
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    const FILES: u32 = 8;
    const ROWS: u32 = FILES * 100;
    const VALUE_BYTES: u64 = 8 * 1024;
    const FILE_BYTES: u64 = 100 * VALUE_BYTES;

    fn value(number: u32) -> Bytes {
        number.to_be_bytes().repeat(VALUE_BYTES as usize / 4).into()
    }

    fn open(dir: &Path) -> (FjallEngine, Arc<dyn Keyspace>) {
        // No file counts as small, so background compaction leaves them alone.
        let blob_file_bytes = 32 * FILE_BYTES;
        let settings = FjallSettings { pass_relocation_bytes_max: 3 * FILE_BYTES, blob_file_bytes, ..FjallSettings::default() };
        let engine = FjallEngine::open(dir, settings).expect("opens");
        let keyspace = engine.open("t").expect("opens");
        (engine, keyspace)
    }

    /// Spreads rows over the files round-robin, then deletes those below `removed_below`. That is too few for the major
    /// compaction to rewrite any file.
    fn fill_and_remove(keyspace: &dyn Keyspace, removed_below: u32) {
        for file in 0..FILES {
            keyspace.ingest(&mut (file..ROWS).step_by(FILES as usize).map(|row| (key(row), Some(value(row))))).expect("ingests");
        }
        keyspace.ingest(&mut (0..removed_below).map(|row| (key(row), None))).expect("ingests");
        assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
        assert!(keyspace.disk_bytes() >= u64::from(ROWS) * VALUE_BYTES);
    }

    fn assert_rows(keyspace: &dyn Keyspace, expected: impl Fn(u32) -> Option<Bytes>) {
        (0..ROWS).for_each(|row| assert!(keyspace.get(&key(row)) == Ok(expected(row)), "row {row}"));
    }

    fn files(engine: &FjallEngine) -> Files {
        let raw = engine.database.keyspace("t", || engine.options()).expect("opens");
        raw.tree.current_version().blob_files.list_ids().copied().collect()
    }

    #[test]
    fn reclaims_five_percent_of_each_file_and_keeps_other_rows() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace) = open(dir.path());
        fill_and_remove(&*keyspace, 40);
        let before = bytes_below(dir.path());
        assert_eq!(keyspace.gc_blobs(&|| true), Ok(CompactionOutcome::Done));
        assert!(bytes_below(dir.path()) <= before - 39 * VALUE_BYTES, "{} of {before}", bytes_below(dir.path()));
        assert_eq!(files(&engine).len(), 3, "one file per pass");
        drop((engine, keyspace));
        assert_rows(&*open(dir.path()).1, |row| (row >= 40).then(|| value(row)));
    }

    #[test]
    fn skips_files_with_little_garbage() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace) = open(dir.path());
        // Deletes two rows from each of three files, and one row from each of the others.
        fill_and_remove(&*keyspace, FILES + 3);
        let before = files(&engine);
        assert_eq!(keyspace.gc_blobs(&|| true), Ok(CompactionOutcome::Done));
        assert_eq!(&before & &files(&engine), before.into_iter().skip(3).collect());
    }

    #[test]
    fn needs_space_for_one_file_and_stays_within_free_space() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace) = open(dir.path());
        fill_and_remove(&*keyspace, 40);
        let engine = engine.with_free_bytes(|_| Ok(FREE_BYTES_MIN + FILE_BYTES / 2));
        let before = files(&engine);
        assert!(matches!(keyspace.gc_blobs(&|| true), Ok(CompactionOutcome::Postponed { .. })));
        assert_eq!(files(&engine), before);
        let engine = engine.with_free_bytes(|_| Ok(FREE_BYTES_MIN + FILE_BYTES * 3 / 2));
        assert_eq!(keyspace.gc_blobs(&|| true), Ok(CompactionOutcome::Done));
        assert!(files(&engine).is_disjoint(&before));
        assert_eq!(files(&engine).len(), before.len(), "one pass per file");
    }

    #[test]
    fn concurrent_overwrites_and_deletes_survive() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace) = open(dir.path());
        fill_and_remove(&*keyspace, 40);
        let (changed, is_changing) = (|row: u32| row.is_multiple_of(3).then(|| value(row + ROWS)), AtomicBool::new(true));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while is_changing.load(Ordering::SeqCst) {
                    assert_eq!(
                        (keyspace.gc_blobs(&|| true), keyspace.compact(&|| true)),
                        (Ok(CompactionOutcome::Done), Ok(CompactionOutcome::Done))
                    );
                }
            });
            let ingested = (0..400)
                .step_by(5)
                .try_for_each(|from| keyspace.ingest(&mut (from..from + 5).map(|row| (key(row), changed(row)))));
            is_changing.store(false, Ordering::SeqCst);
            ingested.expect("ingests");
        });
        drop((engine, keyspace));
        assert_rows(&*open(dir.path()).1, |row| if row < 400 { changed(row) } else { Some(value(row)) });
    }

    #[test]
    fn row_deleted_during_pass_does_not_pin_its_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace) = open(dir.path());
        engine.compactor.stop();
        // Only the first file is worth emptying.
        fill_and_remove(&*keyspace, FILES + 1);
        let (before, weak, queries) = (keyspace.disk_bytes(), Arc::downgrade(&keyspace), AtomicU32::new(0));
        let _engine = engine.with_free_bytes(move |_| {
            // The second free-space query comes between two steps of the pass.
            if queries.fetch_add(1, Ordering::SeqCst) == 1 {
                delete_during_pass(&*weak.upgrade().expect("blob GC holds the keyspace"), key(2 * FILES));
            }
            Ok(u64::MAX)
        });
        assert_eq!(keyspace.gc_blobs(&|| true), Ok(CompactionOutcome::Done));
        assert_eq!(keyspace.get(&key(2 * FILES)), Ok(None));
        assert!(keyspace.disk_bytes() < before, "{} of {before}", keyspace.disk_bytes());
    }

    #[test]
    fn cancellation_takes_effect_after_current_pass() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace) = open(dir.path());
        fill_and_remove(&*keyspace, 40);
        let (before, is_wanted) = (files(&engine), AtomicBool::new(true));
        assert_eq!(keyspace.gc_blobs(&|| is_wanted.swap(false, Ordering::SeqCst)), Ok(CompactionOutcome::Busy));
        assert_eq!((&before - &files(&engine)).len(), 3);
    }

    /// Corrupts a blob file that blob GC will pick. `finding` is a substring of the error that the keyspace then reports.
    fn assert_corruption_postpones_gc(corrupt: fn(&mut [u8]), finding: &str) {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, keyspace) = open(dir.path());
        fill_and_remove(&*keyspace, 40);
        let raw = engine.database.keyspace("t", || engine.options()).expect("opens");
        let path = raw.tree.current_version().blob_files.iter().next().expect("a file").path().to_owned();
        let mut bytes = std::fs::read(&path).expect("reads");
        corrupt(&mut bytes);
        std::fs::write(&path, bytes).expect("writes");
        for _ in 0..2 {
            assert!(
                matches!(keyspace.gc_blobs(&|| true), Ok(CompactionOutcome::Postponed { .. })),
                "readable data is still served"
            );
            assert!(matches!(keyspace.check(), Err(EngineError::Failed { reason, .. }) if reason.contains(finding)));
        }
        assert!(keyspace.ingest(&mut std::iter::empty()).is_err());
    }

    #[test]
    fn corrupt_value_is_detected_and_not_rewritten_with_new_checksum() {
        assert_corruption_postpones_gc(|file| file[FILE_BYTES as usize / 2] ^= 1, "Checksum");
    }

    #[test]
    fn bad_blob_header_is_treated_as_corruption() {
        /// Offset of the high byte of the key length in a blob header.
        const KEY_LENGTH_AT: usize = 29;
        /// The last blob in a file belongs to a live row.
        fn last_header(file: &mut [u8]) -> &mut [u8] {
            let at = file.windows(4).rposition(|magic| magic == b"BLOB").expect("the file has blobs");
            &mut file[at..=at + KEY_LENGTH_AT]
        }
        assert_corruption_postpones_gc(|file| last_header(file)[KEY_LENGTH_AT] ^= 0x80, "UnexpectedEof");
        assert_corruption_postpones_gc(|file| last_header(file).fill(0), "InvalidHeader");
    }

    #[test]
    fn picks_stalest_files_first_and_skips_most_expensive() {
        let files = [(1, 200), (2, 20), (3, 900), (4, 10)].map(|(number, stale_bytes)| StaleFile {
            number,
            live_bytes: 1_000,
            stale_bytes,
            stale_rows: 1,
        });
        let chosen = |run_bytes| pick_stale_files(files.into(), run_bytes).iter().map(|file| file.number).collect::<Vec<_>>();
        assert_eq!(chosen(1_000), [3, 1]);
        assert_eq!(chosen(100_000), [0; 0], "not worth a pass over so many keys");
    }
}
