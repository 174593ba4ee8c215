//! Queries that start from snapshots: a journal's latest snapshot replaces the events that it covers.
//!
//! Snapshots have no position in a shard's order, so they are emitted first and do not advance the offset. A reader that stops
//! among them gets all of them again.
//!
//! Invariants
//! - Within a stream, the sequence numbers of a journal increase, across snapshots and events.
//! - A view's snapshot does not cover events of the id that it is saved under, and is skipped.
//! - Retention continues while a reader catches up, so an event after a gap is emitted only after a search for a snapshot that
//!   fills the gap. A finite stream also searches for snapshots that cover deletions after its last events.

use std::collections::BTreeMap;
use std::future::ready;
use std::ops::RangeInclusive;
use std::pin::Pin;

use cairn_client::internals::run_in_task;
use cairn_client::{Cairn, Criteria, Error, PersistenceId, Position, SequenceNumber, Snapshot, SnapshotInfo, StoredEvent};
use futures::stream::{self, BoxStream, Peekable};
use futures::{StreamExt, TryStreamExt};

use super::progress::Until;
use super::selection::Selection;
use super::{Envelope, Envelopes, Offset, ReadJournal};
use crate::snapshot_loader::source_named_by;
use crate::store::retry_if_gone;

/// The number of snapshots loaded concurrently and buffered for the reader.
const SNAPSHOTS_AHEAD_MAX: usize = 8;

/// An item of a query that starts from snapshots.
///
/// Akka: `EventEnvelope.source`
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotOrEvent {
    /// A snapshot that covers its journal's events up to its sequence number. It has no offset, so the reader keeps its current
    /// one.
    Snapshot(Snapshot),
    /// An event that no earlier snapshot in the stream covers.
    Event(Envelope<StoredEvent>),
}

/// A stream of snapshots and the events after them. It ends after its first error.
pub type SnapshotsAndEvents = BoxStream<'static, Result<SnapshotOrEvent, Error>>;

type Starts = BoxStream<'static, Result<Start, Error>>;

/// Journals with their highest deleted sequence number, read no earlier than the stream's first poll.
type Deletions = BoxStream<'static, Result<(PersistenceId, SequenceNumber), Error>>;

impl ReadJournal {
    /// Like [`ReadJournal::events_by_persistence_id`], but the latest snapshot within the range replaces the events that it
    /// covers.
    ///
    /// # Errors
    /// See [`Error`]. A corrupt snapshot ends this and every other query from snapshots, because the events that it covers may
    /// have been deleted.
    ///
    /// Akka: `eventsByPersistenceIdStartingFromSnapshot`, `EventsByPersistenceIdStartingFromSnapshotQuery`.
    pub async fn events_by_persistence_id_from_snapshot(
        &self,
        persistence_id: &PersistenceId,
        numbers: RangeInclusive<u64>,
    ) -> Result<SnapshotsAndEvents, Error> {
        self.journal_from_snapshot(persistence_id, numbers, Until::Never).await
    }

    /// Like [`ReadJournal::events_by_persistence_id_from_snapshot`], but ends with the currently stored events.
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

    /// Like [`ReadJournal::events_by_slices`], but starts with each journal's latest snapshot, unless the offset is past it, and
    /// omits the events that it covers. Use it to start a new reader on long journals, or on journals whose early events were
    /// deleted.
    ///
    /// A query resumed from an offset misses nothing, but may repeat what a snapshot covered. Skip items at or below the last
    /// sequence number seen for their journal.
    ///
    /// The stream keeps one sequence number in memory per journal, and the cluster still sends it the covered events. Every call
    /// lists all journals of the entity type, in all slices, and resuming costs up to three reads per journal. If no events are
    /// deleted, a reader that has caught up should switch to the plain query.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_slices`].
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

    /// Like [`ReadJournal::events_by_slices_from_snapshots`], but ends with the currently stored events.
    ///
    /// Each snapshot is the latest at the time that it is loaded. If snapshots cover all events, the query yields no new offset,
    /// and repeating it returns the same snapshots.
    ///
    /// # Errors
    /// See [`ReadJournal::events_by_slices`].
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
        let deletions = stream::once(run_in_task(async move {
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
        let (cairn, positions) = (self.cairn.clone(), offset.positions(&self.cairn, selection.filter()).await?);
        // Skip ids that never had an event, such as a view's: their snapshots cover no events.
        let listed =
            selection.clone().journals(&cairn).try_filter(|journal| ready(journal.snapshots > 0 && journal.known.highest.0 > 0));
        let starts = listed.map_ok(move |journal| {
            let after = positions.get(&journal.shard).copied();
            // Keep the load running: it would miss its deadline if a busy reader stopped polling it or dropped `next`.
            run_in_task(Start::after(cairn.clone(), journal.persistence_id, after))
        });
        let starts = starts.try_buffered(SNAPSHOTS_AHEAD_MAX).try_filter_map(|start| ready(Ok(start)));
        let listed = selection.journals(&self.cairn).try_filter(|journal| ready(journal.snapshots > 0));
        let deletions = listed.map_ok(|journal| (journal.persistence_id, journal.known.deleted_to));
        let reader = Reader::new(self.cairn.clone(), starts.boxed(), events, deletions.boxed(), u64::MAX);
        Ok(Reader { has_lookahead: until == Until::Now, ..reader }.into_stream())
    }
}

/// The starting point of one journal.
struct Start {
    persistence_id: PersistenceId,
    /// Events up to this number are not emitted.
    last: SequenceNumber,
    /// The snapshot that covers them, or `None` if the reader does not need it.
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

    /// The start for a reader at `position` in the journal's shard, or `None` if the journal has no snapshot.
    async fn after(cairn: Cairn, persistence_id: PersistenceId, position: Option<Position>) -> Result<Option<Self>, Error> {
        let journal = cairn.journal_of(persistence_id.clone());
        if let Some(position) = position
            && let Some(SnapshotInfo { sequence_number: last, .. }) =
                journal.snapshots(Criteria::LATEST).await?.into_iter().rfind(is_actor_snapshot)
            // The last event that the snapshot covers, or else the first one after it.
            && let Some(stored) = journal.replay(last.0..).max(1).start().next().await?
            && stored.position <= position
        {
            return Ok(Some(Self { persistence_id, last, snapshot: None }));
        }
        Ok(newest_snapshot(&cairn, &persistence_id, 1..=u64::MAX).await?.map(Self::of))
    }
}

fn is_actor_snapshot(snapshot: &SnapshotInfo) -> bool {
    source_named_by(snapshot).is_none()
}

/// Loads the latest snapshot in `numbers` that is not a view's. The range must start at 1 or above.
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
        match retry_if_gone(|| journal.load_snapshot(criteria)).await? {
            Some(snapshot) if !is_actor_snapshot(&snapshot.info) => {
                // List instead of loading each one: a view may have many large snapshots.
                let Some(own) = journal.snapshots(criteria).await?.into_iter().rfind(is_actor_snapshot) else { break };
                sequence_number_max = own.sequence_number.min(SequenceNumber(snapshot.info.sequence_number.0 - 1));
            }
            newest => return Ok(newest),
        }
    }
    Ok(None)
}

/// Emits the snapshots, then the events that they do not cover.
struct Reader {
    cairn: Cairn,
    starts: Starts,
    events: Peekable<Envelopes>,
    /// Whether an event waits for the covered events after it and takes their offset, because it may be the last item.
    has_lookahead: bool,
    deletions: Deletions,
    /// No snapshot above this number is emitted.
    to: u64,
    /// The last sequence number emitted or covered, per journal.
    last: BTreeMap<PersistenceId, SequenceNumber>,
    /// An event held back while a snapshot is emitted before it.
    held: Option<Envelope<StoredEvent>>,
}

impl Reader {
    fn new(cairn: Cairn, starts: Starts, events: Envelopes, deletions: Deletions, to: u64) -> Self {
        let (starts, events) = (starts.fuse().boxed(), events.peekable());
        Self { cairn, starts, events, has_lookahead: false, deletions, to, last: BTreeMap::new(), held: None }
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

    /// Loads a snapshot that advances a journal, if the stream has not reached `gap_to` and no event will take it there.
    async fn fill_gap(&mut self, persistence_id: &PersistenceId, gap_to: SequenceNumber) -> Result<Option<Snapshot>, Error> {
        let last = self.last_of(persistence_id);
        if last >= gap_to {
            return Ok(None);
        }
        let (cairn, of, numbers) = (self.cairn.clone(), persistence_id.clone(), last.0 + 1..=self.to);
        let snapshot = run_in_task(async move { newest_snapshot(&cairn, &of, numbers).await }).await?;
        if let Some(snapshot) = &snapshot {
            self.last.insert(persistence_id.clone(), snapshot.info.sequence_number);
        }
        Ok(snapshot)
    }

    fn last_of(&self, persistence_id: &PersistenceId) -> SequenceNumber {
        self.last.get(persistence_id).copied().unwrap_or_default()
    }

    async fn next_if_covered(&mut self) -> Option<Envelope<StoredEvent>> {
        if !self.has_lookahead {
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
