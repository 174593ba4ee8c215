//! State shared by callers, the writer and the preallocator. One mutex protects it, and is never held across an await.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use cairn_machine::ShardId;
use tokio::sync::{Notify, oneshot, watch};

use super::durable::DurableIndex;
use super::entry::LogEntry;
use super::error::LogError;
use super::high_water_mark::HighWaterMark;
use super::index::{Location, ShardIndex};
use super::segment_files::SegmentFiles;
use super::settings::LogSettings;
use crate::EntryId;
use crate::fs::{DirLock, Fs};

/// A completion callback. The writer calls these in submission order, across all shards.
pub type OnDurable = Box<dyn FnOnce(Result<(), LogError>) + Send>;

pub(super) struct Shared {
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    pub settings: LogSettings,
    state: Mutex<State>,
    /// Wakes the writer.
    pub work: Notify,
    /// Wakes the preallocator.
    pub preallocator_work: Notify,
    /// Wakes the writer when a spare segment is ready.
    pub spare_ready: Notify,
    pub failed: watch::Sender<Option<LogError>>,
    pub loops: watch::Sender<Loops>,
}

/// Tracks the writer and the preallocator, which may access the directory until they exit.
pub(super) struct Loops {
    /// The number of loops that have not exited.
    pub running: u8,
    /// Released when the last loop exits.
    dir_lock: Option<Arc<dyn DirLock>>,
}

/// Shared by all handles of a WAL. Dropping the last handle stops the WAL.
pub(super) struct Handles(pub Arc<Shared>);

impl Deref for Handles {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl Drop for Handles {
    fn drop(&mut self) {
        self.0.stop();
    }
}

pub(super) struct State {
    /// Operations waiting for the writer, in submission order. Bounded by the callers' admission control.
    pub queue: Vec<(Operation, OnDurable)>,
    /// The total number of operations queued, and of those that are durable.
    pub submitted: u64,
    pub completed: u64,
    /// The value of `submitted` at the latest truncation or purge.
    removal_submitted: u64,
    pub shards: BTreeMap<ShardId, ShardState>,
    /// Every segment that may hold live entries, the current one included.
    pub segments: BTreeMap<u32, Segment>,
    /// The segment being written.
    pub current: u32,
    /// The free bytes in the current segment after the last batch.
    pub bytes_left: usize,
    /// The newest segment whose preallocation has started: the current one or the next.
    pub newest: u32,
    /// The segment that comes next, ready to be written.
    pub spare: Option<Spare>,
    /// The high-water mark that the preallocator has yet to write to `LAST`.
    pub mark: Option<HighWaterMark>,
    /// Freed segments, oldest first. Some are retained for recycling.
    pub freed: VecDeque<(u32, Arc<SegmentFiles>)>,
    /// The error that ended the WAL.
    pub broken: Option<LogError>,
    pub stopping: bool,
    /// The writer has no batch to close, so it sleeps until it is notified.
    pub may_sleep: bool,
    /// The preallocator's last task failed on a full disk.
    pub disk_full: bool,
    /// No freed segment is retained while this segment is current. See [`super::Log::shrink`].
    pub shrunk_at: Option<u32>,
    /// Segments below this number are left early and never recycled. See [`super::erase`].
    pub retired_below: u32,
    next_serial: u32,
}

pub(super) struct ShardState {
    pub index: ShardIndex,
    pub vote: Option<Bytes>,
    pub committed: Option<EntryId>,
    /// The committed entry has changed and has yet to be written.
    pub committed_dirty: bool,
    /// A commit index that is recorded in a synced frame.
    pub committed_on_disk: Option<u64>,
    pub durable: DurableIndex,
}

pub(super) struct Segment {
    pub files: Arc<SegmentFiles>,
    /// Set once the segment has no live entry. It can be freed when this many operations are durable, including those that
    /// emptied it.
    pub free_at: Option<u64>,
}

pub(super) struct Spare {
    pub number: u32,
    pub files: Arc<SegmentFiles>,
    pub recycled: bool,
}

pub(super) enum Operation {
    Append {
        shard: ShardId,
        serial: u32,
        entries: Vec<LogEntry>,
    },
    Truncate {
        shard: ShardId,
        last_kept: Option<EntryId>,
    },
    Purge {
        shard: ShardId,
        up_to: EntryId,
    },
    Vote {
        shard: ShardId,
        vote: Bytes,
    },
    Copy {
        shard: ShardId,
        entries: Vec<(LogEntry, Location)>,
    },
    /// A no-op that completes when all earlier operations are durable.
    Barrier,
}

impl Shared {
    pub fn new(fs: Arc<dyn Fs>, dir: PathBuf, mut settings: LogSettings, state: State) -> Self {
        let loops = Loops { running: 2, dir_lock: settings.dir_lock.take() };
        Self {
            fs,
            dir,
            settings,
            state: Mutex::new(state),
            work: Notify::new(),
            preallocator_work: Notify::new(),
            spare_ready: Notify::new(),
            failed: watch::Sender::new(None),
            loops: watch::Sender::new(loops),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| {
            // The state may be inconsistent, so fail the WAL.
            let mut state = poisoned.into_inner();
            state.broken.get_or_insert(LogError::Panicked);
            state
        })
    }

    /// Asks the loops to finish the queued work and exit.
    pub fn stop(&self) {
        self.lock().stopping = true;
        self.work.notify_one();
        self.spare_ready.notify_one();
    }

    /// Fails the WAL, keeping the first cause. New callers get it immediately, and the writer reports it to queued callers in
    /// order.
    pub fn fail(&self, error: LogError) {
        let cause = self.lock().broken.get_or_insert(error).clone();
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(cause);
            first
        });
        self.work.notify_one();
        self.preallocator_work.notify_one();
        self.spare_ready.notify_one();
    }

    /// Records that one of the two loops was dropped and no longer accesses the directory.
    pub fn end_loop(&self) {
        self.loops.send_modify(|loops| {
            loops.running -= 1;
            if loops.running == 0 {
                loops.dir_lock = None;
            }
        });
    }
}

impl State {
    pub fn new(shards: BTreeMap<ShardId, ShardState>, segments: BTreeMap<u32, Segment>, current: u32) -> Self {
        Self {
            queue: Vec::new(),
            submitted: 0,
            completed: 0,
            removal_submitted: 0,
            shards,
            segments,
            current,
            newest: current,
            spare: None,
            mark: None,
            freed: VecDeque::new(),
            broken: None,
            stopping: false,
            may_sleep: false,
            bytes_left: 0,
            disk_full: false,
            shrunk_at: None,
            retired_below: 0,
            next_serial: 0,
        }
    }

    /// Returns an error if the WAL has failed or is stopping.
    pub fn check(&self) -> Result<(), LogError> {
        match &self.broken {
            Some(error) => Err(error.for_later_callers()),
            None if self.stopping => Err(LogError::Stopped),
            None => Ok(()),
        }
    }

    pub fn shard(&mut self, shard: ShardId) -> &mut ShardState {
        self.shards.get_mut(&shard).expect("a handle registered its shard")
    }

    /// Queues an operation that has taken effect in memory.
    pub fn submit(&mut self, operation: Operation, done: OnDurable) {
        self.submitted += 1;
        if matches!(operation, Operation::Truncate { .. } | Operation::Purge { .. }) {
            self.removal_submitted = self.submitted;
            self.mark_empty_segments();
        }
        self.queue.push((operation, done));
    }

    /// Like [`Self::submit`], but returns a future for the result. It yields [`LogError::Stopped`] if the writer is gone.
    pub fn submit_awaited(&mut self, operation: Operation) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        let (sender, receiver) = oneshot::channel();
        self.submit(operation, Box::new(move |result| drop(sender.send(result))));
        async { receiver.await.unwrap_or(Err(LogError::Stopped)) }
    }

    pub fn next_serial(&mut self) -> u32 {
        self.next_serial = self.next_serial.wrapping_add(1);
        self.next_serial
    }

    /// Moves unneeded segments to `freed`, oldest first, for the preallocator. Returns whether there were any.
    pub fn free_segments(&mut self) -> bool {
        self.mark_empty_segments();
        let mut any = false;
        while let Some(oldest) = self.segments.first_entry()
            && oldest.get().free_at.is_some_and(|free_at| free_at <= self.completed)
        {
            self.freed.push_back((*oldest.key(), oldest.remove().files));
            any = true;
        }
        any
    }

    /// Sets `free_at` on segments without live entries.
    ///
    /// A truncation or purge takes effect in memory before it is on disk. A segment that it empties is freed only once it is
    /// durable, so that a crash in between still finds the entries. The segment does not wait for later operations, which may
    /// themselves be waiting for its space. A segment that copy-forward emptied, or that was the current one, waits for the
    /// latest removal, because it is unknown which removals affected it.
    fn mark_empty_segments(&mut self) {
        let oldest_live = self.shards.values().filter_map(|shard| shard.index.oldest_segment()).min().unwrap_or(u32::MAX);
        for (_, empty) in self.segments.range_mut(..oldest_live.min(self.current)) {
            empty.free_at.get_or_insert(self.removal_submitted);
        }
    }

    /// Evicts synced payloads until the cache is under `bytes_max`. Each shard keeps an equal share, plus what other shards leave
    /// unused.
    pub fn evict(&mut self, bytes_max: usize) {
        let total: usize = self.shards.values().map(|shard| shard.index.cached_bytes()).sum();
        if total <= bytes_max {
            return;
        }
        let mut holders: Vec<_> = self.shards.values_mut().map(|shard| &mut shard.index).collect();
        holders.sort_by_key(|index| index.cached_bytes());
        // Evict 1/16 below the limit, so that not every batch has to evict.
        let mut budget = bytes_max - bytes_max / 16;
        let count = holders.len();
        for (at, index) in holders.into_iter().enumerate() {
            let share = budget / (count - at);
            index.evict(index.cached_bytes().saturating_sub(share));
            budget = budget.saturating_sub(index.cached_bytes());
        }
    }
}

impl ShardState {
    pub fn new(index: ShardIndex, vote: Option<Bytes>, committed: Option<EntryId>) -> Self {
        let durable = DurableIndex::new(index.last_stored());
        Self { index, vote, committed, committed_dirty: false, committed_on_disk: committed.map(|id| id.index), durable }
    }
}
