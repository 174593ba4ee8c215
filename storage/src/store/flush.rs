//! The flusher: one task for each shard's tables, which carries frozen memtables to the engine and gives space back behind them.

pub(super) mod sorted_run;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_machine::Position;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::error::StoreError;
use super::gc::events::{self, Occasion};
use super::gc::scheduler::compact_if_worth_it;
use super::state::Frozen;
use super::{Generation, Inner, ShardStore, drop_others};
use crate::blocking::BlockingExt;
use crate::entry::EntryId;
use sorted_run::Run;

/// Above this many runs a flush waits for the engine to merge some, and so does the removal of events.
pub(crate) const RUNS_MAX: usize = 16;
/// As many, while the engine may merge nothing.
pub(crate) const RUNS_HELD_UP_MAX: usize = 100;
/// How often it looks whether the engine has merged.
const RUNS_PAUSE: Duration = Duration::from_millis(20);
/// How often a flush looks at most before it goes on all the same.
const RUNS_PAUSES_MAX: usize = 500;
/// How long a shard waits at most while others of its node flush. Then it flushes beside them: its writers must not wait for a neighbour
/// that comes to no end.
pub(crate) const FLUSH_TURN_WAIT_MAX: Duration = Duration::from_secs(2);
/// Heads that are cached while the runtime does nothing else: each is a miss of the processor's cache.
pub(crate) const HEADS_CACHED_AT_ONCE: usize = 512;
/// A memtable with removals waits at most this many times as long as it would at rest: beside steady writes each flush of a little would be
/// one run more to merge.
const REMOVALS_RESTS_MAX: u32 = 10;
/// Journals that one step of reclaiming takes at most.
const RECLAIM_JOURNALS_MAX: usize = 1024;

impl ShardStore {
    /// Flushes everything that is applied now, and returns the last entry that is durable then; none if nothing was ever applied.
    ///
    /// # Errors
    /// [`StoreError::Broken`]: the node stops.
    pub async fn flush(&self) -> Result<Option<EntryId>, StoreError> {
        let inner = &*self.inner;
        let mut progress = inner.progress.subscribe();
        let target = loop {
            progress.mark_unchanged();
            inner.check()?;
            {
                let mut state = inner.state_mut();
                let applied = state.meta.applied;
                if applied == state.frozen_to() {
                    break applied;
                }
                if state.may_freeze() {
                    state.freeze();
                    inner.wake_flusher.notify_one();
                    break applied;
                }
            }
            inner.progressed(&mut progress).await?;
        };
        loop {
            progress.mark_unchanged();
            let flushed = inner.state().flushed;
            if flushed.map(|entry| entry.index) >= target.map(|entry| entry.index) {
                return Ok(flushed);
            }
            // What broke the tables may have come after the flush.
            inner.check()?;
            let _ = inner.progressed(&mut progress).await;
        }
    }
}

/// Starts the flusher; it ends with the tables.
pub(crate) fn start(inner: &Arc<Inner>) {
    let (weak, wake) = (Arc::downgrade(inner), Arc::clone(&inner.wake_flusher));
    wake.notify_one();
    tokio::spawn(async move {
        let _guard = FailOnPanic(Weak::clone(&weak));
        loop {
            match removals_due(&weak) {
                Some(due) => drop(timeout_at(due, wake.notified()).await),
                None => wake.notified().await,
            }
            while work(&weak).await {}
            if weak.strong_count() == 0 {
                return;
            }
        }
    });
}

/// When the active memtable is to be flushed for what it gives back, if nothing is applied until then: permanent deletions must not
/// wait until somebody has written enough to fill it.
fn removals_due(weak: &Weak<Inner>) -> Option<Instant> {
    let inner = weak.upgrade()?;
    inner.check().ok()?;
    let state = inner.state();
    let rest = inner.settings.flush_removals_after;
    // Whoever deletes on a disk that is nearly full waits for the space.
    let rests_max = if inner.is_room_short.load(Ordering::Acquire) { 1 } else { REMOVALS_RESTS_MAX };
    // While others wait for their flush it waits too; the flusher looks again after each.
    state.removals_due(rest, rest * rests_max).filter(|_| state.may_freeze())
}

/// Freezes the active memtable if that is due.
fn freeze_removals(weak: &Weak<Inner>) {
    if removals_due(weak).is_none_or(|due| Instant::now() < due) {
        return;
    }
    let Some(inner) = weak.upgrade() else { return };
    let mut state = inner.state_mut();
    if state.may_freeze() {
        state.freeze();
    }
}

/// A flusher or a compaction that is gone must not be waited for.
pub(super) struct FailOnPanic(pub(super) Weak<Inner>);

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(inner) = self.0.upgrade()
        {
            inner.fail(StoreError::broken("a flush or a compaction panicked"));
        }
    }
}

/// Does the next piece of work; false if there is none, or no tables any more.
async fn work(weak: &Weak<Inner>) -> bool {
    freeze_removals(weak);
    let Some(inner) = weak.upgrade() else { return false };
    if inner.check().is_err() {
        return false;
    }
    inner.drop_generation_left().await;
    let frozen = inner.state().frozen.front().cloned();
    match frozen {
        Some(frozen) => {
            let index = frozen.meta.applied.map(|entry| entry.index);
            drop(frozen);
            // Nobody but the flusher may keep the tables alive while the log takes its time.
            let durable = inner.durable.clone();
            drop(inner);
            let is_durable = wait_durable(durable, index).await;
            let Some(inner) = weak.upgrade() else { return false };
            if !is_durable {
                inner.fail(StoreError::broken("the log has ended without entries that are to be flushed"));
                return false;
            }
            pause_for_merges(&inner).await;
            inner.flush_oldest(index).await
        }
        None => {
            if inner.reclaim().journals() == 0 {
                compact_if_worth_it(&inner).await;
                // Joining writes before anything is given back: not on a disk that is nearly full.
                if inner.is_room_short.load(Ordering::Acquire) || !inner.reclaim().joining.is_due() {
                    return false;
                }
            }
            if has_many_runs(&inner).await {
                // Each step would be one more. A flush that is due meanwhile goes first.
                drop(inner);
                sleep(RUNS_PAUSE).await;
                return true;
            }
            inner.reclaim_step().await
        }
    }
}

/// Waits until the own log has an entry on disk; false if the log has stopped.
async fn wait_durable(durable: Option<tokio::sync::watch::Receiver<Option<u64>>>, index: Option<u64>) -> bool {
    match durable {
        Some(mut durable) => durable.wait_for(|durable| *durable >= index).await.is_ok(),
        None => true,
    }
}

/// Waits until the engine has merged, unless it may not merge: while the table of one shard is compacted all others would stand still. Long
/// before the engine itself has to stop them they are slowed down all the same: it would do so on a thread that reads are waiting for.
async fn pause_for_merges(inner: &Inner) {
    for _ in 0..RUNS_PAUSES_MAX {
        let table = inner.table();
        let goes_on = move || match table.runs() {
            runs if runs <= RUNS_MAX => true,
            runs => runs < RUNS_HELD_UP_MAX && table.is_merging_held_up(),
        };
        if inner.blocking.run(goes_on).await {
            return;
        }
        sleep(RUNS_PAUSE).await;
    }
}

async fn has_many_runs(inner: &Inner) -> bool {
    let table = inner.table();
    inner.blocking.run(move || table.runs()).await > RUNS_MAX
}

impl Inner {
    /// Flushes the oldest frozen memtable, if it is still the one that ends at this index; false if the tables are broken.
    async fn flush_oldest(self: Arc<Self>, index: Option<u64>) -> bool {
        let _turn = self.flush_turn.acquire().await.expect("it is never closed");
        let (frozen, table) = {
            let state = self.state();
            let Some(frozen) = state.frozen.front() else { return true };
            if frozen.meta.applied.map(|entry| entry.index) != index {
                return true;
            }
            (Arc::clone(frozen), Arc::clone(&state.table))
        };
        let turn = self.turn_among_shards().await;
        let flushed = Arc::clone(&frozen);
        let outcome = self.blocking.run_in_background(move || write(&flushed, &*table)).await;
        drop(turn);
        match outcome {
            Ok(written) => {
                {
                    let mut queue = self.reclaim();
                    queue.add(written.removals);
                    queue.rows_removed += written.rows_removed;
                    queue.joining.add_removed(written.numbers_removed, written.next_position);
                }
                // While the memtable is there, and after its removals wait: in between a mass deletion would seem to be over.
                self.mass_deletion().count(written.numbers_removed, Instant::now());
                self.cache_heads(frozen).await;
                let rest = self.state_mut().thaw();
                self.blocking.run_in_background(move || drop(rest)).await;
                self.flushes.fetch_add(1, Ordering::Relaxed);
                let flushed = self.state().flushed;
                self.progress.send_modify(|progress| progress.flushed = flushed);
                true
            }
            Err(error) => {
                self.fail(error);
                false
            }
        }
    }

    /// Caches the heads of a memtable that was flushed, a few at a time: entries are applied in between.
    async fn cache_heads(&self, flushed: Arc<Frozen>) {
        let parts = &flushed.memtable.parts;
        for start in (0..parts.len()).step_by(HEADS_CACHED_AT_ONCE) {
            if start > 0 {
                tokio::task::yield_now().await;
            }
            let some = parts[start..].iter().take(HEADS_CACHED_AT_ONCE);
            self.state_mut().cached.put_all(some.map(|(persistence_id, part)| (persistence_id, &part.head)));
        }
    }

    /// The turn to write among all shards of the node, first come first served; none if it does not come in time.
    async fn turn_among_shards(&self) -> Option<SemaphorePermit<'_>> {
        let turn = timeout(FLUSH_TURN_WAIT_MAX, self.settings.flush_turns.acquire()).await.ok()?;
        Some(turn.expect("it is never closed"))
    }

    /// Drops what an installation has left that did not become current: it may be as large as the shard.
    async fn drop_generation_left(&self) {
        if !self.is_generation_left.swap(false, Ordering::AcqRel) {
            return;
        }
        let turn = self.flush_turn().await;
        // Who installs the next one drops it, or calls again on giving up.
        let is_installing = *self.is_installing.borrow();
        // A switch that failed leaves both.
        if is_installing || self.check().is_err() {
            return;
        }
        let (engine, kept) = (Arc::clone(&self.engine), Generation { shard: self.shard, number: self.state().generation });
        let dropped = self.blocking.run_in_background(move || {
            let _turn = turn;
            drop_others(&*engine, kept)
        });
        if let Err(error) = dropped.await {
            self.fail(error);
        }
    }

    /// Whether that is why nothing is ingested. What only gives space back waits then, and leaves it to [`ShardStore::look_after_merges`] to break
    /// the tables: a node without a quorum is to be read for as long as that goes.
    pub(super) async fn has_merge_failed(&self) -> bool {
        let table = self.table();
        self.blocking.run(move || table.check().is_err()).await
    }

    /// Removes some of what permanent deletions left; false if that cannot go on.
    async fn reclaim_step(self: Arc<Self>) -> bool {
        let _turn = self.flush_turn.acquire().await.expect("it is never closed");
        let _turn_among_shards = self.turn_among_shards().await;
        let removals = self.reclaim().next(RECLAIM_JOURNALS_MAX);
        if removals.is_empty() {
            return self.join_positions().await;
        }
        let (table, rows_max) = (self.table(), self.settings.reclaim_rows_max);
        // Trimming writes before anything is given back: not on a disk that is nearly full.
        let is_inherited = self.reclaim().has_inherited();
        let trims = (is_inherited || self.mass_deletion().is_sudden()) && !self.is_room_short.load(Ordering::Acquire);
        let occasion = if trims { Occasion::MassDeletion } else { Occasion::Steady };
        match self.blocking.run_in_background(move || events::step(&*table, removals, rows_max, occasion)).await {
            Ok(step) => {
                self.reclaim().done(&step);
                true
            }
            Err(_) if self.has_merge_failed().await => false,
            Err(error) => {
                self.fail(error);
                false
            }
        }
    }
}

struct Written {
    removals: Vec<(cairn_machine::JournalId, crate::memtable::Removal)>,
    rows_removed: u64,
    numbers_removed: u64,
    next_position: Position,
}

fn write(frozen: &Frozen, table: &dyn crate::engine::Table) -> Result<Written, StoreError> {
    let run = Run::new(frozen, table)?;
    let rows_removed = run.rows_removed(table);
    table.ingest(&mut run.rows())?;
    let (numbers_removed, next_position) = (frozen.memtable.numbers_removed, frozen.meta.shard.next_position);
    Ok(Written { removals: run.removals(), rows_removed, numbers_removed, next_position })
}
