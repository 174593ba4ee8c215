//! openraft's log storage on top of the node's WAL.
//!
//! Invariants
//! - A shard's votes, appends, truncations and purges go through one FIFO queue, and each completes when it is durable.
//! - A read returns exactly the requested contiguous range, or an error that stops the node. Only indexes outside the log are
//!   omitted. A log that has rejected entries does not know its bounds, and returns an error.
//! - Batches that wait to be applied use at most [`READ_AHEAD_BYTES_MAX`] of memory.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use cairn_storage::log::{LogEntry, LogError, ShardLog};
use cairn_storage::read_progress::ReadTracker;
use cairn_storage::{EntryId, ShardStore};
use futures::{Stream, TryStreamExt};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use tokio::sync::Notify;

use crate::entry::{Record, decode_payload, decode_vote, encode_payload, encode_vote};
use crate::limits::APPEND_BYTES_TARGET;
use crate::replication::append_coalescing::AppendCoalescer;
use crate::type_config::{RaftEntry, RaftLogId, Types, Vote, log_id};

/// Maximum bytes per chunk when a whole range is read.
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Limit on read-ahead for apply. openraft reads everything it will apply next before applying any of it, regardless of size: a
/// thousand entries or more. Batches further than this past the applied index are [left in the log](Record::left_in_log) and read
/// again when they are applied.
pub(crate) const READ_AHEAD_BYTES_MAX: u64 = 8 * 1024 * 1024;

pub(crate) fn entry_id(id: &RaftLogId) -> EntryId {
    EntryId { term: id.leader_id.term, leader: id.leader_id.node_id, index: id.index }
}

pub(crate) fn raft_log_id(id: EntryId) -> RaftLogId {
    log_id(id.term, id.leader, id.index)
}

/// Adapts a shard's log to openraft's storage traits.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: ShardLog,
    store: ShardStore,
    meter: Arc<LogMeter>,
    coalescer: Arc<AppendCoalescer>,
    reads: ReadTracker,
}

impl LogStore {
    pub fn new(log: ShardLog, store: ShardStore, meter: Arc<LogMeter>, coalescer: Arc<AppendCoalescer>) -> Self {
        Self { log, store, meter, coalescer, reads: ReadTracker::default() }
    }

    /// Progress of the reads through this store and its clones. Includes votes, truncations and purges, which block the core as
    /// reads do.
    pub fn reads(&self) -> ReadTracker {
        self.reads.clone()
    }

    /// Reads the first entries of a range, up to `bytes_max` but at least one.
    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        let _in_progress = self.reads.begin();
        let read = self.log.read(range, bytes_max).await.map_err(failed)?;
        read.into_iter().map(decode).collect()
    }

    /// Streams the entries of a range.
    pub fn entries(&self, range: Range<u64>) -> impl Stream<Item = io::Result<RaftEntry>> + Unpin + use<> {
        let chunks = self.clone().chunks(range);
        Box::pin(chunks.map_ok(|chunk| futures::stream::iter(chunk.into_iter().map(Ok))).try_flatten())
    }

    /// Streams a range in chunks. After a restart the range may be the whole log.
    fn chunks(self, range: Range<u64>) -> impl Stream<Item = io::Result<Vec<RaftEntry>>> {
        futures::stream::try_unfold((self, range, false), |(reader, range, is_continuation)| async move {
            if range.is_empty() {
                return Ok(None);
            }
            let entries = reader.read(range.clone(), READ_BYTES_MAX).await?;
            let first = entries.first().map_or_else(|| reader.log.first_index(), |first| first.log_id.index);
            if is_continuation && first > range.start {
                return Err(io::Error::other(format!("log entry {} was purged during a read", range.start)));
            }
            let Some(last) = entries.last() else { return Ok(None) };
            let rest = last.log_id.index + 1..range.end;
            Ok(Some((entries, (reader, rest, true))))
        })
    }
}

fn bounds(range: impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

fn decode(entry: LogEntry) -> io::Result<RaftEntry> {
    let payload = decode_payload(&entry.payload)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("log entry {}: {error}", entry.id)))?;
    Ok(RaftEntry { log_id: raft_log_id(entry.id), payload })
}

fn failed(error: LogError) -> io::Error {
    io::Error::other(error.to_string())
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        self.clone().chunks(bounds(range)).try_concat().await
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let unapplied = self.store.applied().map_or(0, |id| id.index + 1);
        let held_end = self.meter.index_after(unapplied, READ_AHEAD_BYTES_MAX).unwrap_or(u64::MAX);
        self.entries(bounds(range)).map_ok(move |mut entry| {
            if let EntryPayload::Normal(record) = &mut entry.payload
                && entry.log_id.index >= held_end
            {
                *record = Record::left_in_log();
            }
            entry
        })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let Some(bytes) = self.log.state().vote else { return Ok(None) };
        decode_vote(&bytes).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("vote: {error}")))
    }

    /// Returns at least one entry and as many as fit into one append request, or none if the first one is purged.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let mut entries = self.read(start..end, APPEND_BYTES_TARGET).await?;
        // Entries that a follower still needs are never purged. So this reader is a stream that openraft closed when its leader
        // was deposed. It ends by itself, whereas an error would stop the node.
        if entries.first().is_some_and(|first| first.log_id.index != start) {
            entries.clear();
        }
        Ok(entries)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.log.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(raft_log_id),
            last_log_id: state.last.or(state.purged).map(raft_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let _in_progress = self.reads.begin();
        self.log.save_vote(encode_vote(vote)).await.map_err(failed)
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        self.log.save_committed(committed.as_ref().map(entry_id));
        if let Some(committed) = committed {
            self.coalescer.committed(committed.index);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        Ok(self.log.state().committed.map(raft_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries
            .into_iter()
            .map(|entry| LogEntry { id: entry_id(&entry.log_id), payload: encode_payload(&entry.payload) })
            .collect();
        self.meter.appended(&entries);
        if let Some(last) = entries.last() {
            self.coalescer.appended(last.id.index, entries.iter().map(|entry| entry.payload.len()).sum());
        }
        let on_durable = move |result: Result<(), LogError>| callback.io_completed(result.map_err(failed));
        self.log.append(entries, Box::new(on_durable));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<RaftLogId>) -> Result<(), io::Error> {
        let last_kept = last_log_id.map(|id| id.index);
        self.meter.truncated(last_kept);
        let _in_progress = self.reads.begin();
        self.log.truncate_after(last_kept).await.map_err(failed)
    }

    async fn purge(&mut self, log_id: RaftLogId) -> Result<(), io::Error> {
        self.meter.purged(log_id.index);
        let _in_progress = self.reads.begin();
        self.log.purge(entry_id(&log_id)).await.map_err(failed)
    }
}

/// The first index that the log retains for a follower that is still reading it.
///
/// The floor never passes the purge requested from the core. A stream below it is cut off, and the core sends a checkpoint only
/// if it intends to purge the follower's next entry. Otherwise the stream would reread the same entries and be cut off in an
/// endless loop, and a new leader that is probing its followers' logs would commit nothing.
#[derive(Default)]
pub(crate) struct LogFloor {
    first_kept: AtomicU64,
    /// A lower bound that log compaction cannot undo: see `group/log_erasure.rs`.
    forced: AtomicU64,
}

impl LogFloor {
    pub fn set(&self, first_kept: u64) {
        self.first_kept.store(first_kept, Ordering::Relaxed);
    }

    pub fn force(&self, first_kept: u64) {
        self.forced.fetch_max(first_kept, Ordering::Relaxed);
    }

    /// Whether a follower that holds everything up to `index` needs entries below the floor.
    pub fn is_above(&self, index: u64) -> bool {
        index + 1 < self.first_kept.load(Ordering::Relaxed).max(self.forced.load(Ordering::Relaxed))
    }
}

/// Approximate mapping between log indexes and byte offsets.
#[derive(Default)]
pub(crate) struct LogMeter {
    marks: Mutex<Marks>,
    /// `grown` is notified each time this many bytes were appended; 0 disables it.
    step_bytes: u64,
    grown: Notify,
}

/// Each mark is an index and the number of bytes appended before it.
#[derive(Default)]
struct Marks {
    bytes_total: u64,
    marks: VecDeque<(u64, u64)>,
}

/// Bytes between two marks.
const MARK_BYTES: u64 = 1024 * 1024;

impl Marks {
    fn append(&mut self, index: u64, bytes: usize) {
        if self.marks.back().is_none_or(|(_, before)| self.bytes_total - before >= MARK_BYTES) {
            self.marks.push_back((index, self.bytes_total));
        }
        self.bytes_total += bytes as u64;
    }

    /// The byte offset of the last mark at or before `index`, or else of the first mark. `None` for an empty log.
    fn appended_before(&self, index: u64) -> Option<u64> {
        let after = self.marks.partition_point(|(marked, _)| *marked <= index);
        self.marks.get(after.saturating_sub(1)).map(|(_, before)| *before)
    }
}

impl LogMeter {
    /// Measures the entries that the log already holds.
    pub fn of(log: &ShardLog, step_bytes: u64) -> Self {
        let mut marks = Marks::default();
        log.for_each_length(|index, bytes| marks.append(index, bytes));
        Self { marks: Mutex::new(marks), step_bytes, grown: Notify::new() }
    }

    pub fn appended(&self, entries: &[LogEntry]) {
        let mut marks = self.marks.lock().expect("lock is not poisoned");
        let steps_before = marks.bytes_total.checked_div(self.step_bytes);
        entries.iter().for_each(|entry| marks.append(entry.id.index, entry.payload.len()));
        if marks.bytes_total.checked_div(self.step_bytes) > steps_before {
            self.grown.notify_one();
        }
    }

    /// Waits until the log has grown by a step since the last return.
    pub async fn grown(&self) {
        self.grown.notified().await;
    }

    fn truncated(&self, last_kept: Option<u64>) {
        let mut marks = self.marks.lock().expect("lock is not poisoned");
        while marks.marks.back().is_some_and(|(index, _)| last_kept.is_none_or(|kept| *index > kept)) {
            let (_, bytes) = marks.marks.pop_back().expect("checked above");
            marks.bytes_total = bytes;
        }
    }

    fn purged(&self, up_to: u64) {
        let mut marks = self.marks.lock().expect("lock is not poisoned");
        while marks.marks.get(1).is_some_and(|(index, _)| *index <= up_to + 1) {
            marks.marks.pop_front();
        }
    }

    /// The bytes appended and not truncated, including purged ones.
    pub fn bytes_total(&self) -> u64 {
        self.marks.lock().expect("lock is not poisoned").bytes_total
    }

    /// The bytes that the log holds before `index`, underestimated by at most [`MARK_BYTES`].
    pub fn bytes_before(&self, index: u64) -> u64 {
        let marks = self.marks.lock().expect("lock is not poisoned");
        marks.appended_before(index).zip(marks.marks.front()).map_or(0, |(before, (_, first))| before - first)
    }

    /// The bytes that the log holds from `index` on, overestimated by at most [`MARK_BYTES`].
    pub fn bytes_from(&self, index: u64) -> u64 {
        let marks = self.marks.lock().expect("lock is not poisoned");
        marks.appended_before(index).map_or(0, |before| marks.bytes_total - before)
    }

    /// The index `bytes` after `index`, to within a mark; `None` if the log ends earlier.
    fn index_after(&self, index: u64, bytes: u64) -> Option<u64> {
        let marks = self.marks.lock().expect("lock is not poisoned");
        let end = marks.appended_before(index)? + bytes;
        marks.marks.get(marks.marks.partition_point(|(_, before)| *before < end)).map(|(index, _)| *index)
    }

    /// The index from which the log holds `bytes_max`, plus at most one mark; `None` if the whole log is smaller.
    pub fn keep_from(&self, bytes_max: u64) -> Option<u64> {
        let marks = self.marks.lock().expect("lock is not poisoned");
        let floor = marks.bytes_total.checked_sub(bytes_max)?;
        let at = marks.marks.partition_point(|(_, bytes)| *bytes <= floor);
        marks.marks.get(at.checked_sub(1)?).map(|(index, _)| *index)
    }
}
