//! Queries in which the newest snapshot of a journal stands for the events that it covers (contract section 4.2).
//!
//! Snapshots have no place in the order of a shard. So they come first, and move no offset: who stops among them gets all of them again.
//!
//! Invariants
//! - Within a stream the numbers of a journal rise, of snapshots and events alike.
//! - The snapshot of a view stands for no events of the id that it is saved under, and is passed over (decision 68).
//! - An event that does not follow the last number of its journal is given only after a look for a snapshot that fills the gap: retention
//!   goes on while a reader catches up. A stream that ends looks for those behind its last events, too.

use std::collections::BTreeMap;
use std::future::ready;
use std::ops::RangeInclusive;
use std::pin::Pin;

use cairn_client::{
    Cairn, Criteria, Error, PersistenceId, Position, SequenceNumber, Snapshot, SnapshotInfo, StoredEvent, attended,
};
use futures::stream::{self, BoxStream, Peekable};
use futures::{StreamExt, TryStreamExt};

use super::merged::{Selection, Until};
use super::{Envelope, Envelopes, Offset, ReadJournal};
use crate::snapshot_loader::source_named_by;
use crate::store::again_if_gone;

/// Snapshots that are loaded together, and held until the reader takes them.
const SNAPSHOTS_AHEAD_MAX: usize = 8;

/// What a query that starts from snapshots gives.
///
/// Akka: `EventEnvelope.source`
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotOrEvent {
    /// Stands for all events of its journal up to its number. It has no offset: the reader keeps the one that it has.
    Snapshot(Snapshot),
    /// One that no snapshot before it covers.
    Event(Envelope<StoredEvent>),
}

/// Snapshots, and the events after them; ends after its first error.
pub type SnapshotsAndEvents = BoxStream<'static, Result<SnapshotOrEvent, Error>>;

type Starts = BoxStream<'static, Result<Start, Error>>;

/// Journals, each with the number up to which its events are deleted when the stream is first polled, or later.
type Deletions = BoxStream<'static, Result<(PersistenceId, SequenceNumber), Error>>;

impl ReadJournal {
    /// As [`ReadJournal::events_by_persistence_id`], but the newest snapshot at one of these numbers comes in the place of the events that it covers.
    ///
    /// # Errors
    /// See [`Error`]. A snapshot that is damaged ends this and all other queries from snapshots: the events that it covers may be deleted.
    ///
    /// Akka: `eventsByPersistenceIdStartingFromSnapshot`, `EventsByPersistenceIdStartingFromSnapshotQuery`.
    pub async fn events_by_persistence_id_from_snapshot(
        &self,
        persistence_id: &PersistenceId,
        numbers: RangeInclusive<u64>,
    ) -> Result<SnapshotsAndEvents, Error> {
        self.journal_from_snapshot(persistence_id, numbers, Until::Never).await
    }

    /// As [`ReadJournal::events_by_persistence_id_from_snapshot`], of the events that are stored now.
    ///
    /// # Errors
    /// See [`Error`].
    ///
    /// Akka: `currentEventsByPersistenceIdStartingFromSnapshot`, `CurrentEventsByPersistenceIdStartingFromSnapshotQuery`.
    pub async fn current_events_by_persistence_id_from_snapshot(
        &self,
        persistence_id: &PersistenceId,
        numbers: RangeInclusive<u64>,
    ) -> Result<SnapshotsAndEvents, Error> {
        self.journal_from_snapshot(persistence_id, numbers, Until::Now).await
    }

    /// As [`ReadJournal::events_by_slices`], but the newest snapshot of each journal comes first, unless the offset is past it, and the events
    /// that it covers are left out. For a new reader of long journals, and of those whose first events are deleted.
    ///
    /// Who asks again after an offset misses nothing, and may be given again what a snapshot has covered: leave out what is not above the last
    /// number of its journal. The stream keeps that number for each journal that it meets, and covered events are still sent to it.
    /// Going on after an offset costs up to three reads for each journal: a reader that has caught up is better off without snapshots, where no events are deleted. And each
    /// time it lists all journals of the type, whatever their slices.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_slices`].
    ///
    /// Akka: `eventsBySlicesStartingFromSnapshots`, `EventsBySliceStartingFromSnapshotsQuery`.
    pub async fn events_by_slices_from_snapshots(
        &self,
        entity_type: Option<&str>,
        slices: RangeInclusive<u16>,
        offset: &Offset,
    ) -> Result<SnapshotsAndEvents, Error> {
        self.slices_from_snapshots(Selection::of_slices(entity_type, slices)?, offset, Until::Never).await
    }

    /// As [`ReadJournal::events_by_slices_from_snapshots`], of the events that are stored now. A snapshot is the newest when its turn comes.
    /// Where snapshots cover all events there is no new offset: who asks again is given them again.
    ///
    /// # Errors
    /// As [`ReadJournal::events_by_slices`].
    ///
    /// Akka: `currentEventsBySlicesStartingFromSnapshots`, `CurrentEventsBySliceStartingFromSnapshotsQuery`.
    pub async fn current_events_by_slices_from_snapshots(
        &self,
        entity_type: Option<&str>,
        slices: RangeInclusive<u16>,
        offset: &Offset,
    ) -> Result<SnapshotsAndEvents, Error> {
        self.slices_from_snapshots(Selection::of_slices(entity_type, slices)?, offset, Until::Now).await
    }

    async fn journal_from_snapshot(
        &self,
        persistence_id: &PersistenceId,
        numbers: RangeInclusive<u64>,
        until: Until,
    ) -> Result<SnapshotsAndEvents, Error> {
        let (from, to) = numbers.into_inner();
        let start = match newest_snapshot(&self.cairn, persistence_id, from.max(1)..=to).await? {
            Some(snapshot) => Start::of(snapshot),
            None => {
                Start { persistence_id: persistence_id.clone(), last: SequenceNumber(from.saturating_sub(1)), snapshot: None }
            }
        };
        let after = start.last.0 + 1..=to;
        let events = match until {
            Until::Now => self.current_events_by_persistence_id(persistence_id, after).await?,
            Until::Never => self.events_by_persistence_id(persistence_id, after),
        };
        let journal = self.cairn.journal_of(persistence_id.clone());
        let deletions = stream::once(attended(async move {
            Ok((journal.persistence_id().clone(), journal.highest_acknowledged().await?.deleted_to))
        }));
        Ok(Reader::new(self.cairn.clone(), stream::iter([Ok(start)]).boxed(), events, deletions.boxed(), to).into_stream())
    }

    async fn slices_from_snapshots(
        &self,
        selection: Selection,
        offset: &Offset,
        until: Until,
    ) -> Result<SnapshotsAndEvents, Error> {
        let events = selection.clone().events(&self.cairn, offset, until).await?;
        let (cairn, positions) = (self.cairn.clone(), offset.positions(self.cairn.shards().await?)?);
        // Where there never was an event, as under the id of a view, no snapshot stands for one.
        let listed =
            selection.clone().journals(&cairn).try_filter(|journal| ready(journal.snapshots > 0 && journal.known.highest.0 > 0));
        let starts = listed.map_ok(move |journal| {
            let after = positions.get(&journal.shard).copied();
            // Left half done by a reader that is busy, or has dropped its `next`, a load would pass its deadline.
            attended(Start::after(cairn.clone(), journal.persistence_id, after))
        });
        let starts = starts.try_buffered(SNAPSHOTS_AHEAD_MAX).try_filter_map(|start| ready(Ok(start)));
        let listed = selection.journals(&self.cairn).try_filter(|journal| ready(journal.snapshots > 0));
        let deletions = listed.map_ok(|journal| (journal.persistence_id, journal.known.deleted_to));
        let reader = Reader::new(self.cairn.clone(), starts.boxed(), events, deletions.boxed(), u64::MAX);
        Ok(Reader { looks_ahead: until == Until::Now, ..reader }.into_stream())
    }
}

/// Where a journal begins for a reader.
struct Start {
    persistence_id: PersistenceId,
    /// Events up to this are not given.
    last: SequenceNumber,
    /// What stands for them; none if the reader has no need of it.
    snapshot: Option<Snapshot>,
}

impl Start {
    fn of(snapshot: Snapshot) -> Self {
        Self {
            persistence_id: snapshot.info.persistence_id.clone(),
            last: snapshot.info.sequence_number,
            snapshot: Some(snapshot),
        }
    }

    /// For a reader that has come to this position of the journal's shard, if to any; none if there is no snapshot.
    async fn after(cairn: Cairn, persistence_id: PersistenceId, position: Option<Position>) -> Result<Option<Self>, Error> {
        let journal = cairn.journal_of(persistence_id.clone());
        if let Some(position) = position
            && let Some(SnapshotInfo { sequence_number: last, .. }) =
                journal.snapshots(Criteria::LATEST).await?.into_iter().rfind(is_of_no_view)
            // The last event that it covers, or else the first one after it.
            && let Some(stored) = journal.replay(last.0..).max(1).start().next().await?
            && stored.position <= position
        {
            return Ok(Some(Self { persistence_id, last, snapshot: None }));
        }
        Ok(newest_snapshot(&cairn, &persistence_id, 1..=u64::MAX).await?.map(Self::of))
    }
}

fn is_of_no_view(snapshot: &SnapshotInfo) -> bool {
    source_named_by(snapshot).is_none()
}

/// The numbers begin with 1 or more.
async fn newest_snapshot(
    cairn: &Cairn,
    persistence_id: &PersistenceId,
    numbers: RangeInclusive<u64>,
) -> Result<Option<Snapshot>, Error> {
    let sequence_number_min = SequenceNumber(*numbers.start());
    let mut sequence_number_max = SequenceNumber(*numbers.end()).min(SequenceNumber::MAX);
    let journal = cairn.journal_of(persistence_id.clone());
    while sequence_number_min <= sequence_number_max {
        let criteria = Criteria { sequence_number_min, sequence_number_max, ..Criteria::LATEST };
        match again_if_gone(|| journal.load_snapshot(criteria)).await? {
            Some(snapshot) if !is_of_no_view(&snapshot.info) => {
                // By the list: a view may have kept many, and large ones.
                let Some(own) = journal.snapshots(criteria).await?.into_iter().rfind(is_of_no_view) else { break };
                sequence_number_max = own.sequence_number.min(SequenceNumber(snapshot.info.sequence_number.0 - 1));
            }
            newest => return Ok(newest),
        }
    }
    Ok(None)
}

/// Gives the snapshots, and then the events that are not covered.
struct Reader {
    cairn: Cairn,
    starts: Starts,
    events: Peekable<Envelopes>,
    /// Whether an event waits for the covered ones behind it, and takes their offset: it may be the last that is given.
    looks_ahead: bool,
    deletions: Deletions,
    /// No snapshot above this number is given.
    to: u64,
    /// How far each journal has come.
    last: BTreeMap<PersistenceId, SequenceNumber>,
    /// An event before which a snapshot was put.
    held: Option<Envelope<StoredEvent>>,
}

impl Reader {
    fn new(cairn: Cairn, starts: Starts, events: Envelopes, deletions: Deletions, to: u64) -> Self {
        let (starts, events) = (starts.fuse().boxed(), events.peekable());
        Self { cairn, starts, events, looks_ahead: false, deletions, to, last: BTreeMap::new(), held: None }
    }

    fn into_stream(self) -> SnapshotsAndEvents {
        stream::try_unfold(self, |mut reader| async move { Ok(reader.next().await?.map(|next| (next, reader))) }).boxed()
    }

    async fn next(&mut self) -> Result<Option<SnapshotOrEvent>, Error> {
        while let Some(Start { persistence_id, last, snapshot }) = self.starts.try_next().await? {
            self.last.insert(persistence_id, last);
            if let Some(snapshot) = snapshot {
                return Ok(Some(SnapshotOrEvent::Snapshot(snapshot)));
            }
        }
        while let Some(mut envelope) = self.next_event().await? {
            let number = envelope.sequence_number;
            if let Some(snapshot) = self.fill_gap(&envelope.persistence_id, SequenceNumber(number.0 - 1)).await? {
                self.held = Some(envelope);
                return Ok(Some(SnapshotOrEvent::Snapshot(snapshot)));
            }
            if number > self.last_of(&envelope.persistence_id) {
                self.last.insert(envelope.persistence_id.clone(), number);
                while let Some(covered) = self.next_if_covered().await {
                    envelope.offset = covered.offset;
                }
                return Ok(Some(SnapshotOrEvent::Event(envelope)));
            }
        }
        while let Some((persistence_id, deleted_to)) = self.deletions.try_next().await? {
            if let Some(snapshot) = self.fill_gap(&persistence_id, deleted_to).await? {
                return Ok(Some(SnapshotOrEvent::Snapshot(snapshot)));
            }
        }
        Ok(None)
    }

    /// A snapshot that brings a journal further, if that has not come to a number up to which no event will.
    async fn fill_gap(&mut self, persistence_id: &PersistenceId, gap_to: SequenceNumber) -> Result<Option<Snapshot>, Error> {
        let last = self.last_of(persistence_id);
        if last >= gap_to {
            return Ok(None);
        }
        let (cairn, of, numbers) = (self.cairn.clone(), persistence_id.clone(), last.0 + 1..=self.to);
        let snapshot = attended(async move { newest_snapshot(&cairn, &of, numbers).await }).await?;
        if let Some(snapshot) = &snapshot {
            self.last.insert(persistence_id.clone(), snapshot.info.sequence_number);
        }
        Ok(snapshot)
    }

    fn last_of(&self, persistence_id: &PersistenceId) -> SequenceNumber {
        self.last.get(persistence_id).copied().unwrap_or_default()
    }

    async fn next_if_covered(&mut self) -> Option<Envelope<StoredEvent>> {
        if !self.looks_ahead {
            return None;
        }
        let next = Pin::new(&mut self.events).peek().await?.as_ref().ok()?;
        if self.last.get(&next.persistence_id).is_none_or(|last| next.sequence_number > *last) {
            return None;
        }
        self.events.next().await?.ok()
    }

    async fn next_event(&mut self) -> Result<Option<Envelope<StoredEvent>>, Error> {
        match self.held.take() {
            Some(held) => Ok(Some(held)),
            None => self.events.try_next().await,
        }
    }
}
