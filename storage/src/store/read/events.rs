//! Replay of one journal, page by page.
//!
//! Events are immutable, so each page is scanned afresh. A journal's writes form a chain: each names the number before it. A page
//! is answered only if its writes are linked from its start to where it ends; a hole is damage, unless a permanent deletion has
//! made it meanwhile.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairn_machine::{Head, PersistenceId, ReplaySink, SequenceNumber, StoredEvent, StoredWrite};

use super::queue::Size;
use super::{PLACE_BYTES, after, weight};
use crate::engine::{Scan, Table};
use crate::keys::chunk;
use crate::store::apply::read_head;
use crate::store::{Inner, ShardStore, StoreError};

/// Chunks of one read of the engine.
const CHUNK_ROWS: usize = 64;
/// Bytes of chunks of one read of the engine.
const CHUNK_BYTES: usize = 1024 * 1024;
/// What is left of a replay is a small read if it is so many events at most.
const SMALL_EVENTS_MAX: u64 = 256;
/// A page has room for at most so many events before they are found.
const EVENTS_EXPECTED_MAX: usize = 512;

/// What a replay asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replay {
    /// The first number, inclusive.
    pub from: SequenceNumber,
    /// The last number, inclusive.
    pub to: SequenceNumber,
    /// At most this many events; at least one is answered if there is one. A page of whole writes has fewer rather than cut one.
    pub events_max: usize,
    /// The page ends after the event with which it reaches this many bytes, or after the atomic write that is taken whole, which has no more.
    pub bytes_max: usize,
    /// Whether logically deleted events are answered too, marked.
    pub include_deleted: bool,
    /// What the first page of this replay said; none for a first page.
    pub captured: Option<Watermarks>,
}

/// A journal's watermarks as they were when a replay began: the whole replay goes by them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watermarks {
    /// The highest number.
    pub highest: SequenceNumber,
    /// Events up to this are deleted.
    pub deleted_to: SequenceNumber,
    /// Events up to this are gone.
    pub removed_to: SequenceNumber,
}

impl From<&Head> for Watermarks {
    fn from(head: &Head) -> Self {
        Self { highest: head.highest, deleted_to: head.deleted_to, removed_to: head.removed_to }
    }
}

impl Watermarks {
    /// Up to where a reader is shown nothing: what is only marked as deleted is there for those who ask for it.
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
    /// Where the next page begins; none: there is nothing more up to `to` and to the captured highest number.
    pub next: Option<SequenceNumber>,
    /// Whether that is within the atomic write of the last event.
    pub is_cut: bool,
    /// To be handed in with the next page.
    pub watermarks: Watermarks,
}

impl ShardStore {
    /// One page of a journal's events.
    ///
    /// # Errors
    /// [`StoreError::Gone`] if a permanent deletion has overtaken a replay, [`StoreError::Replaced`] if a history has in which the journal is shorter;
    /// [`StoreError::Damaged`] if a write is missing or malformed; [`StoreError::Broken`].
    pub async fn read_events(&self, persistence_id: &PersistenceId, replay: Replay) -> Result<ReplayPage, StoreError> {
        self.read_events_into(persistence_id, replay, Vec::with_capacity).await
    }

    /// As [`ShardStore::read_events`], but the events are put into what `expecting` makes, on the thread that has read it. That is told how many
    /// will probably come.
    ///
    /// # Errors
    /// As [`ShardStore::read_events`].
    pub async fn read_events_into<Events: ReplaySink + Send + 'static>(
        &self,
        persistence_id: &PersistenceId,
        replay: Replay,
        expecting: fn(usize) -> Events,
    ) -> Result<ReplayPage<Events>, StoreError> {
        let inner = &*self.inner;
        loop {
            let mut removed_to = SequenceNumber(0);
            let memory = inner.replay_memory(persistence_id, replay);
            let what = match inner.read_events(memory, persistence_id, replay, expecting, &mut removed_to).await {
                Err(StoreError::Damaged { what }) => what,
                outcome => return outcome.map_err(|error| inner.note(error)),
            };
            // A hole that a permanent deletion made meanwhile is no damage. Each round needs one more deletion.
            let head = inner.head(persistence_id).await.map_err(|error| inner.note(error))?;
            if head.is_none_or(|head| head.removed_to <= removed_to) {
                let what = format!("journal {persistence_id:?}: {what}");
                return Err(inner.note(StoreError::damaged(what)));
            }
        }
    }
}

/// What memory has of a replay, all of one moment.
struct Memory {
    head: Option<Head>,
    writes: Vec<StoredWrite>,
    /// What is at or below this is in the engine; none: everything is.
    previous: Option<SequenceNumber>,
    table: Arc<dyn Table>,
}

impl Inner {
    /// Sets `removed_to` to what was removed when it looked.
    async fn read_events<Events: ReplaySink + Send + 'static>(
        &self,
        memory: Memory,
        persistence_id: &PersistenceId,
        replay: Replay,
        expecting: fn(usize) -> Events,
        removed_to: &mut SequenceNumber,
    ) -> Result<ReplayPage<Events>, StoreError> {
        let head = match memory.head {
            Some(head) => Some(head),
            // From the engine, and not from memory as it is now: that may have got the journal's next writes meanwhile, which were
            // not there to be taken with the rest.
            None => {
                let (table, persistence_id) = (Arc::clone(&memory.table), persistence_id.clone());
                self.reads.run(Size::Small, move || read_head(&*table, &persistence_id)).await?
            }
        };
        if replay.captured.is_some_and(|captured| captured.highest > head.as_ref().map(|head| head.highest).unwrap_or_default()) {
            return Err(StoreError::Replaced);
        }
        let Some(head) = head else {
            let watermarks = replay.captured.unwrap_or_default();
            return Ok(ReplayPage { events: expecting(0), next: None, is_cut: false, watermarks });
        };
        *removed_to = head.removed_to;
        let watermarks = replay.captured.unwrap_or_else(|| Watermarks::from(&head));
        let mut page = Page::new(replay, watermarks, expecting);
        if page.start > page.end || replay.events_max == 0 {
            return Ok(page.going_on_at(None));
        }
        if head.removed_to > watermarks.removed_to && page.start <= head.removed_to {
            return Err(StoreError::Gone { removed_to: head.removed_to });
        }
        let engine_to = memory.previous.unwrap_or(SequenceNumber::MAX);
        if page.start <= engine_to {
            let (table, journal) = (memory.table, head.journal);
            page = self
                .reads
                .run(page.size(), move || {
                    scan(&*table, journal, engine_to, &mut page)?;
                    Ok::<_, StoreError>(page)
                })
                .await?;
        }
        for write in chunk::with_bodies_fetched(&memory.writes) {
            if page.push(write)?.is_break() {
                break;
            }
        }
        page.finish()
    }

    fn replay_memory(&self, persistence_id: &PersistenceId, replay: Replay) -> Memory {
        let state = self.state();
        let head = state.head(persistence_id).cloned();
        let mut memory = Memory { head, writes: Vec::new(), previous: None, table: Arc::clone(&state.table) };
        let Some(head) = &memory.head else { return memory };
        memory.previous = state.previous(head.journal);
        let start = start(replay, replay.captured.unwrap_or_else(|| Watermarks::from(head)));
        let mut bytes = 0;
        for memtable in state.memtables().rev() {
            for write in memtable.writes_from(head.journal, start) {
                // The first write behind `to` is taken as well: it shows that nothing is missing before it.
                let is_behind = memory.writes.last().is_some_and(|last: &StoredWrite| last.first > replay.to);
                if memory.writes.len() > replay.events_max || bytes > replay.bytes_max || is_behind {
                    return memory;
                }
                bytes += write.body.len();
                memory.writes.push(write.clone());
            }
        }
        memory
    }
}

/// Feeds the page from the engine with writes up to `to`, until it is done.
fn scan(
    table: &dyn Table,
    journal: cairn_machine::JournalId,
    to: SequenceNumber,
    page: &mut Page<impl ReplaySink>,
) -> Result<(), StoreError> {
    let end = chunk::end(journal);
    let mut from = page.start;
    loop {
        let start = chunk::from(journal, from);
        let rows = table.scan(Scan::ascending(&start, &end, CHUNK_ROWS, CHUNK_BYTES.min(page.bytes_left())))?;
        let Some((last, _)) = rows.last() else { return Ok(()) };
        from = after(chunk::decode_key(last)?.last);
        for (_, value) in &rows {
            for write in chunk::writes(value)? {
                let write = write?;
                // A flush may have brought down more than memory left to the engine.
                if write.last < page.start || write.first > to {
                    continue;
                }
                if page.push(&write)?.is_break() {
                    return Ok(());
                }
            }
        }
        if from > to {
            return Ok(());
        }
    }
}

/// The first number that a replay answers.
fn start(replay: Replay, watermarks: Watermarks) -> SequenceNumber {
    replay.from.max(after(watermarks.hidden_to(replay.include_deleted)))
}

/// A page while it is filled.
struct Page<Events> {
    replay: Replay,
    watermarks: Watermarks,
    /// The first number that is answered.
    start: SequenceNumber,
    /// The last number that is answered.
    end: SequenceNumber,
    /// The last number of the last write seen.
    linked_to: Option<SequenceNumber>,
    /// Where each event is read to. In a box, as a page goes from thread to thread.
    at_hand: Box<StoredEvent>,
    events: Events,
    count: usize,
    bytes: usize,
    has_whole_write: bool,
    next: Option<SequenceNumber>,
    is_cut: bool,
    is_done: bool,
}

impl<Events: ReplaySink> Page<Events> {
    fn new(replay: Replay, watermarks: Watermarks, expecting: fn(usize) -> Events) -> Self {
        let (start, end) = (start(replay, watermarks), replay.to.min(watermarks.highest));
        let numbers = usize::try_from(after(end).0.saturating_sub(start.0)).unwrap_or(usize::MAX);
        Self {
            start,
            end,
            replay,
            watermarks,
            linked_to: None,
            at_hand: Box::default(),
            events: expecting(numbers.min(replay.events_max).min(EVENTS_EXPECTED_MAX)),
            count: 0,
            bytes: 0,
            has_whole_write: false,
            next: None,
            is_cut: false,
            is_done: false,
        }
    }

    fn size(&self) -> Size {
        if self.end.0 - self.start.0 < SMALL_EVENTS_MAX { Size::Small } else { Size::Large }
    }

    fn bytes_left(&self) -> usize {
        self.replay.bytes_max.saturating_sub(self.bytes).max(1)
    }

    /// Takes the next write of the journal.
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
            return Err(StoreError::damaged(format!("a write between {before} and {} is missing", write.first)));
        }
        self.linked_to = Some(write.last);
        if write.first > self.end {
            self.is_done = true;
            return Ok(ControlFlow::Break(()));
        }
        if self.is_left_whole(write) {
            self.next = Some(write.first);
        } else if !self.take_whole(write)? {
            self.take_events(write)?;
        }
        self.is_done = self.next.is_some() || write.last >= self.end;
        Ok(if self.is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Whether a write could be taken whole by a page that has room for so many events more.
    fn is_whole_within(&self, write: &StoredWrite, events_max: usize) -> bool {
        let is_asked_for = write.first >= self.start && write.last <= self.end && write.first > self.watermarks.deleted_to;
        is_asked_for && write.count as usize <= events_max && write.body.len() <= self.replay.bytes_max
    }

    /// Whether a page of whole writes ends before one that it would have to cut: both parts would be taken apart, and a next page as large takes it whole.
    fn is_left_whole(&self, write: &StoredWrite) -> bool {
        let events_max = self.replay.events_max;
        self.has_whole_write && self.is_whole_within(write, events_max) && !self.is_whole_within(write, events_max - self.count)
    }

    /// Takes a write as it is stored, if all its events belong on the page and it is wanted so.
    fn take_whole(&mut self, write: &StoredWrite) -> Result<bool, StoreError> {
        let fits = !self.is_full() && self.is_whole_within(write, self.replay.events_max - self.count);
        if !(fits && self.events.put_whole_write(write)) {
            return Ok(false);
        }
        self.has_whole_write = true;
        // Damage is for this node to find: a client could only give up.
        write.check_body()?;
        self.count += write.count as usize;
        self.bytes += PLACE_BYTES + write.body.len();
        // Else the next chunk would be read for its first number alone.
        self.next = (self.is_full() && write.last < self.end).then(|| after(write.last));
        Ok(true)
    }

    /// Takes those events of a write that belong on the page.
    fn take_events(&mut self, write: &StoredWrite) -> Result<(), StoreError> {
        let mut reading = write.read_from(self.start, self.watermarks.deleted_to)?;
        while reading.next_into(&mut self.at_hand)? {
            let event = &*self.at_hand;
            if event.event.sequence_number > self.end {
                break;
            }
            if self.is_full() {
                self.next = Some(event.event.sequence_number);
                self.is_cut = event.event.sequence_number > write.first;
                break;
            }
            self.bytes += weight(event);
            self.count += 1;
            self.events.put_event(event);
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.count >= self.replay.events_max || self.bytes >= self.replay.bytes_max.max(1)
    }

    fn going_on_at(self, next: Option<SequenceNumber>) -> ReplayPage<Events> {
        ReplayPage { events: self.events, next, is_cut: self.is_cut, watermarks: self.watermarks }
    }

    /// The page, if what was seen reaches to where it ends.
    fn finish(self) -> Result<ReplayPage<Events>, StoreError> {
        let is_whole = self.is_done || self.linked_to == Some(self.watermarks.highest);
        if is_whole {
            let next = self.next;
            return Ok(self.going_on_at(next));
        }
        // The limits may have cut memory's part short; what was taken is linked, and the next page goes on behind it.
        match self.linked_to {
            Some(linked_to) if self.count > 0 => Ok(self.going_on_at(Some(after(linked_to)))),
            _ => Err(StoreError::damaged(format!("the writes from {} to {} are missing", self.start, self.end))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StoreSettings;
    use crate::store::tests::world::{Place, Taken, World, delete, event, id, replay_from, small};

    #[tokio::test]
    async fn a_write_is_taken_whole_unless_a_bound_or_a_deletion_cuts_it() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for first in [1, 11, 21] {
            world.write("a", &Vec::from_iter((first..first + 10).map(|number| event(number, &[])))).await;
        }
        world.flush().await;
        world.apply(vec![delete("a", 1, false)]).await;
        let read = async |replay| {
            let page = world.tables().read_events_into(&id("a"), replay, Taken::expecting).await.expect("reads");
            (page.events.events.len(), page.events.whole_writes, page.next.map(|next| next.0))
        };
        assert_eq!(read(replay_from(11)).await, (20, 2, None));
        assert_eq!(read(replay_from(12)).await, (19, 1, None));
        assert_eq!(read(Replay { include_deleted: true, ..replay_from(1) }).await, (30, 2, None));
        assert_eq!(read(Replay { to: SequenceNumber(29), ..replay_from(11) }).await, (19, 1, None));
        assert_eq!(read(Replay { events_max: 10, ..replay_from(11) }).await, (10, 1, Some(21)));
        assert_eq!(
            read(Replay { events_max: 19, ..replay_from(11) }).await,
            (10, 1, Some(21)),
            "the page ends before a write that it would cut"
        );
        assert_eq!(read(Replay { events_max: 9, ..replay_from(21) }).await, (9, 0, Some(30)));
        assert_eq!(read(Replay { events_max: 19, to: SequenceNumber(29), ..replay_from(11) }).await, (19, 1, None));
        assert_eq!(read(Replay { bytes_max: 1, ..replay_from(11) }).await, (1, 0, Some(12)));
    }

    #[tokio::test]
    async fn a_page_says_whether_it_ends_within_a_write() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for first in [1, 4] {
            world.write("a", &Vec::from_iter((first..first + 3).map(|number| event(number, &[])))).await;
        }
        for (events_max, is_cut) in [(1, true), (2, true), (3, false), (4, true), (6, false)] {
            let page = world.tables().read_events(&id("a"), Replay { events_max, ..replay_from(1) }).await.expect("reads");
            assert_eq!(page.is_cut, is_cut, "after {events_max}");
        }
    }

    #[tokio::test]
    async fn a_page_of_events_keeps_nothing_of_the_entry_that_brought_them() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        world.append("a", 1).await;
        let entry = world.tables().inner.replay_memory(&id("a"), replay_from(1)).writes[0].body.clone();
        let page = world.tables().read_events(&id("a"), replay_from(1)).await.expect("reads");
        let payload = &page.events[0].event.payload.bytes;
        assert!(!payload.is_empty() && !entry.as_ptr_range().contains(&payload.as_ptr()));
    }

    #[tokio::test]
    async fn a_malformed_body_is_damage_also_where_it_is_taken_whole() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        world.append("a", 3).await;
        let (inner, replay) = (&world.tables().inner, replay_from(1));
        let body = inner.replay_memory(&id("a"), replay).writes[0].body.clone();
        let manifest_is_no_text = body.iter().map(|byte| if *byte == b'm' { 0xff } else { *byte }).collect();
        for malformed in [body.slice(..body.len() - 1), manifest_is_no_text] {
            let mut memory = inner.replay_memory(&id("a"), replay);
            memory.writes[0].body = malformed;
            let page = inner.read_events(memory, &id("a"), replay, Taken::expecting, &mut SequenceNumber(0)).await;
            assert!(matches!(page, Err(StoreError::Damaged { .. })), "{page:?}");
        }
    }

    #[tokio::test]
    async fn a_write_that_is_applied_while_a_replay_begins_is_no_hole() {
        let mut world = World::new(Place::memory(), StoreSettings { cached_heads_max: 0, ..small(1_000_000) }).await;
        world.append("a", 3).await;
        world.flush().await;
        let (inner, replay) = (world.tables().inner.clone(), replay_from(4));
        let memory = inner.replay_memory(&id("a"), replay);
        assert!(memory.head.is_none(), "the engine is asked for it");
        world.append("a", 2).await;
        let page = inner.read_events(memory, &id("a"), replay, Vec::with_capacity, &mut SequenceNumber(0)).await;
        let page = page.expect("nothing is missing");
        assert_eq!((page.events, page.next, page.watermarks.highest), (Vec::new(), None, SequenceNumber(3)));
    }
}
