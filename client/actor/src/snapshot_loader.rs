//! Snapshot fallback: finds the latest snapshot that decodes and is accepted. Used by actors and views.
//!
//! Unreadable snapshots tend to come in groups, and a full replay is equivalent, so the search ends after three. If the first
//! event has been deleted, only an older snapshot can help, and the search continues.
//!
//! An unreachable store says nothing about a snapshot, so the search fails and can be retried. A corrupt snapshot is considered
//! lost: recovery replays all events or, if the first has been deleted, looks for an older snapshot.

use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use cairn_client::{Criteria, Error, Payload, PersistenceId, SequenceNumber, Snapshot, SnapshotInfo};
use futures::StreamExt;
use tokio::time::{Instant, timeout};

use crate::format::Codec;
use crate::store::Store;

/// The number of snapshots tried, newest first, before falling back to a full replay. Akka's local snapshot store does the same.
const CANDIDATES_MAX: u32 = 3;

/// The result of a snapshot search.
pub(crate) struct Found<S> {
    /// The snapshot's number and state.
    pub(crate) taken: Option<(SequenceNumber, S)>,
    /// The newer snapshots that were skipped.
    pub(crate) unusable: UnusableSnapshots,
}

impl<S> Default for Found<S> {
    fn default() -> Self {
        Self { taken: None, unusable: UnusableSnapshots::default() }
    }
}

/// A snapshot that cannot be used.
#[derive(Clone, Debug)]
pub(crate) enum Unusable {
    /// It does not decode or was not accepted. It covers the events up to `number`, which is 0 if it belongs to another journal.
    Refused { number: SequenceNumber, reason: String },
    /// The store reports it as corrupt. Its number is known only if older snapshots were searched.
    Corrupt { error: Error, number: Option<SequenceNumber> },
}

/// Unusable snapshots, newest first. The events that they cover must still exist.
#[derive(Default)]
pub(crate) struct UnusableSnapshots(Vec<Unusable>);

impl UnusableSnapshots {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether any of them may cover events after `last`.
    pub(crate) fn may_be_above(&self, last: SequenceNumber) -> bool {
        self.0.iter().any(|unusable| match *unusable {
            Unusable::Refused { number, .. } => number > last,
            Unusable::Corrupt { number, .. } => number.is_none_or(|number| number > last),
        })
    }

    /// Returns a snapshot that covers the `missing` events, without which the state would be incomplete. A gap before the first
    /// replayed event comes from a deletion. A later gap may be numbers that a writer skipped, unless it contains a snapshot's
    /// number.
    pub(crate) fn needed_for(&self, missing: impl RangeBounds<u64>, is_before_first: bool) -> Option<Unusable> {
        let is_needed = |unusable: &&Unusable| match unusable {
            // A snapshot at 0 covers no events.
            Unusable::Refused { number, .. } => number.0 > 0 && (is_before_first || missing.contains(&number.0)),
            Unusable::Corrupt { number, .. } => is_before_first || number.is_some_and(|number| missing.contains(&number.0)),
        };
        self.0.iter().find(is_needed).cloned()
    }
}

/// The result of loading the latest snapshot within the bounds.
pub(crate) enum Newest {
    None,
    Loaded(Snapshot),
    Corrupt(Error),
}

impl From<Option<Snapshot>> for Newest {
    fn from(snapshot: Option<Snapshot>) -> Self {
        snapshot.map_or(Self::None, Self::Loaded)
    }
}

/// Why a search failed.
pub(crate) enum SearchFailure {
    /// The store failed.
    Store(Error),
    /// The time limit elapsed.
    TimedOut(Duration),
}

/// A time limit shared by several calls.
#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    started: Instant,
    allowed: Duration,
}

impl TimeLimit {
    /// Starts the clock.
    pub(crate) fn of(allowed: Duration) -> Self {
        Self { started: Instant::now(), allowed }
    }

    /// Runs a call within the remaining time. On timeout, returns the total limit.
    pub(crate) async fn run<T>(self, call: impl Future<Output = T>) -> Result<T, Duration> {
        let left = self.allowed.saturating_sub(self.started.elapsed());
        timeout(left, call).await.map_err(|_| self.allowed)
    }
}

/// The manifest of the metadata that names the source journal of a view's snapshot. Part of the stored format: never change it.
const SOURCE_MANIFEST: &str = "cairn.view-of.v1";

/// Builds that metadata. Without it, views of different journals that share an id would recover from each other's snapshots and
/// skip their own events.
pub(crate) fn source_of_snapshot(journal: &PersistenceId) -> Payload {
    Payload { manifest: SOURCE_MANIFEST.to_owned(), bytes: journal.as_bytes().to_vec().into(), ..Payload::default() }
}

/// The source journal of a view's snapshot, or `None` if a view did not save it.
pub(crate) fn source_named_by(snapshot: &SnapshotInfo) -> Option<&[u8]> {
    snapshot.metadata.as_ref().filter(|metadata| metadata.manifest == SOURCE_MANIFEST).map(|metadata| &*metadata.bytes)
}

/// The parameters of a snapshot search.
pub(crate) struct Search<'a, S> {
    pub(crate) store: &'a Arc<dyn Store>,
    /// The journal whose events the snapshots cover.
    pub(crate) journal: &'a PersistenceId,
    /// The id under which the snapshots are stored: the journal's, or a view's own.
    pub(crate) snapshots: &'a PersistenceId,
    pub(crate) criteria: Criteria,
    /// Shared with the calls that preceded the search.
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
        match self.time_limit.run(loading).await.map_err(SearchFailure::TimedOut)? {
            Ok(snapshot) => Ok(snapshot.into()),
            Err(error @ Error::Damaged { .. }) => Ok(Newest::Corrupt(error)),
            Err(error) => Err(SearchFailure::Store(error)),
        }
    }

    /// Tries snapshots in descending order, starting with the already loaded `newest`.
    pub(crate) async fn run(
        mut self,
        newest: Newest,
        accepts: impl Fn(&S, SequenceNumber) -> bool,
    ) -> Result<Found<S>, SearchFailure> {
        let (persistence_id, snapshots) = (self.journal, self.snapshots);
        let mut unusable = UnusableSnapshots::default();
        let mut next = newest;
        for tried in 1.. {
            let snapshot = match next {
                Newest::Loaded(snapshot) => snapshot,
                Newest::Corrupt(error) => {
                    tracing::warn!(?persistence_id, ?snapshots, %error, "a snapshot is corrupt; replaying more events instead");
                    let number = if self.has_first_event().await? { None } else { Some(self.corrupt_snapshot_number().await?) };
                    unusable.0.push(Unusable::Corrupt { error, number });
                    let Some(number) = number else { break };
                    next = self.load_below(number).await?;
                    continue;
                }
                Newest::None => break,
            };
            let number = snapshot.info.sequence_number;
            let covers_to = if self.other_source(&snapshot).is_some() { SequenceNumber(0) } else { number };
            let reason = match self.usable(snapshot, &accepts) {
                Ok(state) => return Ok(Found { taken: Some((number, state)), unusable }),
                Err(reason) => reason,
            };
            tracing::warn!(?persistence_id, ?snapshots, %number, reason, "a snapshot cannot be used; replaying more events instead");
            unusable.0.push(Unusable::Refused { number: covers_to, reason });
            if tried == CANDIDATES_MAX && self.has_first_event().await? {
                break;
            }
            next = self.load_below(number).await?;
        }
        Ok(Found { taken: None, unusable })
    }

    /// Lowers the bounds, and loads the newest snapshot that is left.
    async fn load_below(&mut self, number: SequenceNumber) -> Result<Newest, SearchFailure> {
        if number <= self.criteria.sequence_number_min {
            return Ok(Newest::None);
        }
        self.criteria.sequence_number_max = SequenceNumber(number.0 - 1);
        self.newest().await
    }

    /// Finds the number of the latest snapshot within the bounds by binary search on the lower bound, because the store does not
    /// report it for a corrupt snapshot. The result is capped at the journal's highest number plus one.
    async fn corrupt_snapshot_number(&self) -> Result<SequenceNumber, SearchFailure> {
        let highest = self.time_limit.run(self.store.highest(self.journal)).await.map_err(SearchFailure::TimedOut)?;
        let mut high = self.criteria.sequence_number_max.0.min(highest.map_err(SearchFailure::Store)?.0 + 1);
        let mut low = self.criteria.sequence_number_min.0;
        while low < high {
            let middle = high - (high - low) / 2;
            match self.load(Criteria { sequence_number_min: SequenceNumber(middle), ..self.criteria }).await? {
                Newest::None => high = middle - 1,
                Newest::Corrupt(_) => low = middle,
                Newest::Loaded(snapshot) => return Ok(snapshot.info.sequence_number),
            }
        }
        Ok(SequenceNumber(low))
    }

    /// Whether the journal still has its first event.
    async fn has_first_event(&self) -> Result<bool, SearchFailure> {
        let mut events = self.store.replay(self.journal, 1..=1, 1);
        let first = self.time_limit.run(events.next()).await.map_err(SearchFailure::TimedOut)?;
        Ok(first.transpose().map_err(SearchFailure::Store)?.is_some())
    }

    /// The snapshot's source journal, if a view of another journal saved it.
    fn other_source<'s>(&self, snapshot: &'s Snapshot) -> Option<&'s [u8]> {
        source_named_by(&snapshot.info).filter(|source| *source != self.journal.as_bytes())
    }

    /// Decodes a snapshot, or returns why it is unusable.
    fn usable(&self, snapshot: Snapshot, accepts: impl Fn(&S, SequenceNumber) -> bool) -> Result<S, String> {
        if let Some(other) = self.other_source(&snapshot) {
            return Err(format!("it was saved by a view of {:?}: each view needs its own id", String::from_utf8_lossy(other)));
        }
        let number = snapshot.info.sequence_number;
        let state = self.codec.decode(&snapshot.into()).map_err(|error| error.to_string())?;
        if accepts(&state, number) { Ok(state) } else { Err("not accepted".to_owned()) }
    }
}
