//! The thread that merges the levels of an engine's tables, as [`super::picker`] says.
//!
//! fjall takes no strategy from outside, so its own worker is given one that never finds anything to merge. It still moves a run that
//! overlaps nothing, as those of a checkpoint do: to the top level, or to the last where all between are empty. Neither that nor a
//! compaction that is made at once fills a level above the top, so a merge that was found due before them passes no level after them. And it does merge a top level
//! of more than 16 GiB that is not the last, as a compaction of a very large table leaves it that is cut short: the steps of a
//! compaction that meet its files then do nothing, and what was removed stays until the next one.
//!
//! The compaction of a large table takes minutes, in which its runs must be merged all the same. So it borrows the levels that it has still
//! to go through, and the thread goes on above them (decision 39).
//!
//! Invariants
//! - One merge of the thread at a time, and tables take turns.
//! - None of them touches a level that is lent.
//! - None begins without [room](super::space_check). The levels above are merged meanwhile, and it is looked at again until there is some.
//! - After one has failed there is none any more, and the [`FirstFailure`] says how.
//! - A table that was made with another strategy is left to fjall's worker.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace};
use lsm_tree::compaction::{CompactionStrategy, Leveled, MoveDown, PullDown};

use super::picker::{FILE_BYTES, LEVELS, Levels, Merge};
use super::space_check::Room;
use crate::fjall_engine::MERGE;
use crate::fjall_engine::blob_gc::relocate::{self, Files, Moves};
use crate::fjall_engine::blob_gc::small_files::joined;
use crate::fjall_engine::drop_keyspace::close_files;
use crate::fjall_engine::integrity::verify_marker::FirstFailure;

/// More bytes than any level has.
const NEVER_BYTES: f32 = 1e18;
/// How often a thread without other work looks whether room has come for a merge.
const ROOM_PAUSE: Duration = Duration::from_secs(1);

/// The strategy that a table is made with.
pub(in crate::fjall_engine) fn idle_strategy() -> Leveled {
    strategy_for(None)
}

/// Whether a table was made with [`idle_strategy`], of this version or another: that is known by a first level that is never full.
pub(in crate::fjall_engine) fn is_left_to_us(table: &Keyspace) -> bool {
    let settings = table.config.compaction_strategy.get_config();
    settings.iter().any(|(name, value)| **name == *b"leveled_l0_threshold" && **value == [u8::MAX])
}

/// fjall's strategy by levels, for which the first level is never full, and of the others only the one so far below the top.
#[expect(clippy::cast_precision_loss, reason = "any size near it will do")]
fn strategy_for(full_below_the_top: Option<usize>) -> Leveled {
    let file_bytes = FILE_BYTES as f32;
    // The top may take a file for each run that the first level may take. Each level below is told as a multiple of the one above.
    let mut above = file_bytes * f32::from(u8::MAX);
    let ratios = (1..LEVELS).map(|depth| {
        let bytes = if Some(depth) == full_below_the_top { file_bytes } else { NEVER_BYTES };
        bytes / std::mem::replace(&mut above, bytes)
    });
    Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(FILE_BYTES).with_level_ratio_policy(ratios.collect())
}

/// See the module. Dropping it waits for the merge that is under way.
pub(in crate::fjall_engine) struct Merger {
    queue: Arc<Queue>,
    thread: Option<JoinHandle<()>>,
}

struct Queue {
    room: Arc<Room>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Each at most once.
    waiting: VecDeque<Keyspace>,
    /// Those with a merge that has found no room.
    postponed: Vec<Keyspace>,
    /// The table that the thread is at.
    merged: Option<PathBuf>,
    /// The table of a [`Loan`], and the uppermost level of that.
    lent: Option<(PathBuf, usize)>,
    is_stopped: bool,
}

impl State {
    fn add_waiting(&mut self, table: &Keyspace) {
        if self.waiting.iter().all(|waiting| waiting.path() != table.path()) {
            self.waiting.push_back(table.clone());
        }
    }
}

/// The levels of a table from one on down, which the thread leaves alone until this is dropped.
struct Loan<'a> {
    queue: &'a Queue,
    table: &'a Keyspace,
}

impl<'a> Loan<'a> {
    /// Waits until the thread is at another table, or at none.
    fn of_all_levels(queue: &'a Queue, table: &'a Keyspace) -> Self {
        let mut state = queue.lock();
        state.lent = Some((table.path().to_owned(), 0));
        drop(queue.changed.wait_while(state, |state| state.merged.as_deref() == Some(table.path())));
        Self { queue, table }
    }

    fn give_back_above(&self, level: usize) {
        self.queue.lock().lent = Some((self.table.path().to_owned(), level));
        self.queue.look_at(self.table);
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.queue.lock().lent = None;
        self.queue.look_at(self.table);
    }
}

impl Merger {
    /// Starts the thread, with the priority of this one.
    pub(in crate::fjall_engine) fn start(
        database: Database,
        room: Arc<Room>,
        first_failure: Arc<FirstFailure>,
    ) -> std::io::Result<Self> {
        let queue = Arc::new(Queue { room, state: Mutex::default(), changed: Condvar::new() });
        let served = Arc::clone(&queue);
        let thread =
            std::thread::Builder::new().name("cairn-merges".to_owned()).spawn(move || served.serve(&database, &first_failure))?;
        Ok(Self { queue, thread: Some(thread) })
    }

    /// Has a table merged, if that is due.
    pub(in crate::fjall_engine) fn look_at(&self, table: &Keyspace) {
        self.queue.look_at(table);
    }

    /// Merges all that a table holds now into its last level, on the caller's thread; what is ingested meanwhile is merged above it. Each
    /// step but the first is made only if `may_go_on` says so; false if one was not. For one table at a time, which
    /// [is left to us](is_left_to_us). In the last step values leave the `emptied` files.
    pub(in crate::fjall_engine) fn merge_down(
        &self,
        database: &Database,
        table: &Keyspace,
        emptied: &Files,
        may_go_on: impl Fn() -> bool,
    ) -> lsm_tree::Result<bool> {
        let loan = Loan::of_all_levels(&self.queue, table);
        for step in levels_of(table).way_down().windows(2) {
            let (from, into) = (step[0], step[1]);
            loan.give_back_above(from);
            if from > 0 && !may_go_on() {
                return Ok(false);
            }
            // The last level is written anew in any case: that is where what was removed goes.
            if into == LEVELS - 1 {
                make_moving(database, table, whole(from, into), Moves::out_of(emptied))?;
            } else if levels_of(table).bytes[from] > 0 {
                make(database, table, whole(from, into))?;
            }
        }
        Ok(true)
    }

    /// Has fjall remove the files of versions that nobody reads any more. Files of values that hold nothing live it finds in a merge alone:
    /// here that of the second level with itself, which passes no other, and is mostly empty. For one table at a time.
    pub(in crate::fjall_engine) fn let_old_versions_go(&self, database: &Database, table: &Keyspace) -> lsm_tree::Result<()> {
        let _loan = Loan::of_all_levels(&self.queue, table);
        if self.queue.room.suffices_for(table, Merge::Whole { from: 1, into: 1 }) {
            make(database, table, whole(1, 1))
        } else {
            remove_replaced_files(database, table)
        }
    }

    /// Lets a table go that was dropped: its files stay as long as anybody holds it.
    pub(in crate::fjall_engine) fn forget(&self, table: &Keyspace) {
        let mut state = self.queue.lock();
        state.waiting.retain(|waiting| waiting.path() != table.path());
        state.postponed.retain(|postponed| postponed.path() != table.path());
    }

    /// Begins no merge any more.
    pub(in crate::fjall_engine) fn stop(&self) {
        self.queue.lock().is_stopped = true;
        self.queue.changed.notify_all();
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        self.stop();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn look_at(&self, table: &Keyspace) {
        if levels_of(table).due().next().is_none() || !is_left_to_us(table) {
            return;
        }
        self.lock().add_waiting(table);
        self.changed.notify_all();
    }

    /// The table whose turn it is, and the uppermost of its levels that is lent; none when it is to stop.
    fn next(&self) -> Option<(Keyspace, usize)> {
        let is_idle = |state: &mut State| state.waiting.is_empty() && !state.is_stopped;
        let mut state = self.lock();
        if state.waiting.is_empty() && !state.postponed.is_empty() {
            state = self.changed.wait_timeout_while(state, ROOM_PAUSE, is_idle).unwrap_or_else(PoisonError::into_inner).0;
            // Also where another table has ended the pause: it may do so for ever.
            for table in std::mem::take(&mut state.postponed) {
                state.add_waiting(&table);
            }
        }
        let mut state = self.changed.wait_while(state, is_idle).unwrap_or_else(PoisonError::into_inner);
        let table = if state.is_stopped { None } else { state.waiting.pop_front() }?;
        state.postponed.retain(|postponed| postponed.path() != table.path());
        state.merged = Some(table.path().to_owned());
        let lent = state.lent.as_ref().filter(|(path, _)| path == table.path()).map_or(LEVELS, |(_, level)| *level);
        Some((table, lent))
    }

    fn leave_the_table(&self) {
        self.lock().merged = None;
        self.changed.notify_all();
    }

    fn serve(&self, database: &Database, first_failure: &FirstFailure) {
        let served = catch_unwind(AssertUnwindSafe(|| {
            while let Some((table, lent)) = self.next() {
                match merge_once(database, &self.room, &table, lent)? {
                    _ if !database.keyspace_exists(table.name()) => close_files(&table),
                    Merged::One => self.look_at(&table),
                    Merged::NoRoom => self.lock().postponed.push(table),
                    Merged::NoneDue => {}
                }
                self.leave_the_table();
            }
            Ok::<_, lsm_tree::Error>(())
        }));
        match served {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "a merge of the tables failed");
                first_failure.note(MERGE, fjall::Error::Storage(error));
            }
            // A panic has been told where it happened.
            Err(_) => first_failure.note(MERGE, fjall::Error::Poisoned),
        }
        self.leave_the_table();
    }
}

pub(in crate::fjall_engine) fn levels_of(table: &Keyspace) -> Levels {
    let version = table.tree.current_version();
    let bytes = std::array::from_fn(|level| version.level(level).map_or(0, |level| level.size()));
    let stacked = (1..LEVELS).find(|level| version.level(*level).is_some_and(|level| level.run_count() > 1));
    Levels { runs: version.l0().run_count(), stacked, bytes }
}

/// What became of a table's turn.
enum Merged {
    One,
    NoRoom,
    NoneDue,
}

/// Makes the first merge above what is lent that is due, that has room, and that fjall finds files for.
fn merge_once(database: &Database, room: &Room, table: &Keyspace, lent: usize) -> lsm_tree::Result<Merged> {
    let before = levels_of(table);
    for merge in before.due_above(lent) {
        if !room.suffices_for(table, merge) {
            tracing::debug!(table = &**table.name(), ?merge, "a merge waits for room");
            remove_replaced_files(database, table)?;
            let above = merge_once(database, room, table, *merge.levels().end())?;
            return Ok(if matches!(above, Merged::One) { above } else { Merged::NoRoom });
        }
        match merge {
            Merge::Whole { from, into } => {
                let joined = joined(table, from..=into)?;
                let has_room = room.for_writing(table, before.written_bytes(merge)).suffices_with(joined.bytes);
                let emptied = if has_room { joined.files } else { Files::new() };
                make_whole(database, table, from..=into, Moves { emptied, are_optional: true })?;
            }
            Merge::Part { from } => make(database, table, Arc::new(strategy_for(before.top().map(|top| from - top))))?,
        }
        if levels_of(table) != before {
            return Ok(Merged::One);
        }
    }
    Ok(Merged::NoneDue)
}

/// As fjall does at the end of each merge: those that nobody has read since before the last ingestion.
fn remove_replaced_files(database: &Database, table: &Keyspace) -> lsm_tree::Result<()> {
    table.tree.get_version_history_lock().maintenance(table.path(), database.supervisor.snapshot_tracker.get_seqno_safe_to_gc())
}

/// fjall merges two levels at a time, but any number of runs within them. So those between are first laid on top of the lower one.
fn make_whole(database: &Database, table: &Keyspace, levels: RangeInclusive<usize>, moves: Moves) -> lsm_tree::Result<()> {
    let (from, into) = levels.into_inner();
    if lay_on(database, table, from + 1..into, into)? {
        make_moving(database, table, whole(from, into), moves)?;
    }
    Ok(())
}

/// Makes levels the newest runs of a lower one, the older before the newer, and writes no row; false if one is not empty then. All between
/// them and the lower one are empty.
fn lay_on(database: &Database, table: &Keyspace, levels: Range<usize>, lower: usize) -> lsm_tree::Result<bool> {
    let is_empty = |level: usize| levels_of(table).bytes[level] == 0;
    for level in levels.rev().filter(|level| !is_empty(*level)) {
        make(database, table, Arc::new(MoveDown(narrow(level), narrow(lower))))?;
        if !is_empty(level) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// All of one level with all of a lower one. Those between them are empty.
fn whole(from: usize, into: usize) -> Arc<dyn CompactionStrategy> {
    Arc::new(PullDown(narrow(from), narrow(into)))
}

fn narrow(level: usize) -> u8 {
    u8::try_from(level).expect("there are few levels")
}

fn make(database: &Database, table: &Keyspace, merge: Arc<dyn CompactionStrategy>) -> lsm_tree::Result<()> {
    make_moving(database, table, merge, Moves::default())
}

fn make_moving(database: &Database, table: &Keyspace, merge: Arc<dyn CompactionStrategy>, moves: Moves) -> lsm_tree::Result<()> {
    relocate::merge(table, moves, || table.tree.compact(merge, database.supervisor.snapshot_tracker.get_seqno_safe_to_gc()))
}

#[cfg(test)]
mod tests;
