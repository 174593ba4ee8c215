//! Tombstone GC scheduler: decides when the engine reclaims the space of deleted rows. The flush task starts at most one such
//! task per shard.
//!
//! Normally it runs a major compaction once enough garbage justifies the cost. When a user is waiting for the space, after a
//! [mass deletion](super::mass_deletion) or on a nearly full disk, the threshold is lower and blob GC follows.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::mass_deletion::{MassDeletion, Span};
use crate::blocking::BlockingExt;
use crate::engine::{CompactionOutcome, EngineError, Keyspace};
use crate::keys::chunk;
use crate::store::Inner;
use crate::store::flush::FailOnPanic;

/// A major compaction waits at most this many idle intervals for the store to become idle.
const COMPACT_WAITS_MAX: u32 = 10;
/// The cooldown after a major compaction, as a multiple of its duration.
const COOLDOWN_FACTOR: u32 = 10;
/// The maximum cooldown, in idle intervals, while a user is waiting for the space.
const URGENT_COOLDOWN_INTERVALS: u32 = 4;
/// A postponed compaction is retried with exponential backoff from the idle interval, with at most this many doublings.
const COMPACT_DOUBLINGS_MAX: u32 = 10;
/// The maximum SST bytes that a major compaction rewrites per deleted row, which keeps its cost proportional to the deletions.
/// Deleting 10% of the rows always suffices, because no SST row exceeds about 600 bytes.
pub(crate) const REWRITE_BYTES_PER_ROW_MAX: u64 = 6 * 1024;
/// The maximum number of a run's deleted rows whose size is sampled. Flushes wait for these lookups.
const SAMPLED_ROWS_MAX: usize = 64;
/// The same limit per deleted event after a mass deletion, since one row may hold thousands of events. Deleting 1 event in 64
/// always suffices.
const REWRITE_BYTES_PER_EVENT_MAX: u64 = 40 * 1024;
/// Overwrites, and deletions from before a restart, are not counted. A major compaction is therefore also due when the known
/// stale blobs reach the keyspace size divided by this, `STALE_BYTES_MIN`, and the bytes that it would rewrite. It leaves less
/// than a quarter stale.
const STALE_DIVISOR: u64 = 3;
const STALE_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// A mass deletion of this multiple of the minimum size cuts the cooldown short.
const URGENT_MASS_DELETION_FACTOR: u64 = 5;

impl Inner {
    pub(in crate::store) fn mass_deletion(&self) -> MutexGuard<'_, MassDeletion> {
        self.mass_deletion.lock().expect("the lock is not poisoned")
    }

    /// The mass deletion, if any, whose tombstones are all written but whose space is not reclaimed yet.
    fn finished_mass_deletion(&self) -> Option<Span> {
        let uncounted = self.state().numbers_removed();
        let over = self.mass_deletion().over(uncounted, Instant::now());
        over.filter(|_| !self.reclaim().has_work())
    }

    /// Whether to cut the cooldown short. On a nearly full disk, writes may be rejected until the next compaction, so retry
    /// regardless of the last outcome: space may have been freed, or more data deleted. A mass deletion does not shorten the
    /// backoff of a postponed compaction.
    fn is_waiting_for_space(&self) -> bool {
        let is_urgent = |span: Span| span.events / URGENT_MASS_DELETION_FACTOR >= self.settings.mass_deletion_events_min;
        self.is_low_on_space.load(Ordering::Acquire)
            || self.compactions_postponed.load(Ordering::Relaxed) == 0 && self.finished_mass_deletion().is_some_and(is_urgent)
    }
}

/// The extra rows to count for deleted values that exceed the chunk size, since no background compaction may ever discover their
/// size. Samples if there are many keys. Blocks. Call it before the rows are deleted.
pub(in crate::store) fn rows_for_large_values<'a>(keyspace: &dyn Keyspace, keys: impl Iterator<Item = &'a Bytes> + Clone) -> u64 {
    let stride = keys.clone().count().div_ceil(SAMPLED_ROWS_MAX).max(1);
    let beyond = |key: &Bytes| Ok(keyspace.value_bytes(key)?.unwrap_or(0).saturating_sub(chunk::BYTES_MAX as u64));
    let bytes = keys.step_by(stride).map(beyond).sum::<Result<u64, EngineError>>().unwrap_or_else(|error| {
        // A failed estimate must not stop a node that may hold the last readable replica.
        tracing::error!(%error, "failed to read the size of a deleted row");
        0
    });
    bytes * stride as u64 / REWRITE_BYTES_PER_ROW_MAX
}

/// If enough rows were deleted, starts a task that reclaims their space once the store is idle.
pub(in crate::store) async fn compact_if_due(inner: &Arc<Inner>) {
    if inner.is_compacting.load(Ordering::Acquire) {
        return;
    }
    // Nothing wakes the flush task when a mass deletion ends, so this task polls for it.
    let is_pending = inner.mass_deletion().is_pending() || inner.is_blob_gc_pending.load(Ordering::Acquire);
    if !is_pending && !is_compaction_due(inner, None).await {
        return;
    }
    if inner.is_compacting.swap(true, Ordering::AcqRel) {
        return;
    }
    let weak = Arc::downgrade(inner);
    let (idle, mut progress) = (inner.settings.compact_idle, inner.progress.subscribe());
    tokio::spawn(async move {
        let _guard = FailOnPanic(Weak::clone(&weak));
        for _ in 0..COMPACT_WAITS_MAX {
            if weak.upgrade().is_some_and(|inner| inner.finished_mass_deletion().is_some()) {
                break;
            }
            progress.mark_unchanged();
            // A timeout means that the store is idle. Otherwise it made progress or was dropped.
            if timeout(idle, progress.changed()).await.is_err() {
                break;
            }
            sleep(idle).await;
        }
        let Some(inner) = weak.upgrade() else { return };
        let Some(cooldown) = reclaim_space(&inner).await else { return };
        drop(inner);
        cool_down(&weak, cooldown, idle * URGENT_COOLDOWN_INTERVALS).await;
        let Some(inner) = weak.upgrade() else { return };
        inner.is_compacting.store(false, Ordering::Release);
        inner.wake_flusher.notify_one();
    });
}

async fn cool_down(weak: &Weak<Inner>, mut cooldown: Duration, step: Duration) {
    while cooldown > step && !step.is_zero() {
        sleep(step).await;
        cooldown -= step;
        if weak.upgrade().is_none_or(|inner| inner.is_waiting_for_space()) {
            return;
        }
    }
    sleep(cooldown).await;
}

async fn is_compaction_due(inner: &Inner, mass_deletion: Option<Span>) -> bool {
    let removed = inner.reclaim().rows_removed;
    if inner.is_low_on_space.load(Ordering::Acquire) {
        // On a full disk the user is waiting for the space, and there are no writes to compete with.
        return removed > 0;
    }
    if removed == 0 {
        return false;
    }
    let for_rows = removed.saturating_mul(REWRITE_BYTES_PER_ROW_MAX);
    let bytes_max = match mass_deletion {
        Some(span) => Some(span.events.saturating_mul(REWRITE_BYTES_PER_EVENT_MAX).max(for_rows)),
        None => (removed >= inner.settings.compact_after_rows_removed).then_some(for_rows),
    };
    let keyspace = inner.keyspace();
    inner
        .blocking
        .run(move || bytes_max.is_some_and(|max| keyspace.compacted_bytes() <= max) || has_many_stale_blobs(&*keyspace))
        .await
}

pub(in crate::store) fn has_many_stale_blobs(keyspace: &dyn Keyspace) -> bool {
    let all_bytes = keyspace.disk_bytes();
    all_bytes.saturating_sub(keyspace.live_bytes())
        >= (all_bytes / STALE_DIVISOR).max(STALE_BYTES_MIN).max(keyspace.compacted_bytes())
}

/// Returns a check for whether anything but this task still holds the store.
fn is_held(inner: &Arc<Inner>) -> impl Fn() -> bool + use<> {
    let weak = Arc::downgrade(inner);
    move || weak.strong_count() > 1
}

/// Runs a major compaction and blob GC, each if it is due. Returns the cooldown, or `None` on failure.
async fn reclaim_space(inner: &Arc<Inner>) -> Option<Duration> {
    let mass_deletion = inner.finished_mass_deletion();
    let compacts = is_compaction_due(inner, mass_deletion).await;
    inner.is_blob_gc_pending.fetch_or(compacts && inner.is_low_on_space.load(Ordering::Acquire), Ordering::AcqRel);
    let blob_gc_runs = mass_deletion.is_some() || inner.is_blob_gc_pending.load(Ordering::Acquire);
    if !compacts && !blob_gc_runs {
        return Some(Duration::ZERO);
    }
    let started = Instant::now();
    let mut outcome = if compacts { compact(inner).await } else { Ok(CompactionOutcome::Done) };
    if blob_gc_runs && outcome == Ok(CompactionOutcome::Done) {
        outcome = run_blob_gc(inner, mass_deletion).await;
    }
    cooldown_after(inner, outcome, started.elapsed())
}

async fn compact(inner: &Arc<Inner>) -> Result<CompactionOutcome, EngineError> {
    let (keyspace, is_held) = (inner.keyspace(), is_held(inner));
    let removed = std::mem::take(&mut inner.reclaim().rows_removed);
    let compaction = inner.blocking.run_in_background(move || keyspace.compact(&is_held)).await?;
    if compaction != CompactionOutcome::Done {
        inner.reclaim().rows_removed += removed;
    }
    Ok(compaction)
}

async fn run_blob_gc(inner: &Arc<Inner>, mass_deletion: Option<Span>) -> Result<CompactionOutcome, EngineError> {
    let (keyspace, is_held) = (inner.keyspace(), is_held(inner));
    let compaction = inner.blocking.run_in_background(move || keyspace.gc_blobs(&is_held)).await?;
    inner.is_blob_gc_pending.store(compaction != CompactionOutcome::Done, Ordering::Release);
    if let (CompactionOutcome::Done, Some(span)) = (&compaction, mass_deletion) {
        inner.mass_deletion().mark_reclaimed(span);
    }
    Ok(compaction)
}

fn cooldown_after(inner: &Inner, outcome: Result<CompactionOutcome, EngineError>, took: Duration) -> Option<Duration> {
    match outcome {
        Ok(CompactionOutcome::Done) => {
            tracing::debug!(shard = inner.shard.0, ?took, "reclaimed the space of deleted rows");
            inner.compactions_postponed.store(0, Ordering::Relaxed);
            // The cooldown keeps compaction a small share of the time, however much is deleted.
            Some(took * COOLDOWN_FACTOR)
        }
        Ok(CompactionOutcome::Busy) => {
            tracing::debug!(shard = inner.shard.0, "major compaction is waiting for another compaction or a checkpoint");
            Some(inner.settings.compact_idle)
        }
        Ok(CompactionOutcome::Postponed { reason }) => {
            let before = inner.compactions_postponed.fetch_add(1, Ordering::Relaxed);
            let cooldown = inner.settings.compact_idle * 2_u32.pow(before.min(COMPACT_DOUBLINGS_MAX));
            if (before + 1).is_power_of_two() {
                tracing::warn!(shard = inner.shard.0, reason, "postponed reclaiming the space of deleted rows");
            }
            // It may have completed a whole pass before it was postponed.
            Some(cooldown.max(took * COOLDOWN_FACTOR))
        }
        Err(error) => {
            inner.fail(error.into());
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;
    use crate::memory_engine::{MemoryDisk, MemoryEngine};

    #[test]
    fn large_values_are_sampled_and_normal_chunks_add_no_weight() {
        const ROWS: u16 = 4 * SAMPLED_ROWS_MAX as u16;
        for (more_rows, disk) in [0, 3].map(|more_rows| (more_rows, MemoryDisk::new())) {
            let keyspace = MemoryEngine::open(disk.clone()).open("t").expect("opens");
            let value = Bytes::from(vec![7; chunk::BYTES_MAX + (more_rows * REWRITE_BYTES_PER_ROW_MAX) as usize]);
            let keys = Vec::from_iter((0..ROWS).map(|row| Bytes::copy_from_slice(&row.to_be_bytes())));
            keyspace.ingest(&mut keys.iter().map(|key| (key.clone(), Some(value.clone())))).expect("ingests");
            let reads = disk.reads();
            assert_eq!(rows_for_large_values(&*keyspace, keys.iter()), u64::from(ROWS) * more_rows);
            assert_eq!(disk.reads() - reads, SAMPLED_ROWS_MAX as u64);
        }
    }
}
