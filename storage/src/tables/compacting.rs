//! When the engine gives back the space of removed rows: one task at a time for each shard, which the flusher starts (decision 25).

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Inner;
use super::flushing::FailOnPanic;
use crate::blocking::BlockingExt;
use crate::engine::Compaction;

/// A compaction waits at most this many times the idle time for an idle engine.
const COMPACT_WAITS_MAX: u32 = 10;
/// After a compaction the next one waits this many times as long as it took.
const COMPACT_REST: u32 = 10;
/// On a disk that is nearly full it waits this many times the idle time at most, whatever became of the last one.
const COMPACT_SHORT_REST: u32 = 4;
/// One that was postponed is tried again after the idle time, doubled each time, so often at most.
const COMPACT_DOUBLINGS_MAX: u32 = 10;
/// A compaction writes every key anew, with the values that are kept beside keys. It waits until so many rows are removed that this is at
/// most so many bytes for each: however large a table is, its work stays in proportion. A tenth of all rows always suffices, as no row is
/// larger there than some 600 bytes. How large the values were that are kept apart an engine learns only in a merge.
pub(crate) const COMPACTED_BYTES_FOR_EACH_REMOVED_MAX: u64 = 6 * 1024;

/// Lets the engine give space back if enough rows were removed, once it is idle.
pub(super) async fn compact_if_worth_it(inner: &Arc<Inner>) {
    if inner.is_compacting.load(Ordering::Acquire) || !is_compaction_worth_it(inner).await {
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
            progress.mark_unchanged();
            // A passed time-out is an idle engine; otherwise the tables moved on, or are gone.
            if timeout(idle, progress.changed()).await.is_err() {
                break;
            }
            sleep(idle).await;
        }
        let Some(inner) = weak.upgrade() else { return };
        let Some(rest) = compact(&inner).await else { return };
        drop(inner);
        rest_unless_room_is_short(&weak, rest, idle * COMPACT_SHORT_REST).await;
        let Some(inner) = weak.upgrade() else { return };
        inner.is_compacting.store(false, Ordering::Release);
        inner.wake_flusher.notify_one();
    });
}

/// Rests step by step. Writers may be refused until the next compaction: room may have come for it, or more may have been deleted.
async fn rest_unless_room_is_short(weak: &Weak<Inner>, mut rest: Duration, step: Duration) {
    while rest > step && !step.is_zero() {
        sleep(step).await;
        rest -= step;
        if weak.upgrade().is_none_or(|inner| inner.is_room_short.load(Ordering::Acquire)) {
            return;
        }
    }
    sleep(rest).await;
}

async fn is_compaction_worth_it(inner: &Inner) -> bool {
    let removed = inner.reclaim().rows_removed;
    if inner.is_room_short.load(Ordering::Acquire) {
        // Whoever deletes on a full disk waits for the space, and there are no writes beside whose work this would be.
        return removed > 0;
    }
    if removed < inner.settings.compact_after_rows_removed {
        return false;
    }
    let table = inner.table();
    let bytes = inner.blocking.run(move || table.compacted_bytes()).await;
    removed.saturating_mul(COMPACTED_BYTES_FOR_EACH_REMOVED_MAX) >= bytes
}

/// Compacts, and says for how long the next one is to wait; none if it failed.
async fn compact(inner: &Inner) -> Option<Duration> {
    let table = inner.table();
    let removed = std::mem::take(&mut inner.reclaim().rows_removed);
    let began = Instant::now();
    let outcome = inner.blocking.run_in_background(move || table.compact()).await;
    let took = began.elapsed();
    match outcome {
        Ok(Compaction::Done) => {
            tracing::debug!(shard = inner.shard.0, removed, ?took, "gave back the space of removed rows");
            inner.compactions_postponed.store(0, Ordering::Relaxed);
            // However much is removed, this stays a small part of the work.
            Some(took * COMPACT_REST)
        }
        Ok(Compaction::NotItsTurn) => {
            inner.reclaim().rows_removed += removed;
            tracing::debug!(shard = inner.shard.0, removed, "a compaction waits for another one, or for a checkpoint");
            Some(inner.settings.compact_idle)
        }
        Ok(Compaction::Postponed { reason }) => {
            inner.reclaim().rows_removed += removed;
            let before = inner.compactions_postponed.fetch_add(1, Ordering::Relaxed);
            let rest = inner.settings.compact_idle * 2_u32.pow(before.min(COMPACT_DOUBLINGS_MAX));
            if (before + 1).is_power_of_two() {
                tracing::warn!(shard = inner.shard.0, removed, reason, "the space of removed rows is given back later");
            }
            // It may have made a whole pass.
            Some(rest.max(took * COMPACT_REST))
        }
        Err(error) => {
            inner.fail(error.into());
            None
        }
    }
}
