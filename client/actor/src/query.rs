//! The read side: the events of one journal, of a tag, of slices, or of all journals, and which journals there are.
//!
//! [`ReadJournal`] asks; each question comes in two forms: *current* ends at the state of its start, the other one goes on with what
//! is stored later, pushed by the cluster. Events of several journals carry an [`Offset`]; asking after the offset of an event gives
//! what comes after it, without gap or duplicate.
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
//! Invariants
//! - Within a shard events come in commit order; so do those of one journal. Between shards there is no order.
//! - Offsets are exclusive; numbers of one journal are inclusive.
//! - An offset is behind what was passed over, too. A current question of many journals gives an item only when the next one has come, or the
//!   end or an error: so the offset of its last one is behind all that there is.
//! - Nothing is fetched beyond a page of each shard that nobody has taken yet: a slow reader holds nothing up and fills nothing.
//! - A broken connection is mended by itself, and a current question ends at the state of its start all the same; an outage longer than the
//!   client's deadline ends the stream with its error.

mod envelope;
mod from_snapshots;
mod merged;
mod offset;

use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::task::Poll;

use cairn_client::{Beginning, Cairn, Error, Follow, PersistenceId, SequenceNumber, Slice, StoredEvent};
use cairn_machine::SLICES;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

pub use envelope::{Envelope, QueryError, typed};
pub use from_snapshots::{SnapshotOrEvent, SnapshotsAndEvents};
pub use offset::{Offset, OffsetError};

use merged::{ALL_SLICES, Selection, Until, merged};

/// Events with where they stand; ends after its first error.
pub type Envelopes = BoxStream<'static, Result<Envelope<StoredEvent>, Error>>;

/// Names of journals; ends after its first error.
pub type Names = BoxStream<'static, Result<PersistenceId, Error>>;

/// Names of journals, each with the offset to go on after; ends after its first error.
pub type NamesWithOffsets = BoxStream<'static, Result<(PersistenceId, Offset), Error>>;

/// Asks a cluster what is stored.
///
/// Offsets are commit positions, so that nothing has to be read backwards for what became visible late (`TimestampOffset`, backtracking).
///
/// Akka: `PersistenceQuery.readJournalFor`, `ReadJournal`.
#[derive(Clone, Debug)]
pub struct ReadJournal {
    cairn: Cairn,
}

impl ReadJournal {
    /// Asks through this client.
    #[must_use]
    pub fn new(cairn: Cairn) -> Self {
        Self { cairn }
    }

    /// The events of a journal with these numbers, and those to come; ends when the last number is reached, also where its event is
    /// deleted by then.
    ///
    /// Akka: `EventsByPersistenceIdQuery.eventsByPersistenceId`.
    #[must_use]
    pub fn events_by_persistence_id(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>) -> Envelopes {
        let (from, to) = numbers.into_inner();
        if to == 0 || from > to {
            return stream::empty().boxed();
        }
        let name = persistence_id.clone();
        let followed = self.cairn.journal_of(name.clone()).follow(from);
        // Ends with the last number itself, and does not wait for the one after it.
        let bounded = stream::try_unfold(Some(followed), move |followed| async move {
            let Some(mut followed) = followed else { return Ok(None) };
            let Some(stored) = next_up_to(&mut followed, to).await? else { return Ok(None) };
            let number = stored.event.sequence_number.0;
            Ok(Some((stored, (number < to).then_some(followed))))
        });
        bounded.map_ok(move |stored| Envelope::of_journal(name.clone(), stored)).boxed()
    }

    /// The events of a journal with these numbers that are stored now, but for those that are deleted before the stream is first polled.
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

    /// The events with a tag after an offset, and those to come.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an offset of another cluster's form; [`Error::Unavailable`] if no node answers.
    ///
    /// Akka: `EventsByTagQuery.eventsByTag`.
    pub async fn events_by_tag(&self, tag: impl Into<String>, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::of_tag(tag).events(&self.cairn, offset, Until::Never).await
    }

    /// The events with a tag after an offset that are stored now.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_tag`].
    ///
    /// Akka: `CurrentEventsByTagQuery.currentEventsByTag`.
    pub async fn current_events_by_tag(&self, tag: impl Into<String>, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::of_tag(tag).events(&self.cairn, offset, Until::Now).await
    }

    /// The events of the journals of an entity type in slices, both inclusive, after an offset, and those to come. The type is what stands
    /// before the first `|` of a name, `""` that of names without one; none = all. An offset comes with an event, and who asks again has all
    /// read anew that was written since: for a type that is rare, give its events a tag, which has an index.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_tag`]; [`Error::Invalid`] for slices that are none.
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

    /// As [`ReadJournal::events_by_slices`], of those that are stored now.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_slices`].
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

    /// All events after an offset, and those to come.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_tag`].
    ///
    /// Akka: `AllEventsQuery.AllEvents` (.NET).
    pub async fn all_events(&self, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::default().events(&self.cairn, offset, Until::Never).await
    }

    /// All events after an offset that are stored now.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_tag`].
    ///
    /// Akka: `CurrentAllEventsQuery.CurrentAllEvents` (.NET).
    pub async fn current_all_events(&self, offset: &Offset) -> Result<Envelopes, Error> {
        Selection::default().events(&self.cairn, offset, Until::Now).await
    }

    /// The names of all journals that ever held an event, and of those to come: each once, of a shard in the order in which they began.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node answers.
    ///
    /// Akka: `PersistenceIdsQuery.persistenceIds`.
    pub async fn persistence_ids(&self) -> Result<Names, Error> {
        Ok(self.persistence_ids_after(&Offset::START).await?.map_ok(|(name, _)| name).boxed())
    }

    /// As [`ReadJournal::persistence_ids`], after an offset: the journals whose first event was stored after it, also those that have lost
    /// that event.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_tag`].
    pub async fn persistence_ids_after(&self, offset: &Offset) -> Result<NamesWithOffsets, Error> {
        self.named(offset, Until::Never).await
    }

    /// The names of all journals that hold or held an event now, as [`ReadJournal::persistence_ids`] gives them.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node answers.
    ///
    /// Akka: `CurrentPersistenceIdsQuery.currentPersistenceIds`.
    pub async fn current_persistence_ids(&self) -> Result<Names, Error> {
        Ok(self.current_persistence_ids_after(&Offset::START).await?.map_ok(|(name, _)| name).boxed())
    }

    /// As [`ReadJournal::persistence_ids_after`], of the journals that have begun by now.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_tag`].
    pub async fn current_persistence_ids_after(&self, offset: &Offset) -> Result<NamesWithOffsets, Error> {
        self.named(offset, Until::Now).await
    }

    async fn named(&self, offset: &Offset, until: Until) -> Result<NamesWithOffsets, Error> {
        let beginnings =
            merged(&self.cairn, ALL_SLICES, offset, until, |shard, after| self.cairn.follow_beginnings(shard, after), |_| true);
        Ok(beginnings.await?.map_ok(|(Beginning { persistence_id, .. }, offset)| (persistence_id, offset)).boxed())
    }

    /// The first names, in bytewise order, of journals that hold or held an event, behind a name if one is given; fewer than the limit at
    /// the end alone. Each page is of the moment when it is read.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node answers.
    ///
    /// Akka: `PagedPersistenceIdsQuery`; `DurableStateStorePagedPersistenceIdsQuery`, as durable states are among them.
    pub async fn persistence_ids_page(&self, after: Option<&PersistenceId>, limit: usize) -> Result<Vec<PersistenceId>, Error> {
        let mut journals = self.cairn.journals("").after(after.map_or("", PersistenceId::as_str)).first_page_of(limit);
        let mut page = Vec::new();
        while page.len() < limit
            && let Some(journal) = journals.next().await?
        {
            // One that was only claimed is listed too.
            if journal.known.highest > SequenceNumber(0) {
                page.push(journal.persistence_id);
            }
        }
        Ok(page)
    }

    /// The highest number of a journal; none if it never held an event.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    ///
    /// Akka: `CurrentLastSequenceNumberByPersistenceIdQuery`.
    pub async fn current_last_sequence_number(&self, persistence_id: &PersistenceId) -> Result<Option<SequenceNumber>, Error> {
        let highest = self.cairn.journal_of(persistence_id.clone()).highest_acknowledged().await?.highest;
        Ok((highest.0 > 0).then_some(highest))
    }

    /// One event; none if there is none with this number, or it is deleted.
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

    /// The entity type and the entity id of a journal: what stands before and after the first `|` of its name. Without one the type is empty
    /// (contract 4.3).
    ///
    /// ```
    /// # use {cairn_actor::query::ReadJournal, cairn_client::PersistenceId};
    /// assert_eq!(ReadJournal::entity_of(&PersistenceId::new("account|1")?), ("account", "1"));
    /// assert_eq!(ReadJournal::entity_of(&PersistenceId::new("ledger")?), ("", "ledger"));
    /// # Ok::<(), cairn_client::Invalid>(())
    /// ```
    ///
    /// Akka: `extractEntityType`, `extractEntityId`, `entityTypeHint`, `entityId`, `EventEnvelope.entityType`, `PersistenceId.unapply`,
    /// `DefaultSeparator`.
    #[must_use]
    pub fn entity_of(persistence_id: &PersistenceId) -> (&str, &str) {
        let name = persistence_id.as_str();
        name.split_once('|').unwrap_or(("", name))
    }

    /// The slice of a journal.
    ///
    /// Akka: `sliceForPersistenceId`, `EventEnvelope.slice`.
    #[must_use]
    pub fn slice_of(persistence_id: &PersistenceId) -> u16 {
        Slice::of(persistence_id).number()
    }

    /// All slices in so many ranges, whose sizes differ by one at most; no more ranges than there are slices.
    ///
    /// Akka: `sliceRanges`, which takes only a divisor of `numberOfSlices`; that is 1024 here too.
    #[must_use]
    pub fn slice_ranges(ranges: u16) -> Vec<RangeInclusive<u16>> {
        let ranges = ranges.min(SLICES);
        let first = |index: u16| index * (SLICES / ranges) + index.min(SLICES % ranges);
        (0..ranges).map(|index| first(index)..=first(index + 1) - 1).collect()
    }
}

/// The next event of a journal up to a number; none as soon as no more can come up to there.
async fn next_up_to(followed: &mut Follow, to: u64) -> Result<Option<StoredEvent>, Error> {
    let next = poll_fn(|context| match followed.poll_next_unpin(context) {
        // Where events are deleted, all that a follower hears is how far it has come.
        Poll::Pending if followed.followed_to().0 >= to => Poll::Ready(None),
        polled => polled,
    });
    let stored = next.await.transpose()?;
    Ok(stored.filter(|stored| stored.event.sequence_number.0 <= to))
}
