//! Durable states without an actor: read, and changed only if nobody else has changed them since.
//!
//! Invariants
//! - Each change has a writer of its own: of two that store the same value as the same revision, one is told of a conflict.
//! - A change reads first. Of a write at a number whose event is removed the journal can only say that it has forgotten it, and a caller who
//!   is merely late deserves a definite answer.

use cairn_client::{Deletion, Error, NewEvent, Payload, PersistenceId, SequenceNumber, StoredEvent, Write, WriteOutcome};
use futures::TryStreamExt;

use super::format::change_of;
use super::{Change, Revision, StateFormat};
use crate::behavior::PersistOutcome;
use crate::format::FormatError;
use crate::kind::WriteRetry;
use crate::store::{OVERTAKEN_TRIES_MAX, again_if_gone};
use crate::system::ActorSystem;
use crate::writing::{WriteFailure, write_until_known};

/// The durable states of one type. Cheap to clone.
///
/// Each call begins with a replay, which no [circuit breaker](crate::circuit_breaker) guards: in an outage it takes the store's own time.
///
/// A read disturbs nobody. A change takes the journal: an actor that has this state is superseded when it next writes.
///
/// Akka: `DurableStateStore`, `DurableStateUpdateStore`
#[derive(derive_more::Debug)]
#[debug("DurableStates {{ .. }}")]
pub struct DurableStates<S> {
    system: ActorSystem,
    format: StateFormat<S>,
    write_retry: WriteRetry,
}

/// A state as it is stored.
///
/// Akka: `GetObjectResult`, `GetObjectResult.value`, `GetObjectResult.revision`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revised<S> {
    /// None if it never had one, or was deleted.
    pub value: Option<S>,
    /// Of its last change, a deletion included.
    pub revision: Revision,
}

/// Why a state was not read, or is not known to be changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// This call changed nothing: read the state and decide anew.
    ///
    /// Akka: `DeleteRevisionException`
    #[error("revision {offered} does not follow the present one, which is {present}")]
    Conflict {
        /// That of the change.
        offered: Revision,
        /// That of the state.
        present: Revision,
    },
    /// The value does not become bytes, or what is stored no value. Nothing was changed.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The store failed, or does not take the value. Nothing was changed.
    #[error(transparent)]
    Store(#[from] Error),
    /// The change may be stored, or may be later. Offering the same revision again stores no second one, but the conflict
    /// that it may meet can be with this very change: only the value can tell, by the id of a request in it, say.
    #[error("the change may be stored: {0}")]
    Unknown(Error),
}

impl<S> Clone for DurableStates<S> {
    fn clone(&self) -> Self {
        Self { system: self.system.clone(), format: self.format.clone(), write_retry: self.write_retry }
    }
}

impl<S: 'static> DurableStates<S> {
    /// Those in the store of a system.
    ///
    /// Akka: `DurableStateStoreRegistry`, `DurableStateStoreProvider`, `durableStateStoreFor`, `scaladslDurableStateStore`
    #[must_use]
    pub fn new(system: ActorSystem, format: StateFormat<S>) -> Self {
        Self { system, format, write_retry: WriteRetry::default() }
    }

    /// How long a change whose outcome is not known is handed in again; by default as long as an actor's.
    ///
    /// # Panics
    /// If it has no time at all: the first try counts too.
    #[must_use]
    pub fn write_retry(self, write_retry: WriteRetry) -> Self {
        Self { write_retry: write_retry.checked(), ..self }
    }

    /// A state, with every change that was answered before.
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

    /// Stores a value of 4 MiB at most as this revision, which must be the [next](Revision::next) one: 1 of a new state.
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
        // At once: a future that held the value could change threads only if that is `Sync`.
        let event = self.format.update(value);
        async move { self.change(persistence_id, revision, event?).await }
    }

    /// Deletes the value, as this revision, which must be the next one.
    ///
    /// # Errors
    /// See [`StateError`].
    ///
    /// Akka: `deleteObject(persistenceId, revision)`
    pub async fn delete(&self, persistence_id: &PersistenceId, revision: Revision) -> Result<(), StateError> {
        self.change(persistence_id, revision, self.format.deletion()).await
    }

    /// Deletes the value, whatever its revision is and whether it reads. Gives the revision from which on there is none.
    ///
    /// # Errors
    /// See [`StateError`]; a conflict only if others change the state again and again meanwhile.
    ///
    /// Akka: `deleteObject(persistenceId)`
    pub async fn delete_regardless(&self, persistence_id: &PersistenceId) -> Result<Revision, StateError> {
        let mut tries = 1;
        loop {
            let Revised { value, revision } = self.newest(persistence_id).await?;
            // A replay does not wait for a change that the store has taken in; the highest number does. Behind one the next step meets a conflict.
            if value.is_none() && Revision::from(self.system.store().highest(persistence_id).await?) == revision {
                self.remove_before(persistence_id, revision).await?;
                return Ok(revision);
            }
            match self.store_after(persistence_id, revision, self.format.deletion()).await {
                Err(StateError::Conflict { .. }) if tries < OVERTAKEN_TRIES_MAX => tries += 1,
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

    /// The newest revision, with its value as bytes.
    async fn newest(&self, persistence_id: &PersistenceId) -> Result<Revised<Payload>, StateError> {
        let read = || again_if_gone(|| self.last_event(persistence_id));
        let stored = match read().await? {
            Some(stored) => stored,
            None if self.system.store().highest(persistence_id).await?.0 == 0 => {
                return Ok(Revised { value: None, revision: Revision(0) });
            }
            // It may have been begun just now.
            None => read().await?.ok_or_else(FormatError::of_emptied_journal)?,
        };
        Ok(Revised { revision: stored.event.sequence_number.into(), value: change_of(&stored)?.into_value().cloned() })
    }

    /// The last event, or the first that is no revision: there may be millions behind that.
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

    /// Stores the next revision, if this one is the newest still.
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
        // The change is made, and must not be called a failure.
        if let Err(error) = self.remove_before(persistence_id, offered).await {
            tracing::warn!(?persistence_id, %error, "older revisions stay until the next change");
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
