//! The tables of one shard: its journals and snapshots, in a memtable over the log's entries and in an engine below it.
//!
//! The log is the write-ahead log: entries are applied to memory, answered at once, and flushed later as one sorted ingestion,
//! with the entry up to which the table is complete. After a restart the log is applied again from there.
//!
//! Where to start reading: [`ShardStore::apply`] is the way in, `tables/applying.rs` what the rules see, `tables/flushing.rs` the way
//! down to the engine, [`crate::keys`] the layout there.
//!
//! Invariants
//! - Entries are applied in order, one at a time; what was applied is never taken back, whatever happens to its caller.
//! - Nothing is flushed that is not durable in the own log.
//! - No call of the engine runs on the caller's runtime: each goes through the [`Blocking`] part.

mod apply;
mod cache;
mod error;
mod flush;
mod gc;
mod generations;
mod install_lock;
mod read;
mod scrubber;
mod settings;
mod state;
mod subscribers;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use cairn_machine::{Batch, Command, Decision, Position, Reply, SaveId, ShardId, ShardState, Timestamp};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use crate::blocking::{Blocking, BlockingExt};
use crate::engine::{Engine, Table};
use crate::entry::EntryId;
use crate::keys::meta::{Membership, Meta};
use crate::memtable::Seeded;
use crate::read_progress::Reads;
use apply::{Loaded, Plan, plan};
use gc::mass_deletion::MassDeletion;
use gc::positions::Joining;
pub(crate) use install_lock::InstallTurn;
use read::queue::ReadQueue;
use state::State;
use subscribers::Observers;

pub use apply::Applying;
pub use apply::observer::{AppliedEntry, AppliedObserver};
pub use error::StoreError;
pub use generations::Generation;
pub use read::{
    BeginningsPage, JournalsPage, PositionedEvent, PositionedEvents, PositionsPage, PositionsRead, Replay, ReplayPage,
    SnapshotsPage, Watermarks,
};
pub use subscribers::Subscription;

pub use apply::rules::{CairnStateMachine, StateMachine};
pub use settings::StoreSettings;

// Names from 0.1.0, kept as aliases.
pub use self::{
    CairnStateMachine as CairnRules, ShardStore as Tables, StateMachine as Rules, StoreError as TablesError,
    StoreSettings as TablesSettings,
};

pub(crate) use flush::sorted_run::chunk_rows;
pub(crate) use generations::{drop_others, make_current, read_meta};

/// A change of membership, as consensus encodes it: opaque here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipChange {
    /// The membership from this entry on.
    pub membership: Bytes,
    /// The ids of all nodes that were ever members.
    pub seen_nodes: Bytes,
}

/// How far tables are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last entry applied: in memory.
    pub applied: Option<EntryId>,
    /// The last entry flushed: durable. The log below it is not needed any more.
    pub flushed: Option<EntryId>,
}

/// What tables measure of themselves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TablesStatistics {
    /// What counts towards flushes in all memtables, in bytes: their estimated memory, and commands that were refused.
    pub memtable_bytes: usize,
    /// Memtables that wait for their flush.
    pub frozen_memtables: usize,
    /// Heads kept after they were flushed or looked up.
    pub cached_heads: usize,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// Runs that a read may have to look through.
    pub runs: usize,
    /// Flushes since the tables were opened.
    pub flushes: u64,
    /// Journals whose removed events are still on disk.
    pub journals_to_reclaim: usize,
    /// Damage found since the tables were opened.
    pub damages: u64,
    /// Look-ups of the engine that apply did not foresee; always 0 unless there is an error in the program.
    pub unplanned_reads: u64,
}

/// The tables of one shard; a handle that is cheap to clone. The last one dropped ends the background work.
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
    /// One apply, or one switch of generation, at a time.
    apply_turn: Arc<Semaphore>,
    /// One ingestion at a time.
    flush_turn: Arc<Semaphore>,
    /// What callers read of the engine.
    reads: ReadQueue,
    /// What applies read of it.
    look_ups: Reads,
    /// Somebody holds the [`InstallTurn`].
    is_installing: watch::Sender<bool>,
    /// An installation has ended, and may have left its generation.
    is_generation_left: AtomicBool,
    wake_flusher: Arc<Notify>,
    progress: watch::Sender<Progress>,
    failure: watch::Sender<Option<StoreError>>,
    durable: Option<watch::Receiver<Option<u64>>>,
    observers: Observers,
    reclaim: Mutex<gc::events::Queue>,
    mass_deletion: Mutex<MassDeletion>,
    damages: AtomicU64,
    flushes: AtomicU64,
    unplanned_reads: AtomicU64,
    is_compacting: AtomicBool,
    /// A sweep was due, and is not done.
    is_sweep_owed: AtomicBool,
    /// How often the compaction that is due was postponed.
    compactions_postponed: AtomicU32,
    /// The disk is nearly full.
    is_room_short: AtomicBool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.wake_flusher.notify_one();
    }
}

impl ShardStore {
    /// Opens the tables of a shard in the engine, in the generation that is current there; creates them if they are not there.
    /// Generations left over from an installation that was not completed are dropped.
    ///
    /// Nothing is flushed beyond what `durable` says is durable in the own log; without it everything counts as durable.
    ///
    /// # Errors
    /// [`StoreError::Broken`] if the engine fails, [`StoreError::Damaged`] if a row cannot be read.
    pub async fn open(
        engine: Arc<dyn Engine>,
        shard: ShardId,
        blocking: Arc<dyn Blocking>,
        durable: Option<watch::Receiver<Option<u64>>>,
        settings: StoreSettings,
    ) -> Result<Self, StoreError> {
        let (opened_bytes, opened) = {
            let engine = Arc::clone(&engine);
            blocking
                .run(move || generations::open_current(&*engine, shard).map(|opened| (opened.table.disk_bytes(), opened)))
                .await?
        };
        let progress = Progress { applied: opened.meta.applied, flushed: opened.meta.applied };
        let newest = newest_position(&opened.meta.shard);
        let seed = Seeded(settings.hash_seed);
        let joining = Joining::new(settings.hash_seed, newest);
        let state = State::new(opened.table, opened.generation, opened.meta, &settings);
        let inner = Arc::new(Inner {
            shard,
            opened_bytes: opened_bytes.into(),
            engine,
            look_ups: Reads::default(),
            reads: ReadQueue::start(Arc::clone(&blocking), Arc::clone(&settings.position_turns)),
            blocking,
            state: RwLock::new(state),
            apply_turn: Arc::new(Semaphore::new(1)),
            flush_turn: Arc::new(Semaphore::new(1)),
            is_installing: watch::Sender::new(false),
            is_generation_left: AtomicBool::new(false),
            wake_flusher: Arc::new(Notify::new()),
            progress: watch::Sender::new(progress),
            failure: watch::Sender::new(None),
            durable,
            observers: Observers::new(newest, settings.subscriptions_max, seed),
            reclaim: Mutex::new(gc::events::Queue::new(opened.removals, opened.rows_removed, joining)),
            mass_deletion: Mutex::new(MassDeletion::new(settings.mass_deletion_events_min, Instant::now())),
            damages: AtomicU64::new(0),
            flushes: AtomicU64::new(0),
            unplanned_reads: AtomicU64::new(0),
            is_compacting: AtomicBool::new(false),
            is_sweep_owed: AtomicBool::new(false),
            compactions_postponed: AtomicU32::new(0),
            is_room_short: AtomicBool::new(false),
            settings,
        });
        let tables = Self { inner };
        tables.set_room_short(tables.inner.settings.is_room_short);
        flush::start(&tables.inner);
        Ok(tables)
    }

    /// The shard whose tables these are.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.inner.shard
    }

    /// Waits until the apply that is under way has ended, if there is one: it waits for nothing but the engine.
    pub async fn apply_ended(&self) {
        drop(self.inner.apply_turn.acquire().await);
    }

    /// Waits until no checkpoint is being installed: one that was given up has its turn for as long as the engine works on it.
    pub async fn install_ended(&self) {
        self.inner.is_installing.subscribe().wait_for(|is_installing| !is_installing).await.expect("the tables hold its sender");
    }

    /// What they took on disk when they were opened, or a checkpoint was switched in, in bytes.
    #[must_use]
    pub fn opened_bytes(&self) -> u64 {
        self.inner.opened_bytes.load(Ordering::Relaxed)
    }

    /// The last entry applied, in memory. None: the tables are empty, which with a log that was purged means that they are lost.
    #[must_use]
    pub fn applied(&self) -> Option<EntryId> {
        self.inner.state().meta.applied
    }

    /// The last entry flushed: durable.
    #[must_use]
    pub fn flushed(&self) -> Option<EntryId> {
        self.inner.state().flushed
    }

    /// How far the tables are, and every change of it.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.inner.progress.subscribe()
    }

    /// Becomes an error when the tables cannot go on: the node stops.
    #[must_use]
    pub fn failed(&self) -> watch::Receiver<Option<StoreError>> {
        self.inner.failure.subscribe()
    }

    /// The membership in force at the last entry applied.
    #[must_use]
    pub fn membership(&self) -> Option<Membership> {
        self.inner.state().membership().cloned()
    }

    /// The ids of all nodes that were ever members, as consensus encoded them; empty at the beginning.
    #[must_use]
    pub fn seen_nodes(&self) -> Bytes {
        self.inner.state().meta.seen_nodes.clone()
    }

    /// The last entry applied, and the hash over every decision up to it: equal on all replicas.
    #[must_use]
    pub fn state_hash(&self) -> (Option<EntryId>, u128) {
        let state = self.inner.state();
        (state.meta.applied, state.shard().chain)
    }

    /// Whether the first chunk of a snapshot has a place at this moment, as far as is applied: see [`ShardState::takes_upload`].
    #[must_use]
    pub fn takes_upload(&self, save_id: SaveId, moment: Timestamp) -> bool {
        self.inner.state().shard().takes_upload(save_id, moment)
    }

    /// Says whether the disk is nearly full: then whatever was removed is given back, whether that is worth the work or not.
    pub fn set_room_short(&self, is_short: bool) {
        if self.inner.is_room_short.swap(is_short, Ordering::AcqRel) == is_short {
            return;
        }
        if is_short {
            // Files that merges have replaced go with a compaction, and are in no count.
            self.inner.reclaim().note_uncounted();
        }
        self.inner.wake_flusher.notify_one();
    }

    /// To be called from time to time, as the engine's merges tell nobody of their end: one that has failed [breaks](Self::failed) the tables,
    /// and what one has found stale is given back.
    pub async fn look_after_merges(&self) {
        let table = self.inner.table();
        match self.inner.blocking.run(move || table.check().map(|()| gc::scheduler::is_much_keyless(&*table))).await {
            Ok(is_much_keyless) => {
                if is_much_keyless {
                    // Values that were replaced, as heads are, are in no count.
                    self.inner.reclaim().note_uncounted();
                }
                self.inner.wake_flusher.notify_one();
            }
            Err(error) => drop(self.inner.fail(error.into())),
        }
    }

    /// What the tables measure of themselves.
    pub async fn statistics(&self) -> TablesStatistics {
        let table = self.inner.table();
        let (disk_bytes, runs) = self.inner.blocking.run(move || (table.disk_bytes(), table.runs())).await;
        let journals_to_reclaim = self.inner.reclaim().journals();
        let state = self.inner.state();
        TablesStatistics {
            memtable_bytes: state.bytes(),
            frozen_memtables: state.frozen.len(),
            cached_heads: state.cached.len(),
            disk_bytes,
            runs,
            flushes: self.inner.flushes.load(Ordering::Relaxed),
            journals_to_reclaim,
            damages: self.inner.damages.load(Ordering::Relaxed),
            unplanned_reads: self.inner.unplanned_reads.load(Ordering::Relaxed),
        }
    }

    /// Applies an entry: decides its batch, or takes over its membership, or just counts it (both none). Entries come in order;
    /// waits when too much waits for its flush.
    ///
    /// # Errors
    /// [`StoreError::Broken`]: the node stops.
    pub async fn apply(
        &self,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
    ) -> Result<Vec<Reply>, StoreError> {
        let inner = &*self.inner;
        let _turn = inner.apply_turn.acquire().await.expect("it is never closed");
        inner.check()?;
        let outcome = async {
            inner.make_room().await?;
            inner.apply(entry, batch, membership).await
        };
        // Whatever stops an entry from being applied stops all that follow.
        outcome.await.map_err(|error| inner.fail(error))
    }
}

impl Inner {
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("nobody panics while holding it")
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("nobody panics while holding it")
    }

    pub(crate) fn table(&self) -> Arc<dyn Table> {
        Arc::clone(&self.state().table)
    }

    fn reclaim(&self) -> std::sync::MutexGuard<'_, gc::events::Queue> {
        self.reclaim.lock().expect("nobody panics while holding it")
    }

    /// The failure that stopped the tables, if any.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match &*self.failure.borrow() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Stops the tables for good.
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

    /// Nothing is applied and nothing is flushed while these are held.
    pub(crate) async fn both_turns(&self) -> (OwnedSemaphorePermit, OwnedSemaphorePermit) {
        let apply_turn = Arc::clone(&self.apply_turn).acquire_owned().await.expect("it is never closed");
        (apply_turn, self.flush_turn().await)
    }

    /// Nothing is flushed, and no generation is dropped by others, while this is held.
    pub(crate) async fn flush_turn(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.flush_turn).acquire_owned().await.expect("it is never closed")
    }

    /// Replaces the whole state by that of another generation. Blocks; both turns are held.
    pub(crate) fn replace(&self, table: Arc<dyn Table>, generation: u64, meta: Meta) -> Result<(), StoreError> {
        let removals = generations::read_removals(&*table)?;
        self.opened_bytes.store(table.disk_bytes(), Ordering::Relaxed);
        let progress = Progress { applied: meta.applied, flushed: meta.applied };
        let newest = newest_position(&meta.shard);
        let new = State::new(table, generation, meta, &self.settings);
        let old = std::mem::replace(&mut *self.state_mut(), new);
        // What was installed holds nothing that was removed.
        *self.reclaim() = gc::events::Queue::new(removals, 0, Joining::new(self.settings.hash_seed, newest));
        // In this order: who has waited for an entry asks for the newest position next.
        self.observers.begin_anew(newest);
        self.progress.send_replace(progress);
        drop(old);
        self.wake_flusher.notify_one();
        Ok(())
    }

    /// Takes note of what went wrong in a read: damage is counted, a failure of the engine stops the tables.
    pub(crate) fn note(&self, error: StoreError) -> StoreError {
        if let StoreError::Damaged { what } = &error {
            self.damages.fetch_add(1, Ordering::Relaxed);
            tracing::error!(what, "tables are damaged");
        }
        if matches!(error, StoreError::Broken { .. }) { self.fail(error) } else { error }
    }

    /// Waits until the active memtable has room.
    async fn make_room(&self) -> Result<(), StoreError> {
        let mut progress = self.progress.subscribe();
        loop {
            progress.mark_unchanged();
            {
                let mut state = self.state_mut();
                if state.has_room(self.settings.memtable_bytes_max) {
                    return Ok(());
                }
                if state.may_freeze() {
                    state.freeze();
                    self.wake_flusher.notify_one();
                    return Ok(());
                }
            }
            self.progressed(&mut progress).await?;
        }
    }

    /// Waits until a flush is done.
    async fn progressed(&self, progress: &mut watch::Receiver<Progress>) -> Result<(), StoreError> {
        let mut failure = self.failure.subscribe();
        tokio::select! {
            biased;
            // Let go of first: to borrow it again behind one who is about to tell another failure would be a deadlock.
            () = async { drop(failure.wait_for(Option::is_some).await) } => self.check(),
            _ = progress.changed() => Ok(()),
        }
    }

    async fn apply(
        &self,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
    ) -> Result<Vec<Reply>, StoreError> {
        let mut loaded = Loaded::default();
        let commands = batch.map_or(&[][..], |batch| &batch.commands);
        let hashes = Seeded(self.settings.hash_seed).hashes(commands.iter().map(Command::persistence_id));
        let outcome = loop {
            let (plan, table) = {
                let mut state = self.state_mut();
                check_order(state.meta.applied, entry)?;
                let plan = batch.map_or_else(Plan::default, |batch| {
                    // Anew after a wait for the engine: the processor has done other work, and the memtable may be another one.
                    let guesses = state.prefetch(&hashes);
                    plan(&state, &loaded, batch, guesses)
                });
                if plan.is_ready() {
                    break self.apply_planned(&mut state, entry, batch, membership, &loaded, &plan)?;
                }
                (plan, Arc::clone(&state.table))
            };
            let look_ups = self.look_ups.clone();
            loaded = self.blocking.run(move || loaded.load(&*table, plan, &look_ups)).await?;
        };
        // The state is free again: an observer may look at it.
        if let Some(observer) = &self.settings.applied {
            let Outcome { decisions, state_hash, .. } = &outcome;
            observer.applied(&AppliedEntry { shard: self.shard, entry, batch, decisions, state_hash: *state_hash });
        }
        Ok(outcome.replies)
    }

    fn apply_planned(
        &self,
        state: &mut State,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
        loaded: &Loaded,
        plan: &Plan,
    ) -> Result<Outcome, StoreError> {
        let (mut replies, mut decisions) = (Vec::new(), Vec::new());
        let mut changed = Vec::new();
        if let Some(batch) = batch {
            state.active.count(batch);
            let mut applying = Applying::new(state, loaded, plan, self.observers.has_subscriptions());
            let (rules, is_observed) = (&*self.settings.rules, self.settings.applied.is_some());
            replies = applying.apply(batch, |view, command| {
                let decision = rules.decide(view, command, batch.moment)?;
                if is_observed {
                    decisions.push(decision.clone());
                }
                Ok(decision)
            })?;
            self.unplanned_reads.fetch_add(applying.unplanned(), Ordering::Relaxed);
            changed = applying.into_highest();
        }
        if let Some(change) = membership {
            state.meta.membership = Some(Membership { entry: Some(entry), bytes: change.membership });
            state.meta.seen_nodes = change.seen_nodes;
        }
        state.meta.applied = Some(entry);
        for (persistence_id, head) in loaded.heads() {
            state.cached.put(persistence_id, head);
        }
        if state.note_removals() {
            self.wake_flusher.notify_one();
        }
        // In this order, as in `replace`.
        self.observers.advance(newest_position(state.shard()), &changed);
        self.progress.send_modify(|progress| progress.applied = Some(entry));
        Ok(Outcome { replies, decisions, state_hash: state.shard().chain })
    }
}

/// What an entry came to.
struct Outcome {
    replies: Vec<Reply>,
    /// Kept only if somebody looks on.
    decisions: Vec<Decision>,
    state_hash: u128,
}

/// The position of the newest event; 0 before the first.
fn newest_position(shard: &ShardState) -> Position {
    Position(shard.next_position.0.saturating_sub(1))
}

fn check_order(applied: Option<EntryId>, entry: EntryId) -> Result<(), StoreError> {
    match applied {
        Some(applied) if entry.index <= applied.index => {
            Err(StoreError::broken(format!("entry {entry} came after entry {applied}")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(crate) mod tests;
