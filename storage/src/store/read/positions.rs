//! Reading a shard by position, and by tag.
//!
//! Position records and tags say which events are wanted (`index`); their writes are found in their journals (`finding`), and shown one
//! after the other (`page`). What was permanently removed is passed over; anything else that is missing is damage (decision 43).
//!
//! Invariants
//! - A page ends at the latest where the shard ended when it was begun: every head that it sees is as new as its events.
//! - A page is of one generation.
//! - No lock is held while the engine is read.

mod index;
mod lookup;
mod page;

use std::sync::Arc;

use cairn_machine::{PersistenceId, Position, StoredEvent};

use super::queue::Size;
use crate::store::{Inner, ShardStore, StoreError};
use index::{Index, STEP_POSITIONS, STEP_ROWS};
use lookup::{Finder, bytes_in_memory, find_in_memory, keep_slices, name_in_memory};
use page::Page;

/// Writes or tags after which a page looks no further: where everything was deleted it comes back empty and moves on. So it does after
/// [`STEP_POSITIONS`].
const LOOKED_AT_MAX: usize = 4096;
/// Writes that are gone through on the caller's runtime, in bytes: it carries consensus too.
const NEWEST_BYTES_MAX: usize = 128 * 1024;

/// What a read by position asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionsRead {
    /// The first position, inclusive.
    pub from: Position,
    /// The last position, inclusive.
    pub to: Position,
    /// At most this many events.
    pub events_max: usize,
    /// The page ends after the event with which it reaches this many bytes.
    pub bytes_max: usize,
    /// Whether logically deleted events are answered too, marked.
    pub include_deleted: bool,
    /// Only events of journals in these slices, both inclusive; none: of all. Of other journals nothing is read but their names.
    pub slices: Option<(u16, u16)>,
}

impl PositionsRead {
    /// All that is shown, from the first position on.
    pub const ALL: Self = Self {
        from: Position(1),
        to: Position(u64::MAX),
        events_max: usize::MAX,
        bytes_max: usize::MAX,
        include_deleted: false,
        slices: None,
    };
}

/// An event with the name of its journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PositionedEvent {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The event.
    pub event: StoredEvent,
}

/// One page of events by position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PositionsPage<Events = Vec<PositionedEvent>> {
    /// The events, ascending by position.
    pub events: Events,
    /// Where the next page begins: always above what was asked for, also where there was nothing to show, until the newest
    /// position is passed.
    pub next: Position,
    /// Whether everything there was is answered, up to the last position that was asked for.
    pub is_at_end: bool,
    /// Whether the atomic write of the last event has more to show: the first of that is at `next`.
    pub is_cut: bool,
}

/// Takes the events of a page, each with the name of its journal.
pub trait PositionedEvents: for<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> + Default + Send + 'static {}

impl<T: for<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> + Default + Send + 'static> PositionedEvents for T {}

/// Events as they are.
#[derive(Default)]
struct Kept(Vec<PositionedEvent>);

impl<'a> Extend<(&'a PersistenceId, &'a StoredEvent)> for Kept {
    fn extend<Events: IntoIterator<Item = (&'a PersistenceId, &'a StoredEvent)>>(&mut self, events: Events) {
        for (persistence_id, event) in events {
            self.0.push(PositionedEvent { persistence_id: persistence_id.clone(), event: event.detached() });
        }
    }
}

impl ShardStore {
    /// One page of the shard's events by position.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if an event is missing; [`StoreError::Broken`].
    pub async fn read_positions(&self, read: PositionsRead) -> Result<PositionsPage, StoreError> {
        self.read_kept(None, read).await
    }

    /// One page of the shard's events that carry a tag.
    ///
    /// # Errors
    /// As [`ShardStore::read_positions`].
    pub async fn read_tag(&self, tag: &str, read: PositionsRead) -> Result<PositionsPage, StoreError> {
        self.read_kept(Some(tag), read).await
    }

    async fn read_kept(&self, tag: Option<&str>, read: PositionsRead) -> Result<PositionsPage, StoreError> {
        let PositionsPage { events: Kept(events), next, is_at_end, is_cut } = self.read_positions_into(tag, read).await?;
        Ok(PositionsPage { events, next, is_at_end, is_cut })
    }

    /// One page of all events, or of those with a tag. Each is shown to `Events` on the thread that has read it.
    ///
    /// # Errors
    /// As [`ShardStore::read_positions`].
    pub async fn read_positions_into<Events: PositionedEvents>(
        &self,
        tag: Option<&str>,
        read: PositionsRead,
    ) -> Result<PositionsPage<Events>, StoreError> {
        if let Some(page) = self.inner.read_newest(Index::of(tag), read).map_err(|error| self.inner.note(error))? {
            return Ok(page);
        }
        let older = self.inner.of_one_generation(|| {
            let (inner, tag) = (Arc::clone(&self.inner), tag.map(str::to_owned));
            self.inner.reads.run(Size::ByPosition, move || inner.read_older(Index::of(tag.as_deref()), read))
        });
        older.await.map_err(|error| self.inner.note(error))
    }
}

impl Inner {
    /// The page of a follower that has caught up, or in whose way memory has nothing for it: less work than to wake a thread. None for others.
    fn read_newest<Events: PositionedEvents>(
        &self,
        index: Index<'_>,
        read: PositionsRead,
    ) -> Result<Option<PositionsPage<Events>>, StoreError> {
        let state = self.state();
        let end = state.shard().next_position;
        let mut page = Page::new(index, read, end);
        let Some(mut step) = index.step_in_memory(&state, page.next()) else { return Ok(None) };
        if step.wanted.first().is_some_and(|first| end.0 - first.position.0 > STEP_ROWS as u64) {
            return Ok(None);
        }
        keep_slices(&state.caches, &mut step.wanted, read.slices, |journal| name_in_memory(&state, journal))?;
        if bytes_in_memory(&state, &step.wanted) > NEWEST_BYTES_MAX {
            return Ok(None);
        }
        page.fill(&step, |wanted| find_in_memory(&state, wanted).map(Some))?;
        Ok(Some(page.finish()))
    }

    /// Any page. Blocks.
    fn read_older<Events: PositionedEvents>(
        &self,
        index: Index<'_>,
        read: PositionsRead,
    ) -> Result<PositionsPage<Events>, StoreError> {
        let (table, caches, end, generation) = {
            let state = self.state();
            (Arc::clone(&state.table), Arc::clone(&state.caches), state.shard().next_position, state.generation)
        };
        let mut page = Page::new(index, read, end);
        let mut finder = Finder::new(self, &*table, &caches, index, read.include_deleted);
        let (from, mut looked_at) = (page.next(), 0);
        while !page.is_done() && looked_at < LOOKED_AT_MAX && page.next().0 - from.0 < STEP_POSITIONS {
            let mut step = index.step(self, &*table, page.next())?;
            looked_at += step.wanted.len();
            step.wanted.retain(|wanted| !wanted.is_removed());
            keep_slices(&caches, &mut step.wanted, read.slices, |journal| {
                finder.name(journal).inspect(|_| self.reads.note_look_up())
            })?;
            page.fill(&step, |wanted| finder.find(wanted).inspect(|_| self.reads.note_look_up()))?;
            // The page is read anew then; and in another history it may never come to its end.
            if self.state().generation != generation {
                break;
            }
        }
        Ok(page.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::position::WriteRef;
    use crate::store::tests::world::{Place, World, delete, event, positions_all, small};

    #[tokio::test]
    async fn a_write_that_is_removed_after_its_journal_was_looked_up_is_not_missed() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for _ in 0..3 {
            world.append("a", 1).await;
            world.flush().await;
        }
        let inner = Arc::clone(&world.tables().inner);
        let table = inner.table();
        let wanted = Index::Positions.step(&inner, &*table, Position(1)).expect("reads").wanted;
        let caches = Arc::clone(&inner.state().caches);
        let mut finder = Finder::new(&inner, &*table, &caches, Index::Positions, false);
        assert!(finder.find(&wanted[0]).expect("reads").is_some());
        world.apply(vec![delete("a", 2, true)]).await;
        world.flush().await;
        world.reclaimed().await;
        assert!(finder.find(&wanted[1]).expect("nothing is damaged").is_none());
    }

    #[tokio::test]
    async fn each_look_up_of_a_page_shows_that_the_disk_does_not_hang() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for journal in 0..20 {
            world.append(&format!("journal {journal}"), 1).await;
        }
        world.flush().await;
        let ended = || world.tables().reads().iter().map(|reads| reads.ended).sum::<u64>();
        // No journal is in those slices: only names are looked up.
        for slices in [None, Some((1, 0))] {
            let before = ended();
            world.tables().read_positions(PositionsRead { slices, ..PositionsRead::ALL }).await.expect("reads");
            assert!(ended() - before >= 20, "{slices:?}");
        }
    }

    /// Writes of a megabyte, each with one small event that has a tag.
    async fn world_of_large_writes(count: u64) -> World {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for number in 1..=count {
            let mut large = event(2 * number - 1, &[]);
            large.payload.bytes = vec![7; 1 << 20].into();
            world.write("a", &[large, event(2 * number, &["small"])]).await;
        }
        world
    }

    #[tokio::test]
    async fn a_large_write_is_left_to_a_thread_however_little_of_it_is_wanted() {
        let mut world = world_of_large_writes(1).await;
        world.write("a", &[event(3, &["small"])]).await;
        let is_read_at_once = |from| {
            let read = PositionsRead { from: Position(from), ..PositionsRead::ALL };
            world.tables().inner.read_newest::<Kept>(Index::Tag("small"), read).expect("reads").is_some()
        };
        assert_eq!([2, 3].map(is_read_at_once), [false, true]);
    }

    #[tokio::test]
    async fn a_page_says_where_it_has_cut_a_write_and_no_step_cuts_one() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        // The odd ones have the tag: one more of them than a step has rows.
        let (tagged, count) = (STEP_ROWS + 1, 2 * (STEP_ROWS as u64 + 1));
        let events = (1..=count).map(|number| event(number, if number % 2 == 1 { &["odd"] } else { &[] }));
        world.write("a", &Vec::from_iter(events)).await;
        world.append("a", 1).await;
        for _in_memory_and_in_the_engine in 0..2 {
            let read = async |tag, events_max| {
                let page =
                    world.tables().read_kept(tag, PositionsRead { events_max, ..PositionsRead::ALL }).await.expect("reads");
                (page.events.len(), page.is_cut.then_some(page.next.0))
            };
            assert_eq!(read(None, 3).await, (3, Some(4)));
            assert_eq!(read(None, 2 * tagged).await, (2 * tagged, None));
            assert_eq!(read(Some("odd"), 3).await, (3, Some(7)));
            assert_eq!(read(Some("odd"), STEP_ROWS).await, (STEP_ROWS, Some(count - 1)));
            assert_eq!(read(Some("odd"), tagged).await, (tagged, None), "what is left of the write has no tag");
            world.flush().await;
        }
    }

    #[tokio::test]
    async fn a_page_by_tag_passes_a_bounded_number_of_positions_behind_a_row_and_any_number_before_one() {
        const WRITE_EVENTS: u64 = 8 * 1024;
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        // Behind the first two each of them might be a removed row of the tag.
        for journal in 0..STEP_POSITIONS / WRITE_EVENTS {
            let passed =
                (1..=WRITE_EVENTS).map(|number| event(number, if journal == 0 && number <= 2 { &["rare"] } else { &[] }));
            world.write(&journal.to_string(), &Vec::from_iter(passed)).await;
        }
        world.apply(vec![delete("0", 2, false)]).await;
        world.write("a", &[event(1, &["late", "rare"]), event(2, &["rare"])]).await;
        world.flush().await;
        let read = async |tag, from| {
            let read = PositionsRead { from: Position(from), ..PositionsRead::ALL };
            let page = world.tables().read_tag(tag, read).await.expect("reads");
            (page.events.len(), page.next.0, page.is_at_end)
        };
        assert_eq!(read("rare", 1).await, (0, STEP_POSITIONS + 1, false));
        assert_eq!(read("rare", STEP_POSITIONS + 1).await, (2, STEP_POSITIONS + 3, true));
        assert_eq!(read("rare", 2).await, (2, STEP_POSITIONS + 3, true), "its step ends within the write, which is not cut");
        assert_eq!(read("late", 1).await, (1, STEP_POSITIONS + 3, true));
        assert_eq!(read("never", 1).await, (0, STEP_POSITIONS + 3, true));
    }

    #[tokio::test]
    async fn an_index_that_does_not_agree_with_its_write_is_damage() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        world.write("a", &[event(1, &["odd"]), event(2, &[]), event(3, &["odd"])]).await;
        let state = world.tables().inner.state();
        let is_damage = |index: Index<'_>, change: fn(&mut [WriteRef])| {
            let mut step = index.step_in_memory(&state, Position(1)).expect("nothing is flushed");
            change(&mut step.wanted);
            let mut page = Page::<Kept>::new(index, PositionsRead::ALL, Position(10));
            matches!(page.fill(&step, |wanted| find_in_memory(&state, wanted).map(Some)), Err(StoreError::Damaged { .. }))
        };
        assert!(!is_damage(Index::Positions, |_| {}) && !is_damage(Index::Tag("odd"), |_| {}));
        assert!(is_damage(Index::Positions, |rows| rows[0].count = 2) && is_damage(Index::Positions, |rows| rows[0].count = 5));
        assert!(is_damage(Index::Tag("odd"), |rows| rows[1].first.0 = 2));
        assert!(is_damage(Index::Tag("odd"), |rows| (rows[1].first.0, rows[1].position.0) = (2, 2)), "it has no tag");
    }

    #[tokio::test]
    async fn a_page_ends_by_what_it_has_gone_through_without_showing_it() {
        let mut world = world_of_large_writes(20).await;
        world.flush().await;
        let page = world.tables().read_tag("small", PositionsRead::ALL).await.expect("reads");
        assert_eq!((page.events.len(), page.next, page.is_at_end), (16, Position(34), false));
        world.apply(vec![delete("a", 39, false)]).await;
        let page = world.tables().read_positions(PositionsRead::ALL).await.expect("reads");
        assert_eq!((page.events.len(), page.next, page.is_at_end), (0, Position(33), false));
        assert_eq!(positions_all(world.tables(), None, PositionsRead::ALL).await.len(), 1);
    }
}
