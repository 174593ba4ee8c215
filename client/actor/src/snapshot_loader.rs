//! Which snapshot a state comes back from: the newest that reads and is accepted, of a few.
//!
//! One that does not read is rarely alone, and all events are as good: after three the search ends, unless the first event is deleted.
//! Then an older snapshot is all that may help, and the search goes on. Actors and views search alike.
//!
//! A store that is away says nothing about a snapshot: the search fails, and is worth another try. A store that has one and cannot read
//! it says that the snapshot is lost, at least there: all events are as good as it was, or, where the first one is deleted, an older snapshot.

use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use cairn_client::{Criteria, Error, Payload, PersistenceId, SequenceNumber, Snapshot, SnapshotInfo};
use futures::StreamExt;
use tokio::time::{Instant, timeout};

use crate::format::Codec;
use crate::store::Store;

/// How many snapshots are tried, the newest first, before all events are replayed if they are there: as Akka's local store does
/// (contract 3.7).
const TRIED_MAX: u32 = 3;

/// What came of looking for a snapshot.
pub(crate) struct Found<S> {
    /// The snapshot's number and state.
    pub(crate) taken: Option<(SequenceNumber, S)>,
    /// Those above it.
    pub(crate) unusable: Unusables,
}

impl<S> Default for Found<S> {
    fn default() -> Self {
        Self { taken: None, unusable: Unusables::default() }
    }
}

/// A snapshot that cannot be used.
#[derive(Clone, Debug)]
pub(crate) enum Unusable {
    /// It becomes no state, or is not accepted. It stands for the events up to the number: for none, if it is of another journal.
    Refused { number: SequenceNumber, reason: String },
    /// The store has it, and cannot read it. Its number is known only where older ones were looked for.
    Damaged { error: Error, number: Option<SequenceNumber> },
}

/// Snapshots that cannot be used, the newest first: the events that they stand for must be there.
#[derive(Default)]
pub(crate) struct Unusables(Vec<Unusable>);

impl Unusables {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of them may stand for events behind this number.
    pub(crate) fn may_be_above(&self, last: SequenceNumber) -> bool {
        self.0.iter().any(|unusable| match *unusable {
            Unusable::Refused { number, .. } => number > last,
            Unusable::Damaged { number, .. } => number.is_none_or(|number| number > last),
        })
    }

    /// One that holds what a state would lack, where no events have these numbers. Before the first event that is replayed deletions have
    /// taken them. Between events a writer may have left them out, but not the number of a snapshot.
    pub(crate) fn needed_for(&self, missing: impl RangeBounds<u64>, is_before_first: bool) -> Option<Unusable> {
        let is_needed = |unusable: &&Unusable| match unusable {
            // One of nothing stands for no events.
            Unusable::Refused { number, .. } => number.0 > 0 && (is_before_first || missing.contains(&number.0)),
            Unusable::Damaged { number, .. } => is_before_first || number.is_some_and(|number| missing.contains(&number.0)),
        };
        self.0.iter().find(is_needed).cloned()
    }
}

/// The newest snapshot within bounds, as the store has it.
pub(crate) enum Newest {
    None,
    Loaded(Snapshot),
    Damaged(Error),
}

impl From<Option<Snapshot>> for Newest {
    fn from(snapshot: Option<Snapshot>) -> Self {
        snapshot.map_or(Self::None, Self::Loaded)
    }
}

/// Why the search did not end.
pub(crate) enum SearchFailure {
    /// The store failed.
    Store(Error),
    /// Nothing came for so long.
    TimedOut(Duration),
}

/// How long several calls may take together.
#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    begun: Instant,
    allowed: Duration,
}

impl TimeLimit {
    /// From now on.
    pub(crate) fn of(allowed: Duration) -> Self {
        Self { begun: Instant::now(), allowed }
    }

    /// What a call gives, unless the time is over before it: then how long all of them had.
    pub(crate) async fn keep<T>(self, call: impl Future<Output = T>) -> Result<T, Duration> {
        let left = self.allowed.saturating_sub(self.begun.elapsed());
        timeout(left, call).await.map_err(|_| self.allowed)
    }
}

/// The manifest of the metadata that says whose events the snapshot of a view stands for. Persisted: never change.
const SOURCE_MANIFEST: &str = "cairn.view-of.v1";

/// That metadata. Views of several journals that were given one id would else come back from each other's snapshots, and pass over their own events.
pub(crate) fn source_of_snapshot(journal: &PersistenceId) -> Payload {
    Payload { manifest: SOURCE_MANIFEST.to_owned(), bytes: journal.as_bytes().to_vec().into(), ..Payload::default() }
}

/// The journal of the view that has saved a snapshot; none if no view has.
pub(crate) fn source_named_by(snapshot: &SnapshotInfo) -> Option<&[u8]> {
    snapshot.metadata.as_ref().filter(|metadata| metadata.manifest == SOURCE_MANIFEST).map(|metadata| &*metadata.bytes)
}

/// Where snapshots are looked for, and what they become.
pub(crate) struct Search<'a, S> {
    pub(crate) store: &'a Arc<dyn Store>,
    /// Whose events the snapshots stand for.
    pub(crate) journal: &'a PersistenceId,
    /// The id of the snapshots: the journal's, or a view's own.
    pub(crate) snapshots: &'a PersistenceId,
    pub(crate) criteria: Criteria,
    /// How long the search may take, with what came before it.
    pub(crate) time_limit: TimeLimit,
    pub(crate) codec: &'a dyn Codec<S>,
}

impl<S: 'static> Search<'_, S> {
    /// Loads the newest snapshot within the bounds.
    pub(crate) async fn newest(&self) -> Result<Newest, SearchFailure> {
        self.load(self.criteria).await
    }

    async fn load(&self, criteria: Criteria) -> Result<Newest, SearchFailure> {
        let loading = self.store.load(self.snapshots, criteria);
        match self.time_limit.keep(loading).await.map_err(SearchFailure::TimedOut)? {
            Ok(snapshot) => Ok(snapshot.into()),
            Err(error @ Error::Damaged { .. }) => Ok(Newest::Damaged(error)),
            Err(error) => Err(SearchFailure::Store(error)),
        }
    }

    /// Tries snapshots from the newest on, which is loaded already.
    pub(crate) async fn run(
        mut self,
        newest: Newest,
        accepts: impl Fn(&S, SequenceNumber) -> bool,
    ) -> Result<Found<S>, SearchFailure> {
        let (persistence_id, snapshots) = (self.journal, self.snapshots);
        let mut unusable = Unusables::default();
        let mut next = newest;
        for tried in 1.. {
            let snapshot = match next {
                Newest::Loaded(snapshot) => snapshot,
                Newest::Damaged(error) => {
                    tracing::warn!(?persistence_id, ?snapshots, %error, "a snapshot is damaged: more events are replayed");
                    let number = if self.has_first_event().await? { None } else { Some(self.number_of_damaged().await?) };
                    unusable.0.push(Unusable::Damaged { error, number });
                    let Some(number) = number else { break };
                    next = self.go_below(number).await?;
                    continue;
                }
                Newest::None => break,
            };
            let number = snapshot.info.sequence_number;
            let stands_for = if self.other_source(&snapshot).is_some() { SequenceNumber(0) } else { number };
            let reason = match self.usable(snapshot, &accepts) {
                Ok(state) => return Ok(Found { taken: Some((number, state)), unusable }),
                Err(reason) => reason,
            };
            tracing::warn!(?persistence_id, ?snapshots, %number, reason, "a snapshot cannot be used: more events are replayed");
            unusable.0.push(Unusable::Refused { number: stands_for, reason });
            if tried == TRIED_MAX && self.has_first_event().await? {
                break;
            }
            next = self.go_below(number).await?;
        }
        Ok(Found { taken: None, unusable })
    }

    /// Lowers the bounds, and loads the newest snapshot that is left.
    async fn go_below(&mut self, number: SequenceNumber) -> Result<Newest, SearchFailure> {
        if number <= self.criteria.sequence_number_min {
            return Ok(Newest::None);
        }
        self.criteria.sequence_number_max = SequenceNumber(number.0 - 1);
        self.newest().await
    }

    /// The number of the newest snapshot within the bounds, which a store does not tell of a damaged one: the greatest lower bound with which
    /// there is any, found by halving. Of one above the journal's highest number, the number after that.
    async fn number_of_damaged(&self) -> Result<SequenceNumber, SearchFailure> {
        let highest = self.time_limit.keep(self.store.highest(self.journal)).await.map_err(SearchFailure::TimedOut)?;
        let mut most = self.criteria.sequence_number_max.0.min(highest.map_err(SearchFailure::Store)?.0 + 1);
        let mut least = self.criteria.sequence_number_min.0;
        while least < most {
            let middle = most - (most - least) / 2;
            match self.load(Criteria { sequence_number_min: SequenceNumber(middle), ..self.criteria }).await? {
                Newest::None => most = middle - 1,
                Newest::Damaged(_) => least = middle,
                Newest::Loaded(snapshot) => return Ok(snapshot.info.sequence_number),
            }
        }
        Ok(SequenceNumber(least))
    }

    /// Whether the journal has its first event still.
    async fn has_first_event(&self) -> Result<bool, SearchFailure> {
        let mut events = self.store.replay(self.journal, 1..=1, 1);
        let first = self.time_limit.keep(events.next()).await.map_err(SearchFailure::TimedOut)?;
        Ok(first.transpose().map_err(SearchFailure::Store)?.is_some())
    }

    /// The journal of the view that has saved a snapshot, if that is another one.
    fn other_source<'s>(&self, snapshot: &'s Snapshot) -> Option<&'s [u8]> {
        source_named_by(&snapshot.info).filter(|source| *source != self.journal.as_bytes())
    }

    /// The state of a snapshot, or why it is none.
    fn usable(&self, snapshot: Snapshot, accepts: impl Fn(&S, SequenceNumber) -> bool) -> Result<S, String> {
        if let Some(other) = self.other_source(&snapshot) {
            return Err(format!("a view of {:?} has saved it: each view needs an id of its own", String::from_utf8_lossy(other)));
        }
        let number = snapshot.info.sequence_number;
        let state = self.codec.decode(&snapshot.into()).map_err(|error| error.to_string())?;
        if accepts(&state, number) { Ok(state) } else { Err("not accepted".to_owned()) }
    }
}
