//! Durable states without an actor, updated with optimistic concurrency control.
//!
//! Invariants
//! - Each change uses its own writer id, so if two callers store the same value as the same revision, one gets a conflict.
//! - A change reads first. A write at the number of a removed event could only have an unknown outcome, but a caller with a stale
//!   revision should get a definite conflict.

use cairn_client::{Deletion, Error, NewEvent, Payload, PersistenceId, SequenceNumber, StoredEvent, Write, WriteOutcome};
use futures::TryStreamExt;

use super::format::change_of;
use super::{Change, Revision, StateFormat};
use crate::behavior::PersistOutcome;
use crate::format::FormatError;
use crate::kind::WriteRetry;
use crate::store::{RACE_ATTEMPTS_MAX, is_erased, retry_if_gone};
use crate::system::ActorSystem;
use crate::write_retry::{WriteFailure, write_until_known};

/// Reads and updates durable states of one type, without an actor. Cheap to clone.
///
/// Every call starts with a replay, which [circuit breakers](crate::circuit_breaker) do not guard, so during an outage it waits
/// for the store's own deadline.
///
/// Reads do not affect other writers. A change takes over the journal: an actor that has the same state is superseded on its next
/// write.
///
/// Akka: `DurableStateStore`, `DurableStateUpdateStore`
#[derive(derive_more::Debug)]
#[debug("DurableStates {{ .. }}")]
pub struct DurableStates<S> {
    system: ActorSystem,
    format: StateFormat<S>,
    write_retry: WriteRetry,
}

/// A stored state and its revision.
///
/// Akka: `GetObjectResult`, `GetObjectResult.value`, `GetObjectResult.revision`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revised<S> {
    /// The value, or `None` if the state was never stored, or was deleted or erased.
    pub value: Option<S>,
    /// The revision of the last change, which may be a deletion.
    pub revision: Revision,
}

/// Error returned by [`DurableStates`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The revision is not the next one, and this call changed nothing. Read the state again before retrying.
    ///
    /// Akka: `DeleteRevisionException`
    #[error("revision {offered} does not follow the current revision, {present}")]
    Conflict {
        /// The revision that the caller supplied.
        offered: Revision,
        /// The state's current revision.
        present: Revision,
    },
    /// The value could not be encoded, or the stored state could not be decoded. Nothing was changed.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The store failed or rejected the value. Nothing was changed.
    #[error(transparent)]
    Store(#[from] Error),
    /// The change may have been stored, or may still be stored later.
    ///
    /// Retrying with the same revision cannot store it twice, but a resulting conflict may be with this very change. To tell the
    /// cases apart, read the value back and check it, for example by a request id that it contains.
    #[error("the outcome of the change is unknown: {0}")]
    Unknown(Error),
}

impl<S> Clone for DurableStates<S> {
    fn clone(&self) -> Self {
        Self { system: self.system.clone(), format: self.format.clone(), write_retry: self.write_retry }
    }
}

impl<S: 'static> DurableStates<S> {
    /// Creates a handle to the durable states in the system's store.
    ///
    /// Akka: `DurableStateStoreRegistry`, `DurableStateStoreProvider`, `durableStateStoreFor`, `scaladslDurableStateStore`
    #[must_use]
    pub fn new(system: ActorSystem, format: StateFormat<S>) -> Self {
        Self { system, format, write_retry: WriteRetry::default() }
    }

    /// Sets how a change with an unknown outcome is retried. The default is the same as for actors.
    ///
    /// # Panics
    /// If `write_retry.time`, which includes the first attempt, is zero, or the backoff's jitter is not from 0 to 1.
    #[must_use]
    pub fn write_retry(self, write_retry: WriteRetry) -> Self {
        Self { write_retry: write_retry.checked(), ..self }
    }

    /// Reads a state. The result reflects every change that was acknowledged before the call.
    ///
    /// # Errors
    /// [`StateError::Format`], [`StateError::Store`].
    ///
    /// Akka: `getObject`
    pub async fn get(&self, persistence_id: &PersistenceId) -> Result<Revised<S>, StateError> {
        let Revised { value, revision } = self.newest(persistence_id).await?;
        let change = value.as_ref().map_or(Change::Deleted, Change::Updated);
        Ok(Revised { value: self.format.decode(change)?.into_value(), revision })
    }

    /// Stores a value of at most 4 MiB as `revision`, which must be the [next](Revision::next) one. A new state starts at
    /// revision 1.
    ///
    /// # Errors
    /// See [`StateError`].
    ///
    /// Akka: `upsertObject`
    pub fn upsert<'a>(
        &'a self,
        persistence_id: &'a PersistenceId,
        revision: Revision,
        value: &S,
    ) -> impl Future<Output = Result<(), StateError>> + Send + use<'a, S> {
        // Encode now: a future that borrowed the value would be `Send` only if `S` is `Sync`.
        let event = self.format.update(value);
        async move { self.change(persistence_id, revision, event?).await }
    }

    /// Deletes the value. The deletion is stored as `revision`, which must be the next one.
    ///
    /// # Errors
    /// See [`StateError`].
    ///
    /// Akka: `deleteObject(persistenceId, revision)`
    pub async fn delete(&self, persistence_id: &PersistenceId, revision: Revision) -> Result<(), StateError> {
        self.change(persistence_id, revision, self.format.deletion()).await
    }

    /// Deletes the value unconditionally, even if it cannot be decoded. Returns the revision from which the state has no value.
    ///
    /// # Errors
    /// See [`StateError`]. A conflict occurs only if other writers change the state repeatedly during the call.
    ///
    /// Akka: `deleteObject(persistenceId)`
    pub async fn delete_regardless(&self, persistence_id: &PersistenceId) -> Result<Revision, StateError> {
        let mut attempts = 1;
        loop {
            let Revised { value, revision } = self.newest(persistence_id).await?;
            // Unlike a replay, reading the highest number waits for writes that the store has admitted. If there was one, the
            // next step gets a conflict.
            if value.is_none() && Revision::from(self.system.store().highest(persistence_id).await?) == revision {
                self.remove_before(persistence_id, revision).await?;
                return Ok(revision);
            }
            match self.store_after(persistence_id, revision, self.format.deletion()).await {
                Err(StateError::Conflict { .. }) if attempts < RACE_ATTEMPTS_MAX => attempts += 1,
                stored => return stored.map(|()| revision.next()),
            }
        }
    }

    async fn change(&self, persistence_id: &PersistenceId, offered: Revision, event: NewEvent) -> Result<(), StateError> {
        let present = self.newest(persistence_id).await?.revision;
        if offered != present.next() {
            return Err(StateError::Conflict { offered, present });
        }
        self.store_after(persistence_id, present, event).await
    }

    /// Reads the latest revision, without decoding its value.
    async fn newest(&self, persistence_id: &PersistenceId) -> Result<Revised<Payload>, StateError> {
        let read = || retry_if_gone(|| self.last_event(persistence_id));
        let stored = match read().await? {
            Some(stored) => stored,
            None => {
                let highest = self.system.store().highest(persistence_id).await?;
                if highest.0 == 0 {
                    return Ok(Revised { value: None, revision: Revision(0) });
                }
                // A revision may have been stored since the replay.
                match read().await? {
                    Some(stored) => stored,
                    None if is_erased(&**self.system.store(), persistence_id, highest).await? => {
                        return Ok(Revised { value: None, revision: highest.into() });
                    }
                    None => return Err(FormatError::of_emptied_journal().into()),
                }
            }
        };
        Ok(Revised { revision: stored.event.sequence_number.into(), value: change_of(&stored)?.into_value().cloned() })
    }

    /// Returns the last event, or the first that is not a revision, since millions more may follow that.
    async fn last_event(&self, persistence_id: &PersistenceId) -> Result<Option<StoredEvent>, Error> {
        let SequenceNumber(no_bound) = SequenceNumber::MAX;
        let mut events = self.system.store().replay(persistence_id, 1..=no_bound, no_bound);
        let mut last = None;
        while let Some(stored) = events.try_next().await? {
            if change_of(last.insert(stored)).is_err() {
                break;
            }
        }
        Ok(last)
    }

    /// Stores the next revision if `read` is still the latest.
    async fn store_after(&self, persistence_id: &PersistenceId, read: Revision, event: NewEvent) -> Result<(), StateError> {
        let offered = read.next();
        let events = vec![event.numbered(SequenceNumber(offered.0))];
        self.system.store().admit(&events).map_err(|message| Error::Invalid { message })?;
        let write = Write {
            persistence_id: persistence_id.clone(),
            writer: self.system.new_writer(),
            epoch: None,
            after: Some(SequenceNumber(read.0)),
            atomic_writes: vec![events],
        };
        self.write(write).await.map_err(|WriteFailure { outcome, error }| match error {
            error if outcome == PersistOutcome::Unknown => StateError::Unknown(error),
            Error::Conflict { highest, .. } => StateError::Conflict { offered, present: highest.into() },
            error => StateError::Store(error),
        })?;
        // The change is stored, so a failed cleanup must not fail the call.
        if let Err(error) = self.remove_before(persistence_id, offered).await {
            tracing::warn!(?persistence_id, %error, "failed to remove older revisions; they remain until the next change");
        }
        Ok(())
    }

    async fn write(&self, write: Write) -> Result<(), WriteFailure> {
        match write_until_known(&self.system, write, self.write_retry).await?.outcomes.pop() {
            Some(WriteOutcome::Stored { .. }) => Ok(()),
            Some(WriteOutcome::Refused(refusal)) => Err(Error::from(refusal).into()),
            None => Err(WriteFailure::missing_outcome()),
        }
    }

    async fn remove_before(&self, persistence_id: &PersistenceId, revision: Revision) -> Result<(), Error> {
        if revision.0 <= 1 {
            return Ok(());
        }
        self.system.store().delete_to(persistence_id, SequenceNumber(revision.0 - 1), Deletion::Permanent, None).await
    }
}
