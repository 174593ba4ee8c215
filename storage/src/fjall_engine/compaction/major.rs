//! Giving back the space of what was removed, as far as there is [room](super::space_check) for that.
//!
//! A first pass over the sorted runs drops what was removed, and so tells which values are left without a key. Files that hold nothing else go
//! at its end. Those that are stale enough are [emptied](crate::fjall_engine::blob_gc::relocate) in further passes, as many in each as there is room for.
//! So are small ones, when they are many: each flush that a deletion brings about leaves one, and fjall takes longer to open and to ingest with each.
//!
//! fjall keeps the files that a merge has replaced as long as a view is open or a read is under way, of whichever table, and then until it
//! is told to look again.
//!
//! Invariants
//! - No compaction begins while a view is open: it would take room, and give none.
//! - None is postponed for the room that its table's replaced files take.
//! - One that was postponed behind its first pass goes on from there, unless rows have come since.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError, TryLockError};
use std::time::Duration;

use bytes::Bytes;
use fjall::{AbstractTree, Error};

use super::space_check::{Estimate, FREE_BYTES_MIN, StaleFile, small_files, stale_files};
use super::worker::{is_left_to_us, levels_of};
use crate::engine::{Compaction, EngineError, Table};
use crate::fjall_engine::blob_gc::relocate::{self, Files, Moves};
use crate::fjall_engine::blob_gc::small_files::small_file_bytes;
use crate::fjall_engine::integrity::verify_marker::Failure;
use crate::fjall_engine::seqno_floor::version_on_disk;
use crate::fjall_engine::{FjallTable, NO_KEY, is_damage, system_error};
use crate::fs;

/// A pass may always move so many times what it writes of sorted runs.
const MOVED_FOR_RUNS: u64 = 4;
/// Values without a key are worth another pass, which writes all sorted runs anew, if they take this part of those.
const KEYLESS_PART_OF_RUNS: u64 = 16;
/// So many small files are worth a pass that joins them.
const SMALL_FILES_MAX: usize = 256;
/// How long reads are waited for that have begun before a table was moved on, in milliseconds. Each look is one run more.
const READS_PAUSES_MS: [u64; 5] = [0, 10, 50, 250, 1_000];

/// Whether a first pass would find anything that the last one has not.
#[derive(Default)]
pub(in crate::fjall_engine) struct FirstPass {
    ingestions: AtomicU64,
    /// How many there had been when the last one began, if its compaction is not done.
    made_behind: Mutex<Option<u64>>,
}

impl FirstPass {
    pub(in crate::fjall_engine) fn note_ingestion(&self) {
        self.ingestions.fetch_add(1, Ordering::AcqRel);
    }
}

pub(in crate::fjall_engine) fn compact(table: &FjallTable, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
    in_turn(table, || passes(table, is_wanted))
}

/// Goes over a table if no other one is being compacted or swept: each is judged by what is free when it begins.
///
/// Damage postpones it, and is told by [`Table::check`] and the next ingestion: a node without a quorum is to be read for as long as that goes.
/// A read that the disk fails is an error: fjall does not tell it from a failed sync.
pub(in crate::fjall_engine) fn in_turn(
    table: &FjallTable,
    passes: impl FnOnce() -> fjall::Result<Compaction>,
) -> Result<Compaction, EngineError> {
    if let Err(failure) = table.check_with_fjall() {
        return Ok(postponed(&failure.to_string()));
    }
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
        Err(error) if is_full_disk(&error) && !is_ahead_on_disk(table) => {
            tracing::warn!(%error, "a compaction has met a full disk: what a merge has written stays until the next start");
            Ok(postponed(&format!("the disk is full: {error}")))
        }
        Err(error) if is_damage(&error, is_beyond_the_end) => {
            tracing::error!(%error, "a compaction has met damage");
            let damage = Failure::from(error);
            table.shared.first_failure.note("compact", damage.clone());
            // Also where it is not the first: the next start is to look at every file.
            Ok(postponed(&table.shared.judge("compact", damage).to_string()))
        }
        outcome => outcome.map_err(table.shared.failed("compact")),
    }
}

/// The lengths in a header are believed before its checksum is looked at.
fn is_beyond_the_end(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::UnexpectedEof
}

/// Whether the manifest in force is one that fjall takes for unwritten, as where a sync behind its pointer has failed. Its next change would write
/// over that one, which on a full disk leaves half of it.
fn is_ahead_on_disk(table: &FjallTable) -> bool {
    // The disk first: a change that is under way ends before the version is told.
    let on_disk = version_on_disk(table.keyspace.path());
    !on_disk.is_ok_and(|on_disk| on_disk <= table.keyspace.tree.current_version().id())
}

fn passes(table: &FjallTable, is_wanted: &dyn Fn() -> bool) -> fjall::Result<Compaction> {
    let FirstPass { ingestions, made_behind } = &table.first_pass;
    let (behind, mut made_behind) =
        (ingestions.load(Ordering::Acquire), made_behind.lock().unwrap_or_else(PoisonError::into_inner));
    let is_made = made_behind.take() == Some(behind) && has_let_go(table);
    if !is_made && let ControlFlow::Break(ended) = pass_within_room(table, &[])? {
        return Ok(ended);
    }
    let ended = further_passes(table, is_wanted)?;
    if ended != Compaction::Done {
        *made_behind = Some(behind);
    }
    Ok(ended)
}

/// Empties the files of values that are worth it.
fn further_passes(table: &FjallTable, is_wanted: &dyn Fn() -> bool) -> fjall::Result<Compaction> {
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
pub(in crate::fjall_engine) fn empty(
    table: &FjallTable,
    files: &[StaleFile],
    is_wanted: &dyn Fn() -> bool,
) -> fjall::Result<Compaction> {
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
pub(in crate::fjall_engine) fn is_dropped(table: &FjallTable) -> bool {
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
pub(in crate::fjall_engine) fn has_let_go(table: &FjallTable) -> bool {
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
            relocate::merge(&table.keyspace, Moves::out_of(&emptied.files), || table.keyspace.major_compact()).map(|()| true)?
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
pub(in crate::fjall_engine) fn let_go(table: &FjallTable) -> fjall::Result<bool> {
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

pub(in crate::fjall_engine) fn behind_a_reader() -> Compaction {
    postponed("a checkpoint or a long read keeps the files that were replaced")
}

fn postponed(reason: &str) -> Compaction {
    Compaction::Postponed { reason: reason.to_owned() }
}

/// A pass that meets it before its manifest is in force has left nothing half done: a merge takes effect when all of it is written, and so does its one removed row.
pub(in crate::fjall_engine) fn is_full_disk(error: &Error) -> bool {
    system_error(error).is_some_and(fs::is_full_disk)
}

#[cfg(test)]
pub(in crate::fjall_engine) mod tests;
