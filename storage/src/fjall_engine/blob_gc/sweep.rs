//! Giving back the space of values that are too small a part of their files for a [compaction](crate::fjall_engine::compaction::major) (decision 46).
//!
//! The stalest files are [emptied](super::relocate), some in each pass over the sorted runs, and go at its end. So a sweep needs the room of
//! the sorted runs and that of one file, however large the table is.
//!
//! Invariants
//! - The files are chosen once: a sweep ends, whatever is removed beside it.
//! - Those of a compaction.

use std::cmp::Reverse;

use crate::engine::{Compaction, EngineError, Table};
use crate::fjall_engine::FjallTable;
use crate::fjall_engine::compaction::major::{behind_a_reader, empty, has_let_go, in_turn, is_dropped, let_go};
use crate::fjall_engine::compaction::space_check::{StaleFile, stale_files};

/// Most bytes that are moved for each one that is given back. For as many bytes of sorted runs one must be given back, too.
const MOVED_FOR_EACH_MAX: u64 = 64;
/// This part of what is stale stays: that which would cost most.
const LEFT_PART: u64 = 32;

pub(in crate::fjall_engine) fn sweep(table: &FjallTable, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
    in_turn(table, || passes(table, is_wanted))
}

fn passes(table: &FjallTable, is_wanted: &dyn Fn() -> bool) -> fjall::Result<Compaction> {
    let chosen = worth_emptying(stale_files(&table.keyspace)?, table.compacted_bytes());
    let emptied = empty(table, &chosen, is_wanted)?;
    if emptied != Compaction::Done || is_dropped(table) {
        return Ok(emptied);
    }
    // What the last pass of a sweep has replaced that was postponed then.
    Ok(if has_let_go(table) || let_go(table)? { Compaction::Done } else { behind_a_reader() })
}

/// The stalest first.
fn worth_emptying(mut files: Vec<StaleFile>, run_bytes: u64) -> Vec<StaleFile> {
    files.retain(|file| file.stale_bytes * MOVED_FOR_EACH_MAX >= file.live_bytes);
    let stale_bytes: u64 = files.iter().map(|file| file.stale_bytes).sum();
    if stale_bytes * MOVED_FOR_EACH_MAX < run_bytes {
        return Vec::new();
    }
    files.sort_by_key(|file| Reverse(file.stale_bytes * 1_000 / file.live_bytes.max(1)));
    let mut may_stay_bytes = stale_bytes / LEFT_PART;
    while let Some(stays) = files.pop_if(|file| file.stale_bytes <= may_stay_bytes) {
        may_stay_bytes -= stays.stale_bytes;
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
    use crate::fjall_engine::compaction::major::tests::{bytes_below, key, remove_above_a_pass};
    use crate::fjall_engine::compaction::space_check::FREE_BYTES_MIN;
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    const FILES: u32 = 8;
    const ROWS: u32 = FILES * 100;
    const VALUE_BYTES: u64 = 8 * 1024;
    const FILE_BYTES: u64 = 100 * VALUE_BYTES;

    fn value(number: u32) -> Bytes {
        number.to_be_bytes().repeat(VALUE_BYTES as usize / 4).into()
    }

    fn open(dir: &Path) -> (FjallEngine, Arc<dyn Table>) {
        // No file is small: merges leave them as they are.
        let value_file_bytes = 32 * FILE_BYTES;
        let settings = FjallSettings { moved_at_once_bytes_max: 3 * FILE_BYTES, value_file_bytes, ..FjallSettings::default() };
        let engine = FjallEngine::open(dir, settings).expect("opens");
        let table = engine.open("t").expect("opens");
        (engine, table)
    }

    /// Rows go to the files in turn. Those below `removed_below` are removed, which a compaction finds and leaves.
    fn fill_and_remove(table: &dyn Table, removed_below: u32) {
        for file in 0..FILES {
            table.ingest(&mut (file..ROWS).step_by(FILES as usize).map(|row| (key(row), Some(value(row))))).expect("ingests");
        }
        table.ingest(&mut (0..removed_below).map(|row| (key(row), None))).expect("ingests");
        assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
        assert!(table.disk_bytes() >= u64::from(ROWS) * VALUE_BYTES);
    }

    fn assert_rows(table: &dyn Table, expected: impl Fn(u32) -> Option<Bytes>) {
        (0..ROWS).for_each(|row| assert!(table.get(&key(row)) == Ok(expected(row)), "row {row}"));
    }

    fn files(engine: &FjallEngine) -> Files {
        let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
        keyspace.tree.current_version().blob_files.list_ids().copied().collect()
    }

    #[test]
    fn a_twentieth_of_each_file_is_given_back_pass_by_pass_and_all_other_rows_stay() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table) = open(dir.path());
        fill_and_remove(&*table, 40);
        let before = bytes_below(dir.path());
        assert_eq!(table.sweep(&|| true), Ok(Compaction::Done));
        assert!(bytes_below(dir.path()) <= before - 39 * VALUE_BYTES, "{} of {before}", bytes_below(dir.path()));
        assert_eq!(files(&engine).len(), 3, "one of each pass");
        drop((engine, table));
        assert_rows(&*open(dir.path()).1, |row| (row >= 40).then(|| value(row)));
    }

    #[test]
    fn files_with_too_little_to_give_are_not_written_anew() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table) = open(dir.path());
        // Two rows of each of three files, and one of the others.
        fill_and_remove(&*table, FILES + 3);
        let before = files(&engine);
        assert_eq!(table.sweep(&|| true), Ok(Compaction::Done));
        assert_eq!(&before & &files(&engine), before.into_iter().skip(3).collect());
    }

    #[test]
    fn a_sweep_waits_for_the_room_of_one_file_and_takes_no_more_than_there_is() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table) = open(dir.path());
        fill_and_remove(&*table, 40);
        let engine = engine.with_free_bytes(|_| Ok(FREE_BYTES_MIN + FILE_BYTES / 2));
        let before = files(&engine);
        assert!(matches!(table.sweep(&|| true), Ok(Compaction::Postponed { .. })));
        assert_eq!(files(&engine), before);
        let engine = engine.with_free_bytes(|_| Ok(FREE_BYTES_MIN + FILE_BYTES * 3 / 2));
        assert_eq!(table.sweep(&|| true), Ok(Compaction::Done));
        assert!(files(&engine).is_disjoint(&before));
        assert_eq!(files(&engine).len(), before.len(), "a pass for each");
    }

    #[test]
    fn rows_that_are_replaced_and_removed_beside_sweeps_stay_so() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table) = open(dir.path());
        fill_and_remove(&*table, 40);
        let (changed, is_changing) = (|row: u32| row.is_multiple_of(3).then(|| value(row + ROWS)), AtomicBool::new(true));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while is_changing.load(Ordering::SeqCst) {
                    assert_eq!((table.sweep(&|| true), table.compact(&|| true)), (Ok(Compaction::Done), Ok(Compaction::Done)));
                }
            });
            let ingested =
                (0..400).step_by(5).try_for_each(|from| table.ingest(&mut (from..from + 5).map(|row| (key(row), changed(row)))));
            is_changing.store(false, Ordering::SeqCst);
            ingested.expect("ingests");
        });
        drop((engine, table));
        assert_rows(&*open(dir.path()).1, |row| if row < 400 { changed(row) } else { Some(value(row)) });
    }

    #[test]
    fn a_row_that_is_removed_in_the_middle_of_a_pass_keeps_no_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table) = open(dir.path());
        engine.merger.stop();
        // Only the first file is worth it.
        fill_and_remove(&*table, FILES + 1);
        let (before, swept, asked) = (table.disk_bytes(), Arc::downgrade(&table), AtomicU32::new(0));
        let _engine = engine.with_free_bytes(move |_| {
            // The second time is between two steps of the pass.
            if asked.fetch_add(1, Ordering::SeqCst) == 1 {
                remove_above_a_pass(&*swept.upgrade().expect("it is being swept"), key(2 * FILES));
            }
            Ok(u64::MAX)
        });
        assert_eq!(table.sweep(&|| true), Ok(Compaction::Done));
        assert_eq!(table.get(&key(2 * FILES)), Ok(None));
        assert!(table.disk_bytes() < before, "{} of {before}", table.disk_bytes());
    }

    #[test]
    fn a_sweep_that_is_not_wanted_any_more_ends_after_its_pass() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table) = open(dir.path());
        fill_and_remove(&*table, 40);
        let (before, is_wanted) = (files(&engine), AtomicBool::new(true));
        assert_eq!(table.sweep(&|| is_wanted.swap(false, Ordering::SeqCst)), Ok(Compaction::NotItsTurn));
        assert_eq!((&before - &files(&engine)).len(), 3);
    }

    /// Damages a file of values that is worth a sweep; `finding` is a word of what the table says of that afterwards.
    fn damage_postpones_a_sweep(damage: fn(&mut [u8]), finding: &str) {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, table) = open(dir.path());
        fill_and_remove(&*table, 40);
        let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
        let path = keyspace.tree.current_version().blob_files.iter().next().expect("a file").path().to_owned();
        let mut bytes = std::fs::read(&path).expect("reads");
        damage(&mut bytes);
        std::fs::write(&path, bytes).expect("writes");
        for _ in 0..2 {
            assert!(matches!(table.sweep(&|| true), Ok(Compaction::Postponed { .. })), "what can be read is still served");
            assert!(matches!(table.check(), Err(EngineError::Failed { reason, .. }) if reason.contains(finding)));
        }
        assert!(table.ingest(&mut std::iter::empty()).is_err());
    }

    #[test]
    fn a_damaged_value_is_found_and_not_moved_under_a_new_checksum() {
        damage_postpones_a_sweep(|file| file[FILE_BYTES as usize / 2] ^= 1, "Checksum");
    }

    #[test]
    fn a_wrong_header_of_a_value_is_damage_like_any_other() {
        /// Where it has the upper byte of the length of its key.
        const KEY_LENGTH_AT: usize = 29;
        /// The last one of a file is of a row that stays.
        fn last_header(file: &mut [u8]) -> &mut [u8] {
            let at = file.windows(4).rposition(|magic| magic == b"BLOB").expect("it has values");
            &mut file[at..=at + KEY_LENGTH_AT]
        }
        damage_postpones_a_sweep(|file| last_header(file)[KEY_LENGTH_AT] ^= 0x80, "UnexpectedEof");
        damage_postpones_a_sweep(|file| last_header(file).fill(0), "InvalidHeader");
    }

    #[test]
    fn the_stalest_files_go_first_and_what_costs_most_stays() {
        let files = [(1, 200), (2, 20), (3, 900), (4, 10)].map(|(number, stale_bytes)| StaleFile {
            number,
            live_bytes: 1_000,
            stale_bytes,
            stale_rows: 1,
        });
        let chosen = |run_bytes| worth_emptying(files.into(), run_bytes).iter().map(|file| file.number).collect::<Vec<_>>();
        assert_eq!(chosen(1_000), [3, 1]);
        assert_eq!(chosen(100_000), [0; 0], "not worth a pass over so many keys");
    }
}
