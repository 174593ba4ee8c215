//! Persistence queries: events by persistence id, tag or slice, all events, and the list of persistence ids.
//!
//! [`ReadJournal`] offers each query in two forms. A *current* query ends with the events that were stored when it started. A
//! *live* query continues with new events, which the cluster pushes. Queries over several journals return an [`Offset`] with each
//! event. Resuming from that offset returns the following events, without gaps or duplicates.
//!
//! ```
//! use cairn_actor::query::{Offset, ReadJournal};
//! use cairn_client::{NewEvent, memory::MemoryCairn};
//! use futures::TryStreamExt;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), cairn_client::Error> {
//! let cairn = MemoryCairn::new().client();
//! let mut account = cairn.journal("account-1")?.claim().await?;
//! account.append(NewEvent::from("deposited 100").tagged("deposit")).await?;
//! let deposits = ReadJournal::new(cairn).current_events_by_tag("deposit", &Offset::START).await?;
//! assert_eq!(deposits.try_collect::<Vec<_>>().await?.len(), 1);
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//!
//! - Events of one shard, and therefore of one journal, arrive in commit order. There is no order between shards.
//! - Offsets are exclusive. Sequence number ranges are inclusive.
//! - An offset also covers events that the query skipped. A current query over several journals holds each item back until the
//!   next item, the end or an error arrives, so the offset of its last item covers everything stored.
//! - Little is fetched ahead of the reader, so a slow reader neither blocks others nor fills memory.
//! - A query resumes automatically after a broken connection, and a current query keeps its original end. An outage longer than
//!   the client's deadline ends the stream with an error.

mod envelope;
mod from_snapshots;
mod ids;
mod offset;
mod progress;
mod selection;

use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::task::Poll;

use cairn_client::{Cairn, Error, Follow, PersistenceId, SequenceNumber, Slice, StoredEvent};
use cairn_machine::SLICES;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

pub use envelope::{Envelope, QueryError, typed};
pub use from_snapshots::{SnapshotOrEvent, SnapshotsAndEvents};
pub use offset::{Offset, OffsetError};

use ids::ids_after;
use progress::Until;
use selection::Selection;

/// A stream of events with their offsets. It ends after its first error.
pub type Envelopes = BoxStream<'static, Result<Envelope<StoredEvent>, Error>>;

/// A stream of persistence ids. It ends after its first error.
pub type Names = BoxStream<'static, Result<PersistenceId, Error>>;

/// A stream of persistence ids, each with the offset to resume from. It ends after its first error.
pub type NamesWithOffsets = BoxStream<'static, Result<(PersistenceId, Offset), Error>>;

/// The entry point for persistence queries.
///
/// Offsets are commit positions, so events never become visible behind an offset, and the backtracking needed with
/// `TimestampOffset` is unnecessary.
///
/// Akka: `PersistenceQuery.readJournalFor`, `ReadJournal`.
#[derive(Clone, Debug)]
pub struct ReadJournal {
    cairn: Cairn,
}

impl ReadJournal {
    /// Creates a read journal that uses this client.
    #[must_use]
    pub fn new(cairn: Cairn) -> Self {
        Self { cairn }
    }

    /// Streams a journal's stored and future events in a range of sequence numbers. The stream ends at the last number, even if
    /// that event has been deleted.
    ///
    /// Akka: `EventsByPersistenceIdQuery.eventsByPersistenceId`.
    pub fn events_by_persistence_id(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>) -> Envelopes {
        let (from, to) = numbers.into_inner();
        if to == 0 || from > to {
            return stream::empty().boxed();
        }
        let name = persistence_id.clone();
        let followed = self.cairn.journal_of(name.clone()).follow(from);
        // End at the last number without waiting for the event after it.
        let bounded = stream::try_unfold(Some(followed), move |followed| async move {
            let Some(mut followed) = followed else { return Ok(None) };
            let Some(stored) = next_up_to(&mut followed, to).await? else { return Ok(None) };
            let number = stored.event.sequence_number.0;
            Ok(Some((stored, (number < to).then_some(followed))))
        });
        bounded.map_ok(move |stored| Envelope::of_journal(name.clone(), stored)).boxed()
    }

    /// Streams a journal's currently stored events in a range of sequence numbers. Events deleted before the stream is first
    /// polled are omitted.
    ///
    /// # Errors
    /// See [`Error`].
    ///
    /// Akka: `CurrentEventsByPersistenceIdQuery.currentEventsByPersistenceId`.
    pub async fn current_events_by_persistence_id(
        &self,
        persistence_id: &PersistenceId,
        numbers: RangeInclusive<u64>,
    ) -> Result<Envelopes, Error> {
        let name = persistence_id.clone();
        let journal = self.cairn.journal_of(name.clone());
        let (from, to) = numbers.into_inner();
        let highest = journal.highest_acknowledged().await?.highest.0;
        let replayed = journal.replay(from..=to.min(highest)).start();
        Ok(replayed.map_ok(move |stored| Envelope::of_journal(name.clone(), stored)).boxed())
    }

    /// Streams the stored and future events with a tag, after `offset`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the offset is not of this query and cluster, [`Error::Rewind`] if it is past the point at which this
    /// cluster was restored, or [`Error::Unavailable`] if no node responds.
    ///
    /// Akka: `EventsByTagQuery.eventsByTag`.
    pub async fn events_by_tag(&self, tag: impl Into<String>, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::of_tag(tag).events(&self.cairn, offset, Until::Never).await
    }

    /// Streams the currently stored events with a tag, after `offset`.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_tag`].
    ///
    /// Akka: `CurrentEventsByTagQuery.currentEventsByTag`.
    pub async fn current_events_by_tag(&self, tag: impl Into<String>, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::of_tag(tag).events(&self.cairn, offset, Until::Now).await
    }

    /// Streams the stored and future events of an entity type in an inclusive range of slices, after `offset`.
    ///
    /// The entity type is the part of a persistence id before the first `|`. `Some("")` selects ids without a `|`, and `None`
    /// selects all types.
    ///
    /// Offsets are returned only with events, so a resumed query rescans everything written since its last match. For a rare
    /// entity type, tag its events and query by tag, which is indexed.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_tag`]. Also [`Error::Invalid`] if the slice range is invalid.
    ///
    /// Akka: `EventsBySliceQuery.eventsBySlices`.
    pub async fn events_by_slices(
        &self,
        entity_type: Option<&str>,
        slices: RangeInclusive<u16>,
        offset: &Offset,
    ) -> Result<Envelopes, Error> {
        Selection::of_slices(entity_type, slices)?.events(&self.cairn, offset, Until::Never).await
    }

    /// Like [`ReadJournal::events_by_slices`], but ends with the currently stored events.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_slices`].
    ///
    /// Akka: `CurrentEventsBySliceQuery.currentEventsBySlices`.
    pub async fn current_events_by_slices(
        &self,
        entity_type: Option<&str>,
        slices: RangeInclusive<u16>,
        offset: &Offset,
    ) -> Result<Envelopes, Error> {
        Selection::of_slices(entity_type, slices)?.events(&self.cairn, offset, Until::Now).await
    }

    /// Streams all stored and future events after `offset`.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_tag`].
    ///
    /// Akka: `AllEventsQuery.AllEvents` (.NET).
    pub async fn all_events(&self, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::default().events(&self.cairn, offset, Until::Never).await
    }

    /// Streams all currently stored events after `offset`.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_tag`].
    ///
    /// Akka: `CurrentAllEventsQuery.CurrentAllEvents` (.NET).
    pub async fn current_all_events(&self, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::default().events(&self.cairn, offset, Until::Now).await
    }

    /// Streams the persistence ids of all journals that have ever held an event, including future ones. Each id appears once.
    /// Within a shard, ids are ordered by their first event.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node responds.
    ///
    /// Akka: `PersistenceIdsQuery.persistenceIds`.
    pub async fn persistence_ids(&self) -> Result<Names, Error> {
        Ok(self.persistence_ids_after(&Offset::START).await?.map_ok(|(name, _)| name).boxed())
    }

    /// Like [`ReadJournal::persistence_ids`], for the journals whose first event was stored after `offset`, even if that event
    /// has since been deleted.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_tag`].
    pub async fn persistence_ids_after(&self, offset: &Offset) -> Result<NamesWithOffsets, Error> {
        ids_after(&self.cairn, offset, Until::Never).await
    }

    /// Like [`ReadJournal::persistence_ids`], but ends with the journals that have held an event so far.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node responds.
    ///
    /// Akka: `CurrentPersistenceIdsQuery.currentPersistenceIds`.
    pub async fn current_persistence_ids(&self) -> Result<Names, Error> {
        Ok(self.current_persistence_ids_after(&Offset::START).await?.map_ok(|(name, _)| name).boxed())
    }

    /// Like [`ReadJournal::persistence_ids_after`], but ends with the journals that have held an event so far.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_tag`].
    pub async fn current_persistence_ids_after(&self, offset: &Offset) -> Result<NamesWithOffsets, Error> {
        ids_after(&self.cairn, offset, Until::Now).await
    }

    /// Returns up to `limit` persistence ids of journals that have held an event, in bytewise order, starting after `after`. Only
    /// the last page is shorter than `limit`. Each page reflects the time at which it is read.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node responds.
    ///
    /// Akka: `PagedPersistenceIdsQuery`; `DurableStateStorePagedPersistenceIdsQuery`, as durable states are among them.
    pub async fn persistence_ids_page(&self, after: Option<&PersistenceId>, limit: usize) -> Result<Vec<PersistenceId>, Error> {
        let mut journals = self.cairn.journals("").after(after.map_or("", PersistenceId::as_str)).first_page_of(limit);
        let mut page = Vec::new();
        while page.len() < limit
            && let Some(journal) = journals.next().await?
        {
            // The listing also includes journals that were claimed but never written.
            if journal.known.highest > SequenceNumber(0) {
                page.push(journal.persistence_id);
            }
        }
        Ok(page)
    }

    /// Returns a journal's highest sequence number, or `None` if it has never held an event.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    ///
    /// Akka: `CurrentLastSequenceNumberByPersistenceIdQuery`.
    pub async fn current_last_sequence_number(&self, persistence_id: &PersistenceId) -> Result<Option<SequenceNumber>, Error> {
        let highest = self.cairn.journal_of(persistence_id.clone()).highest_acknowledged().await?.highest;
        Ok((highest.0 > 0).then_some(highest))
    }

    /// Loads one event. Returns `None` if it does not exist or has been deleted.
    ///
    /// # Errors
    /// See [`Error`].
    ///
    /// Akka: `LoadEventQuery.loadEnvelope`, `EventTimestampQuery.timestampOf`.
    pub async fn load(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
    ) -> Result<Option<Envelope<StoredEvent>>, Error> {
        let mut replayed = self.cairn.journal_of(persistence_id.clone()).replay(number.0..=number.0).start();
        Ok(replayed.next().await?.map(|stored| Envelope::of_journal(persistence_id.clone(), stored)))
    }

    /// Splits a persistence id at its first `|` into entity type and entity id. Without a `|`, the type is empty.
    ///
    /// ```
    /// # use {cairn_actor::query::ReadJournal, cairn_client::PersistenceId};
    /// assert_eq!(ReadJournal::entity_of(&PersistenceId::new("account|1")?), ("account", "1"));
    /// assert_eq!(ReadJournal::entity_of(&PersistenceId::new("ledger")?), ("", "ledger"));
    /// # Ok::<(), cairn_client::Invalid>(())
    /// ```
    ///
    /// Akka: `extractEntityType`, `extractEntityId`, `entityTypeHint`, `entityId`, `EventEnvelope.entityType`,
    /// `PersistenceId.unapply`, `DefaultSeparator`.
    #[must_use]
    pub fn entity_of(persistence_id: &PersistenceId) -> (&str, &str) {
        let name = persistence_id.as_str();
        name.split_once('|').unwrap_or(("", name))
    }

    /// Returns the slice of a persistence id.
    ///
    /// Akka: `sliceForPersistenceId`, `EventEnvelope.slice`.
    #[must_use]
    pub fn slice_of(persistence_id: &PersistenceId) -> u16 {
        Slice::of(persistence_id).number()
    }

    /// Splits all slices into `ranges` contiguous ranges whose sizes differ by at most one. `ranges` is capped at the number of
    /// slices.
    ///
    /// Akka: `sliceRanges`, which takes only a divisor of `numberOfSlices`; that is 1024 here too.
    #[must_use]
    pub fn slice_ranges(ranges: u16) -> Vec<RangeInclusive<u16>> {
        let ranges = ranges.min(SLICES);
        let first = |index: u16| index * (SLICES / ranges) + index.min(SLICES % ranges);
        (0..ranges).map(|index| first(index)..=first(index + 1) - 1).collect()
    }
}

/// Returns the next event up to sequence number `to`, or `None` as soon as no such event can arrive.
async fn next_up_to(followed: &mut Follow, to: u64) -> Result<Option<StoredEvent>, Error> {
    let next = poll_fn(|context| match followed.poll_next_unpin(context) {
        // For deleted events, a subscriber receives only a progress update.
        Poll::Pending if followed.followed_to().0 >= to => Poll::Ready(None),
        polled => polled,
    });
    let stored = next.await.transpose()?;
    Ok(stored.filter(|stored| stored.event.sequence_number.0 <= to))
}
