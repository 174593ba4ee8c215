//! Purge: removes the bytes of permanently deleted events, replaced events and deleted snapshots from the state store's files.
//!
//! [Tombstone GC](super::gc) only reclaims space, and only when that pays off. A purge first removes the deleted events from the
//! rows, then has the engine rewrite its files. Each step is an ordinary ingestion or compaction, so a crash loses nothing.
//!
//! Invariants
//! - The logical state does not change: no read, reply, state hash or digest differs afterwards. Only the original of a
//!   replaced event can no longer be inspected.
//! - No reader sees a [`redacted`] event. Rows change only up to a durable watermark, and only after the reads that may have
//!   seen an older one have ended.

mod revisions;

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{
    AtomicWrite, Bodies, Event, EventContent, JournalId, PersistenceId, Repair, SaveId, SequenceNumber, StoredWrite, Upload,
};
use tokio::time::{Instant, sleep};

use super::flush::stall_for_compaction;
use super::gc::blocks::{self, Policy};
use super::gc::events::{self, Queue, Workload};
use super::{Generation, Inner, ShardStore, StoreError, drop_other_generations};
use crate::blocking::BlockingExt;
use crate::engine::{CompactionOutcome, Keyspace, Scan};
use crate::keys::{self, Family, head, name};
use crate::memtable::Removal;

/// Row and byte limits of one scan over the heads.
const HEAD_ROWS: usize = 4096;
const HEAD_BYTES: usize = 4 * 1024 * 1024;
/// The maximum number of journals in one step. Each costs a chunk read, and flushes wait while a step runs.
const STEP_JOURNALS_MAX: usize = 1024;
/// How long to wait for earlier reads, and how often to check.
const READERS_WAIT_MAX: Duration = Duration::from_secs(30);
const READERS_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl ShardStore {
    /// Flushes, then removes every event that is permanently deleted or replaced so far from the rows. [`Self::purge_files`] must follow.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn purge_rows(&self) -> Result<CompactionOutcome, StoreError> {
        self.flush().await?;
        self.inner.purge_rows().await.map_err(|error| self.inner.record_error(error))
    }

    /// Rewrites or deletes every file that holds a row deleted or replaced by an earlier flush or by [`Self::purge_rows`], and
    /// deletes what earlier checkpoint installs left behind. Only [`CompactionOutcome::Done`] means that they are gone.
    ///
    /// # Errors
    /// [`StoreError::Broken`], after which the node stops.
    pub async fn purge_files(&self) -> Result<CompactionOutcome, StoreError> {
        let inner = &*self.inner;
        let flush_lock = inner.flush_lock().await;
        // After a failed switch, the current generation is unknown.
        inner.check()?;
        if self.installs().is_none() {
            return Ok(CompactionOutcome::Busy);
        }
        let (engine, keyspace) = (Arc::clone(&inner.engine), inner.keyspace());
        let current = Generation { shard: inner.shard, number: inner.state().generation };
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let dropped = inner.blocking.run(move || {
            let _flush_lock = flush_lock;
            drop_other_generations(&*engine, current)
        });
        dropped.await.map_err(|error| inner.fail(error))?;
        let purged = inner.blocking.run_in_background(move || keyspace.purge(&|| waiting.strong_count() > 0));
        purged.await.map_err(|error| inner.fail(error.into()))
    }

    /// The number of checkpoint installs since the store was opened, including aborted ones, or `None` during one. A checkpoint
    /// may hold deleted events, so a purge is valid only as long as this stays the same.
    #[must_use]
    pub fn installs(&self) -> Option<u64> {
        let ended = self.inner.installs_ended.load(Ordering::Acquire);
        (!*self.inner.is_installing.borrow() && ended == self.inner.installs_ended.load(Ordering::Acquire)).then_some(ended)
    }

    /// The snapshot uploads that are neither saved nor dropped. Their chunks are replicated state, which a purge must keep.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn uploads(&self) -> Result<Vec<(PersistenceId, SaveId, Upload)>, StoreError> {
        let (uploads, keyspace) = {
            let state = self.inner.state();
            let named = |(save_id, upload): (&SaveId, &Upload)| {
                (state.journal(upload.journal).map(|(name, _)| name.clone()), *save_id, upload.clone())
            };
            (state.shard().uploads.iter().map(named).collect::<Vec<_>>(), Arc::clone(&state.keyspace))
        };
        let named = self.inner.blocking.run(move || {
            let named = uploads.into_iter().map(|(in_memory, save_id, upload)| {
                Ok((in_memory.map_or_else(|| read_name(&*keyspace, upload.journal), Ok)?, save_id, upload))
            });
            named.collect::<Result<_, StoreError>>()
        });
        named.await.map_err(|error| self.inner.record_error(error))
    }
}

impl Inner {
    /// Visits every head, because GC keeps no record of the chunks that it left partly deleted.
    async fn purge_rows(self: &Arc<Self>) -> Result<CompactionOutcome, StoreError> {
        let keyspace = self.keyspace();
        let mut next = Some(Bytes::copy_from_slice(&Family::Head.start()));
        while let Some(from) = next {
            let (heads, mut queue) = (Arc::clone(&keyspace), Queue::default());
            let removals;
            (removals, next) = self.blocking.run_in_background(move || read_watermarks(&*heads, &from)).await?;
            queue.add(removals);
            if queue.journals() > 0 && !self.readers.wait_for_earlier().await {
                return Ok(CompactionOutcome::Busy);
            }
            while queue.journals() > 0 {
                let (removals, rows_max) = (queue.next(STEP_JOURNALS_MAX), self.settings.reclaim_rows_max);
                let step = move |keyspace: &dyn Keyspace| events::step(keyspace, removals, rows_max, Workload::Purge);
                match self.change_rows(&keyspace, step).await? {
                    ControlFlow::Continue(step) => queue.done(&step),
                    ControlFlow::Break(ended) => return Ok(ended),
                }
            }
        }
        match self.purge_repairs(&keyspace).await? {
            CompactionOutcome::Done => self.purge_blocks(&keyspace).await,
            ended => Ok(ended),
        }
    }

    /// Comes last, so that the backfill can only copy chunks that are already clean.
    async fn purge_blocks(self: &Arc<Self>, keyspace: &Arc<dyn Keyspace>) -> Result<CompactionOutcome, StoreError> {
        let mut next = self.state().unbuilt.is_some().then(Bytes::new);
        if next.is_some() && !self.readers.wait_for_earlier().await {
            return Ok(CompactionOutcome::Busy);
        }
        while let Some(from) = next {
            let inner = Arc::clone(self);
            match self.change_rows(keyspace, move |keyspace| blocks::step(&inner, keyspace, &from, Policy::Purge)).await? {
                ControlFlow::Continue(step) => next = step.next,
                ControlFlow::Break(ended) => return Ok(ended),
            }
        }
        Ok(CompactionOutcome::Done)
    }

    /// Runs a blocking step that changes rows, between two flushes. Breaks with the reason if it cannot run.
    pub(super) async fn change_rows<T: Send + 'static>(
        &self,
        keyspace: &Arc<dyn Keyspace>,
        step: impl FnOnce(&dyn Keyspace) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<ControlFlow<CompactionOutcome, T>, StoreError> {
        let engine = Arc::clone(&self.engine);
        let (free_bytes, free_bytes_min) =
            (self.blocking.run(move || engine.free_bytes()).await?, self.settings.install_free_bytes_min);
        if free_bytes < free_bytes_min {
            let reason = format!("not enough disk space: it needs {free_bytes_min} bytes, but only {free_bytes} bytes are free");
            return Ok(ControlFlow::Break(CompactionOutcome::Postponed { reason }));
        }
        stall_for_compaction(self).await;
        let flush_lock = self.flush_lock().await;
        self.check()?;
        if !Arc::ptr_eq(keyspace, &self.keyspace()) {
            return Ok(ControlFlow::Break(CompactionOutcome::Busy));
        }
        let keyspace = Arc::clone(keyspace);
        let step = self.blocking.run_in_background(move || {
            let _flush_lock = flush_lock;
            step(&*keyspace)
        });
        step.await.map(ControlFlow::Continue)
    }
}

/// Permanent deletions by journal, and the key at which the scan continues.
type Watermarks = (Vec<(JournalId, Removal)>, Option<Bytes>);

/// Reads the next heads from `from`. Blocks.
fn read_watermarks(keyspace: &dyn Keyspace, from: &[u8]) -> Result<Watermarks, StoreError> {
    let rows = keyspace.scan(Scan::ascending(from, &Family::Head.end(), HEAD_ROWS, HEAD_BYTES))?;
    let mut removals = Vec::new();
    for (_, value) in &rows {
        let head = head::decode(value)?;
        if head.removed_to.0 > 0 {
            removals.push((head.journal, Removal { after: SequenceNumber(0), to: head.removed_to }));
        }
    }
    Ok((removals, rows.last().map(|(last, _)| keys::after(last))))
}

fn read_name(keyspace: &dyn Keyspace, journal: JournalId) -> Result<PersistenceId, StoreError> {
    let value = keyspace.get(&name::key(journal))?;
    Ok(name::decode(&value.ok_or_else(|| StoreError::corrupt(format!("the name of journal {journal} is missing")))?)?)
}

/// A write whose events up to `to` have nothing but their sequence numbers, and whose replaced events have no content. Dropping
/// events instead would change the write's first sequence number and position, which readers see and position records refer to.
pub(crate) fn redacted(write: &StoredWrite, to: SequenceNumber, repairs: &[Repair]) -> Result<StoredWrite, StoreError> {
    let mut events = AtomicWrite::decode_events(write.first, write.count, &write.body)?;
    let mut origins = write.atomic_write().origins()?;
    for (index, event) in events.iter_mut().take_while(|event| event.sequence_number <= to).enumerate() {
        *event = Event { sequence_number: event.sequence_number, ..Event::default() };
        origins.get_mut(index).map(std::mem::take);
    }
    for event in &mut events {
        if Repair::find(repairs, event.sequence_number).is_some_and(|repair| repair.content.is_some()) {
            EventContent::default().put_into(event);
        }
    }
    let invalid = |error| StoreError::corrupt(format!("write {} of journal {}: {error}", write.first, write.journal));
    let blanked = AtomicWrite::with_origins(&events, &origins, &mut Bodies::default()).map_err(invalid)?;
    Ok(StoredWrite { body: blanked.body().clone(), ..write.clone() })
}

/// Tracks event reads by epoch, as in RCU. A reader with an old watermark notices a missing write, but not a blanked event.
#[derive(Default)]
pub(super) struct Readers(Mutex<Epochs>);

#[derive(Default)]
struct Epochs {
    current: Arc<()>,
    earlier: Vec<Weak<()>>,
}

impl Readers {
    /// Returns a guard to hold from before the read of a head until its events are read.
    pub(super) fn enter(&self) -> Arc<()> {
        Arc::clone(&self.epochs().current)
    }

    /// Waits until the reads that have started so far have ended. Returns false on timeout.
    async fn wait_for_earlier(&self) -> bool {
        let earlier = {
            let mut epochs = self.epochs();
            let ended = Arc::downgrade(&std::mem::take(&mut epochs.current));
            epochs.earlier.push(ended);
            epochs.earlier.retain(|epoch| epoch.strong_count() > 0);
            epochs.earlier.clone()
        };
        let end = Instant::now() + READERS_WAIT_MAX;
        while earlier.iter().any(|epoch| epoch.strong_count() > 0) {
            if Instant::now() >= end {
                return false;
            }
            sleep(READERS_POLL_INTERVAL).await;
        }
        true
    }

    fn epochs(&self) -> MutexGuard<'_, Epochs> {
        self.0.lock().expect("the lock is not poisoned")
    }
}
