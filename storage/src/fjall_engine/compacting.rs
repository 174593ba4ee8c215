//! Giving back the space of what was removed, as far as there is [room](super::room) for that.
//!
//! A first pass over the sorted runs drops what was removed, and so tells which values are left without a key. Files that hold nothing else go
//! at its end. Those that are stale enough are [emptied](super::moving) in further passes, as many in each as there is room for.
//! So are small ones, when they are many: each flush that a deletion brings about leaves one, and fjall takes longer to open and to ingest with each.
//!
//! fjall keeps the files that a merge has replaced as long as a view is open or a read is under way, of whichever table, and then until it
//! is told to look again.
//!
//! Invariants
//! - No compaction begins while a view is open: it would take room, and give none.
//! - None is postponed for the room that its table's replaced files take.

use std::ops::ControlFlow;
use std::sync::TryLockError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fjall::{AbstractTree, Error, LsmError};

use super::merging::{is_left_to_us, levels_of};
use super::moving::{self, Files, Moves};
use super::room::{Estimate, FREE_BYTES_MIN, StaleFile, small_files, stale_files};
use super::small_files::small_file_bytes;
use super::{FjallTable, NO_KEY};
use crate::engine::{Compaction, EngineError, Table};
use crate::fs;

/// A pass may always move so many times what it writes of sorted runs.
const MOVED_FOR_RUNS: u64 = 4;
/// Values without a key are worth another pass, which writes all sorted runs anew, if they take this part of those.
const KEYLESS_PART_OF_RUNS: u64 = 16;
/// So many small files are worth a pass that joins them.
const SMALL_FILES_MAX: usize = 256;
/// How long reads are waited for that have begun before a table was moved on, in milliseconds. Each look is one run more.
const READS_PAUSES_MS: [u64; 5] = [0, 10, 50, 250, 1_000];

pub(super) fn compact(table: &FjallTable, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
    in_turn(table, || passes(table, is_wanted))
}

/// Goes over a table if no other one is being compacted or swept: each is judged by what is free when it begins.
pub(super) fn in_turn(table: &FjallTable, passes: impl FnOnce() -> fjall::Result<Compaction>) -> Result<Compaction, EngineError> {
    let _turn = match table.shared.compacting.try_lock() {
        Ok(turn) => turn,
        Err(TryLockError::WouldBlock) => return Ok(Compaction::NotItsTurn),
        // It guards nothing that could be half done.
        Err(TryLockError::Poisoned(turn)) => turn.into_inner(),
    };
    if table.shared.has_open_view() {
        return Ok(Compaction::NotItsTurn);
    }
    match passes() {
        Err(error) if is_full_disk(&error) => Ok(postponed(&format!("the disk is full: {error}"))),
        outcome => outcome.map_err(table.shared.failed("compact")),
    }
}

fn passes(table: &FjallTable, is_wanted: &dyn Fn() -> bool) -> fjall::Result<Compaction> {
    if let ControlFlow::Break(ended) = pass_within_room(table, &[])? {
        return Ok(ended);
    }
    let mut stale = stale_files(&table.keyspace)?;
    stale.retain(|file| file.is_stale_by(table.settings.staleness));
    let stale_bytes: u64 = stale.iter().map(|file| file.stale_bytes).sum();
    let small = small_files(&table.keyspace, small_file_bytes(&table.keyspace))?;
    if small.len() >= SMALL_FILES_MAX {
        let chosen: Files = stale.iter().map(|file| file.number).collect();
        stale.extend(small.into_iter().filter(|file| !chosen.contains(&file.number)));
    } else if stale_bytes * KEYLESS_PART_OF_RUNS <= table.compacted_bytes() {
        return Ok(Compaction::Done);
    }
    empty(table, &stale, is_wanted)
}

/// Moves the live values out of these files, pass by pass, the first ones first.
pub(super) fn empty(table: &FjallTable, files: &[StaleFile], is_wanted: &dyn Fn() -> bool) -> fjall::Result<Compaction> {
    let mut left = files.to_vec();
    let next_pass = |files: &[StaleFile]| {
        if is_dropped(table) {
            Ok(ControlFlow::Break(Compaction::Done))
        } else if !is_wanted() {
            Ok(ControlFlow::Break(Compaction::NotItsTurn))
        } else {
            pass_within_room(table, files)
        }
    };
    while !left.is_empty() {
        match next_pass(&left)? {
            ControlFlow::Continue(emptied) => left.retain(|file| !emptied.contains(&file.number)),
            ControlFlow::Break(ended) => return Ok(ended),
        }
    }
    // A value whose row was removed or replaced during its pass has stayed, and its file with it, until one more pass has found that.
    let has_stayed = |file: &StaleFile| table.keyspace.tree.current_version().blob_files.get(file.number).is_some();
    let ended = if files.iter().any(has_stayed) { next_pass(&[])?.break_value() } else { None };
    Ok(ended.unwrap_or(Compaction::Done))
}

/// Whether a checkpoint has replaced it: its files go as a whole.
pub(super) fn is_dropped(table: &FjallTable) -> bool {
    !table.database.keyspace_exists(table.keyspace.name())
}

/// Makes one pass, which empties as many of these files as fit, and one at least if there are any. Gives those, or why it has to wait.
fn pass_within_room(table: &FjallTable, files: &[StaleFile]) -> fjall::Result<ControlFlow<Compaction, Files>> {
    let least_bytes = files.iter().map(|file| file.live_bytes).min().unwrap_or(0);
    let bytes_max = table.settings.moved_at_once_bytes_max.max(table.compacted_bytes() * MOVED_FOR_RUNS).max(least_bytes);
    let mut may_take_long_way = is_left_to_us(&table.keyspace);
    loop {
        let room = room_without_replaced_files(table)?;
        if !room.suffices_with(least_bytes) {
            let need_bytes = room.need_bytes + least_bytes;
            return Ok(ControlFlow::Break(postponed(&format!(
                "it may write {need_bytes} bytes and leaves {FREE_BYTES_MIN} at least, and {} are free",
                room.free_bytes
            ))));
        }
        let emptied = those_that_fit(files, |bytes| bytes <= bytes_max && room.suffices_with(bytes));
        let takes_long = !files.is_empty() || room.need_bytes > table.settings.compacted_at_once_bytes_max;
        let has_room = room.suffices_with(emptied.live_bytes + levels_of(&table.keyspace).detour_bytes());
        match pass(table, if may_take_long_way && takes_long && has_room { Way::LevelByLevel } else { Way::AtOnce }, &emptied)? {
            Passed::Through => return Ok(ControlFlow::Continue(emptied.files)),
            Passed::OutOfRoom => may_take_long_way = false,
            Passed::BehindAReader => return Ok(ControlFlow::Break(behind_a_reader())),
        }
    }
}

fn those_that_fit(files: &[StaleFile], fits: impl Fn(u64) -> bool) -> Emptied {
    let mut emptied = Emptied::default();
    for file in files {
        if fits(emptied.live_bytes + file.live_bytes) {
            emptied.files.insert(file.number);
            emptied.live_bytes += file.live_bytes;
        }
    }
    emptied
}

fn room_without_replaced_files(table: &FjallTable) -> fjall::Result<Estimate> {
    let room = table.shared.room.for_compaction(&table.keyspace);
    // Letting go adds a run: not again and again to a table that stays as it is.
    if room.suffices_with(0) || has_let_go(table) {
        return Ok(room);
    }
    let_go(table)?;
    Ok(table.shared.room.for_compaction(&table.keyspace))
}

/// Whether nothing has become of the table since replaced files were removed.
pub(super) fn has_let_go(table: &FjallTable) -> bool {
    table.let_go_at_version.load(Ordering::Relaxed) == version(table)
}

fn version(table: &FjallTable) -> u64 {
    table.keyspace.tree.current_version().id()
}

/// How a pass writes the sorted runs anew.
#[derive(Clone, Copy)]
enum Way {
    /// It writes least, and nothing is merged meanwhile.
    AtOnce,
    /// What is flushed meanwhile is merged, too. That takes room, so that each step asks for it.
    LevelByLevel,
}

/// Files of values that a pass is to empty.
#[derive(Default)]
struct Emptied {
    files: Files,
    live_bytes: u64,
}

/// How a pass has ended.
enum Passed {
    Through,
    /// On its way.
    OutOfRoom,
    /// It has not begun, or the files that it has replaced stay.
    BehindAReader,
}

/// Writes the sorted runs anew, and removes the files that this replaces.
fn pass(table: &FjallTable, way: Way, emptied: &Emptied) -> fjall::Result<Passed> {
    if !move_on(table)? {
        return Ok(Passed::BehindAReader);
    }
    let has_room = || table.shared.room.for_compaction(&table.keyspace).suffices_with(emptied.live_bytes);
    let is_through = match way {
        Way::AtOnce => {
            moving::merge(&table.keyspace, Moves::out_of(&emptied.files), || table.keyspace.major_compact()).map(|()| true)?
        }
        Way::LevelByLevel => table.merger.merge_down(&table.database, &table.keyspace, &emptied.files, has_room)?,
    };
    if !let_go(table)? {
        return Ok(Passed::BehindAReader);
    }
    Ok(if is_through { Passed::Through } else { Passed::OutOfRoom })
}

/// Removes the files that were replaced. Else they would stay until the next merge, which never comes where nobody writes.
/// False if somebody keeps them.
pub(super) fn let_go(table: &FjallTable) -> fjall::Result<bool> {
    let let_old_versions_go = || {
        let is_moved_on = move_on(table)?;
        if is_moved_on {
            table.merger.let_old_versions_go(&table.database, &table.keyspace)?;
        }
        Ok::<_, Error>(is_moved_on)
    };
    let before = table.keyspace.tree.current_version().blob_files.list_ids().copied().collect::<Vec<_>>();
    let has_all_files = || before.iter().all(|file| table.keyspace.tree.current_version().blob_files.get(*file).is_some());
    // The first time has replaced a version, too, if it has found files of values that hold nothing any more.
    let are_gone = let_old_versions_go()? && (has_all_files() || let_old_versions_go()?);
    if are_gone {
        table.let_go_at_version.store(version(table), Ordering::Relaxed);
    }
    Ok(are_gone)
}

/// Moves the table on: fjall lets go of what was removed or replaced only when there has been an ingestion since, at whose end nobody read
/// what was before. False if somebody goes on doing so.
fn move_on(table: &FjallTable) -> fjall::Result<bool> {
    let readers = &table.database.supervisor.snapshot_tracker;
    let before = readers.get();
    for pause_ms in READS_PAUSES_MS.into_iter().take_while(|_| !table.shared.has_open_view()) {
        #[expect(clippy::disallowed_methods, reason = "it waits for reads on other threads, of which a simulation has none")]
        std::thread::sleep(Duration::from_millis(pause_ms));
        let mut ingestion = table.keyspace.start_ingestion()?;
        ingestion.write_tombstone(Bytes::from_static(&NO_KEY))?;
        ingestion.finish()?;
        if readers.get_seqno_safe_to_gc() >= before {
            return Ok(true);
        }
        // No pass may follow that would merge this run.
        table.merger.look_at(&table.keyspace);
    }
    Ok(false)
}

pub(super) fn behind_a_reader() -> Compaction {
    postponed("a checkpoint or a long read keeps the files that were replaced")
}

fn postponed(reason: &str) -> Compaction {
    Compaction::Postponed { reason: reason.to_owned() }
}

/// A pass that meets it has left nothing half done: a merge takes effect when all of it is written, and so does its one removed row.
pub(super) fn is_full_disk(error: &Error) -> bool {
    matches!(error, Error::Io(io) | Error::Storage(LsmError::Io(io)) if fs::is_full_disk(io))
}

#[cfg(test)]
pub(super) mod tests {
    use std::io;
    use std::ops::RangeInclusive;
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::engine::{Engine, Table};
    use crate::fjall_engine::room::FREE_BYTES_MIN;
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
}
