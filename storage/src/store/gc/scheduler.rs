//! When the engine gives back the space of removed rows: one task at a time for each shard, which the flusher starts (decision 25).
//!
//! Mostly that is a compaction, which waits until it is worth its work. Where somebody waits for the space, after a
//! [mass deletion](super::mass_deletion) or on a disk that is nearly full, it waits for less, and a sweep follows it (decision 46).

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::mass_deletion::{MassDeletion, Span};
use crate::blocking::BlockingExt;
use crate::engine::{Compaction, EngineError, Table};
use crate::keys::chunk;
use crate::store::Inner;
use crate::store::flush::FailOnPanic;

/// A compaction waits at most this many times the idle time for an idle engine.
const COMPACT_WAITS_MAX: u32 = 10;
/// After a compaction the next one waits this many times as long as it took.
const COMPACT_REST: u32 = 10;
/// Where somebody waits for the space it waits this many times the idle time at most.
const COMPACT_SHORT_REST: u32 = 4;
/// One that was postponed is tried again after the idle time, doubled each time, so often at most.
const COMPACT_DOUBLINGS_MAX: u32 = 10;
/// A compaction writes every key anew, with the values that are kept beside keys. It waits until so many rows are removed that this is at
/// most so many bytes for each: however large a table is, its work stays in proportion. A tenth of all rows always suffices, as no row is
/// larger there than some 600 bytes.
pub(crate) const COMPACTED_BYTES_FOR_EACH_REMOVED_MAX: u64 = 6 * 1024;
/// Of the rows that one run removes so many are looked up for their size at most: flushes wait for that.
const WEIGHED_ROWS_MAX: usize = 64;
/// After a mass deletion, as many for each of its events, of which one row may hold thousands: one event of 64 always suffices.
const COMPACTED_BYTES_FOR_EACH_EVENT_MAX: u64 = 40 * 1024;
/// Values may have been replaced, or removed before a restart: it is also due when merges have found this part of a table without a key, so many bytes at
/// least, and more than it writes anew. It leaves less than a quarter.
const KEYLESS_PART_OF_TABLE: u64 = 3;
const KEYLESS_BYTES_MIN: u64 = 8 * 1024 * 1024;
/// A mass deletion of so many times the least size ends the rest after a compaction.
const HURRYING_MASS_DELETIONS: u64 = 5;

impl Inner {
    pub(in crate::store) fn mass_deletion(&self) -> MutexGuard<'_, MassDeletion> {
        self.mass_deletion.lock().expect("nobody panics while holding it")
    }

    /// The mass deletion whose rows are all removed, and whose space is not given back.
    fn mass_deletion_over(&self) -> Option<Span> {
        let uncounted = self.state().numbers_removed();
        let over = self.mass_deletion().over(uncounted, Instant::now());
        over.filter(|_| self.reclaim().journals() == 0)
    }

    /// Writers may be refused until the next compaction, whatever became of the last one: room may have come for it, or more may have been
    /// deleted. A mass deletion does not hurry what was postponed.
    fn is_space_awaited(&self) -> bool {
        let hurries = |span: Span| span.events / HURRYING_MASS_DELETIONS >= self.settings.mass_deletion_events_min;
        self.is_room_short.load(Ordering::Acquire)
            || self.compactions_postponed.load(Ordering::Relaxed) == 0 && self.mass_deletion_over().is_some_and(hurries)
    }
}

/// For how many more rows these count where they are larger than a chunk of many writes: no merge may ever come that finds how large
/// they were. Of many rows it is told by a sample. Blocks; to be asked before they are removed.
pub(in crate::store) fn rows_for_large_values<'a>(table: &dyn Table, keys: impl Iterator<Item = &'a Bytes> + Clone) -> u64 {
    let stride = keys.clone().count().div_ceil(WEIGHED_ROWS_MAX).max(1);
    let beyond = |key: &Bytes| Ok(table.value_bytes(key)?.unwrap_or(0).saturating_sub(chunk::BYTES_MAX as u64));
    let bytes = keys.step_by(stride).map(beyond).sum::<Result<u64, EngineError>>().unwrap_or_else(|error| {
        // An estimate is no reason to end a node whose tables may be the last that can be read.
        tracing::error!(%error, "the size of a removed row cannot be read");
        0
    });
    bytes * stride as u64 / COMPACTED_BYTES_FOR_EACH_REMOVED_MAX
}

/// Lets the engine give space back if enough rows were removed, once it is idle.
pub(in crate::store) async fn compact_if_worth_it(inner: &Arc<Inner>) {
    if inner.is_compacting.load(Ordering::Acquire) {
        return;
    }
    // Nothing wakes the flusher when a mass deletion is over: the task looks again and again.
    let is_unsettled = inner.mass_deletion().is_unsettled() || inner.is_sweep_owed.load(Ordering::Acquire);
    if !is_unsettled && !is_compaction_worth_it(inner, None).await {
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
            if weak.upgrade().is_some_and(|inner| inner.mass_deletion_over().is_some()) {
                break;
            }
            progress.mark_unchanged();
            // A passed time-out is an idle engine; otherwise the tables moved on, or are gone.
            if timeout(idle, progress.changed()).await.is_err() {
                break;
            }
            sleep(idle).await;
        }
        let Some(inner) = weak.upgrade() else { return };
        let Some(rest) = give_back(&inner).await else { return };
        drop(inner);
        rest_unless_space_is_awaited(&weak, rest, idle * COMPACT_SHORT_REST).await;
        let Some(inner) = weak.upgrade() else { return };
        inner.is_compacting.store(false, Ordering::Release);
        inner.wake_flusher.notify_one();
    });
}

async fn rest_unless_space_is_awaited(weak: &Weak<Inner>, mut rest: Duration, step: Duration) {
    while rest > step && !step.is_zero() {
        sleep(step).await;
        rest -= step;
        if weak.upgrade().is_none_or(|inner| inner.is_space_awaited()) {
            return;
        }
    }
    sleep(rest).await;
}

async fn is_compaction_worth_it(inner: &Inner, mass_deletion: Option<Span>) -> bool {
    let removed = inner.reclaim().rows_removed;
    if inner.is_room_short.load(Ordering::Acquire) {
        // Whoever deletes on a full disk waits for the space, and there are no writes beside whose work this would be.
        return removed > 0;
    }
    if removed == 0 {
        return false;
    }
    let for_rows = removed.saturating_mul(COMPACTED_BYTES_FOR_EACH_REMOVED_MAX);
    let bytes_max = match mass_deletion {
        Some(span) => Some(span.events.saturating_mul(COMPACTED_BYTES_FOR_EACH_EVENT_MAX).max(for_rows)),
        None => (removed >= inner.settings.compact_after_rows_removed).then_some(for_rows),
    };
    let table = inner.table();
    inner.blocking.run(move || bytes_max.is_some_and(|max| table.compacted_bytes() <= max) || is_much_keyless(&*table)).await
}

pub(in crate::store) fn is_much_keyless(table: &dyn Table) -> bool {
    let all_bytes = table.disk_bytes();
    all_bytes.saturating_sub(table.live_bytes())
        >= (all_bytes / KEYLESS_PART_OF_TABLE).max(KEYLESS_BYTES_MIN).max(table.compacted_bytes())
}

/// Whether anybody but this task holds the tables.
fn is_held(inner: &Arc<Inner>) -> impl Fn() -> bool + use<> {
    let weak = Arc::downgrade(inner);
    move || weak.strong_count() > 1
}

/// Compacts and sweeps, each if it is due, and says for how long the next time is to wait; none if it failed.
async fn give_back(inner: &Arc<Inner>) -> Option<Duration> {
    let mass_deletion = inner.mass_deletion_over();
    let compacts = is_compaction_worth_it(inner, mass_deletion).await;
    inner.is_sweep_owed.fetch_or(compacts && inner.is_room_short.load(Ordering::Acquire), Ordering::AcqRel);
    let sweeps = mass_deletion.is_some() || inner.is_sweep_owed.load(Ordering::Acquire);
    if !compacts && !sweeps {
        return Some(Duration::ZERO);
    }
    let began = Instant::now();
    let mut outcome = if compacts { compact(inner).await } else { Ok(Compaction::Done) };
    if sweeps && outcome == Ok(Compaction::Done) {
        outcome = sweep(inner, mass_deletion).await;
    }
    rest_after(inner, outcome, began.elapsed())
}

async fn compact(inner: &Arc<Inner>) -> Result<Compaction, EngineError> {
    let (table, is_held) = (inner.table(), is_held(inner));
    let removed = std::mem::take(&mut inner.reclaim().rows_removed);
    let compaction = inner.blocking.run_in_background(move || table.compact(&is_held)).await?;
    if compaction != Compaction::Done {
        inner.reclaim().rows_removed += removed;
    }
    Ok(compaction)
}

async fn sweep(inner: &Arc<Inner>, mass_deletion: Option<Span>) -> Result<Compaction, EngineError> {
    let (table, is_held) = (inner.table(), is_held(inner));
    let compaction = inner.blocking.run_in_background(move || table.sweep(&is_held)).await?;
    inner.is_sweep_owed.store(compaction != Compaction::Done, Ordering::Release);
    if let (Compaction::Done, Some(span)) = (&compaction, mass_deletion) {
        inner.mass_deletion().settle(span);
    }
    Ok(compaction)
}

fn rest_after(inner: &Inner, outcome: Result<Compaction, EngineError>, took: Duration) -> Option<Duration> {
    match outcome {
        Ok(Compaction::Done) => {
            tracing::debug!(shard = inner.shard.0, ?took, "gave back the space of removed rows");
            inner.compactions_postponed.store(0, Ordering::Relaxed);
            // However much is removed, this stays a small part of the work.
            Some(took * COMPACT_REST)
        }
        Ok(Compaction::NotItsTurn) => {
            tracing::debug!(shard = inner.shard.0, "a compaction waits for another one, or for a checkpoint");
            Some(inner.settings.compact_idle)
        }
        Ok(Compaction::Postponed { reason }) => {
            let before = inner.compactions_postponed.fetch_add(1, Ordering::Relaxed);
            let rest = inner.settings.compact_idle * 2_u32.pow(before.min(COMPACT_DOUBLINGS_MAX));
            if (before + 1).is_power_of_two() {
                tracing::warn!(shard = inner.shard.0, reason, "the space of removed rows is given back later");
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;
    use crate::memory_engine::{MemoryDisk, MemoryEngine};

    #[test]
    fn many_removed_rows_are_weighed_by_a_sample_and_chunks_of_many_writes_count_for_no_more() {
        const ROWS: u16 = 4 * WEIGHED_ROWS_MAX as u16;
        for (more_rows, disk) in [0, 3].map(|more_rows| (more_rows, MemoryDisk::new())) {
            let table = MemoryEngine::open(disk.clone()).open("t").expect("opens");
            let value = Bytes::from(vec![7; chunk::BYTES_MAX + (more_rows * COMPACTED_BYTES_FOR_EACH_REMOVED_MAX) as usize]);
            let keys = Vec::from_iter((0..ROWS).map(|row| Bytes::copy_from_slice(&row.to_be_bytes())));
            table.ingest(&mut keys.iter().map(|key| (key.clone(), Some(value.clone())))).expect("ingests");
            let reads = disk.reads();
            assert_eq!(rows_for_large_values(&*table, keys.iter()), u64::from(ROWS) * more_rows);
            assert_eq!(disk.reads() - reads, WEIGHED_ROWS_MAX as u64);
        }
    }
}
