//! Paginated replay of one journal, newest event first.
//!
//! The read follows the chain of writes: each names the last sequence number of the one before it. Gaps in the numbers and
//! deleted events therefore cost nothing, and a missing write is detected as in a forward replay.

use cairn_machine::{JournalId, PersistenceId, Position, Repair, SequenceNumber, StoredEvent, StoredWrite};
use std::collections::VecDeque;

use super::events::{CHUNK_BYTES, CHUNK_ROWS, Memory, SMALL_EVENTS_MAX, start};
use super::queue::Size;
use super::revisions::Repairs;
use super::{Replay, ReplayPage, Watermarks, after, overflows, weight};
use crate::engine::{Keyspace, Scan};
use crate::keys::chunk;
use crate::store::apply::read_chunk;
use crate::store::{Inner, ShardStore, StoreError};

impl ShardStore {
    /// Reads one page of a journal's events, from `replay.to` down to `replay.from`. The page's `next` is the `to` of the next
    /// page. A page may be empty although more follow.
    ///
    /// # Errors
    /// As for [`ShardStore::read_events`]. A permanent deletion fails the read only when the read reaches it.
    pub async fn read_events_backward(&self, persistence_id: &PersistenceId, replay: Replay) -> Result<ReplayPage, StoreError> {
        let inner = &*self.inner;
        loop {
            let mut removed_to = SequenceNumber(0);
            let what = match inner.read_backward(persistence_id, replay, &mut removed_to).await {
                Err(StoreError::Corrupt { what }) => what,
                outcome => return outcome.map_err(|error| inner.record_error(error)),
            };
            inner.explain_gap(persistence_id, removed_to, &what).await.map_err(|error| inner.record_error(error))?;
        }
    }
}

impl Inner {
    /// Sets `removed_to` to the deletion watermark that this attempt saw.
    async fn read_backward(
        &self,
        persistence_id: &PersistenceId,
        replay: Replay,
        removed_to: &mut SequenceNumber,
    ) -> Result<ReplayPage, StoreError> {
        let _reader = self.readers.enter();
        let mut memory = self.backward_memory(persistence_id, replay);
        let head = self.replay_head(&mut memory, persistence_id, replay.captured).await?.unwrap_or_default();
        *removed_to = head.removed_to;
        let mut page = Page::new(replay, replay.captured.unwrap_or_else(|| Watermarks::from(&head)), head.removed_to);
        page.repairs = memory.repairs;
        if page.wanted < page.start || replay.events_max == 0 {
            return Ok(ReplayPage { next: None, ..page.finish() });
        }
        if page.wanted < page.stored_from {
            return Err(StoreError::Gone { removed_to: head.removed_to });
        }
        page.extend(&memory.writes)?;
        // If the limits truncated the in-memory part, the next page continues in memory.
        if !page.is_done() && memory.previous.is_none_or(|engine_to| page.wanted <= engine_to) {
            let (keyspace, journal) = (memory.keyspace, head.journal);
            page = self.reads.run(page.size(), move || scan(&*keyspace, journal, &mut page).map(|()| page)).await?;
        }
        Ok(page.finish())
    }

    /// Copies the newest writes that the page may need, newest first.
    fn backward_memory(&self, persistence_id: &PersistenceId, replay: Replay) -> Memory {
        let state = self.state();
        let mut memory = Memory::new(&state, persistence_id);
        let Some(head) = &memory.head else { return memory };
        let to = replay.to.min(replay.captured.map_or(head.highest, |captured| captured.highest));
        let mut bytes = 0;
        for (arena, chain) in state.chains(head.journal).rev() {
            for write in arena.backward_from(chain, to).take_while(|write| write.last >= replay.from) {
                if memory.writes.len() > replay.events_max || bytes > replay.bytes_max {
                    return memory;
                }
                bytes += write.body.len();
                memory.writes.push(write.clone());
            }
        }
        memory
    }
}

/// Fills the page from the engine.
fn scan(keyspace: &dyn Keyspace, journal: JournalId, page: &mut Page) -> Result<(), StoreError> {
    // The first chunk may end above the wanted number. Each further one ends with it.
    page.extend(read_chunk(keyspace, journal, page.wanted)?.ok_or_else(|| page.missing())?.iter().rev())?;
    // Starting here avoids the tombstones of deleted chunks.
    let start = chunk::from(journal, page.stored_from);
    while !page.is_done() {
        let (wanted, end) = (page.wanted, chunk::end_up_to(journal, page.wanted));
        let rows_max = CHUNK_ROWS.min(page.events_left());
        for (_, value) in keyspace.scan(Scan::descending(&start, &end, rows_max, CHUNK_BYTES.min(page.bytes_left())))? {
            page.extend(chunk::decode(&value)?.iter().rev())?;
        }
        if page.wanted == wanted && !page.is_done() {
            return Err(page.missing());
        }
    }
    Ok(())
}

/// A page under construction.
struct Page {
    replay: Replay,
    watermarks: Watermarks,
    /// The lowest sequence number to return.
    start: SequenceNumber,
    /// Like `start`, but above any permanent deletion since the first page.
    stored_from: SequenceNumber,
    /// All events above this number have been returned.
    wanted: SequenceNumber,
    repairs: Option<Box<Repairs>>,
    events: Vec<StoredEvent>,
    bytes: usize,
    /// Whether the event at `wanted` did not fit.
    is_full: bool,
    cut_at: Option<Position>,
}

impl Page {
    fn new(replay: Replay, watermarks: Watermarks, removed_to: SequenceNumber) -> Self {
        let (start, wanted) = (start(replay, watermarks), replay.to.min(watermarks.highest));
        let stored_from = start.max(after(removed_to));
        let (repairs, events, cut_at) = Default::default();
        Self { replay, watermarks, start, stored_from, wanted, repairs, events, bytes: 0, is_full: false, cut_at }
    }

    fn size(&self) -> Size {
        let left = (self.events_left() as u64).min(self.wanted.0 - self.start.0);
        if left < SMALL_EVENTS_MAX { Size::Small } else { Size::Large }
    }

    fn events_left(&self) -> usize {
        self.replay.events_max - self.events.len()
    }

    fn bytes_left(&self) -> usize {
        self.replay.bytes_max.max(1).saturating_sub(self.bytes)
    }

    fn is_done(&self) -> bool {
        self.wanted < self.stored_from || self.is_full || self.events_left() == 0 || self.bytes_left() == 0
    }

    fn missing(&self) -> StoreError {
        StoreError::corrupt(format!("the write at or before {} is missing", self.wanted))
    }

    /// Adds writes, given newest first, until the page is done.
    fn extend<'a>(&mut self, writes: impl IntoIterator<Item = &'a StoredWrite>) -> Result<(), StoreError> {
        for write in writes {
            if self.is_done() {
                break;
            }
            if write.last < self.wanted {
                return Err(self.missing());
            }
            if write.previous < self.wanted {
                self.take_events(write)?;
            }
        }
        Ok(())
    }

    fn take_events(&mut self, write: &StoredWrite) -> Result<(), StoreError> {
        let (count_before, repairs) = (self.events.len(), Repairs::of(&mut self.repairs, write)?);
        for event in self.candidates(write, &repairs)?.iter().rev() {
            self.wanted = event.event.sequence_number;
            let weight = weight(event);
            if self.is_done() || overflows(self.bytes, weight, self.replay.bytes_max) {
                (self.is_full, self.cut_at) = (true, (self.events.len() > count_before).then_some(event.position));
                return Ok(());
            }
            self.bytes += weight;
            self.events.push(event.detached());
        }
        self.wanted = write.previous;
        Ok(())
    }

    /// The newest wanted events of a write: as many as can fit and one more, oldest first. A write can only be decoded forward.
    fn candidates(&self, write: &StoredWrite, repairs: &[Repair]) -> Result<VecDeque<StoredEvent>, StoreError> {
        let (mut newest, mut bytes) = (VecDeque::new(), 0);
        for event in write.events_from(self.start, self.watermarks.deleted_to) {
            let mut event = event?;
            if event.event.sequence_number > self.wanted {
                break;
            }
            if !self.replay.skipped.overlay(repairs, &mut event) {
                continue;
            }
            bytes += weight(&event);
            newest.push_back(event);
            // The oldest is not needed if the page is full before the second oldest.
            while newest.len() > 2
                && (newest.len() - 2 >= self.events_left()
                    || bytes - weight(&newest[0]) - weight(&newest[1]) >= self.bytes_left())
            {
                bytes -= weight(&newest[0]);
                newest.pop_front();
            }
        }
        Ok(newest)
    }

    fn finish(self) -> ReplayPage {
        let next = (self.wanted >= self.start).then_some(self.wanted);
        ReplayPage { events: self.events, next, cut_at: self.cut_at, watermarks: self.watermarks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Family;
    use crate::store::tests::harness::{Backend, Harness, delete, event, id, replay_from, small};

    /// The numbers of a page's events, and where the next page starts.
    async fn read(harness: &Harness, replay: Replay) -> Result<(Vec<u64>, Option<u64>), StoreError> {
        let page = harness.store().read_events_backward(&id("a"), replay).await?;
        Ok((page.events.iter().map(|stored| stored.event.sequence_number.0).collect(), page.next.map(|next| next.0)))
    }

    /// Four chunks of five events, and five events in memory.
    async fn with_chunks(backend: Backend) -> Harness {
        let mut harness = Harness::new(backend, small(usize::MAX)).await;
        for _ in 0..4 {
            harness.append("a", 5).await;
            harness.flush().await;
        }
        harness.append("a", 5).await;
        harness
    }

    #[tokio::test]
    async fn missing_chunk_is_corruption_only_for_reads_that_reach_it() {
        for which in 0..4 {
            let harness = with_chunks(Backend::memory()).await;
            harness.lose_row(Family::Chunk, which);
            let lost_to = 5 * (which as u64 + 1);
            for to in [lost_to - 2, lost_to, lost_to + 1, 25] {
                let outcome = read(&harness, Replay { to: SequenceNumber(to), ..replay_from(1) }).await;
                assert!(matches!(outcome, Err(StoreError::Corrupt { .. })), "chunk {which}, to {to}: {outcome:?}");
            }
            let newer = read(&harness, Replay { events_max: 25 - lost_to as usize, ..replay_from(1) }).await;
            assert_eq!(newer, Ok(((lost_to + 1..=25).rev().collect(), Some(lost_to))));
        }
    }

    #[tokio::test]
    async fn permanent_deletion_fails_the_read_when_it_is_reached() {
        let mut harness = with_chunks(Backend::fjall()).await;
        let captured = Some(harness.store().read_events_backward(&id("a"), replay_from(1)).await.expect("reads").watermarks);
        harness.apply(vec![delete("a", 12, true)]).await;
        for _before_and_after_gc in 0..2 {
            let replay = Replay { captured, ..replay_from(1) };
            assert_eq!(read(&harness, replay).await, Ok(((13..=25).rev().collect(), Some(12))));
            let gone = StoreError::Gone { removed_to: SequenceNumber(12) };
            assert_eq!(read(&harness, Replay { to: SequenceNumber(12), ..replay }).await, Err(gone));
            assert_eq!(read(&harness, replay_from(1)).await, Ok(((13..=25).rev().collect(), None)));
            harness.flush().await;
            harness.reclaimed().await;
        }
    }

    #[tokio::test]
    async fn long_write_with_gaps_is_split_into_pages() {
        const GAP: u64 = 1 << 50;
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        harness.append("a", 1).await;
        harness.write("a", &Vec::from_iter((1..=100).map(|number| event(number * GAP, &[])))).await;
        for _in_memory_and_in_the_engine in 0..2 {
            let replay = |to, events_max, bytes_max| Replay { to: SequenceNumber(to), events_max, bytes_max, ..replay_from(1) };
            assert_eq!(read(&harness, replay(50 * GAP + 7, 2, 1_000)).await, Ok((vec![50 * GAP, 49 * GAP], Some(48 * GAP))));
            assert_eq!(read(&harness, replay(50 * GAP, 9, 1)).await, Ok((vec![50 * GAP], Some(49 * GAP))));
            assert_eq!(read(&harness, replay(GAP - 1, 9, 1_000_000)).await, Ok((vec![1], None)));
            harness.flush().await;
        }
    }
}
