//! The storage interface of persistent actors: a journal store and a snapshot store.
//!
//! [`Cairn`](cairn_client::Cairn) implements it for a cluster, an embedded node or memory. Tests can wrap a store to inject
//! faults, and the [`tck`](crate::tck) checks other implementations. An [`Arc`] of a store is also a store, so it can be shared
//! with other code.
//!
//! # Requirements
//!
//! - A write has exactly one outcome. After [`Error::Unknown`], the caller retries the same [`Write`] until the outcome is known.
//! - A read sees every write that was acknowledged before the read started.

mod cairn;
mod shared;

use std::ops::RangeInclusive;
use std::sync::Arc;

use cairn_client::{
    Criteria, Deletion, Error, Event, NewSnapshot, PersistenceId, ReturnedWrite, SequenceNumber, Snapshot, StoredEvent, Write,
    WriteReply, WriterEpoch, WriterId,
};
use futures::future::BoxFuture;
use futures::stream::BoxStream;

/// The future returned by a store call.
///
/// It must be lazy, like an `async` block: an open circuit breaker drops it without polling, and reports that nothing was stored.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// The future returned by [`JournalStore::write_owned`].
pub type OwnedAnswer = BoxFuture<'static, Result<WriteReply, Box<ReturnedWrite>>>;

/// An ordered stream of events. It ends after its first error.
pub type Events = BoxStream<'static, Result<StoredEvent, Error>>;

/// Whether an error means that the store was unreachable, as opposed to a response to the request.
pub(crate) fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. } | Error::Unknown { .. })
}

/// Whether an error means that another incarnation has claimed the journal. A retried claim gets its original response, and fails
/// like this only if another claim came in between.
pub(crate) fn is_superseded(error: &Error) -> bool {
    matches!(error, Error::Fenced { .. } | Error::EpochMoved { .. })
}

/// The maximum number of attempts of an operation that keeps losing races with other writers.
pub(crate) const RACE_ATTEMPTS_MAX: u32 = 16;

/// Reads the latest version of an item, retrying if a newer one replaces it during the read.
pub(crate) async fn retry_if_gone<T, Read: Future<Output = Result<T, Error>>>(read: impl Fn() -> Read) -> Result<T, Error> {
    for _ in 1..RACE_ATTEMPTS_MAX {
        match read().await {
            Err(Error::Gone { .. }) => {}
            outcome => return outcome,
        }
    }
    read().await
}

/// Whether nothing is left of a journal that ends at `highest`. Logically deleted events can come back, and a snapshot shows that
/// the journal belongs to an event-sourced actor, so neither counts as erased.
pub(crate) async fn is_erased(store: &dyn Store, persistence_id: &PersistenceId, highest: SequenceNumber) -> Result<bool, Error> {
    Ok(store.removed_to(persistence_id).await? >= highest && store.load(persistence_id, Criteria::LATEST).await?.is_none())
}

/// An incarnation's ownership of a journal. Saves and deletions made under a claim are fenced by any later claim.
///
/// Akka: the `writerUuid` of an incarnation, which here is enforced
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The incarnation's writer id.
    pub writer: WriterId,
    /// The epoch that the claim was granted.
    pub epoch: WriterEpoch,
}

/// The parameters of [`JournalStore::recover`].
#[derive(Clone, Debug)]
pub struct RecoverRequest {
    /// The journal to recover.
    pub persistence_id: PersistenceId,
    /// The writer id with which to claim the journal, or `None` to read without claiming or fencing.
    ///
    /// Each incarnation has a new id, except that one whose claim has an unknown outcome passes its id on to the next. Repeating
    /// a claim must return the same epoch.
    pub writer: Option<WriterId>,
    /// Makes the claim conditional on directly following this epoch. If another writer has claimed since, the claim fails with
    /// [`Error::Fenced`] and fences no one. `None` claims unconditionally.
    pub former_epoch: Option<WriterEpoch>,
    /// Selects the snapshot to return, or `None` to return no snapshot.
    pub criteria: Option<Criteria>,
    /// The last sequence number to replay, inclusive.
    pub to: SequenceNumber,
    /// The maximum number of stored events to replay. [`SequenceNumber::MAX`] means no limit.
    pub max: u64,
}

/// Caps an event count to the signed 64-bit range that stores accept. Users may set any value, and the default is `u64::MAX`.
pub(crate) fn count_for_store(max: u64) -> u64 {
    max.min(SequenceNumber::MAX.0)
}

/// The result of [`JournalStore::recover`].
#[derive(derive_more::Debug)]
#[debug("Recovered {{ claim: {claim:?}, snapshot: {snapshot:?}, highest: {highest:?}, .. }}")]
pub struct Recovered {
    /// The claim, if one was requested.
    pub claim: Option<Claim>,
    /// The latest snapshot that matches the criteria, still serialized.
    pub snapshot: Option<Snapshot>,
    /// The events after the snapshot, within the bounds.
    pub events: Events,
    /// The journal's highest sequence number at the time of the claim, or of the read if there was no claim. The replay bounds do
    /// not affect it.
    pub highest: SequenceNumber,
}

/// Stores the events of persistent actors.
///
/// Akka: `AsyncWriteJournal`, `SyncWriteJournal`, `AsyncRecovery`, `SyncRecovery`, `WriteJournalBase`, `AsyncWritePlugin`,
/// `AsyncRecoveryPlugin`, `Journal` of .NET
pub trait JournalStore: Send + Sync + 'static {
    /// Claims the journal if requested, and reads the snapshot and events that an actor needs at start.
    ///
    /// Akka: `ReplayMessages` and `LoadSnapshot` of an actor that starts; `ReplayedMessage`, `RecoverySuccess`,
    /// `ReplayMessagesFailure`, `AsyncReplay`, `replayMessages`
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered>;

    /// Checks whether the store can accept an atomic write, judging only by its events. The default accepts everything. Cairn's
    /// own limits apply to every store and need not be checked here. A store that wraps another should delegate to it.
    ///
    /// Actors call this before the events consume sequence numbers. Events that fail it are
    /// [rejected](crate::Behavior::on_persist_rejected) and the actor keeps running, whereas a failed write ends the incarnation.
    /// [`DurableStates`](crate::durable_state::DurableStates) calls it too, and fails with [`Error::Invalid`].
    ///
    /// Akka: `WriteMessageRejected`
    ///
    /// # Errors
    /// The reason why the store cannot accept the events.
    fn admit(&self, events: &[Event]) -> Result<(), String> {
        let _ = events;
        Ok(())
    }

    /// Stores a batch of atomic writes for one journal, in order, and returns an outcome for each. Concurrent calls are ordered
    /// only by their `after` fields.
    ///
    /// Writes are idempotent. A retry must return the original response even if its writer has been fenced since, because a
    /// caller that gets a fencing error assumes that its events were never stored.
    ///
    /// An atomic write that is refused, for example because its sequence numbers are taken or it exceeds a limit, does not affect
    /// the others. The exception is a write with `after` set: nothing after a refused atomic write is stored, and one that
    /// exceeds a limit may fail the whole call with [`Error::Invalid`]. Any call may also fail that way if all of its atomic
    /// writes exceed a limit. Actors check the limits before numbering events, so their writes never do.
    ///
    /// Akka: `asyncWriteMessages`, `writeMessages`, `WriteMessagesAsync`, `WriteMessages` with its `messages`,
    /// `PersistentEnvelope`, `preparePersistentBatch`; `AtomicWrite` with its `AtomicWrite.payload`, `AtomicWrite.size`,
    /// `lowestSequenceNr` and `highestSequenceNr` (the events, their count, and the first and last sequence number);
    /// `WriteMessageSuccess`; `WriteMessageFailure`, `JournalFailureException`, `NotSupportedException` (the [`Error`] variant
    /// gives the outcome); `WriteMessagesSuccessful`, `WriteMessagesFailed` (whether the call returns a reply)
    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply>;

    /// Like [`JournalStore::write`], but takes ownership of the write and returns it on error. Actors use this for the first
    /// attempt.
    ///
    /// A store that converts the write into another form can override this to free the original while the call is in flight.
    /// Other stores should keep the default.
    fn write_owned(self: Arc<Self>, write: Write) -> OwnedAnswer {
        Box::pin(async move { self.write(&write).await.map_err(|error| ReturnedWrite::boxed(write, error)) })
    }

    /// Streams up to `max` events in a range of sequence numbers, in order, omitting deleted ones. A `max` of
    /// [`SequenceNumber::MAX`] means no limit.
    ///
    /// Akka: `asyncReplayMessages`, `ReplayMessagesAsync` with `fromSequenceNr`, `toSequenceNr` and `max`, and the argument of
    /// `recoveryCallback` or `replayCallback`: `PersistentRepr`, `Persistent`, `IPersistentRepresentation` with `sequenceNr`,
    /// `SequenceNr`, `PersistentRepr.timestamp`, `PersistentRepr.metadata`, `IsDeleted`
    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events;

    /// Tails a journal: streams the stored events starting at `from`, then new events as they are stored. A store that cannot
    /// push new events ends the stream, with or without an error, and views fall back to polling.
    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events;

    /// Returns the highest sequence number ever stored, or 0 if there is none.
    ///
    /// A write that the store has already admitted must either be counted or never be stored. A write still in transit is
    /// resolved only by a recovery that claims the journal. Unlike Akka's method, this takes no lower-bound hint, so a wrong hint
    /// cannot inflate the result.
    ///
    /// Akka: `asyncReadHighestSequenceNr`, `ReadHighestSequenceNrAsync`
    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber>;

    /// Returns the sequence number up to which the journal's events are permanently deleted. A store that wraps another should
    /// delegate to it. The default is 0, with which an erased [durable state](crate::durable_state) cannot be used again.
    fn removed_to(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        let _ = persistence_id;
        Box::pin(async { Ok(SequenceNumber(0)) })
    }

    /// Deletes the events up to and including `to`. [`SequenceNumber::MAX`] means all events stored now.
    ///
    /// Akka: `asyncDeleteMessagesTo`, `deleteMessagesTo`, `DeleteMessagesToAsync`, `DeleteMessagesTo`; `permanent`, `isPermanent`
    fn delete_to(
        &self,
        persistence_id: &PersistenceId,
        to: SequenceNumber,
        deletion: Deletion,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()>;
}

/// Stores the snapshots of persistent actors and views.
///
/// Akka: `SnapshotStore`, `SnapshotStorePlugin`
pub trait SnapshotStore: Send + Sync + 'static {
    /// Loads the matching snapshot with the highest sequence number, or `None` if none matches.
    ///
    /// Akka: `loadAsync`, `LoadAsync`, `SelectedSnapshot`; `SnapshotSelectionCriteria` with `maxSequenceNr`, `maxTimestamp`,
    /// `minSequenceNr`, `minTimestamp`, `MaxSequenceNr`, `MaxTimeStamp`, `withMaxSequenceNr`, `withMaxTimestamp`,
    /// `withMinSequenceNr`, `withMinTimestamp`: the fields of a [`Criteria`]
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>>;

    /// Returns the sequence numbers of up to `max` snapshots below `number`, newest first.
    ///
    /// The default loads each snapshot. Override it if the store can list snapshots, or if it wraps another store.
    fn numbers_below(&self, persistence_id: &PersistenceId, number: SequenceNumber, max: u64) -> Answer<'_, Vec<SequenceNumber>> {
        let persistence_id = persistence_id.clone();
        Box::pin(async move {
            let mut numbers = Vec::new();
            while (numbers.len() as u64) < max
                && let Some(criteria) = below(numbers.last().copied().unwrap_or(number))
                && let Some(snapshot) = self.load(&persistence_id, criteria).await?
            {
                numbers.push(snapshot.info.sequence_number);
            }
            Ok(numbers)
        })
    }

    /// Saves a snapshot, replacing any with the same sequence number. Returns its timestamp, which the store assigns if the
    /// caller gave none.
    ///
    /// Akka: `saveAsync`, `SaveAsync`, `Saved`, `SnapshotMetadata`, `SnapshotMetadata.Timestamp`; `Snapshot.Data` is its payload;
    /// `SnapshotMetadata.metadata`, `SnapshotMetadata.withMetadata`
    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64>;

    /// Deletes the snapshot at `number`. If `timestamp` is given, it must match too. Succeeds if no snapshot matches.
    ///
    /// Akka: `deleteAsync(metadata)`, `Delete(metadata)`, `DeleteAsync`
    fn delete(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()>;

    /// Deletes all snapshots that match the criteria.
    ///
    /// Akka: `deleteAsync(persistenceId, criteria)`, `Delete(pid, criteria)`, `DeleteAsync`
    fn delete_matching(&self, persistence_id: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()>;
}

/// Criteria for the snapshots below `number`, or `None` if it is 0.
fn below(number: SequenceNumber) -> Option<Criteria> {
    Some(Criteria { sequence_number_max: SequenceNumber(number.0.checked_sub(1)?), ..Criteria::LATEST })
}

/// A journal store and snapshot store in one. Implemented for every type that is both.
pub trait Store: JournalStore + SnapshotStore {}

impl<T: JournalStore + SnapshotStore> Store for T {}
