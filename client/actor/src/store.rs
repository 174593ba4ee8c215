//! What an actor needs of a store: a journal and snapshots.
//!
//! [`Cairn`](cairn_client::Cairn) is one, over a cluster, an embedded node or memory; tests wrap it to fail on purpose, and the test
//! kit holds any other against the contract. An [`Arc`] of a store is one, too, for those who look at it meanwhile.
//!
//! Invariants
//! - A write has one outcome. Who got [`Error::Unknown`] hands in the same [`Write`] again until it is known.
//! - Reads see every write that was answered before they began.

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

/// What a call to a store gives. A store does nothing before it is polled, as with an `async` block: an open circuit breaker drops it
/// unpolled, and says that nothing was stored.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// What [`JournalStore::write_owned`] gives.
pub type OwnedAnswer = BoxFuture<'static, Result<WriteReply, Box<ReturnedWrite>>>;

/// Events in order; ends after its first error.
pub type Events = BoxStream<'static, Result<StoredEvent, Error>>;

/// Whether an error says that the store was not reached, and nothing about what was asked of it.
pub(crate) fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. } | Error::Unknown { .. })
}

/// Whether an error says that another incarnation has taken the journal. A claim that is handed in again by the same incarnation is
/// answered as it was the first time, and with this only if another one has come since.
pub(crate) fn is_superseded(error: &Error) -> bool {
    matches!(error, Error::Fenced { .. } | Error::EpochMoved { .. })
}

/// How often something is begun that others overtake each time.
pub(crate) const OVERTAKEN_TRIES_MAX: u32 = 16;

/// Reads the newest of something, anew if that is removed meanwhile in favour of a newer one.
pub(crate) async fn again_if_gone<T, Read: Future<Output = Result<T, Error>>>(read: impl Fn() -> Read) -> Result<T, Error> {
    for _ in 1..OVERTAKEN_TRIES_MAX {
        match read().await {
            Err(Error::Gone { .. }) => {}
            outcome => return outcome,
        }
    }
    read().await
}

/// In whose name deletions and saves are made: a later claim fences them.
///
/// Akka: the `writerUuid` of an incarnation, to which a claim gives force
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The incarnation.
    pub writer: WriterId,
    /// The epoch that its claim got.
    pub epoch: WriterEpoch,
}

/// What to recover.
#[derive(Clone, Debug)]
pub struct RecoverRequest {
    /// Whose journal.
    pub persistence_id: PersistenceId,
    /// Claims the journal under this name; none claims nothing and fences nobody. It is new for each incarnation, but that one which does
    /// not know whether it has claimed leaves its name to the next: the same claim again gets the same epoch.
    pub writer: Option<WriterId>,
    /// The epoch after which the claim is to be the next one: where others have claimed since, it is refused with [`Error::Fenced`], and
    /// fences nobody. None claims after any.
    pub former_epoch: Option<WriterEpoch>,
    /// Which snapshot may be offered; none offers none.
    pub criteria: Option<Criteria>,
    /// The last event to replay, inclusive.
    pub to: SequenceNumber,
    /// How many stored events at most; [`SequenceNumber::MAX`] for all.
    pub max: u64,
}

/// The count that a store is asked for, where so many events at most are wanted. Users may set any, and `u64::MAX` is the default; a store is asked
/// for no more than a signed number holds (contract 1.5).
pub(crate) fn count_for_store(max: u64) -> u64 {
    max.min(SequenceNumber::MAX.0)
}

/// What an actor needs at start.
#[derive(derive_more::Debug)]
#[debug("Recovered {{ claim: {claim:?}, snapshot: {snapshot:?}, highest: {highest:?}, .. }}")]
pub struct Recovered {
    /// The claim, if one was asked for.
    pub claim: Option<Claim>,
    /// The newest snapshot within the criteria, not yet deserialised.
    pub snapshot: Option<Snapshot>,
    /// The events after the snapshot, within the bounds.
    pub events: Events,
    /// The journal's highest number when it was claimed, or else when it was read: whatever the bounds of the replay.
    pub highest: SequenceNumber,
}

/// The journals of persistent actors (contract sections 1.4 to 1.8).
///
/// Akka: `AsyncWriteJournal`, `SyncWriteJournal`, `AsyncRecovery`, `SyncRecovery`, `WriteJournalBase`, `AsyncWritePlugin`,
/// `AsyncRecoveryPlugin`, `Journal` of .NET
pub trait JournalStore: Send + Sync + 'static {
    /// Claims, and reads what an actor needs at start.
    ///
    /// Akka: `ReplayMessages` and `LoadSnapshot` of an actor that starts; `ReplayedMessage`, `RecoverySuccess`, `ReplayMessagesFailure`,
    /// `AsyncReplay`, `replayMessages`
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered>;

    /// Whether the journal can take the events of an atomic write, as far as that can be told from them alone. Persistent actors ask before
    /// they number them for good: what is not admitted is [rejected](crate::Behavior::on_persist_rejected), and the actor goes on, where a
    /// write that fails ends it. Limits that every journal has, those of Cairn, need no mention here.
    /// [`DurableStates`](crate::durable_state::DurableStates) asks too, and fails with [`Error::Invalid`].
    ///
    /// A store around another one asks that.
    ///
    /// Akka: `WriteMessageRejected`
    ///
    /// # Errors
    /// Why it cannot.
    fn admit(&self, events: &[Event]) -> Result<(), String> {
        let _ = events;
        Ok(())
    }

    /// Stores atomic writes of one journal: each all or none, in order; an outcome for each. Calls that are under way together are ordered by
    /// `after` alone.
    ///
    /// The same write again gets its first answer, also where its writer has been fenced since: who is told that it is fenced takes its events
    /// for never stored.
    ///
    /// One that is refused, because its numbers are taken or it is over a limit, say, takes none of the others with it. Only where the
    /// write expects a number, with `after`, is nothing stored behind a refused one, and one over a limit may make the whole call
    /// [`Error::Invalid`]; a call may be that, too, if all of its atomic writes are over a limit. Persistent actors hold events against the
    /// limits before they number them, so that theirs never are.
    ///
    /// Akka: `asyncWriteMessages`, `writeMessages`, `WriteMessagesAsync`, `WriteMessages` with its `messages`, `PersistentEnvelope`,
    /// `preparePersistentBatch`; `AtomicWrite` with its `AtomicWrite.payload`, `AtomicWrite.size`, `lowestSequenceNr` and
    /// `highestSequenceNr`: the events, how many they are, the number of the first and of the last; `WriteMessageSuccess`; `WriteMessageFailure`,
    /// `JournalFailureException`, `NotSupportedException`: what kind of [`Error`] it is says what became of the write;
    /// `WriteMessagesSuccessful`, `WriteMessagesFailed`: whether the call has a reply
    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply>;

    /// As [`JournalStore::write`], for who needs the write again only after an error: this is how persistent actors write first. A store that
    /// makes something else of a write may let go of it meanwhile; the others leave this as it is.
    fn write_owned(self: Arc<Self>, write: Write) -> OwnedAnswer {
        Box::pin(async move { self.write(&write).await.map_err(|error| ReturnedWrite::boxed(write, error)) })
    }

    /// The events with these numbers, in order, at most `max` of them, which is [`SequenceNumber::MAX`] for all; the deleted ones are left out.
    ///
    /// Akka: `asyncReplayMessages`, `ReplayMessagesAsync` from `fromSequenceNr` to `toSequenceNr`, at most `max`, and what
    /// `recoveryCallback` or `replayCallback` is given: `PersistentRepr`, `Persistent`, `IPersistentRepresentation` with `sequenceNr`,
    /// `SequenceNr`, `PersistentRepr.timestamp`, `PersistentRepr.metadata`, `IsDeleted`
    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events;

    /// The events from a number on, and then those to come. A store that cannot tell of these ends the stream, with an error or without:
    /// views look for events at intervals then.
    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events;

    /// The highest number that was ever stored; 0 if none was. It counts a write that the store has taken in, or that write is never stored.
    /// One that is on its way there is settled only by a recovery that claims. Unlike Akka's it takes no hint,
    /// so that none can be too high (contract 7.14).
    ///
    /// Akka: `asyncReadHighestSequenceNr`, `ReadHighestSequenceNrAsync`
    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber>;

    /// Deletes the events up to a number, inclusive; [`SequenceNumber::MAX`] = all that are there now.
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

/// Saved states (contract section 3.7).
///
/// Akka: `SnapshotStore`, `SnapshotStorePlugin`
pub trait SnapshotStore: Send + Sync + 'static {
    /// The snapshot with the greatest number within the bounds; none if none matches.
    ///
    /// Akka: `loadAsync`, `LoadAsync`, `SelectedSnapshot`; `SnapshotSelectionCriteria` with `maxSequenceNr`, `maxTimestamp`,
    /// `minSequenceNr`, `minTimestamp`, `MaxSequenceNr`, `MaxTimeStamp`, `withMaxSequenceNr`, `withMaxTimestamp`, `withMinSequenceNr`,
    /// `withMinTimestamp`: the fields of a [`Criteria`]
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>>;

    /// The numbers of the newest snapshots below a number, descending, at most `max` of them. By default each is loaded for that: a store that
    /// can list them does so, and a store around another one asks that.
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

    /// Saves one, replacing one at the same number. Gives its timestamp: the caller's, or else the store's.
    ///
    /// Akka: `saveAsync`, `SaveAsync`, `Saved`, `SnapshotMetadata`, `SnapshotMetadata.Timestamp`; `Snapshot.Data` is its payload;
    /// `SnapshotMetadata.metadata`, `SnapshotMetadata.withMetadata`
    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64>;

    /// Deletes the one at a number, if its timestamp is this; none = any. Nothing found is a success.
    ///
    /// Akka: `deleteAsync(metadata)`, `Delete(metadata)`, `DeleteAsync`
    fn delete(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()>;

    /// Deletes all within the bounds.
    ///
    /// Akka: `deleteAsync(persistenceId, criteria)`, `Delete(pid, criteria)`, `DeleteAsync`
    fn delete_matching(&self, persistence_id: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()>;
}

/// The snapshots below a number, if there can be any.
fn below(number: SequenceNumber) -> Option<Criteria> {
    Some(Criteria { sequence_number_max: SequenceNumber(number.0.checked_sub(1)?), ..Criteria::LATEST })
}

/// Journal and snapshots in one.
pub trait Store: JournalStore + SnapshotStore {}

impl<T: JournalStore + SnapshotStore> Store for T {}
