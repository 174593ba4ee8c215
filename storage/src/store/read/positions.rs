//! Reads of a shard by position and by tag.
//!
//! Flushed events come from `blocks` where those exist. Elsewhere, position records or the tag index select the events (`index`),
//! and their writes are resolved in their journals (`lookup`). They are emitted in order (`page`). Permanently deleted events are
//! skipped. Anything else that is missing is corruption.
//!
//! Invariants
//! - A page ends no later than the shard did when the page was started, so every head that it reads is at least as new as its
//!   events.
//! - A page comes from a single generation.
//! - No lock is held during an engine read.

pub(super) mod blocks;
mod index;
mod lookup;
mod page;

use std::sync::Arc;

use cairn_machine::{PersistenceId, Position, SLICES, Skipped, StoredEvent, TimeRange};

use super::queue::Size;
use crate::store::blocks::BLOCK_BYTES;
use crate::store::cache::SLICES_CACHED_MAX;
use crate::store::{Inner, ShardStore, StoreError};
use blocks::Blocks;
use index::{Index, STEP_POSITIONS, STEP_ROWS};
use lookup::{Finder, bytes_in_memory, find_in_memory, keep_prefix, keep_slices, name_in_memory};
use page::Page;

/// A page ends after examining this many index entries, or [`STEP_POSITIONS`] positions. In a fully deleted range it is empty but
/// still advances.
const EXAMINED_MAX: usize = 4096;
/// Reading a write from its chunk costs about as much as passing over this many in a block.
const BLOCK_ENTRIES_PER_LOOKUP: u64 = 64;
/// A reader whose page has this many blocks is probably scanning.
const SCAN_BLOCKS_MIN: usize = 4;
/// The maximum bytes of writes processed inline on the caller's runtime, which also runs Raft.
const INLINE_BYTES_MAX: usize = 128 * 1024;

/// The parameters of a read by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionsRead {
    /// The first position, inclusive.
    pub from: Position,
    /// The last position, inclusive.
    pub to: Position,
    /// The maximum number of events.
    pub events_max: usize,
    /// The page ends with the event that reaches this many bytes. An event that would exceed the limit by more than 1 MiB gets a
    /// page of its own.
    pub bytes_max: usize,
    /// Whether to include logically deleted events, marked as deleted.
    pub include_deleted: bool,
    /// Whether to include skipped events.
    pub skipped: Skipped,
    /// An inclusive range of slices to return events from, or `None` for all. For other journals only the persistence id is read.
    pub slices: Option<(u16, u16)>,
    /// The times of the events to return.
    pub times: TimeRange,
    /// Whether the previous page announced the event at `from`. See [`Replay::continues_write`](super::Replay::continues_write).
    pub continues_write: bool,
}

impl PositionsRead {
    /// Reads all visible events from the first position.
    pub const ALL: Self = Self {
        from: Position(1),
        to: Position(u64::MAX),
        events_max: usize::MAX,
        bytes_max: usize::MAX,
        include_deleted: false,
        skipped: Skipped::Omitted,
        slices: None,
        times: TimeRange::ALL,
        continues_write: false,
    };
}

/// An event with its persistence id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PositionedEvent {
    /// The journal's persistence id.
    pub persistence_id: PersistenceId,
    /// The event.
    pub event: StoredEvent,
}

/// One page of events by position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PositionsPage<Events = Vec<PositionedEvent>> {
    /// The events, in position order.
    pub events: Events,
    /// Where the next page starts. It always advances, even for an empty page, until it passes the newest position.
    pub next: Position,
    /// Whether the page reaches the last requested position or the current end of the shard.
    pub is_at_end: bool,
    /// Whether the last event's atomic write has more events to return. The first of them is at `next`.
    pub is_cut: bool,
}

/// A sink for the events of a page, each with its persistence id.
pub trait PositionedEvents: for<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> + Default + Send + 'static {}

impl<T: for<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> + Default + Send + 'static> PositionedEvents for T {}

/// A sink that collects owned events.
#[derive(Default)]
struct Collected(Vec<PositionedEvent>);

impl<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> for Collected {
    fn extend<Events: IntoIterator<Item = (&'a PersistenceId, &'a StoredEvent)>>(&mut self, events: Events) {
        for (persistence_id, event) in events {
            self.0.push(PositionedEvent { persistence_id: persistence_id.clone(), event: event.detached() });
        }
    }
}

impl ShardStore {
    /// Reads one page of the shard's events by position.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if an event is missing, or [`StoreError::Broken`].
    pub async fn read_positions(&self, read: PositionsRead) -> Result<PositionsPage, StoreError> {
        self.read_matching(None, "", read).await
    }

    /// Reads one page of the shard's events that have `tag`.
    ///
    /// # Errors
    /// As for [`ShardStore::read_positions`].
    pub async fn read_tag(&self, tag: &str, read: PositionsRead) -> Result<PositionsPage, StoreError> {
        self.read_matching(Some(tag), "", read).await
    }

    /// Reads one page of the events that have `tag`, if one is given, and whose persistence id starts with `prefix`. As with
    /// slices, only the persistence id of other journals is read.
    ///
    /// # Errors
    /// As for [`ShardStore::read_positions`].
    pub async fn read_matching(&self, tag: Option<&str>, prefix: &str, read: PositionsRead) -> Result<PositionsPage, StoreError> {
        let PositionsPage { events: Collected(events), next, is_at_end, is_cut } =
            self.read_matching_into(tag, prefix, read).await?;
        Ok(PositionsPage { events, next, is_at_end, is_cut })
    }

    /// Like [`ShardStore::read_matching`], but passes each event to a sink on the thread that read it.
    ///
    /// # Errors
    /// As for [`ShardStore::read_positions`].
    pub async fn read_matching_into<Events: PositionedEvents>(
        &self,
        tag: Option<&str>,
        prefix: &str,
        mut read: PositionsRead,
    ) -> Result<PositionsPage<Events>, StoreError> {
        if read.times != TimeRange::ALL {
            read.from = self.skip_to_times(read.from, read.times).min(Position(read.to.0.saturating_add(1))).max(read.from);
        }
        if let Some(page) =
            self.inner.read_newest(Index::of(tag), prefix, read).map_err(|error| self.inner.record_error(error))?
        {
            return Ok(page);
        }
        let older = self.inner.within_one_generation(|| {
            let (inner, tag, prefix) = (Arc::clone(&self.inner), tag.map(str::to_owned), prefix.to_owned());
            self.inner.reads.run(Size::ByPosition, move || inner.read_older(Index::of(tag.as_deref()), &prefix, read, true))
        });
        let (page, blocks) = older.await.map_err(|error| self.inner.record_error(error))?;
        if blocks >= SCAN_BLOCKS_MIN && !page.is_at_end {
            // The caller reads the next page at once, so another thread prepares the one after it.
            self.inner.read_ahead(tag, Position(page.next.0 + (page.next.0 - read.from.0)), blocks + 1);
        }
        Ok(page)
    }
}

impl Inner {
    /// Fast path for a subscriber that has caught up, or for which memory has no matching events. That is less work than waking a
    /// thread. Returns `None` in all other cases.
    fn read_newest<Events: PositionedEvents>(
        &self,
        index: Index<'_>,
        prefix: &str,
        read: PositionsRead,
    ) -> Result<Option<PositionsPage<Events>>, StoreError> {
        let state = self.state();
        let end = state.shard().next_position;
        let mut page = Page::new(index, read, end);
        let Some(mut step) = index.step_in_memory(&state, page.next()) else { return Ok(None) };
        if step.wanted.first().is_some_and(|first| end.0 - first.position.0 > STEP_ROWS as u64) {
            return Ok(None);
        }
        let name_of = |journal| name_in_memory(&state, journal);
        keep_slices(&state.caches, &mut step.wanted, read.slices, name_of)?;
        keep_prefix(&mut step.wanted, prefix, name_of)?;
        if bytes_in_memory(&state, &step.wanted) > INLINE_BYTES_MAX {
            return Ok(None);
        }
        page.fill(&step, |wanted| find_in_memory(&state, wanted).map(Some))?;
        Ok(Some(page.finish()))
    }

    /// The general path. Also returns how many blocks it has used. Blocks.
    fn read_older<Events: PositionedEvents>(
        &self,
        index: Index<'_>,
        prefix: &str,
        read: PositionsRead,
        mut uses_blocks: bool,
    ) -> Result<(PositionsPage<Events>, usize), StoreError> {
        let _reader = self.readers.enter();
        let (keyspace, caches, memory_from, end, journals, generation) = {
            let state = self.state();
            uses_blocks &= state.unbuilt.is_some();
            let (keyspace, caches, shard) = (Arc::clone(&state.keyspace), Arc::clone(&state.caches), state.shard());
            (keyspace, caches, state.first_position(), shard.next_position, shard.next_journal.0, state.generation)
        };
        let mut page = Page::new(index, read, end);
        let rare = caches.prefixes.get(&*keyspace, prefix, page.next(), memory_from)?;
        if let Some(rare) = rare.as_ref().filter(|rare| rare.journals.is_empty()) {
            page.move_to(rare.before);
        }
        // The index is faster for a filter that matches few journals, if it can tell them apart without their names.
        let is_narrow = |matching: u64, all: u64| matching * BLOCK_ENTRIES_PER_LOOKUP < all;
        let has_few_slices = |(first, last): (u16, u16)| is_narrow(u64::from(last.saturating_sub(first)) + 1, SLICES.into());
        uses_blocks &= !rare.as_ref().is_some_and(|rare| is_narrow(rare.journals.len() as u64, journals))
            && !(journals <= SLICES_CACHED_MAX && read.slices.is_some_and(has_few_slices));
        let mut finder = Finder::new(self, &*keyspace, &caches, index, read.include_deleted);
        let is_filtered = !prefix.is_empty() || read.slices.is_some();
        let expected = if is_filtered { usize::MAX } else { (read.bytes_max / BLOCK_BYTES).min(read.events_max.div_ceil(64)) };
        let mut blocks = Blocks::of(&*keyspace, &caches, index, expected).filter(|_| uses_blocks);
        let (from, mut examined, mut blocks_used) = (page.next(), 0, 0);
        while !page.is_done() && examined < EXAMINED_MAX && page.next().0 - from.0 < STEP_POSITIONS {
            if let Some(blocks) = blocks.as_mut().filter(|_| page.next() < memory_from)
                && let Some(block) = blocks.at(page.next())?
            {
                let size_before = page.size();
                examined += block.add_to(&mut page, self, &mut finder, prefix, read.slices)?;
                blocks_used += 1;
                // A block that is split between two pages is fetched twice.
                if !page.has_room_to_repeat_since(size_before) {
                    break;
                }
            } else {
                let mut step = index.step(self, &*keyspace, page.next())?;
                examined += step.wanted.len();
                step.wanted.retain(|wanted| !wanted.is_removed());
                if let Some(rare) = &rare {
                    step.wanted
                        .retain(|wanted| wanted.position >= rare.before || rare.journals.binary_search(&wanted.journal).is_ok());
                }
                let name_of = |journal| finder.name(journal).inspect(|_| self.reads.record_lookup());
                keep_slices(&caches, &mut step.wanted, read.slices, name_of)?;
                keep_prefix(&mut step.wanted, prefix, name_of)?;
                page.fill(&step, |wanted| finder.find(wanted).inspect(|_| self.reads.record_lookup()))?;
            }
            // The caller retries after an install, and in a different history this loop might never reach the page's end.
            if self.state().generation != generation {
                break;
            }
        }
        Ok((page.finish(), blocks_used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::position::WriteRef;
    use crate::store::tests::harness::{Backend, Harness, delete, event, positions_all, small};

    #[tokio::test]
    async fn deletion_after_journal_lookup_is_not_corruption() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for _ in 0..3 {
            harness.append("a", 1).await;
            harness.flush().await;
        }
        let inner = Arc::clone(&harness.store().inner);
        let keyspace = inner.keyspace();
        let wanted = Index::Positions.step(&inner, &*keyspace, Position(1)).expect("reads").wanted;
        let caches = Arc::clone(&inner.state().caches);
        let mut finder = Finder::new(&inner, &*keyspace, &caches, Index::Positions, false);
        assert!(finder.find(&wanted[0]).expect("reads").is_some());
        harness.apply(vec![delete("a", 2, true)]).await;
        harness.flush().await;
        harness.reclaimed().await;
        assert!(finder.find(&wanted[1]).expect("no corruption is reported").is_none());
    }

    #[tokio::test]
    async fn evicted_head_is_read_once_between_flushes() {
        let settings = crate::store::StoreSettings { cached_heads_max: 0, ..small(usize::MAX) };
        let mut harness = Harness::new(Backend::memory(), settings).await;
        let visible = async |harness: &Harness| positions_all(harness.store(), None, PositionsRead::ALL).await.len();
        harness.append("a", 3).await;
        harness.flush().await;
        assert_eq!(visible(&harness).await, 3);
        harness.apply(vec![delete("a", 1, false)]).await;
        assert_eq!(visible(&harness).await, 2);
        harness.flush().await;
        assert_eq!(harness.store().inner.state().heads.len(), 0, "the head must come from the engine");
        assert_eq!(visible(&harness).await, 2);
        harness.lose_row(crate::keys::Family::Head, 0);
        assert_eq!(visible(&harness).await, 2);
    }

    #[tokio::test]
    async fn each_page_lookup_counts_as_disk_progress() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for journal in 0..20 {
            harness.append(&format!("journal {journal}"), 1).await;
        }
        harness.flush().await;
        let ended = || harness.store().reads().iter().map(|reads| reads.ended).sum::<u64>();
        // The slice range is empty, so only persistence ids are looked up.
        for slices in [None, Some((1, 0))] {
            let before = ended();
            harness.store().read_positions(PositionsRead { slices, ..PositionsRead::ALL }).await.expect("reads");
            assert!(ended() - before >= 20, "{slices:?}");
        }
    }

    /// Stores 1 MiB writes, each with one small tagged event.
    async fn with_large_writes(count: u64) -> Harness {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for number in 1..=count {
            let mut large = event(2 * number - 1, &[]);
            large.payload.bytes = vec![7; 1 << 20].into();
            harness.write("a", &[large, event(2 * number, &["small"])]).await;
        }
        harness
    }

    #[tokio::test]
    async fn large_write_is_not_read_inline_even_for_one_small_event() {
        let mut harness = with_large_writes(1).await;
        harness.write("a", &[event(3, &["small"])]).await;
        let is_read_inline = |from| {
            let read = PositionsRead { from: Position(from), ..PositionsRead::ALL };
            harness.store().inner.read_newest::<Collected>(Index::Tag("small"), "", read).expect("reads").is_some()
        };
        assert_eq!([2, 3].map(is_read_inline), [false, true]);
    }

    #[tokio::test]
    async fn page_reports_split_write_and_steps_do_not_split() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        // Odd events are tagged, which gives one more index entry than fits in a step.
        let (tagged, count) = (STEP_ROWS + 1, 2 * (STEP_ROWS as u64 + 1));
        let events = (1..=count).map(|number| event(number, if number % 2 == 1 { &["odd"] } else { &[] }));
        harness.write("a", &Vec::from_iter(events)).await;
        harness.append("a", 1).await;
        for _in_memory_and_in_the_engine in 0..2 {
            let read = async |tag, events_max| {
                let page = harness
                    .store()
                    .read_matching(tag, "", PositionsRead { events_max, ..PositionsRead::ALL })
                    .await
                    .expect("reads");
                (page.events.len(), page.is_cut.then_some(page.next.0))
            };
            assert_eq!(read(None, 3).await, (3, Some(4)));
            assert_eq!(read(None, 2 * tagged).await, (2 * tagged, None));
            assert_eq!(read(Some("odd"), 3).await, (3, Some(7)));
            assert_eq!(read(Some("odd"), STEP_ROWS).await, (STEP_ROWS, Some(count - 1)));
            assert_eq!(read(Some("odd"), tagged).await, (tagged, None), "the rest of the write is untagged");
            harness.flush().await;
        }
    }

    #[tokio::test]
    async fn large_event_starts_a_page_and_cuts_only_its_own_write() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        let mut large = event(2, &[]);
        large.payload.bytes = vec![7; 2 << 20].into();
        harness.append("a", 1).await;
        harness.write("a", &[large.clone()]).await;
        harness.write("b", &[event(1, &[]), large]).await;
        for _in_memory_and_in_the_engine in 0..2 {
            for (from, expected) in [(1, (1, 2, false)), (2, (1, 3, false)), (3, (1, 4, true)), (4, (1, 5, false))] {
                let read = PositionsRead { from: Position(from), bytes_max: 1_000, ..PositionsRead::ALL };
                let page = harness.store().read_positions(read).await.expect("reads");
                assert_eq!((page.events.len(), page.next.0, page.is_cut), expected, "from {from}");
            }
            harness.flush().await;
        }
    }

    #[tokio::test]
    async fn prefix_selects_journals_without_reading_the_writes_of_others() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        for name in ["order|1", "cart|1", "cart", "cart|2"] {
            harness.write(name, &[event(1, &["red"]), event(2, &[])]).await;
        }
        for _in_memory_and_in_the_engine in 0..2 {
            for (tag, expected) in [(None, &[3, 4, 7, 8][..]), (Some("red"), &[3, 7])] {
                let page = harness.store().read_matching(tag, "cart|", PositionsRead::ALL).await.expect("reads");
                assert_eq!(Vec::from_iter(page.events.iter().map(|found| found.event.position.0)), expected);
            }
            if harness.chunk_beginnings().is_empty() {
                harness.flush().await;
                harness.lose_row(crate::keys::Family::Chunk, 0);
            }
        }
    }

    #[tokio::test]
    async fn rare_prefix_needs_no_other_names_and_finds_later_journals() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        let mut written = Vec::new();
        for round in 0..4 {
            for name in (0..40).map(|number| format!("{}|{round}{number}", if number == 7 { "rare" } else { "common" })) {
                harness.append(&name, 1).await;
                written.push(name);
            }
            // Some rounds leave new journals in memory, and the others flush them behind the cached list.
            if round != 2 {
                harness.flush().await;
            }
            for prefix in ["rare|", "rare|3", "common|", "none"] {
                let (mut found, mut read) = (Vec::new(), PositionsRead { events_max: 2, ..PositionsRead::ALL });
                while read.from.0 <= written.len() as u64 {
                    let page = harness.store().read_matching(None, prefix, read).await.expect("reads");
                    found.extend(page.events.into_iter().map(|found| found.persistence_id.as_str().to_owned()));
                    read.from = page.next;
                }
                assert!(found.iter().eq(written.iter().filter(|name| name.starts_with(prefix))), "{prefix}: {found:?}");
            }
        }
        let lookups = || harness.store().reads().iter().map(|reads| reads.ended).sum::<u64>();
        let before = lookups();
        assert_eq!(harness.store().read_matching(None, "rare", PositionsRead::ALL).await.expect("reads").events.len(), 4);
        assert!(lookups() - before < 20, "{} lookups among 160 journals", lookups() - before);
    }

    #[tokio::test]
    async fn tag_page_bounds_positions_after_first_row_but_not_before() {
        const WRITE_EVENTS: u64 = 8 * 1024;
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        // Any position after the first two could be a tombstone in the tag index.
        for journal in 0..STEP_POSITIONS / WRITE_EVENTS {
            let passed =
                (1..=WRITE_EVENTS).map(|number| event(number, if journal == 0 && number <= 2 { &["rare"] } else { &[] }));
            harness.write(&journal.to_string(), &Vec::from_iter(passed)).await;
        }
        harness.apply(vec![delete("0", 2, false)]).await;
        harness.write("a", &[event(1, &["late", "rare"]), event(2, &["rare"])]).await;
        harness.flush().await;
        let read = async |tag, from| {
            let read = PositionsRead { from: Position(from), ..PositionsRead::ALL };
            let page = harness.store().read_tag(tag, read).await.expect("reads");
            (page.events.len(), page.next.0, page.is_at_end)
        };
        assert_eq!(read("rare", 1).await, (0, STEP_POSITIONS + 1, false));
        assert_eq!(read("rare", STEP_POSITIONS + 1).await, (2, STEP_POSITIONS + 3, true));
        assert_eq!(read("rare", 2).await, (2, STEP_POSITIONS + 3, true), "the step ends inside the write, which is not split");
        assert_eq!(read("late", 1).await, (1, STEP_POSITIONS + 3, true));
        assert_eq!(read("never", 1).await, (0, STEP_POSITIONS + 3, true));
    }

    #[tokio::test]
    async fn mismatch_between_index_and_write_is_corruption() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        harness.write("a", &[event(1, &["odd"]), event(2, &[]), event(3, &["odd"])]).await;
        let state = harness.store().inner.state();
        let is_corruption = |index: Index<'_>, change: fn(&mut [WriteRef])| {
            let mut step = index.step_in_memory(&state, Position(1)).expect("nothing is flushed");
            change(&mut step.wanted);
            let mut page = Page::<Collected>::new(index, PositionsRead::ALL, Position(10));
            matches!(page.fill(&step, |wanted| find_in_memory(&state, wanted).map(Some)), Err(StoreError::Corrupt { .. }))
        };
        assert!(!is_corruption(Index::Positions, |_| {}) && !is_corruption(Index::Tag("odd"), |_| {}));
        assert!(
            is_corruption(Index::Positions, |rows| rows[0].count = 2)
                && is_corruption(Index::Positions, |rows| rows[0].count = 5)
        );
        assert!(is_corruption(Index::Tag("odd"), |rows| rows[1].first.0 = 2));
        assert!(is_corruption(Index::Tag("odd"), |rows| (rows[1].first.0, rows[1].position.0) = (2, 2)), "it has no tag");
    }

    #[tokio::test]
    async fn page_limit_counts_bytes_read_but_not_returned() {
        let mut harness = with_large_writes(20).await;
        harness.flush().await;
        let page = harness.store().read_tag("small", PositionsRead::ALL).await.expect("reads");
        assert_eq!((page.events.len(), page.next, page.is_at_end), (16, Position(34), false));
        harness.apply(vec![delete("a", 39, false)]).await;
        let page = harness.store().read_positions(PositionsRead::ALL).await.expect("reads");
        assert_eq!((page.events.len(), page.next, page.is_at_end), (0, Position(33), false));
        assert_eq!(positions_all(harness.store(), None, PositionsRead::ALL).await.len(), 1);
    }
}
