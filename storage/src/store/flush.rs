//! Memtable flush: one task per shard writes frozen memtables to the engine, and runs tombstone GC between flushes.

pub(super) mod sorted_run;

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_machine::Position;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::error::StoreError;
use super::gc::events::{self, Workload};
use super::gc::scheduler::compact_if_due;
use super::state::Frozen;
use super::{Generation, Inner, ShardStore, blocks, drop_other_generations};
use crate::blocking::BlockingExt;
use crate::engine::{Keyspace, RunRow};
use crate::entry::EntryId;
use sorted_run::Run;

/// Write stall: above this many runs, flushes and GC steps wait for background compaction.
pub(crate) const RUNS_MAX: usize = 16;
/// The run limit for flushes while background compaction is blocked.
pub(crate) const RUNS_BLOCKED_MAX: usize = 100;
/// How often a stalled flush polls the run count.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A flush proceeds anyway after this many polls.
const STALL_POLLS_MAX: usize = 500;
/// How long a shard waits for the node-wide flush permit. After that it flushes concurrently, so that a stuck shard cannot block
/// the writers of another.
pub(crate) const FLUSH_PERMIT_WAIT_MAX: Duration = Duration::from_secs(2);
/// Heads saved or evicted between two yields to the runtime. Each one is a CPU cache miss.
pub(crate) const HEAD_BATCH: usize = 512;
/// Under continuous writes, a memtable with deletions waits at most this multiple of the idle delay. Waiting longer avoids small
/// flushes, each of which adds a run to compact.
const REMOVAL_DELAYS_MAX: u32 = 10;
/// The maximum number of journals in one GC step.
const RECLAIM_JOURNALS_MAX: usize = 1024;

/// What a store has flushed since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlushTotals {
    /// The events in the flushed memtables.
    pub events: u64,
    /// The size of those memtables.
    pub memtable_bytes: u64,
    /// The rows written.
    pub rows: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
}

impl FlushTotals {
    fn add(&mut self, other: Self) {
        self.events += other.events;
        self.memtable_bytes += other.memtable_bytes;
        self.rows += other.rows;
        self.bytes += other.bytes;
    }
}

impl ShardStore {
    /// What has been flushed so far.
    #[must_use]
    pub fn flush_totals(&self) -> FlushTotals {
        *self.inner.flush_totals.lock().expect("the lock is not poisoned")
    }

    /// See [`crate::Engine::compacted_bytes_total`]. All shards of a node share it.
    #[must_use]
    pub fn engine_compacted_bytes(&self) -> u64 {
        self.inner.engine.compacted_bytes_total()
    }

    /// Flushes everything applied so far. Returns the last flushed entry, or `None` if nothing was ever applied.
    ///
    /// # Errors
    /// [`StoreError::Broken`], after which the node stops.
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
            // Checked second, because the store may have failed only after the flush.
            inner.check()?;
            let _ = inner.progressed(&mut progress).await;
        }
    }
}

/// Starts the flush task, which ends when the store is dropped.
pub(crate) fn start(inner: &Arc<Inner>) {
    let (weak, wake) = (Arc::downgrade(inner), Arc::clone(&inner.wake_flusher));
    wake.notify_one();
    tokio::spawn(async move {
        let _guard = FailOnPanic(Weak::clone(&weak));
        loop {
            let spare_expires = weak.upgrade().and_then(|inner| inner.state_mut().expire_spare());
            match removals_due(&weak).into_iter().chain(spare_expires).min() {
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

/// When to flush the active memtable for its deletions, if nothing more is applied. Reclaiming their space must not wait until
/// the memtable fills up.
fn removals_due(weak: &Weak<Inner>) -> Option<Instant> {
    let inner = weak.upgrade()?;
    inner.check().ok()?;
    let state = inner.state();
    let delay = inner.settings.flush_removals_after;
    // On a nearly full disk, the user is waiting for the space.
    let delays_max = if inner.is_low_on_space.load(Ordering::Acquire) { 1 } else { REMOVAL_DELAYS_MAX };
    // There is no deadline while the frozen queue is full. The task checks again after each flush.
    state.removals_due(delay, delay * delays_max).filter(|_| state.may_freeze())
}

/// Freezes the active memtable if its deletions are due, or the backfill of blocks waits for it.
fn freeze_if_due(weak: &Weak<Inner>) {
    let are_removals_due = removals_due(weak).is_some_and(|due| Instant::now() >= due);
    let Some(inner) = weak.upgrade() else { return };
    let mut state = inner.state_mut();
    if (are_removals_due || state.backfill_awaits_flush()) && state.may_freeze() {
        state.freeze();
    }
}

/// Fails the store if the flush or compaction task panics, so that callers do not wait forever.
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

/// Does the next unit of work. Returns false if there is none, or if the store was dropped.
async fn work(weak: &Weak<Inner>) -> bool {
    freeze_if_due(weak);
    let Some(inner) = weak.upgrade() else { return false };
    if inner.check().is_err() {
        return false;
    }
    inner.drop_leftover_generation().await;
    inner.store_corruption_mark().await;
    let frozen_to = inner.state().frozen.front().map(|frozen| frozen.meta.applied.map(|entry| entry.index));
    match frozen_to {
        Some(index) => {
            // Do not keep the store alive while waiting for the log.
            let durable = inner.durable.clone();
            drop(inner);
            let is_durable = wait_durable(durable, index).await;
            let Some(inner) = weak.upgrade() else { return false };
            if !is_durable {
                inner.fail(StoreError::broken("the log stopped before the entries to be flushed became durable"));
                return false;
            }
            stall_for_compaction(&inner).await;
            inner.flush_oldest(index).await
        }
        None => {
            if !inner.reclaim().has_work() {
                compact_if_due(&inner).await;
                // Merging position records uses space before it reclaims any, so skip it on a nearly full disk.
                if inner.is_low_on_space.load(Ordering::Acquire) || !inner.reclaim().position_gc.is_due() {
                    return false;
                }
            }
            if has_many_runs(&inner).await {
                // Each step would add a run. A flush that becomes due in the meantime goes first.
                drop(inner);
                sleep(STALL_POLL_INTERVAL).await;
                return true;
            }
            inner.reclaim_step().await
        }
    }
}

/// Waits until `index` is durable in the local log. Returns false if the log has stopped.
async fn wait_durable(durable: Option<tokio::sync::watch::Receiver<Option<u64>>>, index: Option<u64>) -> bool {
    match durable {
        Some(mut durable) => durable.wait_for(|durable| *durable >= index).await.is_ok(),
        None => true,
    }
}

/// Stalls a flush until background compaction has reduced the run count.
///
/// A higher limit applies while a major compaction blocks background compaction, or one shard would stall all others. It is still
/// well below the engine's own limit, which would block a thread that reads need.
pub(super) async fn stall_for_compaction(inner: &Inner) {
    for _ in 0..STALL_POLLS_MAX {
        let keyspace = inner.keyspace();
        let proceeds = move || match keyspace.runs() {
            runs if runs <= RUNS_MAX => true,
            runs => runs < RUNS_BLOCKED_MAX && keyspace.is_compaction_blocked(),
        };
        if inner.blocking.run(proceeds).await {
            return;
        }
        sleep(STALL_POLL_INTERVAL).await;
    }
}

async fn has_many_runs(inner: &Inner) -> bool {
    let keyspace = inner.keyspace();
    inner.blocking.run(move || keyspace.runs()).await > RUNS_MAX
}

impl Inner {
    /// Flushes the oldest frozen memtable if it still ends at `index`. Returns false if the store has failed.
    pub(super) async fn flush_oldest(self: Arc<Self>, index: Option<u64>) -> bool {
        let _permit = self.flush_lock.acquire().await.expect("the semaphore is never closed");
        if self.state().frozen.front().is_none_or(|frozen| frozen.meta.applied.map(|entry| entry.index) != index) {
            return true;
        }
        let (frozen, keyspace) = (self.save_heads().await, self.keyspace());
        let time_rows = self.state().times.rows_up_to(frozen.meta.shard.next_position);
        let has_time_rows = !time_rows.is_empty();
        // The first flush with blocks records the positions before it.
        let has_blocks = blocks::has_blocks(&frozen.meta.shard);
        let unbuilt = (has_blocks && self.state().unbuilt.is_none()).then(|| Position(1)..frozen.positions().start);
        let (to_store, permit) = (unbuilt.clone(), self.node_flush_permit().await);
        let outcome = self.blocking.run_in_background(move || write(&frozen, time_rows, to_store, &*keyspace)).await;
        drop(permit);
        match outcome {
            Ok(written) => {
                if has_time_rows {
                    self.state_mut().times.flushed_end = written.next_position;
                }
                if unbuilt.is_some() {
                    self.state_mut().unbuilt = unbuilt;
                    self.wake_backfill.notify_one();
                }
                {
                    let mut queue = self.reclaim();
                    queue.add(written.removals);
                    queue.rows_removed += written.rows_removed;
                    queue.position_gc.add_removed(written.numbers_removed, written.next_position);
                }
                // Count after queuing the deletions and before dropping the memtable. Otherwise a mass deletion could briefly
                // appear to be over.
                self.mass_deletion().count(written.numbers_removed, Instant::now());
                if has_blocks {
                    let policy = self.block_gc_policy();
                    self.reclaim().block_gc.add_removed(written.numbers_removed, policy);
                }
                self.release_flushed().await;
                self.flushes.fetch_add(1, Ordering::Relaxed);
                self.flush_totals.lock().expect("the lock is not poisoned").add(written.totals);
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

    /// Saves the heads of the oldest frozen memtable in small batches, so that entries can be applied in between.
    async fn save_heads(&self) -> Arc<Frozen> {
        loop {
            if let Some(frozen) = self.state_mut().save_heads(HEAD_BATCH) {
                return frozen;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Recycles the oldest frozen memtable, and evicts the heads that it kept beyond the table's limits.
    async fn release_flushed(&self) {
        let flushed = self.state_mut().pop_flushed();
        let recycled = self.blocking.run_in_background(move || Some(Arc::into_inner(flushed?)?.memtable.recycled())).await;
        if let Some(spare) = recycled {
            self.state_mut().keep_spare(spare);
        }
        while self.state_mut().evict_heads(HEAD_BATCH) {
            tokio::task::yield_now().await;
        }
    }

    /// Acquires the node-wide flush permit in FIFO order. Returns `None` on timeout.
    async fn node_flush_permit(&self) -> Option<SemaphorePermit<'_>> {
        let permit = timeout(FLUSH_PERMIT_WAIT_MAX, self.settings.flush_permits.acquire()).await.ok()?;
        Some(permit.expect("the semaphore is never closed"))
    }

    /// Drops the generation left by an unfinished checkpoint install, which may be as large as the shard.
    async fn drop_leftover_generation(&self) {
        if !self.has_leftover_generation.swap(false, Ordering::AcqRel) {
            return;
        }
        let permit = self.flush_lock().await;
        // A running install drops it, or sets the flag again if it aborts.
        let is_installing = *self.is_installing.borrow();
        // After a failed switch, both generations are kept.
        if is_installing || self.check().is_err() {
            return;
        }
        let (engine, kept) = (Arc::clone(&self.engine), Generation { shard: self.shard, number: self.state().generation });
        let dropped = self.blocking.run_in_background(move || {
            let _permit = permit;
            drop_other_generations(&*engine, kept)
        });
        if let Err(error) = dropped.await {
            self.fail(error);
        }
    }

    /// Whether ingestion is blocked by a failed compaction. GC then pauses, and leaves failing the store to
    /// [`ShardStore::poll_compactions`]. That keeps a node without a quorum readable as long as possible.
    pub(super) async fn has_compaction_failed(&self) -> bool {
        let keyspace = self.keyspace();
        self.blocking.run(move || keyspace.check().is_err()).await
    }

    /// Runs one step of tombstone GC. Returns false if GC cannot continue.
    async fn reclaim_step(self: Arc<Self>) -> bool {
        let _permit = self.flush_lock.acquire().await.expect("the semaphore is never closed");
        let _node_permit = self.node_flush_permit().await;
        let removals = self.reclaim().next(RECLAIM_JOURNALS_MAX);
        if removals.is_empty() {
            let are_blocks_due = self.reclaim().block_gc.is_due();
            return if are_blocks_due { self.collect_blocks().await } else { self.collapse_positions().await };
        }
        let (keyspace, rows_max) = (self.keyspace(), self.settings.reclaim_rows_max);
        // Trimming uses space before it reclaims any, so skip it on a nearly full disk.
        let is_inherited = self.reclaim().has_inherited();
        let trims = (is_inherited || self.mass_deletion().is_sudden()) && !self.is_low_on_space.load(Ordering::Acquire);
        let workload = if trims { Workload::MassDeletion } else { Workload::Steady };
        match self.blocking.run_in_background(move || events::step(&*keyspace, removals, rows_max, workload)).await {
            Ok(step) => {
                self.reclaim().done(&step);
                true
            }
            Err(_) if self.has_compaction_failed().await => false,
            Err(error) => {
                self.fail(error);
                false
            }
        }
    }
}

struct Written {
    totals: FlushTotals,
    removals: Vec<(cairn_machine::JournalId, crate::memtable::Removal)>,
    rows_removed: u64,
    numbers_removed: u64,
    next_position: Position,
}

fn write(
    frozen: &Frozen,
    time_rows: Vec<RunRow>,
    unbuilt: Option<Range<Position>>,
    keyspace: &dyn Keyspace,
) -> Result<Written, StoreError> {
    let run = Run::new(frozen, keyspace)?;
    let rows_removed = run.rows_removed(keyspace);
    let (mut rows, mut bytes) = (0, 0);
    let block_rows = blocks::has_blocks(&frozen.meta.shard).then(|| run.block_rows(unbuilt.as_ref())).transpose()?;
    keyspace.ingest(&mut run.rows(time_rows).chain(block_rows.into_iter().flatten()).inspect(|(key, value)| {
        rows += 1;
        bytes += (key.len() + value.as_ref().map_or(0, |value| value.len())) as u64;
    }))?;
    let (numbers_removed, next_position) = (frozen.memtable.numbers_removed, frozen.meta.shard.next_position);
    let events = next_position.0 - frozen.positions().start.0;
    let totals = FlushTotals { events, memtable_bytes: frozen.memtable.bytes as u64, rows, bytes };
    Ok(Written { totals, removals: run.removals(), rows_removed, numbers_removed, next_position })
}
