//! Compactions: what they give back, and what they wait for.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use fjall::LsmError;

use super::*;
use crate::engine::{Engine, Table};
use crate::fjall_engine::compaction::space_check::FREE_BYTES_MIN;
use crate::fjall_engine::tests::with_a_row;
use crate::fjall_engine::{CURRENT_NAME, FjallEngine, FjallSettings, RUNS_DIR};

/// A database on a disk that has as many free bytes as the test says: none at first.
fn open_with_free(dir: &Path) -> (FjallEngine, Arc<AtomicU64>) {
    let free = Arc::new(AtomicU64::new(0));
    let engine = FjallEngine::open(dir, FjallSettings::default()).expect("opens");
    let engine = engine.with_free_bytes({
        let free = Arc::clone(&free);
        move |_| Ok(free.load(Ordering::SeqCst))
    });
    (engine, free)
}

pub fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&[b"k".as_slice(), &number.to_be_bytes()].concat())
}

fn value() -> Bytes {
    Bytes::from(vec![7u8; 16 * 1024])
}

/// What the files below a folder take, whoever still counts them. Without fjall's journal, which is made large and stays empty.
pub fn bytes_below(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).expect("lists").map(|entry| entry.expect("lists").path());
    let bytes = entries.map(|path| match path.extension() {
        None if path.is_dir() => bytes_below(&path),
        None => std::fs::metadata(&path).map_or(0, |file| file.len()),
        Some(_) => 0,
    });
    bytes.sum()
}

/// Gives the bytes that it had when it was full. Every fourth row stays, so that files of values are stale in part only.
fn fill_and_remove_three_quarters(table: &dyn Table) -> u64 {
    for part in 0..8 {
        let mut run = (0..128).map(|number| (key(part * 128 + number), Some(value())));
        table.ingest(&mut run).expect("ingests");
    }
    let full = table.disk_bytes();
    let mut run = (0..1024).filter(|number| number % 4 != 0).map(|number| (key(number), None));
    table.ingest(&mut run).expect("ingests");
    full
}

#[test]
fn removed_values_give_their_space_back_at_once_and_level_by_level() {
    for compacted_at_once_bytes_max in [u64::MAX, 0] {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings { compacted_at_once_bytes_max, ..FjallSettings::default() })
            .expect("opens");
        let table = engine.open("t").expect("opens");
        let full = fill_and_remove_three_quarters(&*table);
        assert!(full > 16 * 1024 * 1024, "{full}");
        assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
        assert!(table.disk_bytes() < full * 2 / 5, "{} of {full}", table.disk_bytes());
        let left = bytes_below(dir.path());
        assert!(left < full * 2 / 5, "{left} of {full} are on the disk");
        assert_eq!(table.get(&key(4)).expect("reads"), Some(value()));
        assert_eq!(table.get(&key(5)).expect("reads"), None);
    }
}

#[test]
fn rows_beside_their_keys_are_written_once_and_give_their_space_back_without_a_later_merge() {
    for compacted_at_once_bytes_max in [u64::MAX, 0] {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = FjallSettings { compacted_at_once_bytes_max, ..FjallSettings::default() };
        let asked = Arc::new(AtomicU64::new(0));
        let engine = FjallEngine::open(dir.path(), settings).expect("opens").with_free_bytes({
            let asked = Arc::clone(&asked);
            move |_| Ok(u64::MAX - asked.fetch_add(1, Ordering::SeqCst))
        });
        let table = engine.open("t").expect("opens");
        table.ingest(&mut (0..8_000).map(|number| (key(number), Some(Bytes::from(vec![7; 300]))))).expect("ingests");
        let full = bytes_below(dir.path());
        table.ingest(&mut (0..8_000).step_by(4).map(|number| (key(number), None))).expect("ingests");
        assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
        let left = bytes_below(dir.path());
        assert!(left < full * 4 / 5, "{left} of {full} are on the disk");
        if compacted_at_once_bytes_max > 0 {
            assert_eq!(asked.load(Ordering::SeqCst), 1, "each pass asks for room");
        }
    }
}

#[test]
fn a_compaction_waits_for_a_view_of_any_table_and_gives_back_after_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let table = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*table);
    let view = engine.open("other").expect("opens").view();
    assert_eq!(table.compact(&|| true), Ok(Compaction::NotItsTurn));
    drop(view);
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    assert!(bytes_below(dir.path()) < full * 2 / 5);
}

#[test]
fn a_compaction_during_which_a_view_is_opened_is_not_done() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    engine.merger.stop();
    let table = engine.open("t").expect("opens");
    fill_and_remove_three_quarters(&*table);
    let (opened, _views) = std::sync::mpsc::channel();
    let viewed = Arc::downgrade(&table);
    let _engine = engine.with_free_bytes(move |_| {
        drop(opened.send(viewed.upgrade().expect("it is being compacted").view()));
        Ok(u64::MAX)
    });
    assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
}

#[test]
fn a_compaction_whose_replaced_files_a_view_keeps_is_not_done() {
    let dir = tempfile::tempdir().expect("a directory");
    let settings = FjallSettings { compacted_at_once_bytes_max: 0, ..FjallSettings::default() };
    let engine = FjallEngine::open(dir.path(), settings).expect("opens");
    let (table, keyspace) = (engine.open("t").expect("opens"), engine.database.keyspace("t", || engine.options()));
    table.ingest(&mut (0..4_000).map(|number| (key(number), Some(Bytes::from(vec![7; 300]))))).expect("ingests");
    keyspace.and_then(|keyspace| keyspace.major_compact()).expect("compacts");
    table.ingest(&mut (0..4_000).step_by(2).map(|number| (key(number), None))).expect("ingests");
    let ((opened, views), viewed, asked) = (std::sync::mpsc::channel(), Arc::downgrade(&table), AtomicU64::new(0));
    let _engine = engine.with_free_bytes(move |_| {
        // The second question for room comes between two levels.
        if asked.fetch_add(1, Ordering::SeqCst) == 1 {
            drop(opened.send(viewed.upgrade().expect("it is being compacted").view()));
        }
        Ok(u64::MAX)
    });
    assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
    drop(views.try_recv().expect("it was opened"));
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
}

#[test]
fn a_compaction_does_not_begin_behind_a_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let table = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*table);
    let read = engine.database.keyspace("other", || engine.options()).expect("opens").iter();
    assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
    drop(read);
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    assert!(bytes_below(dir.path()) < full * 2 / 5);
}

#[test]
fn files_that_a_view_has_kept_stand_in_the_way_of_no_compaction() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let table = engine.open("t").expect("opens");
    table.ingest(&mut (0..4_000).map(|number| (key(number), Some(Bytes::from(vec![7; 300]))))).expect("ingests");
    let (live, view) = (table.disk_bytes(), table.view());
    let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
    (0..3).for_each(|_| keyspace.major_compact().expect("merges"));
    drop(view);
    assert!(bytes_below(dir.path()) > 3 * live);
    let _engine = engine.with_free_bytes(move |table| Ok(FREE_BYTES_MIN + 4 * live - bytes_below(table)));
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    assert!(bytes_below(dir.path()) < live * 3 / 2);
}

#[test]
fn compactions_that_are_postponed_again_and_again_leave_no_run_each() {
    let dir = tempfile::tempdir().expect("a directory");
    let table = open_with_free(dir.path()).0.open("t").expect("opens");
    table.ingest(&mut std::iter::once((key(1), Some(value())))).expect("ingests");
    (0..20).for_each(|_| assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. }))));
    assert!(table.runs() <= 3, "{} runs", table.runs());
}

#[test]
fn a_compaction_without_room_moves_no_values_and_one_with_room_gives_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, free) = open_with_free(dir.path());
    let table = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*table);
    let before = table.disk_bytes();
    assert!(table.compacted_bytes() * 20 < full, "{} of {full}: large values are apart", table.compacted_bytes());
    free.store(FREE_BYTES_MIN, Ordering::SeqCst);
    assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
    assert!(table.disk_bytes().abs_diff(before) < full / 100, "{} of {before}", table.disk_bytes());
    // Room for the keys, and not for the values that it finds then.
    free.store(FREE_BYTES_MIN + full / 64, Ordering::SeqCst);
    assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
    assert!(table.disk_bytes() * 2 > full, "{} of {full}", table.disk_bytes());
    assert!(table.live_bytes() < full * 2 / 5, "{} of {full} are known to live", table.live_bytes());
    // Room for those of one file at a time.
    free.store(FREE_BYTES_MIN + full / 24, Ordering::SeqCst);
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    assert!(table.disk_bytes() < full * 2 / 5, "{} of {full}", table.disk_bytes());
}

#[test]
fn a_compaction_that_has_no_room_for_values_writes_the_keys_anew_only_when_rows_have_come() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, free) = open_with_free(dir.path());
    let table = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*table);
    free.store(FREE_BYTES_MIN + full / 64, Ordering::SeqCst);
    let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
    let versions = [(); 3].map(|()| {
        assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
        keyspace.tree.current_version().id()
    });
    assert_eq!(versions, [versions[0]; 3]);
    table.ingest(&mut (0..1024).step_by(4).map(|number| (key(number), None))).expect("ingests");
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    assert!(table.disk_bytes() < full / 100, "{} of {full}", table.disk_bytes());
}

/// It would open all stale files at once, of which there can be more than a process may have open.
#[test]
fn fjall_moves_no_values_by_itself() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    fill_and_remove_three_quarters(&*engine.open("t").expect("opens"));
    let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
    let files = || keyspace.tree.current_version().blob_files.list_ids().copied().collect::<Files>();
    let before = files();
    for _ in 0..2 {
        keyspace.tree.major_compact(u64::MAX, u64::MAX).expect("merges");
    }
    assert!(keyspace.fragmented_blob_bytes() * 2 > keyspace.disk_space(), "it knows that they are stale");
    assert_eq!(files(), before);
}

/// Removes a row by a run that overlaps what a pass has merged so far: fjall's worker would move another one down, in time for the pass.
pub fn remove_above_a_pass(table: &dyn Table, key: Bytes) {
    let mut run = [(key, None), (Bytes::from_static(&NO_KEY), None)];
    run.sort();
    table.ingest(&mut run.into_iter()).expect("ingests");
}

/// A table that is compacted level by level. `free` says the free bytes by how often that was asked before.
fn with_long_way(
    dir: &Path,
    free: impl Fn(&dyn Table, u64) -> u64 + Send + Sync + 'static,
) -> (FjallEngine, Arc<dyn Table>, u64) {
    let settings = FjallSettings { compacted_at_once_bytes_max: 0, ..FjallSettings::default() };
    let engine = FjallEngine::open(dir, settings).expect("opens");
    engine.merger.stop();
    let table = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*table);
    let (compacted, asked) = (Arc::downgrade(&table), AtomicU64::new(0));
    let engine = engine.with_free_bytes(move |_| {
        Ok(free(&*compacted.upgrade().expect("it is being compacted"), asked.fetch_add(1, Ordering::SeqCst)))
    });
    (engine, table, full)
}

#[test]
fn a_pass_that_runs_out_of_room_between_two_levels_writes_no_more() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_engine, table, full) = with_long_way(dir.path(), |_, asked| if asked == 0 { u64::MAX } else { 0 });
    assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
    assert!(table.rows_removed_estimate().expect("counts") >= 768 && table.disk_bytes() >= full);
    assert_eq!((table.get(&key(4)), table.get(&key(5))), (Ok(Some(value())), Ok(None)));
}

#[test]
fn rows_that_are_removed_at_each_step_of_a_compaction_keep_no_file() {
    let dir = tempfile::tempdir().expect("a directory");
    // One of each file in turn.
    let removed = |asked: u64| key(asked as u32 % 8 * 128 + asked as u32 / 8 * 4);
    let (_engine, table, full) = with_long_way(dir.path(), move |table, asked| {
        remove_above_a_pass(table, removed(asked));
        u64::MAX
    });
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    assert!(bytes_below(dir.path()) < full * 3 / 10, "{} of {full} are on the disk", bytes_below(dir.path()));
    assert_eq!((table.get(&removed(2)), table.get(&key(1020))), (Ok(None), Ok(Some(value()))));
}

#[test]
fn a_compaction_that_is_not_wanted_any_more_ends_after_its_pass() {
    let dir = tempfile::tempdir().expect("a directory");
    let table = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*table);
    assert_eq!(table.compact(&|| false), Ok(Compaction::NotItsTurn));
    assert!(table.disk_bytes() * 2 > full, "{} of {full}", table.disk_bytes());
}

#[test]
fn removed_rows_are_counted_until_their_space_is_given_back_whatever_is_merged_and_opened_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let table = open();
    fill_and_remove_three_quarters(&*table);
    // A merge that leaves the removal beside what it removed makes two of one.
    let check = |table: &dyn Table, expected: RangeInclusive<u64>| {
        let removed = table.rows_removed_estimate().expect("counts");
        assert!(expected.contains(&removed), "{removed} of {expected:?}");
    };
    check(&*table, 768..=2 * 768);
    drop(table);
    let table = open();
    check(&*table, 768..=2 * 768);
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    // Those by which it was moved on.
    check(&*table, 0..=2);
}

#[test]
fn one_removed_row_of_many_is_counted_where_it_is_most_of_its_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let table = engine.open("t").expect("opens");
    let row = |number| (key(number), Some(Bytes::from(vec![7; if number == 0 { 512 * 1024 } else { 1024 }])));
    table.ingest(&mut (0..100).map(row)).expect("ingests");
    table.ingest(&mut std::iter::once((key(0), None))).expect("ingests");
    let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
    keyspace.tree.major_compact(u64::MAX, u64::MAX).expect("merges");
    assert_eq!((keyspace.tree.tombstone_count(), table.rows_removed_estimate()), (0, Ok(1)));
}

#[test]
fn files_that_hold_nothing_live_need_no_room_for_what_the_others_hold() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, free) = open_with_free(dir.path());
    let table = engine.open("t").expect("opens");
    // Each run has a file of values of its own, and half of them go whole.
    let run = |part: u32, value: Option<Bytes>| {
        let key = move |number: u32| Bytes::copy_from_slice(&[b"k".as_slice(), &(part * 128 + number).to_be_bytes()].concat());
        (0..128).map(move |number| (key(number), value.clone()))
    };
    for part in 0..8 {
        table.ingest(&mut run(part, Some(Bytes::from(vec![7; 16 * 1024])))).expect("ingests");
    }
    let full = bytes_below(dir.path());
    table.ingest(&mut (0..4).flat_map(|part| run(part, None))).expect("ingests");
    free.store(FREE_BYTES_MIN + full / 8, Ordering::SeqCst);
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
    let left = bytes_below(dir.path());
    assert!(left * 10 < full * 6, "{left} of {full} are on the disk");
}

#[test]
fn tables_are_compacted_one_at_a_time() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let table = engine.open("t").expect("opens");
    let other = engine.shared.compacting.lock().expect("nobody has it");
    assert_eq!(table.compact(&|| true), Ok(Compaction::NotItsTurn));
    assert!(table.is_merging_held_up());
    drop(other);
    assert!(!table.is_merging_held_up());
    assert_eq!(table.compact(&|| true), Ok(Compaction::Done));
}

#[test]
fn a_full_disk_is_told_from_other_failures() {
    for (kind, expected) in [
        (io::ErrorKind::StorageFull, true),
        (io::ErrorKind::QuotaExceeded, true),
        (io::ErrorKind::PermissionDenied, false),
        (io::ErrorKind::Other, false),
    ] {
        assert_eq!(is_full_disk(&Error::Storage(LsmError::Io(kind.into()))), expected, "{kind}");
        assert_eq!(is_full_disk(&Error::Io(kind.into())), expected, "{kind}");
    }
    assert!(!is_full_disk(&Error::Poisoned));
}

#[test]
fn a_full_disk_postpones_a_compaction_unless_its_manifest_is_in_force_already() {
    let (_parent, dir) = with_a_row();
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
    let table = engine.open_table("t").expect("opens");
    let meets_a_full_disk = || in_turn(&table, || Err(io::Error::from(io::ErrorKind::StorageFull).into()));
    assert!(matches!(meets_a_full_disk(), Ok(Compaction::Postponed { .. })));
    let ahead = table.keyspace.tree.current_version().id() + 1;
    std::fs::write(table.keyspace.path().join(CURRENT_NAME), ahead.to_le_bytes()).expect("writes");
    assert!(matches!(meets_a_full_disk(), Err(EngineError::Failed { .. })));
}

#[test]
fn what_cannot_be_decoded_is_damage_and_what_stands_in_the_way_is_none() {
    let system = |kind: io::ErrorKind| Error::Storage(LsmError::Io(kind.into()));
    let undecodable = [LsmError::InvalidTrailer, LsmError::Unrecoverable].map(Error::Storage);
    for error in undecodable.into_iter().chain([system(io::ErrorKind::UnexpectedEof)]) {
        assert!(is_damage(&error, is_beyond_the_end), "{error}");
    }
    for error in [Error::Poisoned, Error::KeyspaceDeleted, system(io::ErrorKind::NotFound), system(io::ErrorKind::StorageFull)] {
        assert!(!is_damage(&error, is_beyond_the_end), "{error}");
    }
}

/// A table with a value apart, and nothing left of the run that names its file.
fn with_a_run_that_is_cut(engine: &FjallEngine) -> FjallTable {
    let table = engine.open_table("t").expect("opens");
    table.ingest(&mut std::iter::once((key(0), Some(value())))).expect("ingests");
    for run in std::fs::read_dir(table.keyspace.path().join(RUNS_DIR)).expect("lists") {
        std::fs::write(run.expect("lists").path(), b"").expect("writes");
    }
    table
}

#[test]
fn a_run_that_is_cut_postpones_a_sweep_that_only_looks_for_stale_values() {
    let parent = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(&parent.path().join("tables"), FjallSettings::default()).expect("opens");
    let table = with_a_run_that_is_cut(&engine);
    let swept = table.sweep(&|| true);
    assert!(matches!(swept, Ok(Compaction::Postponed { .. })), "{swept:?}");
    assert!(table.check().is_err(), "the damage is told");
}

#[test]
fn a_run_that_is_cut_fails_the_count_of_removed_rows_and_has_the_next_start_check_every_file() {
    let parent = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(&parent.path().join("tables"), FjallSettings::default()).expect("opens");
    assert!(with_a_run_that_is_cut(&engine).rows_removed_estimate().is_err());
    assert!(engine.shared.suspicion.is_raised());
}
