//! The state that callers, the writer and the preparer share, under one lock that is never held across an await.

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
use super::high_water_mark::Reached;
use super::index::{Place, ShardIndex};
use super::settings::LogSettings;
use crate::EntryId;
use crate::fs::{DirLock, File, Fs};

/// Called by the writer, in submission order over the whole log.
pub type OnDurable = Box<dyn FnOnce(Result<(), LogError>) + Send>;

pub(super) struct Shared {
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    pub settings: LogSettings,
    state: Mutex<State>,
    /// Wakes the writer.
    pub work: Notify,
    /// Wakes the preparer.
    pub housework: Notify,
    /// Wakes the writer when a spare segment is there.
    pub spare_ready: Notify,
    pub failed: watch::Sender<Option<LogError>>,
    pub loops: watch::Sender<Loops>,
}

/// The two loops, as long as they may work in the folder.
pub(super) struct Loops {
    /// How many have not ended.
    pub running: u8,
    /// Given back with the last of them.
    dir_lock: Option<Arc<dyn DirLock>>,
}

/// What all handles of a log share. Once the last of them is gone nobody could use the log or end it, so it ends.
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
    /// What waits for the writer, in submission order. Bounded by what its submitters admit.
    pub queue: Vec<(Operation, OnDurable)>,
    /// How many operations were ever queued, and how many of them are durable.
    pub submitted: u64,
    pub completed: u64,
    /// How many had been queued with the newest truncation or purge.
    removal_submitted: u64,
    pub shards: BTreeMap<ShardId, ShardState>,
    /// Every segment that may hold live entries, the current one included.
    pub segments: BTreeMap<u32, Segment>,
    /// The segment that is written now.
    pub current: u32,
    /// What was left of it behind the last batch, in bytes.
    pub bytes_left: usize,
    /// The newest segment that was begun to be made ready; the current one or the one after it.
    pub newest: u32,
    /// The segment that comes next, ready to be written.
    pub spare: Option<Spare>,
    /// How far the log has surely come, for the preparer to write into `LAST`.
    pub reached: Option<Reached>,
    /// Segments that nothing needs, oldest first; some are kept to be used again.
    pub freed: VecDeque<(u32, Arc<SegmentFiles>)>,
    /// What ended this log.
    pub broken: Option<LogError>,
    pub stopping: bool,
    /// The writer has no batch to close, and does not look again unless it is woken.
    pub may_sleep: bool,
    /// The last task of the preparer found no room.
    pub disk_full: bool,
    /// No freed segment is kept as long as this one is the current one: see [`super::Log::shrink`].
    pub shrunk_at: Option<u32>,
    next_serial: u32,
}

pub(super) struct ShardState {
    pub index: ShardIndex,
    pub vote: Option<Bytes>,
    pub committed: Option<EntryId>,
    /// The committed entry changed since the writer last looked.
    pub committed_waits: bool,
    /// The index of a committed entry that was noted in a frame which is synced.
    pub committed_on_disk: Option<u64>,
    pub durable: DurableIndex,
}

pub(super) struct Segment {
    pub files: Arc<SegmentFiles>,
    /// Nothing in it is live; it can go when this many operations are durable, as these made it so.
    pub free_at: Option<u64>,
}

/// An open segment.
pub(super) struct SegmentFiles {
    pub path: PathBuf,
    pub bytes: u32,
    pub writing: Arc<dyn File>,
    pub reading: Arc<dyn File>,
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
        entries: Vec<(LogEntry, Place)>,
    },
    /// Changes nothing, and is answered when everything before it is durable.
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
            housework: Notify::new(),
            spare_ready: Notify::new(),
            failed: watch::Sender::new(None),
            loops: watch::Sender::new(loops),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| {
            // The state may be half changed: nothing more is written, and everybody hears why.
            let mut state = poisoned.into_inner();
            state.broken.get_or_insert(LogError::Panicked);
            state
        })
    }

    /// Lets the loops finish what waits, and end.
    pub fn stop(&self) {
        self.lock().stopping = true;
        self.work.notify_one();
        self.spare_ready.notify_one();
    }

    /// Ends the log. The first cause stays: whoever comes later hears it at once, and whoever waits hears it from the writer, in his turn.
    pub fn fail(&self, error: LogError) {
        let cause = self.lock().broken.get_or_insert(error).clone();
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(cause);
            first
        });
        self.work.notify_one();
        self.housework.notify_one();
        self.spare_ready.notify_one();
    }

    /// One of the two loops is dropped, and does nothing in the folder any more.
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
            reached: None,
            freed: VecDeque::new(),
            broken: None,
            stopping: false,
            may_sleep: false,
            bytes_left: 0,
            disk_full: false,
            shrunk_at: None,
            next_serial: 0,
        }
    }

    /// Fails once the log broke or stops.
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

    /// The same for who waits until it is durable. A writer that is gone gives no answer.
    pub fn submit_awaited(&mut self, operation: Operation) -> impl Future<Output = Result<(), LogError>> + Send + use<> {
        let (sender, answer) = oneshot::channel();
        self.submit(operation, Box::new(move |result| drop(sender.send(result))));
        async { answer.await.unwrap_or(Err(LogError::Stopped)) }
    }

    pub fn next_serial(&mut self) -> u32 {
        self.next_serial = self.next_serial.wrapping_add(1);
        self.next_serial
    }

    /// Finds the segments that nothing needs any more, oldest first, and hands them to the preparer. Says whether there are any.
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

    /// A truncation or purge takes effect in memory before it is on disk, so a segment that it empties goes only when it is durable: a crash
    /// in between still finds the entries. It waits for nothing that was queued later, which may be waiting for its room. One that a copy
    /// empties, or that was the current one, waits for the newest removal: nobody knows which have taken of its entries.
    fn mark_empty_segments(&mut self) {
        let oldest_live = self.shards.values().filter_map(|shard| shard.index.oldest_segment()).min().unwrap_or(u32::MAX);
        for (_, empty) in self.segments.range_mut(..oldest_live.min(self.current)) {
            empty.free_at.get_or_insert(self.removal_submitted);
        }
    }

    /// Brings the cached payloads under `bytes_max`, where they are on disk. Each shard keeps an equal share, and what others
    /// leave of theirs.
    pub fn evict(&mut self, bytes_max: usize) {
        let total: usize = self.shards.values().map(|shard| shard.index.cached_bytes()).sum();
        if total <= bytes_max {
            return;
        }
        let mut holders: Vec<_> = self.shards.values_mut().map(|shard| &mut shard.index).collect();
        holders.sort_by_key(|index| index.cached_bytes());
        // Somewhat below the bound, so that not every batch has to look again.
        let mut room = bytes_max - bytes_max / 16;
        let count = holders.len();
        for (at, index) in holders.into_iter().enumerate() {
            let share = room / (count - at);
            index.evict(index.cached_bytes().saturating_sub(share));
            room = room.saturating_sub(index.cached_bytes());
        }
    }
}

impl ShardState {
    pub fn new(index: ShardIndex, vote: Option<Bytes>, committed: Option<EntryId>) -> Self {
        let durable = DurableIndex::new(index.last_stored());
        Self { index, vote, committed, committed_waits: false, committed_on_disk: committed.map(|id| id.index), durable }
    }
}
