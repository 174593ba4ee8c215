//! Group commit: the WAL writer takes all queued operations, writes them as one frame, syncs once, and completes them in order.
//!
//! Operations that arrive during a sync share the next frame, so all shards share the cost of each fsync.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cairn_machine::ShardId;
use tokio::time::{Instant, timeout};

use super::error::LogError;
use super::frame::{FRAME_ALIGNMENT, FrameHeader, FrameKind, HEADER_BYTES, aligned, body_checksum, next_generation};
use super::high_water_mark::{HighWaterMark, LastFile};
use super::index::Location;
use super::preallocator::Preallocator;
use super::record::{self, RECORD_HEADER_BYTES, RecordKind};
use super::segment_files::{OPEN_SEGMENTS_MAX, SegmentFiles};
use super::segment_header::{Opening, WrittenShard};
use super::settings::SEGMENT_ALIGNMENT;
use super::state::{OnDurable, Operation, Segment, Shared, Spare};
use crate::EntryId;

/// How often `LAST` is updated under continuous writes.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// The WAL's two loops: the writer and the preallocator. No operation is written or completed until they run.
pub struct LogWriter {
    writing: WriterLoop,
    preallocator: Preallocator,
}

/// Where the next frame goes.
pub(super) struct Position {
    /// `None` in a new WAL. The first batch starts the first segment.
    pub segment: Option<CurrentSegment>,
    pub next_batch: u64,
    /// The last frame is a closing or opening frame, which proves that everything before it was synced.
    pub closed: bool,
}

impl Position {
    /// The free bytes in the current segment, if there is one.
    fn bytes_left(&self) -> Option<usize> {
        self.segment.as_ref().map(|segment| (segment.files.bytes - segment.offset) as usize)
    }
}

pub(super) struct CurrentSegment {
    pub number: u32,
    pub files: Arc<SegmentFiles>,
    pub offset: u32,
    pub generation: u64,
    /// The body checksum of the last frame, an input to the next segment's generation.
    pub last_checksum: u64,
}

impl LogWriter {
    pub(super) fn new(shared: Arc<Shared>, position: Position, written: BTreeMap<ShardId, WrittenShard>, last: LastFile) -> Self {
        shared.lock().bytes_left = position.bytes_left().unwrap_or(0);
        let preallocator = Preallocator::new(shared.clone(), last);
        let writing = WriterLoop {
            shared,
            position,
            written,
            has_spare: false,
            leaves_segment: false,
            mark_published_at: Instant::now(),
            backlog: VecDeque::new(),
            front_entries_taken: 0,
            pending_commits: BTreeMap::new(),
            in_flight: Vec::new(),
            buffer: BytesMut::new(),
        };
        Self { writing, preallocator }
    }

    /// Runs both loops on the current task until the WAL stops or fails.
    pub async fn run(self) {
        let (writing, preallocator) = self.split();
        tokio::join!(biased; writing.run(), preallocator.run());
    }

    pub(super) fn split(self) -> (WriterLoop, Preallocator) {
        (self.writing, self.preallocator)
    }
}

impl std::fmt::Debug for LogWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter").field("next_batch", &self.writing.position.next_batch).finish_non_exhaustive()
    }
}

pub(super) struct WriterLoop {
    shared: Arc<Shared>,
    position: Position,
    /// Each shard's state on disk, including the batch being written.
    written: BTreeMap<ShardId, WrittenShard>,
    /// Whether a spare was ready at the last poll. Only this loop takes the spare.
    has_spare: bool,
    /// The current segment is [retired](super::erase), and the next one is ready.
    leaves_segment: bool,
    /// When the high-water mark was last published.
    mark_published_at: Instant,
    /// Taken from the queue, not yet written.
    backlog: VecDeque<(Operation, OnDurable)>,
    /// How many entries of the first backlog operation are already written.
    front_entries_taken: usize,
    /// Commit indexes that are saved but not yet written.
    pending_commits: BTreeMap<ShardId, EntryId>,
    /// The callbacks of the batch being written.
    in_flight: Vec<OnDurable>,
    /// The frame being built, header first. Reused across batches.
    buffer: BytesMut,
}

/// What a batch changes once it is durable.
enum Effect {
    Entries { shard: ShardId, serial: u32, last: EntryId, spans: Vec<Span> },
    Copied { shard: ShardId, copies: Vec<(u64, Location, Span)> },
    Truncated { shard: ShardId, last_kept: Option<EntryId> },
    Purged { shard: ShardId, up_to: EntryId },
    Voted { shard: ShardId, vote: Bytes },
}

/// A record's location within its frame.
#[derive(Clone, Copy)]
struct Span {
    offset: u32,
    bytes: u32,
}

#[derive(Default)]
struct Batch {
    effects: Vec<Effect>,
    records: u32,
}

impl WriterLoop {
    /// Runs until the WAL stops or fails.
    pub async fn run(mut self) {
        let error = self.work().await.err().unwrap_or(LogError::Stopped);
        self.end(error);
    }

    async fn work(&mut self) -> Result<(), LogError> {
        loop {
            let stopping = self.drain_queue()?;
            if self.leaves_segment {
                self.roll().await?;
            } else if !self.backlog.is_empty() {
                self.write_batch().await?;
            } else if stopping {
                return self.close().await;
            } else if self.is_closed() {
                self.shared.work.notified().await;
            } else if timeout(self.shared.settings.idle_close_after, self.shared.work.notified()).await.is_err() {
                // The commit index may have advanced meanwhile, which does not wake this loop.
                self.drain_queue()?;
                if self.backlog.is_empty() {
                    self.close().await?;
                }
            }
        }
    }

    /// Whether the last batch is closed and no pending commit index can be written.
    fn is_closed(&self) -> bool {
        let is_held = |(shard, committed)| self.written.get(shard).is_some_and(|written| written.holds(committed));
        self.position.closed && !self.pending_commits.iter().any(is_held)
    }

    /// Moves queued operations to the backlog. Returns whether the WAL is stopping.
    fn drain_queue(&mut self) -> Result<bool, LogError> {
        let mut state = self.shared.lock();
        if let Some(error) = &state.broken {
            return Err(error.clone());
        }
        let waiting = std::mem::take(&mut state.queue);
        for (id, shard) in state.shards.iter_mut().filter(|(_, shard)| shard.committed_dirty) {
            shard.committed_dirty = false;
            self.pending_commits.extend(shard.committed.map(|committed| (*id, committed)));
        }
        state.may_sleep = self.position.closed;
        self.has_spare = state.spare.is_some();
        self.leaves_segment = self.has_spare && state.current < state.retired_below;
        let stopping = state.stopping;
        drop(state);
        if self.backlog.is_empty() {
            self.backlog = waiting.into();
        } else {
            self.backlog.extend(waiting);
        }
        Ok(stopping)
    }

    async fn write_batch(&mut self) -> Result<(), LogError> {
        let mut batch = self.encode_batch();
        if batch.records == 0 {
            // The batch has nothing to write, and everything before it is synced.
            self.acknowledge(&batch, Location::MISSING);
            return Ok(());
        }
        let body_bytes = self.buffer.len() - HEADER_BYTES + self.pending_commits.len() * RECORD_HEADER_BYTES;
        if !self.has_space(body_bytes) {
            let encoded = std::mem::take(&mut self.buffer);
            self.roll().await?;
            self.buffer = encoded;
        }
        self.update_written(&batch.effects);
        batch.records += self.add_committed();
        let started = Instant::now();
        let frame = self.write_frame(FrameKind::Data, batch.records).await?;
        self.shared.settings.observer.synced(started.elapsed(), frame.bytes as usize, batch.records as usize);
        self.acknowledge(&batch, frame);
        if self.mark_published_at.elapsed() >= MARK_INTERVAL {
            self.publish_mark();
        }
        Ok(())
    }

    /// Completes the operations of a durable batch, in order.
    fn acknowledge(&mut self, batch: &Batch, frame: Location) {
        self.complete(batch, frame);
        for done in self.in_flight.drain(..) {
            done(Ok(()));
        }
    }

    /// Encodes as much of the backlog as fits in one batch. The first record is always taken.
    fn encode_batch(&mut self) -> Batch {
        let frame_bytes_max = self.frame_bytes_max();
        let mut batch = Batch::default();
        self.buffer.clear();
        self.buffer.resize(HEADER_BYTES, 0);
        while let Some((operation, done)) = self.backlog.pop_front() {
            let taken = std::mem::take(&mut self.front_entries_taken);
            let budget = frame_bytes_max.saturating_sub(self.buffer.len());
            let more = encode_operation(&mut self.buffer, &mut batch, &operation, taken, budget);
            if let Some(taken) = more {
                self.front_entries_taken = taken;
                self.backlog.push_front((operation, done));
                break;
            }
            self.in_flight.push(done);
        }
        batch
    }

    /// The maximum size of the next frame. Without a spare it is limited to the rest of the current segment. A purge in the batch
    /// may be the only way to free a segment, so it must not wait with the operations after it.
    fn frame_bytes_max(&self) -> usize {
        let longest = HEADER_BYTES + self.shared.settings.body_bytes_max();
        let Some(left) = self.position.bytes_left().filter(|_| !self.has_spare) else { return longest };
        longest.min(left.saturating_sub(self.pending_commits.len() * RECORD_HEADER_BYTES))
    }

    /// Applies a batch to the state that the next opening frame will record.
    fn update_written(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Entries { shard, last, spans, .. } => {
                    let written = self.written.entry(*shard).or_default();
                    let first = last.index + 1 - spans.len() as u64;
                    written.append(EntryId { index: first, ..*last });
                    written.append(*last);
                }
                Effect::Copied { .. } => {}
                Effect::Truncated { shard, last_kept } => self.written.entry(*shard).or_default().truncate(*last_kept),
                Effect::Purged { shard, up_to } => self.written.entry(*shard).or_default().purge(*up_to),
                Effect::Voted { shard, vote } => self.written.entry(*shard).or_default().vote = Some(vote.clone()),
            }
        }
    }

    /// Adds a record for each pending commit index that the written log reaches, including this batch. Returns the number added.
    fn add_committed(&mut self) -> u32 {
        let mut added = 0;
        let (written, buffer, backlog) = (&mut self.written, &mut self.buffer, &self.backlog);
        // While a truncation is still in the backlog, the disk may hold a different entry at that index.
        let has_pending_truncation = |id: &ShardId| {
            backlog.iter().any(|(operation, _)| matches!(operation, Operation::Truncate { shard, .. } if shard == id))
        };
        self.pending_commits.retain(|shard, committed| {
            let held = written.get_mut(shard).filter(|state| state.holds(committed) && !has_pending_truncation(shard));
            let Some(state) = held else { return true };
            record::encode(buffer, RecordKind::Committed, *shard, Some(*committed), &[]);
            state.committed = Some(*committed);
            added += 1;
            false
        });
        added
    }

    /// Publishes a durable batch to the shared state, and frees segments.
    fn complete(&mut self, batch: &Batch, frame: Location) {
        let mut state = self.shared.lock();
        let location = |span: Span| Location { offset: frame.offset + span.offset, bytes: span.bytes, ..frame };
        for effect in &batch.effects {
            match effect {
                Effect::Entries { shard, serial, last, spans } => {
                    let shard = state.shard(*shard);
                    let first = last.index + 1 - spans.len() as u64;
                    let mut durable = None;
                    for (index, span) in (first..).zip(spans) {
                        if shard.index.locate_pending(index, *serial, location(*span)) {
                            durable = Some(index);
                        }
                    }
                    shard.durable.raise(durable);
                }
                Effect::Copied { shard, copies } => {
                    let index = &mut state.shard(*shard).index;
                    for (at, before, span) in copies {
                        index.replace(*at, *before, location(*span));
                    }
                }
                Effect::Purged { shard, up_to } => state.shard(*shard).durable.raise(Some(up_to.index)),
                Effect::Truncated { .. } | Effect::Voted { .. } => {}
            }
        }
        state.bytes_left = self.position.bytes_left().unwrap_or(0);
        state.completed += self.in_flight.len() as u64;
        state.evict(self.shared.settings.cache_bytes_max);
        if state.free_segments() {
            self.shared.preallocator_work.notify_one();
        }
    }

    fn has_space(&self, body_bytes: usize) -> bool {
        self.position.bytes_left().is_some_and(|left| HEADER_BYTES + aligned(body_bytes) <= left)
    }

    /// Writes the buffer as one frame followed by zeros, and syncs. Returns the frame's location.
    async fn write_frame(&mut self, kind: FrameKind, records: u32) -> Result<Location, LogError> {
        let segment = self.position.segment.as_mut().expect("a frame is written into a segment");
        self.buffer.resize(aligned(self.buffer.len()), 0);
        let body = &self.buffer[HEADER_BYTES..];
        let header = FrameHeader {
            kind,
            segment: segment.number,
            offset: segment.offset,
            generation: segment.generation,
            batch: self.position.next_batch,
            body_bytes: u32::try_from(body.len()).expect("bodies are bounded"),
            records,
            body_checksum: body_checksum(body),
        };
        let frame_bytes = self.buffer.len();
        self.buffer[..HEADER_BYTES].copy_from_slice(&header.encode());
        // The zeros mark the end of the WAL for recovery, even in a recycled file. They extend to a page boundary, because a
        // partial write of an uncached page would first read it from disk.
        let begin = segment.offset as usize;
        assert!(begin + frame_bytes <= segment.files.bytes as usize, "a frame fits its segment");
        let end = (begin + frame_bytes + HEADER_BYTES).next_multiple_of(SEGMENT_ALIGNMENT as usize);
        self.buffer.resize(end.min(segment.files.bytes as usize) - begin, 0);
        let written = segment.files.writing().write_at(u64::from(segment.offset), self.buffer.split().freeze()).await;
        written.map_err(|error| LogError::io("write", &segment.files.path, error))?;
        let synced = segment.files.writing().sync_data().await;
        synced.map_err(|error| LogError::io("sync", &segment.files.path, error))?;
        let bytes = u32::try_from(frame_bytes).expect("frames fit their segment");
        let frame = Location { segment: header.segment, offset: segment.offset, bytes };
        segment.offset += bytes;
        segment.last_checksum = header.body_checksum;
        self.position.next_batch += 1;
        self.position.closed = kind != FrameKind::Data;
        Ok(frame)
    }

    /// Starts the next segment. Its opening frame is synced before anything else is written to it.
    async fn roll(&mut self) -> Result<(), LogError> {
        let spare = self.wait_for_spare().await?;
        let (generation, last_checksum) = match &self.position.segment {
            Some(segment) => (segment.generation, segment.last_checksum),
            None => (self.shared.settings.salt, 0),
        };
        let opening = Opening { segment_bytes: spare.files.bytes, recycled: spare.recycled, shards: self.written.clone() };
        self.position.segment = Some(CurrentSegment {
            number: spare.number,
            files: spare.files.clone(),
            offset: 0,
            generation: next_generation(generation, last_checksum, spare.number),
            last_checksum,
        });
        self.buffer.clear();
        self.buffer.resize(HEADER_BYTES, 0);
        opening.encode(&mut self.buffer);
        self.write_frame(FrameKind::Opening, 0).await?;
        {
            let mut state = self.shared.lock();
            state.segments.insert(spare.number, Segment { files: spare.files, free_at: None });
            state.current = spare.number;
            if let Some(old) = spare.number.checked_sub(OPEN_SEGMENTS_MAX).and_then(|old| state.segments.get(&old)) {
                old.files.close();
            }
        }
        self.publish_mark();
        Ok(())
    }

    async fn wait_for_spare(&mut self) -> Result<Spare, LogError> {
        let mut has_published_mark = self.position.segment.is_none();
        loop {
            let (is_disk_full, is_stopping) = {
                let mut state = self.shared.lock();
                if let Some(error) = &state.broken {
                    return Err(error.clone());
                }
                if let Some(spare) = state.spare.take() {
                    return Ok(spare);
                }
                (state.disk_full, state.stopping)
            };
            // The wait may last hours, and no later frame proves meanwhile that the last ones were synced.
            if is_disk_full && !std::mem::replace(&mut has_published_mark, true) {
                self.publish_mark();
            }
            if is_disk_full && is_stopping {
                return Err(LogError::Stopped);
            }
            self.shared.preallocator_work.notify_one();
            self.shared.spare_ready.notified().await;
        }
    }

    /// Writes a closing frame, which proves that the last batch was synced and records pending commit indexes.
    async fn close(&mut self) -> Result<(), LogError> {
        if !self.is_closed() && !self.has_space(self.pending_commits.len() * RECORD_HEADER_BYTES) {
            // An opening frame proves the same, but records no new commit index.
            self.roll().await?;
        }
        if self.is_closed() {
            return Ok(());
        }
        self.buffer.clear();
        self.buffer.resize(HEADER_BYTES, 0);
        let records = self.add_committed();
        self.write_frame(FrameKind::Closing, records).await?;
        self.publish_mark();
        Ok(())
    }

    /// Passes the high-water mark to the preallocator, which writes it in the background.
    fn publish_mark(&mut self) {
        let committed = self.written.iter().filter_map(|(shard, written)| Some((*shard, written.committed?.index))).collect();
        let mark = HighWaterMark { batch: self.position.next_batch - 1, committed };
        let mut state = self.shared.lock();
        for (shard, index) in &mark.committed {
            state.shard(*shard).committed_on_disk = Some(*index);
        }
        state.mark = Some(mark);
        drop(state);
        self.shared.preallocator_work.notify_one();
        self.mark_published_at = Instant::now();
    }

    /// Fails all pending operations, and then notifies the subscribers of the WAL's state.
    fn end(&mut self, error: LogError) {
        let (cause, queue) = {
            let mut state = self.shared.lock();
            (state.broken.get_or_insert(error).clone(), std::mem::take(&mut state.queue))
        };
        let later = cause.for_later_callers();
        let waiting = self.backlog.drain(..).chain(queue).map(|(_, done)| done);
        for done in self.in_flight.drain(..).chain(waiting) {
            done(Err(later.clone()));
        }
        self.shared.fail(cause);
        // Last, so that a subscriber's resulting failure is not mistaken for the root cause.
        self.shared.lock().shards.values_mut().for_each(|shard| shard.durable.end());
    }
}

impl Drop for WriterLoop {
    fn drop(&mut self) {
        // Releases the waiters if the loop never ran or was canceled. This is a no-op after a normal exit.
        self.end(LogError::of_dropped_loop());
        self.shared.end_loop();
    }
}

/// Encodes one operation into at most `budget` bytes. An empty batch always accepts one record. Returns `Some(n)` if the
/// operation continues at its entry `n` in the next batch.
fn encode_operation(
    buffer: &mut BytesMut,
    batch: &mut Batch,
    operation: &Operation,
    taken: usize,
    budget: usize,
) -> Option<usize> {
    let start = buffer.len();
    let full = |buffer: &BytesMut, records: u32, payload: usize| {
        records > 0 && buffer.len() - start + RECORD_HEADER_BYTES + payload + FRAME_ALIGNMENT > budget
    };
    let span = |offset: usize, end: usize| Span {
        offset: u32::try_from(offset).expect("bodies are bounded"),
        bytes: u32::try_from(end - offset).expect("bodies are bounded"),
    };
    let encode = |buffer: &mut BytesMut, records: &mut u32, kind, shard, id, payload: &[u8]| {
        let offset = buffer.len();
        record::encode(buffer, kind, shard, id, payload);
        *records += 1;
        span(offset, buffer.len())
    };
    match operation {
        Operation::Barrier => {}
        Operation::Append { shard, serial, entries } => {
            let mut spans = Vec::with_capacity(entries.len() - taken);
            let mut end = taken;
            for entry in &entries[taken..] {
                if full(buffer, batch.records, entry.payload.len()) {
                    break;
                }
                spans.push(encode(buffer, &mut batch.records, RecordKind::Entry, *shard, Some(entry.id), &entry.payload));
                end += 1;
            }
            if end > taken {
                let last = entries[end - 1].id;
                batch.effects.push(Effect::Entries { shard: *shard, serial: *serial, last, spans });
            }
            return (end < entries.len()).then_some(end);
        }
        Operation::Copy { shard, entries } => {
            let mut copies = Vec::with_capacity(entries.len() - taken);
            for (entry, before) in &entries[taken..] {
                if full(buffer, batch.records, entry.payload.len()) {
                    break;
                }
                let span = encode(buffer, &mut batch.records, RecordKind::Copied, *shard, Some(entry.id), &entry.payload);
                copies.push((entry.id.index, *before, span));
            }
            let end = taken + copies.len();
            batch.effects.push(Effect::Copied { shard: *shard, copies });
            return (end < entries.len()).then_some(end);
        }
        Operation::Truncate { shard, last_kept } => {
            if full(buffer, batch.records, 0) {
                return Some(0);
            }
            encode(buffer, &mut batch.records, RecordKind::Truncate, *shard, *last_kept, &[]);
            batch.effects.push(Effect::Truncated { shard: *shard, last_kept: *last_kept });
        }
        Operation::Purge { shard, up_to } => {
            if full(buffer, batch.records, 0) {
                return Some(0);
            }
            encode(buffer, &mut batch.records, RecordKind::Purge, *shard, Some(*up_to), &[]);
            batch.effects.push(Effect::Purged { shard: *shard, up_to: *up_to });
        }
        Operation::Vote { shard, vote } => {
            if full(buffer, batch.records, vote.len()) {
                return Some(0);
            }
            encode(buffer, &mut batch.records, RecordKind::Vote, *shard, None, vote);
            batch.effects.push(Effect::Voted { shard: *shard, vote: vote.clone() });
        }
    }
    None
}
