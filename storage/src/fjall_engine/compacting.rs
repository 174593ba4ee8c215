//! Giving back the space of what was removed, as far as there is room for that.
//!
//! A compaction writes what stays before it lets go what was there: all sorted runs, and of the files of values those that are
//! stale enough, live values and all. Where a disk does not have that much it must not begin: it would fill the disk for the log
//! and for flushes, and those stop the node.
//!
//! What a merge wrote before the disk was full stays: fjall gives its names to nobody, and others write into the same folders. It goes
//! when the tables are opened again, as fjall then removes every file that no manifest names. Until then a merge in the background
//! may find no room either, and that stops the node: to ask before is what helps, to go on after it is only the best that is left.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::path::Path;
use std::sync::TryLockError;

use bytes::Bytes;
use fjall::{AbstractTree, Error, LsmError};

use super::merging::{is_left_to_us, levels_of};
use super::{FjallTable, NO_KEY, RUNS_DIR};
use crate::engine::{Compaction, EngineError, Table};
use crate::fs;

/// How often a compaction goes over the table: fjall learns in one merge which values are left without a key, and moves the others in the next.
const PASSES_MAX: usize = 4;
/// Values without a key are worth another pass, which writes all sorted runs anew, if they take this part of those.
const KEYLESS_PART: u64 = 16;
/// What a compaction leaves free at least, in bytes: the log and flushes go on beside it.
pub(super) const FREE_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Beside that it leaves this part of its own need, as that is an estimate.
const FREE_PART: u64 = 4;

/// Asks how many bytes this process may still write to the disk that holds a path.
pub(super) type FreeBytes = dyn Fn(&Path) -> io::Result<u64> + Send + Sync;

pub(super) fn free_bytes_of_disk(path: &Path) -> io::Result<u64> {
    Ok(fs::disk_space(path)?.available)
}

/// Compacts a table if no other one is being compacted: each is judged by what is free when it begins.
pub(super) fn compact(table: &FjallTable) -> Result<Compaction, EngineError> {
    let _turn = match table.shared.compacting.try_lock() {
        Ok(turn) => turn,
        Err(TryLockError::WouldBlock) => return Ok(Compaction::NotItsTurn),
        // It guards nothing that could be half done.
        Err(TryLockError::Poisoned(turn)) => turn.into_inner(),
    };
    let mut may_take_long_way = is_left_to_us(&table.keyspace);
    for number in 0..PASSES_MAX {
        let room = Room::of(table).map_err(measured)?;
        if !room.suffices_with(0) {
            return Ok(postponed(&format!("it may write {} bytes, and {} are free", room.need_bytes, room.free_bytes)));
        }
        let levels = levels_of(&table.keyspace);
        let is_large = levels.bytes.iter().sum::<u64>() > table.compacted_at_once_bytes_max;
        let is_long = may_take_long_way && is_large && room.suffices_with(levels.detour_bytes());
        match pass(table, if is_long { Way::LevelByLevel } else { Way::AtOnce }) {
            Ok(true) if is_another_pass_worth_it(table, number) => {}
            Ok(true) => break,
            Ok(false) => may_take_long_way = false,
            Err(error) if is_full_disk(&error) => return Ok(postponed(&format!("the disk is full: {error}"))),
            Err(error) => return Err(table.shared.failed("compact")(error)),
        }
    }
    Ok(Compaction::Done)
}

/// After the pass of this number, counted from 0.
fn is_another_pass_worth_it(table: &FjallTable, number: usize) -> bool {
    let keyless = table.keyspace.fragmented_blob_bytes();
    // Less than a quarter of a file stays in it.
    let is_moved = number > 0 && keyless * 4 <= table.keyspace.disk_space();
    !is_moved && keyless * KEYLESS_PART > table.compacted_bytes()
}

/// What a merge of all runs would write now, and what the disk has for it.
struct Room {
    need_bytes: u64,
    free_bytes: u64,
}

impl Room {
    fn of(table: &FjallTable) -> io::Result<Self> {
        Ok(Self { need_bytes: need_bytes(table)?, free_bytes: (table.shared.free_bytes)(table.keyspace.path())? })
    }

    fn suffices_with(&self, more_bytes: u64) -> bool {
        let need = self.need_bytes + more_bytes;
        self.free_bytes >= need.saturating_add((need / FREE_PART).max(FREE_BYTES_MIN))
    }
}

/// How a pass writes the sorted runs anew.
#[derive(Clone, Copy)]
enum Way {
    /// It writes least, and nothing is merged meanwhile.
    AtOnce,
    /// What is flushed meanwhile is merged, too. One step may leave files of values stale that the next one writes anew, so that each
    /// asks for room.
    LevelByLevel,
}

/// False if it has ended on its way, for lack of room.
fn pass(table: &FjallTable, way: Way) -> fjall::Result<bool> {
    move_on(table)?;
    let has_room = || Ok(Room::of(table)?.suffices_with(0));
    let is_through = match way {
        Way::AtOnce => table.keyspace.major_compact().map(|()| true)?,
        Way::LevelByLevel => table.merger.merge_down(&table.database, &table.keyspace, has_room)?,
    };
    let before = table.keyspace.tree.current_version().blob_files.list_ids().copied().collect::<Vec<_>>();
    let_go(table)?;
    // That has replaced a version, too, if it has found files of values that hold nothing any more.
    let has_dropped = before.iter().any(|file| table.keyspace.tree.current_version().blob_files.get(*file).is_none());
    if has_dropped {
        let_go(table)?;
    }
    Ok(is_through)
}

/// Removes the files that were replaced. Else they would stay until the next merge, which never comes where nobody writes.
fn let_go(table: &FjallTable) -> fjall::Result<()> {
    move_on(table)?;
    Ok(table.merger.let_old_versions_go(&table.database, &table.keyspace)?)
}

/// Moves the table on by one version: fjall lets go of what was removed or replaced only when there has been an ingestion since.
fn move_on(table: &FjallTable) -> fjall::Result<()> {
    let mut ingestion = table.keyspace.start_ingestion()?;
    ingestion.write_tombstone(Bytes::from_static(&NO_KEY))?;
    ingestion.finish()
}

/// The most bytes that a merge of all runs writes: all sorted runs, and the live values of the files that it writes anew. A file that no run
/// refers to any more goes without being written: on a disk that is nearly full that may be all that there is room for.
fn need_bytes(table: &FjallTable) -> io::Result<u64> {
    let mut need = bytes_in(&table.keyspace.path().join(RUNS_DIR))?;
    for (file, values) in files_of_values(table)? {
        // Keys and checksums count as stale here, so that it is too much rather than too little.
        let size = bytes_of(std::fs::metadata(table.values_dir().join(file.to_string())))?;
        need += if is_stale(size, values.live_bytes, table.staleness) { values.live_bytes } else { 0 };
    }
    Ok(need)
}

/// How many rows were removed and are given back by a compaction: those that no merge has met yet, and those that merges have left
/// without a key in files of values that are stale enough.
pub(super) fn rows_removed(table: &FjallTable) -> Result<u64, EngineError> {
    let files = files_of_values(table).map_err(measured)?;
    let stale = files.values().filter(|values| is_stale(values.rows, values.live_rows, table.staleness));
    let stale: u64 = stale.map(|values| values.rows.saturating_sub(values.live_rows)).sum();
    Ok(table.keyspace.tree.tombstone_count() + stale)
}

/// What is in a file of values, and what of it sorted runs refer to.
#[derive(Default)]
struct Values {
    rows: u64,
    live_rows: u64,
    live_bytes: u64,
}

fn files_of_values(table: &FjallTable) -> io::Result<BTreeMap<u64, Values>> {
    let version = table.keyspace.tree.current_version();
    let files = version.blob_files.iter().map(|file| (file.id(), Values { rows: file.len(), ..Values::default() }));
    let mut files: BTreeMap<u64, Values> = files.collect();
    for run in version.iter_tables() {
        for live in run.list_blob_file_references().map_err(io::Error::other)?.unwrap_or_default() {
            let values = files.entry(live.blob_file_id).or_default();
            values.live_rows += live.len as u64;
            values.live_bytes += live.on_disk_bytes;
        }
    }
    Ok(files)
}

/// Whether a file of values is written anew: if what is not live of it is at least the part `staleness`.
#[expect(clippy::cast_precision_loss, reason = "it is an estimate")]
fn is_stale(all: u64, live: u64, staleness: f32) -> bool {
    all.saturating_sub(live) as f64 >= all as f64 * f64::from(staleness)
}

fn bytes_in(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        bytes += bytes_of(entry?.metadata())?;
    }
    Ok(bytes)
}

/// The length of a file; none of one that a merge has just removed.
fn bytes_of(metadata: io::Result<Metadata>) -> io::Result<u64> {
    match metadata {
        Ok(metadata) => Ok(metadata.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

fn postponed(reason: &str) -> Compaction {
    Compaction::Postponed { reason: reason.to_owned() }
}

#[expect(clippy::needless_pass_by_value, reason = "it is handed to map_err")]
fn measured(error: io::Error) -> EngineError {
    EngineError::Failed { operation: "measure a table and its disk", reason: error.to_string() }
}

/// A pass that meets it has left nothing half done: a merge takes effect when all of it is written, and so does its one removed row.
pub(super) fn is_full_disk(error: &Error) -> bool {
    matches!(error, Error::Io(io) | Error::Storage(LsmError::Io(io)) if fs::is_full_disk(io))
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use lsm_tree::compaction::PullDown;

    use super::*;
    use crate::engine::{Engine, Table};
    use crate::fjall_engine::{FjallEngine, FjallSettings};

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

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&[b"k".as_slice(), &number.to_be_bytes()].concat())
    }

    fn value() -> Bytes {
        Bytes::from(vec![7u8; 16 * 1024])
    }

    /// What the files below a folder take, whoever still counts them. Without fjall's journal, which is made large and stays empty.
    fn bytes_below(dir: &Path) -> u64 {
        let entries = std::fs::read_dir(dir).expect("lists").map(|entry| entry.expect("lists").path());
        let bytes = entries.map(|path| match path.extension() {
            None if path.is_dir() => bytes_below(&path),
            None => std::fs::metadata(&path).expect("is there").len(),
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
            assert_eq!(table.compact(), Ok(Compaction::Done));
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
            assert_eq!(table.compact(), Ok(Compaction::Done));
            let left = bytes_below(dir.path());
            assert!(left < full * 4 / 5, "{left} of {full} are on the disk");
            if compacted_at_once_bytes_max > 0 {
                assert_eq!(asked.load(Ordering::SeqCst), 1, "each pass asks for room");
            }
        }
    }

    #[test]
    fn a_file_of_values_is_written_anew_if_enough_of_it_is_stale() {
        for (size, live, expected) in
            [(1_000, 1_000, false), (1_000, 751, false), (1_000, 750, true), (1_000, 1, true), (0, 10, true)]
        {
            assert_eq!(is_stale(size, live, 0.25), expected, "{live} of {size}");
        }
    }

    #[test]
    fn a_compaction_without_room_writes_nothing_and_one_with_room_gives_back() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, free) = open_with_free(dir.path());
        let table = engine.open("t").expect("opens");
        let full = fill_and_remove_three_quarters(&*table);
        let before = table.disk_bytes();
        assert!(table.compacted_bytes() * 20 < full, "{} of {full}: large values are apart", table.compacted_bytes());
        free.store(FREE_BYTES_MIN, Ordering::SeqCst);
        assert!(matches!(table.compact(), Ok(Compaction::Postponed { .. })));
        assert_eq!(table.disk_bytes(), before);
        // Room for the keys, and not for the values that it finds then.
        free.store(FREE_BYTES_MIN + full / 8, Ordering::SeqCst);
        assert!(matches!(table.compact(), Ok(Compaction::Postponed { .. })));
        assert!(table.disk_bytes() * 2 > full, "{} of {full}", table.disk_bytes());
        assert!(table.live_bytes() < full * 2 / 5, "{} of {full} are known to live", table.live_bytes());
        free.store(FREE_BYTES_MIN + full, Ordering::SeqCst);
        assert_eq!(table.compact(), Ok(Compaction::Done));
        assert!(table.disk_bytes() < full * 2 / 5, "{} of {full}", table.disk_bytes());
    }

    #[test]
    fn a_compaction_level_by_level_moves_no_values_that_it_has_found_on_its_way_and_has_no_room_for() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = FjallSettings { compacted_at_once_bytes_max: 0, ..FjallSettings::default() };
        // Room for the keys alone.
        let engine = FjallEngine::open(dir.path(), settings).expect("opens").with_free_bytes(|_| Ok(FREE_BYTES_MIN + (1 << 20)));
        let table = engine.open("t").expect("opens");
        engine.merger.stop();
        let keyspace = engine.database.keyspace("t", || engine.options()).expect("opens");
        // The values and their removal meet above the last level.
        for (level, value) in [(6, Bytes::from_static(b"old")), (5, value())] {
            table.ingest(&mut (0..1024).map(|number| (key(number), Some(value.clone())))).expect("ingests");
            keyspace.tree.compact(Arc::new(PullDown(0, level)), 0).expect("merges");
        }
        table.ingest(&mut (0..1024).step_by(2).map(|number| (key(number), None))).expect("ingests");
        let files = || keyspace.tree.current_version().blob_files.list_ids().copied().collect::<Vec<_>>();
        let before = files();
        assert!(matches!(table.compact(), Ok(Compaction::Postponed { .. })));
        assert_eq!(files(), before);
        assert_eq!((table.get(&key(0)), table.get(&key(1))), (Ok(None), Ok(Some(value()))));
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
        assert_eq!(table.compact(), Ok(Compaction::Done));
        check(&*table, 0..=1);
    }

    #[test]
    fn files_that_hold_nothing_live_need_no_room_for_what_the_others_hold() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, free) = open_with_free(dir.path());
        let table = engine.open("t").expect("opens");
        // Each run has a file of values of its own, and half of them go whole.
        let run = |part: u32, value: Option<Bytes>| {
            let key =
                move |number: u32| Bytes::copy_from_slice(&[b"k".as_slice(), &(part * 128 + number).to_be_bytes()].concat());
            (0..128).map(move |number| (key(number), value.clone()))
        };
        for part in 0..8 {
            table.ingest(&mut run(part, Some(Bytes::from(vec![7; 16 * 1024])))).expect("ingests");
        }
        let full = bytes_below(dir.path());
        table.ingest(&mut (0..4).flat_map(|part| run(part, None))).expect("ingests");
        free.store(FREE_BYTES_MIN + full / 8, Ordering::SeqCst);
        assert_eq!(table.compact(), Ok(Compaction::Done));
        let left = bytes_below(dir.path());
        assert!(left * 10 < full * 6, "{left} of {full} are on the disk");
    }

    #[test]
    fn tables_are_compacted_one_at_a_time() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let table = engine.open("t").expect("opens");
        let other = engine.shared.compacting.lock().expect("nobody has it");
        assert_eq!(table.compact(), Ok(Compaction::NotItsTurn));
        assert!(table.is_merging_held_up());
        drop(other);
        assert!(!table.is_merging_held_up());
        assert_eq!(table.compact(), Ok(Compaction::Done));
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
}
