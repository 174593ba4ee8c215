//! Tests of major compaction: the space that it reclaims, and the conditions that postpone it.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use fjall::LsmError;

use super::*;
use crate::engine::{Engine, Keyspace};
use crate::fjall_engine::compaction::space_check::FREE_BYTES_MIN;
use crate::fjall_engine::tests::database_with_one_row;
use crate::fjall_engine::{CURRENT_NAME, DUMMY_KEY, FjallEngine, FjallSettings, SSTS_DIR};

/// Opens a database whose free space the test controls. It starts at 0.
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

/// Total size of the files under `dir`, including obsolete ones. Excludes fjall's journal, which is preallocated and stays empty.
pub fn bytes_below(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).expect("lists").map(|entry| entry.expect("lists").path());
    let bytes = entries.map(|path| match path.extension() {
        None if path.is_dir() => bytes_below(&path),
        None => std::fs::metadata(&path).map_or(0, |file| file.len()),
        Some(_) => 0,
    });
    bytes.sum()
}

/// Returns the size before the deletion. Every fourth row is kept, so each blob file is only partly stale.
fn fill_and_remove_three_quarters(keyspace: &dyn Keyspace) -> u64 {
    for part in 0..8 {
        let mut run = (0..128).map(|number| (key(part * 128 + number), Some(value())));
        keyspace.ingest(&mut run).expect("ingests");
    }
    let full = keyspace.disk_bytes();
    let mut run = (0..1024).filter(|number| number % 4 != 0).map(|number| (key(number), None));
    keyspace.ingest(&mut run).expect("ingests");
    full
}

#[test]
fn reclaims_deleted_blobs_in_one_step_and_level_by_level() {
    for one_step_bytes_max in [u64::MAX, 0] {
        let dir = tempfile::tempdir().expect("a directory");
        let engine =
            FjallEngine::open(dir.path(), FjallSettings { one_step_bytes_max, ..FjallSettings::default() }).expect("opens");
        let keyspace = engine.open("t").expect("opens");
        let full = fill_and_remove_three_quarters(&*keyspace);
        assert!(full > 16 * 1024 * 1024, "{full}");
        assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
        assert!(keyspace.disk_bytes() < full * 2 / 5, "{} of {full}", keyspace.disk_bytes());
        let left = bytes_below(dir.path());
        assert!(left < full * 2 / 5, "{left} of {full} are on the disk");
        assert_eq!(keyspace.get(&key(4)).expect("reads"), Some(value()));
        assert_eq!(keyspace.get(&key(5)).expect("reads"), None);
    }
}

#[test]
fn reclaims_inline_rows_in_one_pass_without_later_compaction() {
    for one_step_bytes_max in [u64::MAX, 0] {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = FjallSettings { one_step_bytes_max, ..FjallSettings::default() };
        let queries = Arc::new(AtomicU64::new(0));
        let engine = FjallEngine::open(dir.path(), settings).expect("opens").with_free_bytes({
            let queries = Arc::clone(&queries);
            move |_| Ok(u64::MAX - queries.fetch_add(1, Ordering::SeqCst))
        });
        let keyspace = engine.open("t").expect("opens");
        keyspace.ingest(&mut (0..8_000).map(|number| (key(number), Some(Bytes::from(vec![7; 300]))))).expect("ingests");
        let full = bytes_below(dir.path());
        keyspace.ingest(&mut (0..8_000).step_by(4).map(|number| (key(number), None))).expect("ingests");
        assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
        let left = bytes_below(dir.path());
        assert!(left < full * 4 / 5, "{left} of {full} are on the disk");
        if one_step_bytes_max > 0 {
            assert_eq!(queries.load(Ordering::SeqCst), 1, "one free-space query per pass");
        }
    }
}

#[test]
fn waits_for_view_of_any_keyspace_then_reclaims() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let keyspace = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*keyspace);
    let view = engine.open("other").expect("opens").view();
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Busy));
    drop(view);
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert!(bytes_below(dir.path()) < full * 2 / 5);
}

#[test]
fn is_postponed_by_view_opened_during_compaction() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    engine.compactor.stop();
    let keyspace = engine.open("t").expect("opens");
    fill_and_remove_three_quarters(&*keyspace);
    let (opened, _views) = std::sync::mpsc::channel();
    let weak = Arc::downgrade(&keyspace);
    let _engine = engine.with_free_bytes(move |_| {
        drop(opened.send(weak.upgrade().expect("the compaction holds the keyspace").view()));
        Ok(u64::MAX)
    });
    assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
}

#[test]
fn is_postponed_while_view_pins_obsolete_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let settings = FjallSettings { one_step_bytes_max: 0, ..FjallSettings::default() };
    let engine = FjallEngine::open(dir.path(), settings).expect("opens");
    let (keyspace, raw) = (engine.open("t").expect("opens"), engine.database.keyspace("t", || engine.options()));
    keyspace.ingest(&mut (0..4_000).map(|number| (key(number), Some(Bytes::from(vec![7; 300]))))).expect("ingests");
    raw.and_then(|raw| raw.major_compact()).expect("compacts");
    keyspace.ingest(&mut (0..4_000).step_by(2).map(|number| (key(number), None))).expect("ingests");
    let ((opened, views), weak, queries) = (std::sync::mpsc::channel(), Arc::downgrade(&keyspace), AtomicU64::new(0));
    let _engine = engine.with_free_bytes(move |_| {
        // The second free-space query comes between two levels.
        if queries.fetch_add(1, Ordering::SeqCst) == 1 {
            drop(opened.send(weak.upgrade().expect("the compaction holds the keyspace").view()));
        }
        Ok(u64::MAX)
    });
    assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
    drop(views.try_recv().expect("a view was opened"));
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
}

#[test]
fn does_not_start_during_older_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let keyspace = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*keyspace);
    let read = engine.database.keyspace("other", || engine.options()).expect("opens").iter();
    assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
    drop(read);
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert!(bytes_below(dir.path()) < full * 2 / 5);
}

#[test]
fn files_once_pinned_by_view_do_not_block_compaction() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let keyspace = engine.open("t").expect("opens");
    keyspace.ingest(&mut (0..4_000).map(|number| (key(number), Some(Bytes::from(vec![7; 300]))))).expect("ingests");
    let (live, view) = (keyspace.disk_bytes(), keyspace.view());
    let raw = engine.database.keyspace("t", || engine.options()).expect("opens");
    (0..3).for_each(|_| raw.major_compact().expect("merges"));
    drop(view);
    assert!(bytes_below(dir.path()) > 3 * live);
    let _engine = engine.with_free_bytes(move |keyspace| Ok(FREE_BYTES_MIN + 4 * live - bytes_below(keyspace)));
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert!(bytes_below(dir.path()) < live * 3 / 2);
}

#[test]
fn repeated_postponement_does_not_accumulate_runs() {
    let dir = tempfile::tempdir().expect("a directory");
    let keyspace = open_with_free(dir.path()).0.open("t").expect("opens");
    keyspace.ingest(&mut std::iter::once((key(1), Some(value())))).expect("ingests");
    (0..20).for_each(|_| assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. }))));
    assert!(keyspace.runs() <= 3, "{} runs", keyspace.runs());
}

#[test]
fn relocates_blobs_only_with_enough_free_space() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, free) = open_with_free(dir.path());
    let keyspace = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*keyspace);
    let before = keyspace.disk_bytes();
    assert!(keyspace.compacted_bytes() * 20 < full, "{} of {full}: large values are in blob files", keyspace.compacted_bytes());
    free.store(FREE_BYTES_MIN, Ordering::SeqCst);
    assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
    assert!(keyspace.disk_bytes().abs_diff(before) < full / 100, "{} of {before}", keyspace.disk_bytes());
    // Enough space for the SSTs, but not for the live blobs.
    free.store(FREE_BYTES_MIN + full / 64, Ordering::SeqCst);
    assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
    assert!(keyspace.disk_bytes() * 2 > full, "{} of {full}", keyspace.disk_bytes());
    assert!(keyspace.live_bytes() < full * 2 / 5, "{} of {full} are known to live", keyspace.live_bytes());
    // Enough space for one blob file at a time.
    free.store(FREE_BYTES_MIN + full / 24, Ordering::SeqCst);
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert!(keyspace.disk_bytes() < full * 2 / 5, "{} of {full}", keyspace.disk_bytes());
}

#[test]
fn postponed_compaction_repeats_first_pass_only_after_ingestion() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, free) = open_with_free(dir.path());
    engine.compactor.stop();
    let keyspace = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*keyspace);
    free.store(FREE_BYTES_MIN + full / 64, Ordering::SeqCst);
    let raw = engine.database.keyspace("t", || engine.options()).expect("opens");
    let largest_ssts = [(); 3].map(|()| {
        assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
        // Changes the version but no row, as fjall's worker does when it moves a run.
        ingest_dummy(&raw).expect("ingests");
        raw.tree.current_version().iter_tables().max_by_key(|table| table.metadata.item_count).expect("has rows").id()
    });
    assert_eq!(largest_ssts, [largest_ssts[0]; 3]);
    keyspace.ingest(&mut (0..1024).step_by(4).map(|number| (key(number), None))).expect("ingests");
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert!(keyspace.disk_bytes() < full / 100, "{} of {full}", keyspace.disk_bytes());
}

/// fjall's blob GC would open all stale files concurrently, which can exceed the file descriptor limit.
#[test]
fn fjall_blob_gc_is_disabled() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    fill_and_remove_three_quarters(&*engine.open("t").expect("opens"));
    let raw = engine.database.keyspace("t", || engine.options()).expect("opens");
    let files = || raw.tree.current_version().blob_files.list_ids().copied().collect::<Files>();
    let before = files();
    for _ in 0..2 {
        raw.tree.major_compact(u64::MAX, u64::MAX).expect("merges");
    }
    assert!(raw.fragmented_blob_bytes() * 2 > raw.disk_space(), "fjall knows that the files are stale");
    assert_eq!(files(), before);
}

/// Deletes a row with a run that overlaps the pass's output so far. fjall's worker would move a non-overlapping run down, where
/// the pass would include it.
pub fn delete_during_pass(keyspace: &dyn Keyspace, key: Bytes) {
    let mut run = [(key, None), (Bytes::from_static(&DUMMY_KEY), None)];
    run.sort();
    keyspace.ingest(&mut run.into_iter()).expect("ingests");
}

/// Opens a keyspace that is compacted level by level. `free` maps the number of earlier queries to the free bytes.
fn with_level_by_level(
    dir: &Path,
    free: impl Fn(&dyn Keyspace, u64) -> u64 + Send + Sync + 'static,
) -> (FjallEngine, Arc<dyn Keyspace>, u64) {
    let settings = FjallSettings { one_step_bytes_max: 0, ..FjallSettings::default() };
    let engine = FjallEngine::open(dir, settings).expect("opens");
    engine.compactor.stop();
    let keyspace = engine.open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*keyspace);
    let (compacted, queries) = (Arc::downgrade(&keyspace), AtomicU64::new(0));
    let engine = engine.with_free_bytes(move |_| {
        Ok(free(&*compacted.upgrade().expect("the compaction holds the keyspace"), queries.fetch_add(1, Ordering::SeqCst)))
    });
    (engine, keyspace, full)
}

#[test]
fn pass_stops_when_space_runs_out_between_levels() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_engine, keyspace, full) = with_level_by_level(dir.path(), |_, queries| if queries == 0 { u64::MAX } else { 0 });
    assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
    assert!(keyspace.rows_removed_estimate().expect("counts") >= 768 && keyspace.disk_bytes() >= full);
    assert_eq!((keyspace.get(&key(4)), keyspace.get(&key(5))), (Ok(Some(value())), Ok(None)));
}

#[test]
fn rows_deleted_at_each_step_do_not_pin_files() {
    let dir = tempfile::tempdir().expect("a directory");
    // One row from each file, round-robin.
    let removed = |queries: u64| key(queries as u32 % 8 * 128 + queries as u32 / 8 * 4);
    let (_engine, keyspace, full) = with_level_by_level(dir.path(), move |keyspace, queries| {
        delete_during_pass(keyspace, removed(queries));
        u64::MAX
    });
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert!(bytes_below(dir.path()) < full * 3 / 10, "{} of {full} are on the disk", bytes_below(dir.path()));
    assert_eq!((keyspace.get(&removed(2)), keyspace.get(&key(1020))), (Ok(None), Ok(Some(value()))));
}

#[test]
fn cancellation_takes_effect_after_current_pass() {
    let dir = tempfile::tempdir().expect("a directory");
    let keyspace = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let full = fill_and_remove_three_quarters(&*keyspace);
    assert_eq!(keyspace.compact(&|| false), Ok(CompactionOutcome::Busy));
    assert!(keyspace.disk_bytes() * 2 > full, "{} of {full}", keyspace.disk_bytes());
}

#[test]
fn deleted_rows_are_counted_across_reopen_until_reclaimed() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens").open("t").expect("opens");
    let keyspace = open();
    fill_and_remove_three_quarters(&*keyspace);
    // A compaction that keeps the tombstone but drops its row makes the row count twice.
    let check = |keyspace: &dyn Keyspace, expected: RangeInclusive<u64>| {
        let removed = keyspace.rows_removed_estimate().expect("counts");
        assert!(expected.contains(&removed), "{removed} of {expected:?}");
    };
    check(&*keyspace, 768..=2 * 768);
    drop(keyspace);
    let keyspace = open();
    check(&*keyspace, 768..=2 * 768);
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    // Only the dummy tombstones remain.
    check(&*keyspace, 0..=2);
}

#[test]
fn deleted_row_is_counted_when_it_dominates_its_blob_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let keyspace = engine.open("t").expect("opens");
    let row = |number| (key(number), Some(Bytes::from(vec![7; if number == 0 { 512 * 1024 } else { 1024 }])));
    keyspace.ingest(&mut (0..100).map(row)).expect("ingests");
    keyspace.ingest(&mut std::iter::once((key(0), None))).expect("ingests");
    let raw = engine.database.keyspace("t", || engine.options()).expect("opens");
    raw.tree.major_compact(u64::MAX, u64::MAX).expect("merges");
    assert_eq!((raw.tree.tombstone_count(), keyspace.rows_removed_estimate()), (0, Ok(1)));
}

#[test]
fn fully_stale_files_are_deleted_without_space_for_live_blobs() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, free) = open_with_free(dir.path());
    let keyspace = engine.open("t").expect("opens");
    // Each run has its own blob file, and half of the files become fully stale.
    let run = |part: u32, value: Option<Bytes>| {
        let key = move |number: u32| Bytes::copy_from_slice(&[b"k".as_slice(), &(part * 128 + number).to_be_bytes()].concat());
        (0..128).map(move |number| (key(number), value.clone()))
    };
    for part in 0..8 {
        keyspace.ingest(&mut run(part, Some(Bytes::from(vec![7; 16 * 1024])))).expect("ingests");
    }
    let full = bytes_below(dir.path());
    keyspace.ingest(&mut (0..4).flat_map(|part| run(part, None))).expect("ingests");
    free.store(FREE_BYTES_MIN + full / 8, Ordering::SeqCst);
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    let left = bytes_below(dir.path());
    assert!(left * 10 < full * 6, "{left} of {full} are on the disk");
}

#[test]
fn major_compactions_are_exclusive() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
    let keyspace = engine.open("t").expect("opens");
    let other = engine.shared.compacting.lock().expect("the lock is not poisoned");
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Busy));
    assert!(keyspace.is_compaction_blocked());
    drop(other);
    assert!(!keyspace.is_compaction_blocked());
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
}

#[test]
fn full_disk_is_distinguished_from_other_errors() {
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
fn full_disk_postpones_unless_manifest_is_already_current() {
    let (_parent, dir) = database_with_one_row();
    let engine = FjallEngine::open(&dir, FjallSettings::default()).expect("opens");
    let keyspace = engine.open_keyspace("t").expect("opens");
    let hit_full_disk = || run_exclusive(&keyspace, || Err(io::Error::from(io::ErrorKind::StorageFull).into()));
    assert!(matches!(hit_full_disk(), Ok(CompactionOutcome::Postponed { .. })));
    let ahead = keyspace.raw.tree.current_version().id() + 1;
    std::fs::write(keyspace.raw.path().join(CURRENT_NAME), ahead.to_le_bytes()).expect("writes");
    assert!(matches!(hit_full_disk(), Err(EngineError::Failed { .. })));
}

#[test]
fn decode_errors_are_corruption_and_environment_errors_are_not() {
    let system = |kind: io::ErrorKind| Error::Storage(LsmError::Io(kind.into()));
    let undecodable = [LsmError::InvalidTrailer, LsmError::Unrecoverable].map(Error::Storage);
    for error in undecodable.into_iter().chain([system(io::ErrorKind::UnexpectedEof)]) {
        assert!(is_corruption(&error, is_unexpected_eof), "{error}");
    }
    for error in [Error::Poisoned, Error::KeyspaceDeleted, system(io::ErrorKind::NotFound), system(io::ErrorKind::StorageFull)] {
        assert!(!is_corruption(&error, is_unexpected_eof), "{error}");
    }
}

/// Creates a keyspace with one blob, and truncates the SST that references it.
fn with_truncated_sst(engine: &FjallEngine) -> FjallKeyspace {
    let keyspace = engine.open_keyspace("t").expect("opens");
    keyspace.ingest(&mut std::iter::once((key(0), Some(value())))).expect("ingests");
    for run in std::fs::read_dir(keyspace.raw.path().join(SSTS_DIR)).expect("lists") {
        std::fs::write(run.expect("lists").path(), b"").expect("writes");
    }
    keyspace
}

#[test]
fn truncated_sst_postpones_blob_gc_during_file_selection() {
    let parent = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(&parent.path().join("tables"), FjallSettings::default()).expect("opens");
    let keyspace = with_truncated_sst(&engine);
    let outcome = keyspace.gc_blobs(&|| true);
    assert!(matches!(outcome, Ok(CompactionOutcome::Postponed { .. })), "{outcome:?}");
    assert!(keyspace.check().is_err(), "the corruption is reported");
}

#[test]
fn truncated_sst_fails_deleted_row_estimate_and_sets_verify_marker() {
    let parent = tempfile::tempdir().expect("a directory");
    let engine = FjallEngine::open(&parent.path().join("tables"), FjallSettings::default()).expect("opens");
    assert!(with_truncated_sst(&engine).rows_removed_estimate().is_err());
    assert!(engine.shared.verify_marker.is_set());
}
