//! The state store of one shard: its journals and snapshots, held in memtables on top of an LSM engine.
//!
//! The Raft log is the WAL. Entries are applied to a memtable and acknowledged immediately. A later flush writes the memtable as
//! one sorted ingestion, together with the id of the last entry that it covers. After a restart the log is replayed from that
//! entry.
//!
//! Start reading at [`ShardStore::apply`]. `store/apply.rs` is the state machine's view of the store, `store/flush.rs` writes to
//! the engine, `store/gc.rs` reclaims space, and [`crate::keys`] defines the key layout.
//!
//! Invariants
//! - Entries are applied in order, one at a time. An applied entry is never rolled back, even if the caller is cancelled.
//! - Nothing is flushed before it is durable in the local log.
//! - No engine call runs on the caller's runtime. They all go through [`Blocking`].

mod apply;
mod blocks;
mod cache;
mod corruption;
mod error;
mod flush;
mod gc;
mod generations;
mod install_lock;
mod purge;
mod read;
mod replacement;
mod scrubber;
mod settings;
mod state;
mod subscribers;
mod time_index;
mod watches;
mod watermark_table;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use cairn_machine::{Batch, PersistenceId, Position, Reply, SaveId, ShardId, ShardState, Timestamp};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use crate::blocking::{Blocking, BlockingExt};
use crate::engine::{Engine, Keyspace};
use crate::entry::EntryId;
use crate::keys::meta::{Membership, Meta};
use crate::read_progress::ReadTracker;
use crate::seeded::Seeded;
use corruption::CorruptionMark;
use gc::mass_deletion::MassDeletion;
pub(crate) use install_lock::InstallLock;
use read::queue::ReadQueue;
use state::State;
use subscribers::Subscribers;
use watches::Watches;

pub use apply::ApplyView;
pub use apply::observer::{AppliedEntry, AppliedObserver};
pub use corruption::Corruption;
pub use error::StoreError;
pub use flush::FlushTotals;
pub use generations::Generation;
pub use read::{
    BeginningsPage, FirstPages, JournalsPage, PositionedEvent, PositionedEvents, PositionsPage, PositionsRead, RepairedWrite,
    Replay, ReplayPage, SnapshotsPage, Watermarks,
};
pub use replacement::{ApplyPause, Replacement};
pub use subscribers::Subscription;
pub use watches::{EventFilter, EventWatch};

pub use apply::state_machine::{CairnStateMachine, StateMachine};
pub use settings::StoreSettings;

pub(crate) use blocks::unbuilt_after_install;
pub(crate) use flush::sorted_run::chunk_rows;
pub(crate) use generations::{drop_other_generations, make_current, read_meta};
pub(crate) use purge::redacted;
pub(crate) use read::revisions::read_repairs;
pub(crate) use time_index::TimeIndex;

/// A membership change as the Raft layer encodes it. The store treats it as opaque bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipChange {
    /// The membership from this entry on.
    pub membership: Bytes,
    /// The ids of all current and former members.
    pub seen_nodes: Bytes,
}

/// The apply and flush positions of a state store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last entry applied in memory.
    pub applied: Option<EntryId>,
    /// The last entry flushed to disk. The store no longer needs the log up to it.
    pub flushed: Option<EntryId>,
}

/// Statistics of a state store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStatistics {
    /// Bytes that count toward flushing, over all memtables: their estimated memory plus rejected commands.
    pub memtable_bytes: usize,
    /// Immutable memtables waiting to be flushed.
    pub frozen_memtables: usize,
    /// Journal heads in memory.
    pub cached_heads: usize,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// Sorted runs that a read may have to search.
    pub runs: usize,
    /// Flushes since the store was opened.
    pub flushes: u64,
    /// Journals whose deleted events are still on disk.
    pub journals_to_reclaim: usize,
    /// Corruption errors since the store was opened.
    pub corruptions: u64,
    /// Engine lookups that apply failed to prefetch. Any value above 0 indicates a bug.
    pub unplanned_reads: u64,
}

/// A handle to one shard's state store. Cloning is cheap, and dropping the last clone stops the background tasks.
#[derive(Clone)]
pub struct ShardStore {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) shard: ShardId,
    opened_bytes: AtomicU64,
    pub(crate) settings: StoreSettings,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) blocking: Arc<dyn Blocking>,
    state: RwLock<State>,
    /// Serializes applies and generation switches.
    apply_lock: Arc<Semaphore>,
    /// Serializes ingestions.
    flush_lock: Arc<Semaphore>,
    /// Engine reads on behalf of callers.
    reads: ReadQueue,
    readers: purge::Readers,
    /// Progress of engine lookups by apply.
    lookups: ReadTracker,
    /// Whether the [`InstallLock`] is held.
    is_installing: watch::Sender<bool>,
    /// How many times that lock was released.
    installs_ended: AtomicU64,
    /// A checkpoint install has ended and may have left an unused generation behind.
    has_leftover_generation: AtomicBool,
    wake_flusher: Arc<Notify>,
    wake_backfill: Arc<Notify>,
    progress: watch::Sender<Progress>,
    failure: watch::Sender<Option<StoreError>>,
    durable: Option<watch::Receiver<Option<u64>>>,
    subscribers: Subscribers,
    watches: Watches,
    reclaim: Mutex<gc::events::Queue>,
    mass_deletion: Mutex<MassDeletion>,
    corruption: CorruptionMark,
    corruptions: AtomicU64,
    flushes: AtomicU64,
    flush_totals: Mutex<FlushTotals>,
    unplanned_reads: AtomicU64,
    is_compacting: AtomicBool,
    /// Blob GC became due and has not finished.
    is_blob_gc_pending: AtomicBool,
    /// How many times the pending major compaction was postponed.
    compactions_postponed: AtomicU32,
    /// The disk is nearly full.
    is_low_on_space: AtomicBool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.wake_flusher.notify_one();
        self.wake_backfill.notify_one();
    }
}

impl ShardStore {
    /// Opens the current generation of a shard's state store, creating the store if it does not exist. Drops generations left
    /// over from an incomplete checkpoint install.
    ///
    /// `durable` reports the last index that is durable in the local log, and nothing beyond it is flushed. With `None`, every
    /// entry counts as durable.
    ///
    /// # Errors
    /// [`StoreError::Broken`] if the engine fails, or [`StoreError::Corrupt`] if a row cannot be decoded.
    pub async fn open(
        engine: Arc<dyn Engine>,
        shard: ShardId,
        blocking: Arc<dyn Blocking>,
        durable: Option<watch::Receiver<Option<u64>>>,
        settings: StoreSettings,
    ) -> Result<Self, StoreError> {
        let opening = Arc::clone(&engine);
        let opened = blocking.run(move || generations::open_current(&*opening, shard)).await?;
        let store = Self { inner: Arc::new(Inner::new(engine, shard, blocking, durable, settings, opened)) };
        store.set_low_on_space(store.inner.settings.is_low_on_space);
        flush::start(&store.inner);
        time_index::start_backfill(&store.inner);
        start_backfill(&store.inner);
        Ok(store)
    }

    /// The shard that this store belongs to.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.inner.shard
    }

    /// Waits for the running apply, if any, to finish. That apply blocks only on the engine.
    pub async fn apply_ended(&self) {
        drop(self.inner.apply_lock.acquire().await);
    }

    /// Waits until no checkpoint install is running. An aborted install holds the lock until its engine call returns.
    pub async fn install_ended(&self) {
        self.inner.is_installing.subscribe().wait_for(|is_installing| !is_installing).await.expect("the store holds the sender");
    }

    /// The store's size on disk, in bytes, when it was opened or last replaced by a checkpoint.
    #[must_use]
    pub fn opened_bytes(&self) -> u64 {
        self.inner.opened_bytes.load(Ordering::Relaxed)
    }

    /// The last entry applied in memory. `None` means that the store is empty. If the log has been purged, an empty store has
    /// lost its data.
    #[must_use]
    pub fn applied(&self) -> Option<EntryId> {
        self.inner.state().meta.applied
    }

    /// The last entry flushed to disk.
    #[must_use]
    pub fn flushed(&self) -> Option<EntryId> {
        self.inner.state().flushed
    }

    /// The memtable bytes that can be applied before the last memtable is started. When that one is full too, apply waits for a
    /// flush. An entry of any size fits while this is above 0, and a flush is pending while it is 0.
    #[must_use]
    pub fn headroom(&self) -> usize {
        self.inner.state().headroom(self.inner.settings.memtable_bytes_max)
    }

    /// Watches the apply and flush positions.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.inner.progress.subscribe()
    }

    /// Watches for a fatal error, after which the node stops.
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<Option<StoreError>> {
        self.inner.failure.subscribe()
    }

    /// The membership in effect at the last applied entry.
    #[must_use]
    pub fn membership(&self) -> Option<Membership> {
        self.inner.state().membership().cloned()
    }

    /// The ids of all current and former members, as the Raft layer encoded them. Initially empty.
    #[must_use]
    pub fn seen_nodes(&self) -> Bytes {
        self.inner.state().meta.seen_nodes.clone()
    }

    /// The last applied entry and the hash of all decisions up to it. All replicas have the same hash at the same entry.
    #[must_use]
    pub fn state_hash(&self) -> (Option<EntryId>, u128) {
        let state = self.inner.state();
        (state.meta.applied, state.shard().chain)
    }

    /// The newest state machine version of the entries applied so far.
    #[must_use]
    pub fn state_machine_version(&self) -> u16 {
        self.inner.state().shard().version
    }

    /// The newest state machine version that this store can apply.
    #[must_use]
    pub fn supported_version(&self) -> u16 {
        self.inner.settings.state_machine.version()
    }

    /// Two numbers that change whenever events are deleted or skipped, or that is undone. They are local to this replica and this run.
    #[must_use]
    pub fn deletions(&self) -> (u64, u64) {
        let state = self.inner.state();
        (state.generation, state.deletions)
    }

    /// Flushed events whose blocks are still to be built. Reading them in commit order is slower until then.
    #[must_use]
    pub fn events_without_blocks(&self) -> u64 {
        let state = self.inner.state();
        state.unbuilt.as_ref().map_or_else(|| state.first_position().0 - 1, |unbuilt| unbuilt.end.0 - unbuilt.start.0)
    }

    /// A record, as of the applied state.
    #[must_use]
    pub fn record(&self, key: &PersistenceId) -> Option<Bytes> {
        self.inner.state().shard().records.get(key).cloned()
    }

    /// The keys of all records, in order.
    #[must_use]
    pub fn record_keys(&self) -> Vec<PersistenceId> {
        self.inner.state().shard().records.keys().cloned().collect()
    }

    /// Whether the applied state would accept the first chunk of a snapshot upload at `moment`. See [`ShardState::accepts_upload`].
    #[must_use]
    pub fn accepts_upload(&self, save_id: SaveId, moment: Timestamp) -> bool {
        self.inner.state().shard().accepts_upload(save_id, moment)
    }

    /// Sets whether the disk is nearly full. While it is, all deleted data is reclaimed regardless of the cost.
    pub fn set_low_on_space(&self, is_short: bool) {
        if self.inner.is_low_on_space.swap(is_short, Ordering::AcqRel) == is_short {
            return;
        }
        if is_short {
            // A major compaction also deletes obsolete files, which no counter tracks.
            self.inner.reclaim().record_untracked_garbage();
        }
        self.inner.wake_flusher.notify_one();
    }

    /// Limits the memory of the cached heads, in addition to [their number](StoreSettings::cached_heads_max).
    pub fn limit_head_cache(&self, bytes_max: usize) {
        self.inner.state_mut().heads.bytes_max = bytes_max;
    }

    /// Polls the results of background compaction. Call it periodically, because the engine sends no notifications. A failed
    /// compaction [fails the store](Self::failed), and stale data that a compaction found is scheduled for GC.
    pub async fn poll_compactions(&self) {
        let keyspace = self.inner.keyspace();
        match self.inner.blocking.run(move || keyspace.check().map(|()| gc::scheduler::has_many_stale_blobs(&*keyspace))).await {
            Ok(has_many_stale_blobs) => {
                if has_many_stale_blobs {
                    // No counter tracks overwritten values, such as old heads.
                    self.inner.reclaim().record_untracked_garbage();
                }
                self.inner.wake_flusher.notify_one();
            }
            Err(error) => drop(self.inner.fail(error.into())),
        }
    }

    /// The store's current statistics.
    pub async fn statistics(&self) -> StoreStatistics {
        let keyspace = self.inner.keyspace();
        let (disk_bytes, runs) = self.inner.blocking.run(move || (keyspace.disk_bytes(), keyspace.runs())).await;
        let journals_to_reclaim = self.inner.reclaim().journals();
        let state = self.inner.state();
        StoreStatistics {
            memtable_bytes: state.bytes(),
            frozen_memtables: state.frozen.len(),
            cached_heads: state.heads.len(),
            disk_bytes,
            runs,
            flushes: self.inner.flushes.load(Ordering::Relaxed),
            journals_to_reclaim,
            corruptions: self.inner.corruptions.load(Ordering::Relaxed),
            unplanned_reads: self.inner.unplanned_reads.load(Ordering::Relaxed),
        }
    }

    /// Applies one log entry: a batch of commands, a membership change, or neither. Entries must arrive in order. Applies
    /// back-pressure by waiting while too much data is unflushed.
    ///
    /// # Errors
    /// [`StoreError::Broken`], after which the node stops.
    pub async fn apply(
        &self,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
    ) -> Result<Vec<Reply>, StoreError> {
        let mut replies = Vec::with_capacity(batch.map_or(0, |batch| batch.commands.len()));
        self.inner.apply_in_turn(entry, batch, membership, Some(&mut replies)).await?;
        Ok(replies)
    }

    /// Like [`Self::apply`], for an entry whose replies nobody awaits, as on a follower.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub async fn apply_without_replies(
        &self,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
    ) -> Result<(), StoreError> {
        self.inner.apply_in_turn(entry, batch, membership, None).await
    }
}

impl Inner {
    fn new(
        engine: Arc<dyn Engine>,
        shard: ShardId,
        blocking: Arc<dyn Blocking>,
        durable: Option<watch::Receiver<Option<u64>>>,
        settings: StoreSettings,
        opened: generations::Opened,
    ) -> Self {
        let progress = Progress { applied: opened.meta.applied, flushed: opened.meta.applied };
        let newest = newest_position(&opened.meta.shard);
        let seed = Seeded(settings.hash_seed);
        let mut state = State::new(opened.keyspace, opened.generation, opened.meta, &settings);
        (state.times, state.unbuilt) = (opened.times, opened.unbuilt);
        Self {
            shard,
            opened_bytes: opened.disk_bytes.into(),
            engine,
            lookups: ReadTracker::default(),
            reads: ReadQueue::start(Arc::clone(&blocking), Arc::clone(&settings.position_permits)),
            blocking,
            state: RwLock::new(state),
            apply_lock: Arc::new(Semaphore::new(1)),
            flush_lock: Arc::new(Semaphore::new(1)),
            is_installing: watch::Sender::new(false),
            installs_ended: AtomicU64::new(0),
            readers: purge::Readers::default(),
            has_leftover_generation: AtomicBool::new(false),
            wake_flusher: Arc::new(Notify::new()),
            wake_backfill: Arc::new(Notify::new()),
            progress: watch::Sender::new(progress),
            failure: watch::Sender::new(None),
            durable,
            subscribers: Subscribers::new(newest, settings.subscriptions_max, seed),
            watches: Watches::new(newest),
            reclaim: Mutex::new(gc::events::Queue::new(opened.removals, opened.rows_removed, settings.hash_seed, newest)),
            mass_deletion: Mutex::new(MassDeletion::new(settings.mass_deletion_events_min, Instant::now())),
            corruption: CorruptionMark::new(opened.corruption),
            corruptions: AtomicU64::new(0),
            flushes: AtomicU64::new(0),
            flush_totals: Mutex::default(),
            unplanned_reads: AtomicU64::new(0),
            is_compacting: AtomicBool::new(false),
            is_blob_gc_pending: AtomicBool::new(false),
            compactions_postponed: AtomicU32::new(0),
            is_low_on_space: AtomicBool::new(false),
            settings,
        }
    }

    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("the lock is not poisoned")
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("the lock is not poisoned")
    }

    pub(crate) fn keyspace(&self) -> Arc<dyn Keyspace> {
        Arc::clone(&self.state().keyspace)
    }

    fn reclaim(&self) -> std::sync::MutexGuard<'_, gc::events::Queue> {
        self.reclaim.lock().expect("the lock is not poisoned")
    }

    /// Returns the store's fatal error, if any.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match &*self.failure.borrow() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Fails the store permanently.
    pub(crate) fn fail(&self, error: StoreError) -> StoreError {
        let broken = match error {
            StoreError::Broken { .. } => error,
            other => StoreError::broken(other.to_string()),
        };
        self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            failure.get_or_insert_with(|| broken.clone());
            is_first
        });
        broken
    }

    /// Blocks both apply and flush until the permits are dropped.
    pub(crate) async fn lock_apply_and_flush(&self) -> (OwnedSemaphorePermit, OwnedSemaphorePermit) {
        let apply_lock = Arc::clone(&self.apply_lock).acquire_owned().await.expect("the semaphore is never closed");
        (apply_lock, self.flush_lock().await)
    }

    /// Blocks flushes, and other tasks from dropping a generation, until the permit is dropped.
    pub(crate) async fn flush_lock(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.flush_lock).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Replaces the whole state with that of another generation. Blocks. The caller holds the apply and flush locks.
    pub(crate) fn replace(&self, keyspace: Arc<dyn Keyspace>, generation: u64, meta: Meta) -> Result<(), StoreError> {
        let removals = generations::read_removals(&*keyspace)?;
        self.opened_bytes.store(keyspace.disk_bytes(), Ordering::Relaxed);
        let progress = Progress { applied: meta.applied, flushed: meta.applied };
        let newest = newest_position(&meta.shard);
        let times = TimeIndex::read(&*keyspace, meta.shard.next_position)?;
        let unbuilt = blocks::read_unbuilt(&*keyspace)?;
        let mut new = State::new(keyspace, generation, meta, &self.settings);
        (new.times, new.unbuilt) = (times, unbuilt);
        new.heads.bytes_max = self.state().heads.bytes_max;
        let old = std::mem::replace(&mut *self.state_mut(), new);
        self.corruption.reset();
        // A freshly installed generation contains no deleted rows.
        *self.reclaim() = gc::events::Queue::new(removals, 0, self.settings.hash_seed, newest);
        // Order matters: a reader that waited for an entry asks for the newest position next.
        self.watches.reset(newest);
        self.subscribers.reset(newest);
        self.progress.send_replace(progress);
        drop(old);
        self.wake_flusher.notify_one();
        self.wake_backfill.notify_one();
        Ok(())
    }

    /// Waits until a flush completes.
    async fn progressed(&self, progress: &mut watch::Receiver<Progress>) -> Result<(), StoreError> {
        let mut failure = self.failure.subscribe();
        tokio::select! {
            biased;
            // Drop the borrow first. Borrowing again while a sender waits to report another failure would deadlock.
            () = async { drop(failure.wait_for(Option::is_some).await) } => self.check(),
            _ = progress.changed() => Ok(()),
        }
    }
}

/// Starts the task that completes each generation's watermark table, and then its blocks. It ends when the store is dropped.
fn start_backfill(inner: &Arc<Inner>) {
    let (weak, wake) = (Arc::downgrade(inner), Arc::clone(&inner.wake_backfill));
    tokio::spawn(async move {
        let _guard = flush::FailOnPanic(weak.clone());
        let mut awaits_space = false;
        while weak.strong_count() > 0 {
            while watermark_table::scan_step(&weak).await || blocks::backfill::step(&weak, &mut awaits_space).await {}
            wake.notified().await;
        }
    });
}

/// The position of the newest event, or 0 if there is none.
fn newest_position(shard: &ShardState) -> Position {
    Position(shard.next_position.0.saturating_sub(1))
}

#[cfg(test)]
pub(crate) mod tests;
