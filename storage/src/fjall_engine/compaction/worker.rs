//! Background compaction: one thread per engine runs the compactions that [`super::picker`] chooses.
//!
//! fjall does not accept a custom strategy, so its own worker gets one that never triggers. That worker still does two things:
//! - It moves a run that overlaps nothing, such as a checkpoint's, to the top level, or to the last level if all levels between
//!   are empty. Neither this nor a one-step major compaction fills a level above the top, so a compaction picked earlier still
//!   skips no occupied level.
//! - It compacts a top level above 16 GiB that is not the last level. An interrupted major compaction of a very large keyspace
//!   can leave one. Major compaction steps that conflict with its files then do nothing, and the deleted rows remain until the
//!   next major compaction.
//!
//! A major compaction of a large keyspace takes minutes, and L0 must still be compacted during that time. It therefore reserves
//! the levels that it has yet to process, and this thread keeps working above them. A *long* background compaction does the same
//! with its output level, and a substitute thread serves the queue until it ends.
//!
//! Invariants
//! - One thread at a time serves the queue, one compaction at a time and round-robin. It never touches a reserved level.
//! - Long and major compactions exclude each other, so there is at most one reservation.
//! - No compaction starts without [free space](super::space_check). The levels above it are still compacted, and it is retried
//!   until there is space.
//! - After a failure no further compaction runs, and [`Shared::first_failure`] holds the error.
//! - A keyspace created with another strategy is left to fjall's worker.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use fjall::{AbstractTree, Database};
use lsm_tree::compaction::{CompactionStrategy, Leveled, MoveDown, PullDown};

use super::picker::{FILE_BYTES, LEVELS, Levels, Task};
use crate::fjall_engine::blob_gc::relocate::{self, Files, Relocation};
use crate::fjall_engine::blob_gc::small_files::pick_small_files;
use crate::fjall_engine::drop_keyspace::close_files;
use crate::fjall_engine::{BACKGROUND_COMPACTION, DUMMY_KEY, Shared};

/// Larger than any real level.
const NEVER_BYTES: f32 = 1e18;
const THREAD_NAME: &str = "cairn-merges";
/// How often an idle worker retries postponed compactions.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The strategy that keyspaces are created with. It never triggers.
pub(in crate::fjall_engine) fn idle_strategy() -> Leveled {
    strategy_for(None)
}

/// Whether the keyspace was created with [`idle_strategy`], by any Cairn version. Its unreachable L0 threshold identifies it.
pub(in crate::fjall_engine) fn has_idle_strategy(keyspace: &fjall::Keyspace) -> bool {
    let settings = keyspace.config.compaction_strategy.get_config();
    settings.iter().any(|(name, value)| **name == *b"leveled_l0_threshold" && **value == [u8::MAX])
}

/// fjall's leveled strategy, configured so that L0 is never full and only the level `full_depth` below the top can be.
#[expect(clippy::cast_precision_loss, reason = "an approximate size is enough")]
fn strategy_for(full_depth: Option<usize>) -> Leveled {
    let file_bytes = FILE_BYTES as f32;
    // fjall sizes the top level as the L0 threshold times the SST size, and each lower level as a multiple of the one above.
    let mut above = file_bytes * f32::from(u8::MAX);
    let ratios = (1..LEVELS).map(|depth| {
        let bytes = if Some(depth) == full_depth { file_bytes } else { NEVER_BYTES };
        bytes / std::mem::replace(&mut above, bytes)
    });
    Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(FILE_BYTES).with_level_ratio_policy(ratios.collect())
}

/// Handle to the compaction thread. Dropping it abandons a long compaction, and waits for any other.
pub(in crate::fjall_engine) struct CompactionWorker {
    queue: Arc<Queue>,
    thread: Option<JoinHandle<()>>,
}

struct Queue {
    shared: Arc<Shared>,
    /// A compaction that writes more is long, if it leaves room for L0.
    short_bytes_max: u64,
    state: Mutex<State>,
    changed: Condvar,
    compacted_bytes: AtomicU64,
}

#[derive(Default)]
struct State {
    /// Contains each keyspace at most once.
    waiting: VecDeque<fjall::Keyspace>,
    /// Keyspaces whose compaction lacked free space, or had to wait for a long or major one.
    postponed: Vec<fjall::Keyspace>,
    /// The keyspace that the thread is working on.
    running: Option<PathBuf>,
    /// The keyspace and highest level of the current [`Reservation`].
    reserved: Option<(PathBuf, usize)>,
    /// Set if the reservation is a long compaction's. Storing true abandons it.
    long: Option<Arc<AtomicBool>>,
    is_stopped: bool,
}

impl State {
    fn abandon_long(&self) {
        self.long.iter().for_each(|is_abandoned| is_abandoned.store(true, Ordering::Relaxed));
    }

    /// The highest reserved level of a keyspace.
    fn reserved_in(&self, keyspace: &fjall::Keyspace) -> Option<usize> {
        self.reserved.as_ref().filter(|(path, _)| path == keyspace.path()).map(|(_, level)| *level)
    }

    fn add_waiting(&mut self, keyspace: &fjall::Keyspace) {
        if self.waiting.iter().all(|waiting| waiting.path() != keyspace.path()) {
            self.waiting.push_back(keyspace.clone());
        }
    }
}

/// Keeps the worker away from a keyspace's levels, from a given level down, until dropped.
struct Reservation<'a> {
    queue: &'a Queue,
    keyspace: &'a fjall::Keyspace,
}

impl<'a> Reservation<'a> {
    /// Waits until the worker is not working on this keyspace.
    fn of_all_levels(queue: &'a Queue, keyspace: &'a fjall::Keyspace) -> Self {
        let mut state = queue.lock();
        state.reserved = Some((keyspace.path().to_owned(), 0));
        drop(queue.changed.wait_while(state, |state| state.running.as_deref() == Some(keyspace.path())));
        Self { queue, keyspace }
    }

    fn release_above(&self, level: usize) {
        self.queue.lock().reserved = Some((self.keyspace.path().to_owned(), level));
        self.queue.schedule(self.keyspace);
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.lock();
        (state.reserved, state.long) = (None, None);
        drop(state);
        self.queue.changed.notify_all();
        self.queue.schedule(self.keyspace);
    }
}

impl CompactionWorker {
    /// Starts the thread, which inherits the caller's priority.
    pub(in crate::fjall_engine) fn start(database: Database, shared: Arc<Shared>, short_bytes_max: u64) -> std::io::Result<Self> {
        let (state, changed, compacted_bytes) = Default::default();
        let queue = Arc::new(Queue { shared, short_bytes_max, state, changed, compacted_bytes });
        let served = Arc::clone(&queue);
        let thread = std::thread::Builder::new().name(THREAD_NAME.to_owned()).spawn(move || served.serve(&database, |_| true))?;
        Ok(Self { queue, thread: Some(thread) })
    }

    /// The SST bytes that background compactions have read so far.
    pub(in crate::fjall_engine) fn compacted_bytes(&self) -> u64 {
        self.queue.compacted_bytes.load(Ordering::Relaxed)
    }

    /// Queues the keyspace if a compaction is due.
    pub(in crate::fjall_engine) fn schedule(&self, keyspace: &fjall::Keyspace) {
        self.queue.schedule(keyspace);
    }

    /// Merges the keyspace's current contents into its last level, on the caller's thread. Concurrent ingestions are compacted
    /// above it. The last step relocates values out of the `emptied` files.
    ///
    /// Checks `may_continue` before each step but the first, and returns false if that stopped it. Call it for one keyspace at a
    /// time, and only if the keyspace [uses the idle strategy](has_idle_strategy).
    pub(in crate::fjall_engine) fn compact_to_last_level(
        &self,
        database: &Database,
        keyspace: &fjall::Keyspace,
        emptied: &Files,
        may_continue: impl Fn() -> bool,
    ) -> lsm_tree::Result<bool> {
        let reservation = Reservation::of_all_levels(&self.queue, keyspace);
        for step in levels_of(keyspace).major_path().windows(2) {
            let (from, into) = (step[0], step[1]);
            reservation.release_above(from);
            if from > 0 && !may_continue() {
                return Ok(false);
            }
            // Always rewrite the last level, because that is where tombstones are dropped.
            if into == LEVELS - 1 {
                compact_and_relocate(database, keyspace, full(from, into), Relocation::out_of(emptied))?;
            } else if levels_of(keyspace).bytes[from] > 0 {
                run_compaction(database, keyspace, full(from, into))?;
            }
        }
        Ok(true)
    }

    /// Makes fjall delete the files of versions that have no readers. fjall detects fully stale blob files only during a
    /// compaction, so this merges L1 with itself, which skips no level and is usually empty. Call it for one keyspace at a time.
    pub(in crate::fjall_engine) fn release_old_versions(
        &self,
        database: &Database,
        keyspace: &fjall::Keyspace,
    ) -> lsm_tree::Result<()> {
        let _reservation = Reservation::of_all_levels(&self.queue, keyspace);
        if self.queue.shared.space.suffices_for(keyspace, Task::Full { from: 1, into: 1 }) {
            run_compaction(database, keyspace, full(1, 1))
        } else {
            delete_obsolete_files(database, keyspace)
        }
    }

    /// Releases the handles to a dropped keyspace. Its files remain as long as any handle exists.
    pub(in crate::fjall_engine) fn forget(&self, keyspace: &fjall::Keyspace) {
        let mut state = self.queue.lock();
        state.waiting.retain(|waiting| waiting.path() != keyspace.path());
        state.postponed.retain(|postponed| postponed.path() != keyspace.path());
        if state.reserved_in(keyspace).is_some() {
            state.abandon_long();
        }
    }

    /// Whether a long compaction is running.
    pub(in crate::fjall_engine) fn is_compacting_long(&self) -> bool {
        self.queue.lock().long.is_some()
    }

    /// Prevents further compactions from starting.
    pub(in crate::fjall_engine) fn stop(&self) {
        self.queue.stop();
    }
}

impl Drop for CompactionWorker {
    fn drop(&mut self) {
        self.stop();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stop(&self) {
        let mut state = self.lock();
        state.is_stopped = true;
        state.abandon_long();
        self.changed.notify_all();
    }

    fn schedule(&self, keyspace: &fjall::Keyspace) {
        let due = levels_of(keyspace).due(LEVELS, || self.shared.space.free_bytes(keyspace.path()));
        if due.is_empty() || !has_idle_strategy(keyspace) {
            return;
        }
        self.lock().add_waiting(keyspace);
        self.changed.notify_all();
    }

    /// Waits for the next keyspace and returns it with its highest reserved level. Returns `None` once stopped, or no longer needed.
    fn next(&self, is_needed: fn(&State) -> bool) -> Option<(fjall::Keyspace, usize)> {
        let goes_on = |state: &State| is_needed(state) && !state.is_stopped;
        let is_idle = |state: &mut State| state.waiting.is_empty() && goes_on(state);
        let mut state = self.lock();
        if state.waiting.is_empty() && !state.postponed.is_empty() {
            state = self.changed.wait_timeout_while(state, RETRY_INTERVAL, is_idle).unwrap_or_else(PoisonError::into_inner).0;
            // Requeue these even if another keyspace ended the wait early, or they could starve.
            for keyspace in std::mem::take(&mut state.postponed) {
                state.add_waiting(&keyspace);
            }
        }
        let mut state = self.changed.wait_while(state, is_idle).unwrap_or_else(PoisonError::into_inner);
        let keyspace = if goes_on(&state) { state.waiting.pop_front() } else { None }?;
        state.postponed.retain(|postponed| postponed.path() != keyspace.path());
        state.running = Some(keyspace.path().to_owned());
        let reserved = state.reserved_in(&keyspace).unwrap_or(LEVELS);
        Some((keyspace, reserved))
    }

    fn finish_keyspace(&self) {
        self.lock().running = None;
        self.changed.notify_all();
    }

    fn serve(&self, database: &Database, is_needed: fn(&State) -> bool) {
        let served = catch_unwind(AssertUnwindSafe(|| {
            while let Some((keyspace, reserved)) = self.next(is_needed) {
                match self.compact_once(database, &keyspace, reserved)? {
                    _ if !database.keyspace_exists(keyspace.name()) => close_files(&keyspace),
                    TaskOutcome::One => self.schedule(&keyspace),
                    TaskOutcome::Postponed => self.lock().postponed.push(keyspace),
                    TaskOutcome::NoneDue => {}
                }
                self.finish_keyspace();
            }
            Ok::<_, fjall::Error>(())
        }));
        let failure = match served {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                tracing::error!(%error, "background compaction failed");
                error
            }
            // The panic hook has already reported the panic.
            Err(_) => fjall::Error::Poisoned,
        };
        self.shared.first_failure.record(BACKGROUND_COMPACTION, failure);
        self.stop();
        self.finish_keyspace();
    }

    /// Runs the first due compaction above the reserved levels that can start, and for which fjall finds input files.
    fn compact_once(&self, database: &Database, keyspace: &fjall::Keyspace, reserved: usize) -> fjall::Result<TaskOutcome> {
        let (before, space) = (levels_of(keyspace), &self.shared.space);
        for task in before.due(reserved, || space.free_bytes(keyspace.path())) {
            let bytes = before.written_bytes(task);
            let is_long = task.leaves_room() && bytes > self.short_bytes_max;
            // Writes go on during a long compaction, and its partial output cannot be deleted.
            let has_space = space.suffices_for(keyspace, task) && (!is_long || space.free_bytes(keyspace.path()) / 2 >= bytes);
            let exclusive = if is_long && has_space { self.shared.try_lock_compacting() } else { None };
            if !has_space || is_long && exclusive.is_none() {
                tracing::debug!(keyspace = &**keyspace.name(), ?task, has_space, "background compaction is postponed");
                delete_obsolete_files(database, keyspace)?;
                let above = self.compact_once(database, keyspace, *task.levels().end())?;
                return Ok(if matches!(above, TaskOutcome::One) { above } else { TaskOutcome::Postponed });
            }
            match task {
                Task::Full { from, into } => {
                    let selection = pick_small_files(keyspace, from..=into)?;
                    let has_space = space.for_writing(keyspace, bytes).suffices_with(selection.bytes);
                    let emptied = if has_space { selection.files } else { Files::new() };
                    let relocation = Relocation { emptied, is_best_effort: true, is_abandoned: None };
                    if !is_long {
                        compact_levels(database, keyspace, from..=into, relocation)?;
                    } else if stack_onto(database, keyspace, from..into, into)? {
                        self.compact_long(database, keyspace, into, relocation)?;
                    }
                }
                Task::Partial { from } => {
                    run_compaction(database, keyspace, Arc::new(strategy_for(before.top().map(|top| from - top))))?;
                }
                Task::Move { from, into } => drop(stack_onto(database, keyspace, from..from + 1, into)?),
            }
            if levels_of(keyspace) != before {
                self.compacted_bytes.fetch_add(bytes, Ordering::Relaxed);
                return Ok(TaskOutcome::One);
            }
        }
        Ok(TaskOutcome::NoneDue)
    }

    /// Merges the runs of `level` while a substitute serves the queue. The caller holds [`Shared::compacting`].
    fn compact_long(
        &self,
        database: &Database,
        keyspace: &fjall::Keyspace,
        level: usize,
        relocation: Relocation,
    ) -> fjall::Result<()> {
        std::thread::scope(|scope| {
            self.finish_keyspace();
            let reservation = Reservation { queue: self, keyspace };
            reservation.release_above(level);
            let is_abandoned = {
                let mut state = self.lock();
                let is_abandoned = Arc::new(AtomicBool::new(state.is_stopped));
                Some(Arc::clone(state.long.insert(is_abandoned)))
            };
            let substitute = || self.serve(database, |state| state.reserved.is_some());
            std::thread::Builder::new().name(THREAD_NAME.to_owned()).spawn_scoped(scope, substitute)?;
            match compact_and_relocate(database, keyspace, full(level, level), Relocation { is_abandoned, ..relocation }) {
                Err(error) if relocate::is_abandoned(&error) => return Ok(()),
                merged => merged?,
            }
            // The input may be as large as the keyspace, and must not wait for the next compaction.
            ingest_dummy(keyspace)?;
            Ok(delete_obsolete_files(database, keyspace)?)
        })
    }
}

pub(in crate::fjall_engine) fn levels_of(keyspace: &fjall::Keyspace) -> Levels {
    let version = keyspace.tree.current_version();
    let bytes = std::array::from_fn(|level| version.level(level).map_or(0, |level| level.size()));
    let stacked = std::array::from_fn(|level| level > 0 && version.level(level).is_some_and(|level| level.run_count() > 1));
    Levels { runs: version.l0().run_count(), stacked, bytes }
}

enum TaskOutcome {
    One,
    Postponed,
    NoneDue,
}

/// Adds a run with one tombstone. fjall advances its GC watermark only when an ingestion finishes.
pub(super) fn ingest_dummy(keyspace: &fjall::Keyspace) -> fjall::Result<()> {
    let mut ingestion = keyspace.start_ingestion()?;
    ingestion.write_tombstone(DUMMY_KEY)?;
    ingestion.finish()
}

/// Deletes obsolete files that have had no reader since before the last ingestion, as fjall does after each compaction.
fn delete_obsolete_files(database: &Database, keyspace: &fjall::Keyspace) -> lsm_tree::Result<()> {
    keyspace
        .tree
        .get_version_history_lock()
        .maintenance(keyspace.path(), database.supervisor.snapshot_tracker.get_seqno_safe_to_gc())
}

/// fjall merges only two levels at a time, but any number of runs within them. The levels in between are therefore first stacked
/// onto the destination.
fn compact_levels(
    database: &Database,
    keyspace: &fjall::Keyspace,
    levels: RangeInclusive<usize>,
    relocation: Relocation,
) -> lsm_tree::Result<()> {
    let (from, into) = levels.into_inner();
    if stack_onto(database, keyspace, from + 1..into, into)? {
        compact_and_relocate(database, keyspace, full(from, into), relocation)?;
    }
    Ok(())
}

/// Moves `levels` into `lower` as its newest runs, oldest first, without rewriting rows. Returns false if a level is not empty
/// afterwards. The levels between them and `lower` must be empty.
fn stack_onto(database: &Database, keyspace: &fjall::Keyspace, levels: Range<usize>, lower: usize) -> lsm_tree::Result<bool> {
    let is_empty = |level: usize| levels_of(keyspace).bytes[level] == 0;
    for level in levels.rev().filter(|level| !is_empty(*level)) {
        run_compaction(database, keyspace, Arc::new(MoveDown(narrow(level), narrow(lower))))?;
        if !is_empty(level) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Merges all of `from` with all of `into`. The levels between them must be empty.
fn full(from: usize, into: usize) -> Arc<dyn CompactionStrategy> {
    Arc::new(PullDown(narrow(from), narrow(into)))
}

fn narrow(level: usize) -> u8 {
    u8::try_from(level).expect("a level number fits in a u8")
}

fn run_compaction(
    database: &Database,
    keyspace: &fjall::Keyspace,
    strategy: Arc<dyn CompactionStrategy>,
) -> lsm_tree::Result<()> {
    compact_and_relocate(database, keyspace, strategy, Relocation::default())
}

fn compact_and_relocate(
    database: &Database,
    keyspace: &fjall::Keyspace,
    strategy: Arc<dyn CompactionStrategy>,
    relocation: Relocation,
) -> lsm_tree::Result<()> {
    relocate::run(keyspace, relocation, || {
        keyspace.tree.compact(strategy, database.supervisor.snapshot_tracker.get_seqno_safe_to_gc())
    })
}

#[cfg(test)]
mod tests;
