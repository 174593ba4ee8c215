//! Paginated replay of one journal.
//!
//! Each page is an independent scan, with the repairs of its time. A journal's writes form a chain, in which each records the
//! preceding sequence number. A page is returned only if its writes link up from start to end. A broken link is corruption,
//! unless a concurrent permanent deletion caused it.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairn_machine::{Head, PersistenceId, Position, Repair, ReplaySink, SequenceNumber, Skipped, StoredEvent, StoredWrite};

use super::queue::Size;
use super::revisions::Repairs;
use super::{OVERHEAD_BYTES, after, known_head, overflows, weight};
use crate::engine::{Keyspace, Row, Scan};
use crate::keys::chunk;
use crate::store::apply::read_head;
use crate::store::state::State;
use crate::store::{Inner, ShardStore, StoreError};

/// Row limit of one chunk scan.
pub(super) const CHUNK_ROWS: usize = 64;
/// Byte limit of one chunk scan.
pub(super) const CHUNK_BYTES: usize = 1024 * 1024;
/// A replay with at most this many events left counts as a small read.
pub(super) const SMALL_EVENTS_MAX: u64 = 256;
/// The maximum number of events that a page preallocates for.
const EVENTS_EXPECTED_MAX: usize = 512;

/// The parameters of one replay page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replay {
    /// The first sequence number, inclusive.
    pub from: SequenceNumber,
    /// The last sequence number, inclusive.
    pub to: SequenceNumber,
    /// The maximum number of events. At least one is returned, unless the page has only skipped ones. A page of raw writes ends early instead of
    /// splitting a write.
    pub events_max: usize,
    /// The page ends with the event that reaches this many bytes, or with the raw write that does. A raw write is never larger
    /// than this limit. An event that would exceed it by more than 1 MiB gets a page of its own.
    pub bytes_max: usize,
    /// Whether to include logically deleted events, marked as deleted.
    pub include_deleted: bool,
    /// Whether to include skipped events.
    pub skipped: Skipped,
    /// Whether the previous page announced the event at `from`. That is then returned even if it has been skipped since, because a
    /// subscriber takes its absence for a deletion of the whole write.
    pub continues_write: bool,
    /// The watermarks returned with the first page of this replay, or `None` for the first page.
    pub captured: Option<Watermarks>,
}

impl Replay {
    /// All visible events, on one page.
    pub const ALL: Self = Self {
        from: SequenceNumber(1),
        to: SequenceNumber::MAX,
        events_max: usize::MAX,
        bytes_max: usize::MAX,
        include_deleted: false,
        skipped: Skipped::Omitted,
        continues_write: false,
        captured: None,
    };
}

/// A journal's watermarks at the start of a replay. All pages of the replay use them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watermarks {
    /// The highest sequence number.
    pub highest: SequenceNumber,
    /// Events up to this number are logically deleted.
    pub deleted_to: SequenceNumber,
    /// Events up to this number are permanently deleted.
    pub removed_to: SequenceNumber,
}

impl From<&Head> for Watermarks {
    fn from(head: &Head) -> Self {
        Self { highest: head.highest, deleted_to: head.deleted_to, removed_to: head.removed_to }
    }
}

impl Watermarks {
    /// The last sequence number hidden from a reader. Logically deleted events are visible with `include_deleted`.
    #[must_use]
    pub fn hidden_to(&self, include_deleted: bool) -> SequenceNumber {
        if include_deleted { self.removed_to } else { self.deleted_to }
    }
}

/// One page of a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayPage<Events = Vec<StoredEvent>> {
    /// The events, in order.
    pub events: Events,
    /// Where the next page starts, or `None` if the replay has reached the end of its range or of the captured state.
    pub next: Option<SequenceNumber>,
    /// If the page ends in the middle of an atomic write, the position of the next event.
    pub cut_at: Option<Position>,
    /// Pass this as [`Replay::captured`] for the next page.
    pub watermarks: Watermarks,
}

impl ShardStore {
    /// Reads one page of a journal's events.
    ///
    /// # Errors
    /// - [`StoreError::Gone`] if a permanent deletion overtook the replay.
    /// - [`StoreError::Replaced`] if a checkpoint installed a history in which the journal is shorter.
    /// - [`StoreError::Corrupt`] if a write is missing or malformed.
    /// - [`StoreError::Broken`] if the store has failed.
    pub async fn read_events(&self, persistence_id: &PersistenceId, replay: Replay) -> Result<ReplayPage, StoreError> {
        self.read_events_into(persistence_id, replay, Vec::with_capacity).await
    }

    /// Like [`ShardStore::read_events`], but writes the events into a sink on the thread that reads them. `expecting` creates the
    /// sink from the expected event count.
    ///
    /// # Errors
    /// As for [`ShardStore::read_events`].
    pub async fn read_events_into<Events: ReplaySink + Send + 'static>(
        &self,
        persistence_id: &PersistenceId,
        replay: Replay,
        expecting: fn(usize) -> Events,
    ) -> Result<ReplayPage<Events>, StoreError> {
        let inner = &*self.inner;
        loop {
            let mut removed_to = SequenceNumber(0);
            let _reader = inner.readers.enter();
            let memory = inner.replay_memory(persistence_id, replay);
            let what = match inner.read_events(memory, persistence_id, replay, expecting, &mut removed_to).await {
                Err(StoreError::Corrupt { what }) => what,
                outcome => return outcome.map_err(|error| inner.record_error(error)),
            };
            inner.explain_gap(persistence_id, removed_to, &what).await.map_err(|error| inner.record_error(error))?;
        }
    }
}

/// A consistent copy of the in-memory part of a replay.
pub(super) struct Memory {
    pub head: Option<Head>,
    /// Whether a journal whose head is not in memory does not exist.
    has_all_heads: bool,
    pub writes: Vec<StoredWrite>,
    /// Sequence numbers up to this one are in the engine. `None` means that all are.
    pub previous: Option<SequenceNumber>,
    pub keyspace: Arc<dyn Keyspace>,
    pub repairs: Option<Box<Repairs>>,
}

impl Memory {
    /// Everything but the writes.
    pub(super) fn new(state: &State, persistence_id: &PersistenceId) -> Self {
        Self::of_head(state, known_head(state, persistence_id))
    }

    pub(super) fn of_head(state: &State, head: Option<Head>) -> Self {
        let previous = head.as_ref().and_then(|head| state.previous(head.journal));
        let repairs = head.as_ref().and_then(|head| Repairs::new(state, head.journal, head.repaired_to));
        let (has_all_heads, keyspace) = (state.has_all_heads(), Arc::clone(&state.keyspace));
        Self { head, has_all_heads, writes: Vec::new(), previous, keyspace, repairs }
    }

    /// Adds the writes that a page of `replay` may need.
    pub(super) fn with_writes(mut self, state: &State, replay: Replay) -> Self {
        let Some(head) = &self.head else { return self };
        let start = start(replay, replay.captured.unwrap_or_else(|| Watermarks::from(head)));
        let mut bytes = 0;
        for (arena, chain) in state.chains(head.journal) {
            for write in arena.forward_from(chain, start) {
                // Include the first write after `to`, which proves that nothing before it is missing.
                let is_behind = self.writes.last().is_some_and(|last: &StoredWrite| last.first > replay.to);
                if self.writes.len() > replay.events_max || bytes > replay.bytes_max || is_behind {
                    return self;
                }
                bytes += write.body.len();
                self.writes.push(write.clone());
            }
        }
        self
    }
}

impl Inner {
    /// A gap is not corruption if a permanent deletion went beyond `removed_to` during the read. The read is then retried, and
    /// each retry requires another deletion.
    pub(super) async fn explain_gap(
        &self,
        persistence_id: &PersistenceId,
        removed_to: SequenceNumber,
        what: &str,
    ) -> Result<(), StoreError> {
        match self.head(persistence_id).await? {
            Some(head) if head.removed_to > removed_to => Ok(()),
            _ => Err(StoreError::corrupt(format!("journal {persistence_id:?}: {what}"))),
        }
    }

    /// The head that belongs to `memory`. Fails if the journal is shorter than when the replay started.
    pub(super) async fn replay_head(
        &self,
        memory: &mut Memory,
        persistence_id: &PersistenceId,
        captured: Option<Watermarks>,
    ) -> Result<Option<Head>, StoreError> {
        let head = match memory.head.take() {
            Some(head) => Some(head),
            None if memory.has_all_heads => None,
            // Read the head from the engine. Memory may have received newer writes by now, which `memory` does not contain.
            None => {
                let (keyspace, persistence_id) = (Arc::clone(&memory.keyspace), persistence_id.clone());
                let head = self.reads.run(Size::Small, move || read_head(&*keyspace, &persistence_id)).await?;
                head.inspect(|head| memory.repairs = Repairs::flushed(&memory.keyspace, head))
            }
        };
        if captured.is_some_and(|captured| captured.highest > head.as_ref().map(|head| head.highest).unwrap_or_default()) {
            return Err(StoreError::Replaced);
        }
        Ok(head)
    }

    /// Sets `removed_to` to the deletion watermark that this attempt saw.
    async fn read_events<Events: ReplaySink + Send + 'static>(
        &self,
        mut memory: Memory,
        persistence_id: &PersistenceId,
        replay: Replay,
        expecting: fn(usize) -> Events,
        removed_to: &mut SequenceNumber,
    ) -> Result<ReplayPage<Events>, StoreError> {
        let Some(head) = self.replay_head(&mut memory, persistence_id, replay.captured).await? else {
            let watermarks = replay.captured.unwrap_or_default();
            return Ok(ReplayPage { events: expecting(0), next: None, cut_at: None, watermarks });
        };
        *removed_to = head.removed_to;
        let watermarks = replay.captured.unwrap_or_else(|| Watermarks::from(&head));
        let mut page = Page { repairs: memory.repairs, ..Page::new(replay, watermarks, expecting) };
        if page.is_empty_range() {
            return Ok(page.into_page(None));
        }
        if head.removed_to > watermarks.removed_to && page.start <= head.removed_to {
            return Err(StoreError::Gone { removed_to: head.removed_to });
        }
        let engine_to = memory.previous.unwrap_or(SequenceNumber::MAX);
        if page.start <= engine_to {
            let (keyspace, journal) = (memory.keyspace, head.journal);
            page = self
                .reads
                .run(page.size(), move || {
                    scan(&*keyspace, journal, engine_to, &mut page)?;
                    Ok::<_, StoreError>(page)
                })
                .await?;
        }
        page.finish_with(&memory.writes)
    }

    fn replay_memory(&self, persistence_id: &PersistenceId, replay: Replay) -> Memory {
        let state = self.state();
        Memory::new(&state, persistence_id).with_writes(&state, replay)
    }
}

/// Fills the page from the engine with the writes up to `to`.
fn scan(
    keyspace: &dyn Keyspace,
    journal: cairn_machine::JournalId,
    to: SequenceNumber,
    page: &mut Page<impl ReplaySink>,
) -> Result<(), StoreError> {
    let end = chunk::end(journal);
    let mut from = page.start;
    loop {
        let start = chunk::from(journal, from);
        let rows = keyspace.scan(Scan::ascending(&start, &end, CHUNK_ROWS, CHUNK_BYTES.min(page.bytes_left())))?;
        let Some((last, _)) = rows.last() else { return Ok(()) };
        from = after(chunk::decode_key(last)?.last);
        if page.push_chunks(&rows, to)?.is_break() || from > to {
            return Ok(());
        }
    }
}

/// The first sequence number that a replay returns.
pub(super) fn start(replay: Replay, watermarks: Watermarks) -> SequenceNumber {
    replay.from.max(after(watermarks.hidden_to(replay.include_deleted)))
}

/// A replay page under construction.
pub(super) struct Page<Events> {
    replay: Replay,
    watermarks: Watermarks,
    /// The first sequence number to return.
    start: SequenceNumber,
    /// The last sequence number to return.
    end: SequenceNumber,
    /// The last sequence number of the previous write.
    linked_to: Option<SequenceNumber>,
    repairs: Option<Box<Repairs>>,
    /// Reused decode buffer. It is boxed because the page moves between threads.
    current: Box<StoredEvent>,
    events: Events,
    count: usize,
    bytes: usize,
    has_raw_write: bool,
    has_skipped: bool,
    next: Option<SequenceNumber>,
    cut_at: Option<Position>,
    is_done: bool,
}

impl<Events: ReplaySink> Page<Events> {
    pub(super) fn new(replay: Replay, watermarks: Watermarks, expecting: fn(usize) -> Events) -> Self {
        let (start, end) = (start(replay, watermarks), replay.to.min(watermarks.highest));
        let numbers = usize::try_from(after(end).0.saturating_sub(start.0)).unwrap_or(usize::MAX);
        Self {
            start,
            end,
            replay,
            watermarks,
            linked_to: None,
            repairs: None,
            current: Box::default(),
            events: expecting(numbers.min(replay.events_max).min(EVENTS_EXPECTED_MAX)),
            count: 0,
            bytes: 0,
            has_raw_write: false,
            has_skipped: false,
            next: None,
            cut_at: None,
            is_done: false,
        }
    }

    pub(super) fn is_empty_range(&self) -> bool {
        self.start > self.end || self.replay.events_max == 0
    }

    fn size(&self) -> Size {
        if self.end.0 - self.start.0 < SMALL_EVENTS_MAX { Size::Small } else { Size::Large }
    }

    fn bytes_left(&self) -> usize {
        self.replay.bytes_max.saturating_sub(self.bytes).max(1)
    }

    /// Adds the writes up to `to` of the journal's next chunks.
    pub(super) fn push_chunks(&mut self, rows: &[Row], to: SequenceNumber) -> Result<ControlFlow<()>, StoreError> {
        for (_, value) in rows {
            for write in chunk::writes(value)? {
                let write = write?;
                // A concurrent flush may have added writes that the in-memory part already covers.
                if write.last >= self.start && write.first <= to && self.push(&write)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Adds the journal's next write.
    fn push(&mut self, write: &StoredWrite) -> Result<ControlFlow<()>, StoreError> {
        if self.is_done {
            return Ok(ControlFlow::Break(()));
        }
        if write.last < self.start || self.linked_to.is_some_and(|linked_to| write.last <= linked_to) {
            return Ok(ControlFlow::Continue(()));
        }
        let is_linked = match self.linked_to {
            Some(linked_to) => write.previous == linked_to,
            None => write.previous < self.start,
        };
        if !is_linked {
            let before = self.linked_to.unwrap_or(self.start);
            return Err(StoreError::corrupt(format!("a write between {before} and {} is missing", write.first)));
        }
        self.linked_to = Some(write.last);
        if write.first > self.end {
            self.is_done = true;
            return Ok(ControlFlow::Break(()));
        }
        let repairs = Repairs::of(&mut self.repairs, write)?;
        if self.defers_raw_write(write) {
            self.next = Some(write.first);
        } else if !repairs.is_empty() || !self.take_raw(write)? {
            self.take_events(write, &repairs)?;
        }
        self.is_done = self.next.is_some() || write.last >= self.end;
        Ok(if self.is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Whether `write` could be passed through raw by a page with capacity for `events_max` more events.
    fn fits_raw(&self, write: &StoredWrite, events_max: usize) -> bool {
        let is_requested = write.first >= self.start && write.last <= self.end && write.first > self.watermarks.deleted_to;
        // Older clients cannot decode origins.
        is_requested && !write.has_origins() && write.count as usize <= events_max && write.body.len() <= self.replay.bytes_max
    }

    /// Whether to end a page of raw writes before `write`. Splitting it would force both halves to be decoded, whereas the next
    /// page can pass it through raw.
    fn defers_raw_write(&self, write: &StoredWrite) -> bool {
        let events_max = self.replay.events_max;
        self.has_raw_write && self.fits_raw(write, events_max) && !self.fits_raw(write, events_max - self.count)
    }

    /// Passes a write through in its stored form, if all its events belong on the page and the sink accepts raw writes.
    fn take_raw(&mut self, write: &StoredWrite) -> Result<bool, StoreError> {
        let fits = !self.is_full() && self.fits_raw(write, self.replay.events_max - self.count);
        if !(fits && self.events.put_raw_write(write)) {
            return Ok(false);
        }
        self.has_raw_write = true;
        // Detect corruption on this node, because a client could do nothing about it.
        write.check_body()?;
        self.count += write.count as usize;
        self.bytes += OVERHEAD_BYTES + write.body.len();
        // Setting this here avoids reading the next chunk only for its first sequence number.
        self.next = (self.is_full() && write.last < self.end).then(|| after(write.last));
        Ok(true)
    }

    /// Decodes and adds the events of `write` that belong on the page.
    fn take_events(&mut self, write: &StoredWrite, repairs: &[Repair]) -> Result<(), StoreError> {
        let (mut reading, count_before) = (write.read_from(self.start, self.watermarks.deleted_to)?, self.count);
        while reading.next_into(&mut self.current)? {
            let is_visible = self.replay.skipped.overlay(repairs, &mut self.current);
            let (event, number) = (&*self.current, self.current.event.sequence_number);
            if number > self.end {
                break;
            }
            if !(is_visible || self.replay.continues_write && number == self.replay.from) {
                self.has_skipped = true;
                continue;
            }
            let weight = weight(event);
            if self.is_full() || overflows(self.bytes, weight, self.replay.bytes_max) {
                (self.next, self.cut_at) = (Some(number), (self.count > count_before).then_some(event.position));
                break;
            }
            self.bytes += weight;
            self.count += 1;
            self.events.put_event(event);
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.count >= self.replay.events_max || self.bytes >= self.replay.bytes_max.max(1)
    }

    pub(super) fn into_page(self, next: Option<SequenceNumber>) -> ReplayPage<Events> {
        ReplayPage { events: self.events, next, cut_at: self.cut_at, watermarks: self.watermarks }
    }

    /// Adds the writes in memory. Returns the page, or an error if the writes seen do not reach its end.
    pub(super) fn finish_with(mut self, writes: &[StoredWrite]) -> Result<ReplayPage<Events>, StoreError> {
        for write in chunk::prefetched(writes) {
            if self.push(write)?.is_break() {
                break;
            }
        }
        let is_whole = self.is_done || self.linked_to == Some(self.watermarks.highest);
        if is_whole {
            let next = self.next;
            return Ok(self.into_page(next));
        }
        // The limits may have truncated the in-memory part. The writes so far are linked, and the next page continues after them.
        match self.linked_to {
            Some(linked_to) if self.count > 0 || self.has_skipped => Ok(self.into_page(Some(after(linked_to)))),
            _ => Err(StoreError::corrupt(format!("the writes from {} to {} are missing", self.start, self.end))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StoreSettings;
    use crate::store::tests::harness::{Backend, Harness, RawWriteSink, delete, event, id, replay_from, small};

    #[tokio::test]
    async fn write_is_passed_raw_unless_limit_or_deletion_splits_it() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for first in [1, 11, 21] {
            harness.write("a", &Vec::from_iter((first..first + 10).map(|number| event(number, &[])))).await;
        }
        harness.flush().await;
        harness.apply(vec![delete("a", 1, false)]).await;
        let read = async |replay| {
            let page = harness.store().read_events_into(&id("a"), replay, RawWriteSink::expecting).await.expect("reads");
            (page.events.events.len(), page.events.raw_writes, page.next.map(|next| next.0))
        };
        assert_eq!(read(replay_from(11)).await, (20, 2, None));
        assert_eq!(read(replay_from(12)).await, (19, 1, None));
        assert_eq!(read(Replay { include_deleted: true, ..replay_from(1) }).await, (30, 2, None));
        assert_eq!(read(Replay { to: SequenceNumber(29), ..replay_from(11) }).await, (19, 1, None));
        assert_eq!(read(Replay { events_max: 10, ..replay_from(11) }).await, (10, 1, Some(21)));
        assert_eq!(
            read(Replay { events_max: 19, ..replay_from(11) }).await,
            (10, 1, Some(21)),
            "the page ends before a write that it would split"
        );
        assert_eq!(read(Replay { events_max: 9, ..replay_from(21) }).await, (9, 0, Some(30)));
        assert_eq!(read(Replay { events_max: 19, to: SequenceNumber(29), ..replay_from(11) }).await, (19, 1, None));
        assert_eq!(read(Replay { bytes_max: 1, ..replay_from(11) }).await, (1, 0, Some(12)));
    }

    #[tokio::test]
    async fn page_reports_ending_inside_a_write() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for first in [1, 4] {
            harness.write("a", &Vec::from_iter((first..first + 3).map(|number| event(number, &[])))).await;
        }
        for (events_max, is_cut) in [(1, true), (2, true), (3, false), (4, true), (6, false)] {
            let page = harness.store().read_events(&id("a"), Replay { events_max, ..replay_from(1) }).await.expect("reads");
            assert_eq!(page.cut_at, is_cut.then_some(Position(events_max as u64 + 1)), "after {events_max}");
        }
    }

    #[tokio::test]
    async fn page_does_not_pin_log_entry_memory() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        harness.append("a", 1).await;
        let entry = harness.store().inner.replay_memory(&id("a"), replay_from(1)).writes[0].body.clone();
        let page = harness.store().read_events(&id("a"), replay_from(1)).await.expect("reads");
        let payload = &page.events[0].event.payload.bytes;
        assert!(!payload.is_empty() && !entry.as_ptr_range().contains(&payload.as_ptr()));
    }

    #[tokio::test]
    async fn malformed_raw_write_is_corruption() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        harness.append("a", 3).await;
        let (inner, replay) = (&harness.store().inner, replay_from(1));
        let body = inner.replay_memory(&id("a"), replay).writes[0].body.clone();
        let non_utf8_manifest = body.iter().map(|byte| if *byte == b'm' { 0xff } else { *byte }).collect();
        for malformed in [body.slice(..body.len() - 1), non_utf8_manifest] {
            let mut memory = inner.replay_memory(&id("a"), replay);
            memory.writes[0].body = malformed;
            let page = inner.read_events(memory, &id("a"), replay, RawWriteSink::expecting, &mut SequenceNumber(0)).await;
            assert!(matches!(page, Err(StoreError::Corrupt { .. })), "{page:?}");
        }
    }

    #[tokio::test]
    async fn write_applied_during_replay_start_is_not_a_gap() {
        let mut harness = Harness::new(Backend::memory(), StoreSettings { cached_heads_max: 0, ..small(1_000_000) }).await;
        harness.append("a", 3).await;
        harness.flush().await;
        let (inner, replay) = (harness.store().inner.clone(), replay_from(4));
        let memory = inner.replay_memory(&id("a"), replay);
        assert!(memory.head.is_none(), "the head must come from the engine");
        harness.append("a", 2).await;
        let page = inner.read_events(memory, &id("a"), replay, Vec::with_capacity, &mut SequenceNumber(0)).await;
        let page = page.expect("nothing is missing");
        assert_eq!((page.events, page.next, page.watermarks.highest), (Vec::new(), None, SequenceNumber(3)));
    }
}
