//! The thread that merges the levels of an engine's tables, as [`super::levels`] says.
//!
//! fjall takes no strategy from outside, so its own worker is given one that never finds anything to merge. It still moves a run that
//! overlaps nothing, as those of a checkpoint do: to the top level, or to the last where all between are empty. Neither that nor a
//! compaction fills a level above the top, so a merge that was found due before them passes no level after them.
//!
//! Invariants
//! - One merge at a time, and tables take turns.
//! - After one has failed there is none any more, and [`Merger::has_failed`] says so.
//! - A table that was made with another strategy is left to fjall's worker.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use fjall::{AbstractTree, Database, Keyspace};
use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};

use super::levels::{FILE_BYTES, LEVELS, Levels, Merge};

/// More bytes than any level has.
const NEVER_BYTES: f32 = 1e18;

/// The strategy that a table is made with.
pub(super) fn idle_strategy() -> Leveled {
    strategy_for(None)
}

/// Whether a table was made with [`idle_strategy`], of this version or another: that is known by a first level that is never full.
fn is_left_to_us(table: &Keyspace) -> bool {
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
pub(super) struct Merger {
    queue: Arc<Queue>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Each at most once.
    waiting: VecDeque<Keyspace>,
    is_stopped: bool,
    has_failed: bool,
}

impl Merger {
    /// Starts the thread, with the priority of this one.
    pub(super) fn start(database: Database) -> std::io::Result<Self> {
        let queue = Arc::new(Queue::default());
        let served = Arc::clone(&queue);
        let thread = std::thread::Builder::new().name("cairn-merges".to_owned()).spawn(move || served.serve(&database))?;
        Ok(Self { queue, thread: Some(thread) })
    }

    /// Has a table merged, if that is due.
    pub(super) fn look_at(&self, table: &Keyspace) {
        self.queue.look_at(table);
    }

    /// Lets a table go that was dropped: its files stay as long as anybody holds it.
    pub(super) fn forget(&self, table: &Keyspace) {
        self.queue.lock().waiting.retain(|waiting| waiting.path() != table.path());
    }

    /// Whether a merge has failed; the log says how.
    pub(super) fn has_failed(&self) -> bool {
        self.queue.lock().has_failed
    }

    /// Begins no merge any more.
    pub(super) fn stop(&self) {
        self.queue.lock().is_stopped = true;
        self.queue.changed.notify_one();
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
        let mut state = self.lock();
        if state.waiting.iter().all(|waiting| waiting.path() != table.path()) {
            state.waiting.push_back(table.clone());
            self.changed.notify_one();
        }
    }

    /// The table whose turn it is; none when it is to stop.
    fn next(&self) -> Option<Keyspace> {
        let woken = self.changed.wait_while(self.lock(), |state| state.waiting.is_empty() && !state.is_stopped);
        let mut state = woken.unwrap_or_else(PoisonError::into_inner);
        if state.is_stopped { None } else { state.waiting.pop_front() }
    }

    fn serve(&self, database: &Database) {
        let served = catch_unwind(AssertUnwindSafe(|| {
            while let Some(table) = self.next() {
                if merge_once(database, &table)? && database.keyspace_exists(table.name()) {
                    self.look_at(&table);
                }
            }
            Ok::<_, lsm_tree::Error>(())
        }));
        // A panic has been told where it happened.
        if let Ok(Err(error)) = &served {
            tracing::error!(%error, "a merge of the tables failed");
        }
        self.lock().has_failed = !matches!(served, Ok(Ok(())));
    }
}

pub(super) fn levels_of(table: &Keyspace) -> Levels {
    let version = table.tree.current_version();
    let bytes = std::array::from_fn(|level| version.level(level).map_or(0, |level| level.size()));
    Levels { runs: version.l0().run_count(), bytes }
}

/// Makes the first merge that is due and that fjall finds files for; false if there was none.
fn merge_once(database: &Database, table: &Keyspace) -> lsm_tree::Result<bool> {
    let before = levels_of(table);
    for merge in before.due() {
        let narrow = |level: usize| u8::try_from(level).expect("there are few levels");
        let strategy: Arc<dyn CompactionStrategy> = match merge {
            Merge::Whole { from, into } => Arc::new(PullDown(narrow(from), narrow(into))),
            Merge::Part { from } => Arc::new(strategy_for(before.top().map(|top| from - top))),
        };
        table.tree.compact(strategy, database.supervisor.snapshot_tracker.get_seqno_safe_to_gc())?;
        if levels_of(table) != before {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests;
