//! openraft's log, on the node's log.
//!
//! Invariants
//! - Votes, appends, truncations and purges of a shard go down one first-in first-out path, and each answers when it is on disk.
//! - A read gives exactly the contiguous range that it was asked for, or an error that stops the node. Only what lies outside the log is
//!   left out; a log that refused entries does not know what lies outside, and gives an error.
//! - Batches wait in memory for their apply only as far as [`READ_AHEAD_BYTES_MAX`] goes.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use cairn_storage::log::{LogEntry, LogError, ShardLog};
use cairn_storage::read_progress::Reads;
use cairn_storage::{EntryId, ShardStore};
use futures::{Stream, TryStreamExt};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use tokio::sync::Notify;

use crate::entry::{Record, decode_ballot, decode_payload, encode_ballot, encode_payload};
use crate::limits::APPEND_BYTES_TARGET;
use crate::replication::append_coalescing::Trailing;
use crate::type_config::{Ballot, RaftEntry, RaftLogId, Types, log_id};

/// One read of the log takes at most this many bytes where a whole range is wanted; more follow.
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;
/// openraft reads all that it will apply next before it applies any of it, whatever that weighs: a thousand entries, or more. Batches
/// that lie further than this behind what is applied are [left in the log](Record::left_in_log), and read again in their turn.
pub(crate) const READ_AHEAD_BYTES_MAX: u64 = 8 * 1024 * 1024;

pub(crate) fn entry_id(id: &RaftLogId) -> EntryId {
    EntryId { term: id.leader_id.term, leader: id.leader_id.node_id, index: id.index }
}

pub(crate) fn raft_log_id(id: EntryId) -> RaftLogId {
    log_id(id.term, id.leader, id.index)
}

/// A shard's log as openraft wants it.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: ShardLog,
    tables: ShardStore,
    meter: Arc<LogMeter>,
    trailing: Arc<Trailing>,
    reads: Reads,
}

impl LogStore {
    pub fn new(log: ShardLog, tables: ShardStore, meter: Arc<LogMeter>, trailing: Arc<Trailing>) -> Self {
        Self { log, tables, meter, trailing, reads: Reads::default() }
    }

    /// What is read of it and of its clones; and votes, truncations and purges, which the core waits for as for a read.
    pub fn reads(&self) -> Reads {
        self.reads.clone()
    }

    /// The first entries that the log holds of a range: no more than take so many bytes, and one at least.
    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        let _under_way = self.reads.begin();
        let read = self.log.read(range, bytes_max).await.map_err(failed)?;
        read.into_iter().map(decode).collect()
    }

    /// What the log holds of a range, entry by entry.
    pub fn entries(&self, range: Range<u64>) -> impl Stream<Item = io::Result<RaftEntry>> + Unpin + use<> {
        let chunks = self.clone().chunks(range);
        Box::pin(chunks.map_ok(|chunk| futures::stream::iter(chunk.into_iter().map(Ok))).try_flatten())
    }

    /// What the log holds of a range, chunk by chunk: after a restart that may be all that there is.
    fn chunks(self, range: Range<u64>) -> impl Stream<Item = io::Result<Vec<RaftEntry>>> {
        futures::stream::try_unfold((self, range, false), |(store, range, goes_on)| async move {
            if range.is_empty() {
                return Ok(None);
            }
            let entries = store.read(range.clone(), READ_BYTES_MAX).await?;
            let first = entries.first().map_or_else(|| store.log.first_index(), |first| first.log_id.index);
            if goes_on && first > range.start {
                return Err(io::Error::other(format!("log entry {} has gone while others were read", range.start)));
            }
            let Some(last) = entries.last() else { return Ok(None) };
            let rest = last.log_id.index + 1..range.end;
            Ok(Some((entries, (store, rest, true))))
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
        let unapplied = self.tables.applied().map_or(0, |id| id.index + 1);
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

    async fn read_vote(&mut self) -> Result<Option<Ballot>, io::Error> {
        let Some(bytes) = self.log.state().vote else { return Ok(None) };
        decode_ballot(&bytes).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("vote: {error}")))
    }

    /// At least one entry, and as many as fit into one message to a follower; none if the first one has left the log.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let mut entries = self.read(start..end, APPEND_BYTES_TARGET).await?;
        // Nothing leaves the log that a follower is still to be sent. Who has asked for it is a stream that openraft has closed meanwhile, as
        // its leader was deposed: it ends by itself, where an error would end the node.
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

    async fn save_vote(&mut self, vote: &Ballot) -> Result<(), io::Error> {
        let _under_way = self.reads.begin();
        self.log.save_vote(encode_ballot(vote)).await.map_err(failed)
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        self.log.save_committed(committed.as_ref().map(entry_id));
        if let Some(committed) = committed {
            self.trailing.committed(committed.index);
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
            self.trailing.appended(last.id.index, entries.iter().map(|entry| entry.payload.len()).sum());
        }
        let on_durable = move |result: Result<(), LogError>| callback.io_completed(result.map_err(failed));
        self.log.append(entries, Box::new(on_durable));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<RaftLogId>) -> Result<(), io::Error> {
        let last_kept = last_log_id.map(|id| id.index);
        self.meter.truncated(last_kept);
        let _under_way = self.reads.begin();
        self.log.truncate_after(last_kept).await.map_err(failed)
    }

    async fn purge(&mut self, log_id: RaftLogId) -> Result<(), io::Error> {
        self.meter.purged(log_id.index);
        let _under_way = self.reads.begin();
        self.log.purge(entry_id(&log_id)).await.map_err(failed)
    }
}

/// The first index that the log keeps for a follower that still reads it, however far behind that is.
///
/// It never passes what the core was told to purge. Whoever reads below it is cut off, and only where the core means to purge what comes
/// next does it send a checkpoint then; else it would read the same entries again, be cut off again, and so on for ever. A new leader, which
/// looks for where each follower stands, would commit nothing.
#[derive(Default)]
pub(crate) struct LogFloor(AtomicU64);

impl LogFloor {
    pub fn set(&self, first_kept: u64) {
        self.0.store(first_kept, Ordering::Relaxed);
    }

    /// Whether a follower that holds everything up to an index reads what is not kept for it.
    pub fn is_above(&self, index: u64) -> bool {
        index + 1 < self.0.load(Ordering::Relaxed)
    }
}

/// How many bytes of entries lie behind an index, about.
#[derive(Default)]
pub(crate) struct LogMeter {
    marks: Mutex<Marks>,
    /// Each time that so many bytes were appended the log has `grown`; 0: never.
    step_bytes: u64,
    grown: Notify,
}

/// Every mark says how many bytes were appended before its index.
#[derive(Default)]
struct Marks {
    bytes_total: u64,
    marks: VecDeque<(u64, u64)>,
}

/// A mark is set each time so many bytes were appended.
const MARK_BYTES: u64 = 1024 * 1024;

impl Marks {
    fn append(&mut self, index: u64, bytes: usize) {
        if self.marks.back().is_none_or(|(_, before)| self.bytes_total - before >= MARK_BYTES) {
            self.marks.push_back((index, self.bytes_total));
        }
        self.bytes_total += bytes as u64;
    }

    /// How many bytes were appended before the last mark up to an index, or before the first one if there is no such; none in an empty log.
    fn appended_before(&self, index: u64) -> Option<u64> {
        let behind = self.marks.partition_point(|(marked, _)| *marked <= index);
        self.marks.get(behind.saturating_sub(1)).map(|(_, before)| *before)
    }
}

impl LogMeter {
    /// Of a log with what earlier lives left in it.
    pub fn of(log: &ShardLog, step_bytes: u64) -> Self {
        let mut marks = Marks::default();
        log.for_each_length(|index, bytes| marks.append(index, bytes));
        Self { marks: Mutex::new(marks), step_bytes, grown: Notify::new() }
    }

    pub fn appended(&self, entries: &[LogEntry]) {
        let mut marks = self.marks.lock().expect("no one panics while holding it");
        let steps_before = marks.bytes_total.checked_div(self.step_bytes);
        entries.iter().for_each(|entry| marks.append(entry.id.index, entry.payload.len()));
        if marks.bytes_total.checked_div(self.step_bytes) > steps_before {
            self.grown.notify_one();
        }
    }

    /// Waits until the log has grown by a step since this returned last.
    pub async fn grown(&self) {
        self.grown.notified().await;
    }

    fn truncated(&self, last_kept: Option<u64>) {
        let mut marks = self.marks.lock().expect("no one panics while holding it");
        while marks.marks.back().is_some_and(|(index, _)| last_kept.is_none_or(|kept| *index > kept)) {
            let (_, bytes) = marks.marks.pop_back().expect("seen just now");
            marks.bytes_total = bytes;
        }
    }

    fn purged(&self, up_to: u64) {
        let mut marks = self.marks.lock().expect("no one panics while holding it");
        while marks.marks.get(1).is_some_and(|(index, _)| *index <= up_to + 1) {
            marks.marks.pop_front();
        }
    }

    /// How many bytes were appended and not cut off, purged ones too.
    pub fn bytes_total(&self) -> u64 {
        self.marks.lock().expect("no one panics while holding it").bytes_total
    }

    /// How many bytes the log holds before an index, less by [`MARK_BYTES`] at most.
    pub fn bytes_before(&self, index: u64) -> u64 {
        let marks = self.marks.lock().expect("no one panics while holding it");
        marks.appended_before(index).zip(marks.marks.front()).map_or(0, |(before, (_, first))| before - first)
    }

    /// How many bytes the log holds from an index on, more by [`MARK_BYTES`] at most.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let marks = self.marks.lock().expect("no one panics while holding it");
        marks.appended_before(index).map_or(0, |before| marks.bytes_total - before)
    }

    /// The index that lies so many bytes behind another one, to within a mark; none if the log ends before.
    fn index_after(&self, index: u64, bytes: u64) -> Option<u64> {
        let marks = self.marks.lock().expect("no one panics while holding it");
        let end = marks.appended_before(index)? + bytes;
        marks.marks.get(marks.marks.partition_point(|(_, before)| *before < end)).map(|(index, _)| *index)
    }

    /// The index from which on the log holds `bytes_max`, and up to a mark more; none if it holds less in all.
    pub fn keep_from(&self, bytes_max: u64) -> Option<u64> {
        let marks = self.marks.lock().expect("no one panics while holding it");
        let floor = marks.bytes_total.checked_sub(bytes_max)?;
        let at = marks.marks.partition_point(|(_, bytes)| *bytes <= floor);
        marks.marks.get(at.checked_sub(1)?).map(|(index, _)| *index)
    }
}
