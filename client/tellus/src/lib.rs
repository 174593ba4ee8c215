//! Cairn as the event store and the snapshot store of [tellus](https://tellus.rs) actors.
//!
//! ```
//! use cairn_client::memory::MemoryCairn;
//! use cairn_tellus::CairnStore;
//! use tellus::Persistence;
//!
//! let store = CairnStore::new(MemoryCairn::new().client());
//! let persistence = Persistence::new(store.clone()).with_snapshot_store(store);
//! # drop(persistence);
//! ```
//!
//! See `examples/device.rs` for an actor whose state outlives its actor system.
//!
//! The store sees only bytes, and tellus does not verify that it can decode what it encodes. An event that the codec can write
//! but not read, such as a NaN in JSON, is stored and then fails every later recovery. To prevent this, use a custom `Codec` that
//! decodes each value before returning its bytes.
//!
//! # Invariants
//!
//! - Appends use optimistic concurrency. Each write requires the journal's highest sequence number to be the one just before it.
//!   If two incarnations of an actor append at the same position, one gets a conflict.
//! - tellus assumes that a failed append was not stored, although its outcome may be unknown. A read therefore waits for every
//!   write that the leader has accepted. A write that is still in the network may arrive later, and the next append then gets a
//!   conflict.
//! - Reading deleted events is an error. They are never mistaken for the end of the journal.
//! - tellus numbers events from 0 and Cairn from 1. The tellus sequence number of an append is the number of earlier events,
//!   which equals Cairn's highest sequence number. A snapshot is stored under the number of events that it covers.
//! - Stored data is self-describing: it has a serializer id and the manifest `name#version`.

#![warn(missing_debug_implementations)]

mod stored;

use std::fmt::Display;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};

use cairn_client::{Cairn, Criteria, Error, Event, Journal, NewSnapshot, PersistenceId, SequenceNumber, Write, WriterId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tellus::{
    AppendError, EncodedEvent, EncodedSnapshot, EventStore, PersistenceId as TellusId, SeqNo, SnapshotStore, StoredEvent,
    StoredSnapshot,
};

pub use stored::SERIALIZER_ID;
use stored::{read_event, read_snapshot, to_payload};

/// An error from the store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The cluster did not serve the request, or the outcome is unknown.
    #[error(transparent)]
    Cairn(#[from] Error),
    /// The stored data was not written by a tellus actor, or not by this version of the adapter.
    #[error("{persistence_id:?}: not a tellus event or snapshot: serializer {serializer_id}, manifest {manifest:?}")]
    Foreign {
        /// The journal that contains the data.
        persistence_id: PersistenceId,
        /// The stored serializer id.
        serializer_id: i32,
        /// The stored manifest.
        manifest: String,
    },
}

/// A tellus event store and snapshot store backed by Cairn. Cheap to clone.
///
/// An actor's journal is named after the display form of its tellus id: `entity type/entity id`.
#[derive(Clone)]
pub struct CairnStore {
    cairn: Cairn,
    /// Generates a new writer id for each append, so that identical events from two incarnations are not deduplicated.
    random: Arc<Mutex<StdRng>>,
}

impl CairnStore {
    /// Creates a store that uses the given client.
    #[must_use]
    pub fn new(cairn: Cairn) -> Self {
        // The production default. Use `with_seed` for reproducible runs.
        Self::of(cairn, rand::make_rng())
    }

    /// Creates a store with deterministic writer ids. Each store on the same cluster needs a different seed.
    #[must_use]
    pub fn with_seed(cairn: Cairn, seed: u64) -> Self {
        Self::of(cairn, StdRng::seed_from_u64(seed))
    }

    fn of(cairn: Cairn, random: StdRng) -> Self {
        Self { cairn, random: Arc::new(Mutex::new(random)) }
    }

    fn journal(&self, id: &TellusId) -> Result<Journal, Error> {
        self.cairn.journal(id.to_string())
    }

    fn writer(&self) -> WriterId {
        let mut bytes = [0; 16];
        self.random.lock().unwrap_or_else(PoisonError::into_inner).fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid().into()
    }
}

impl std::fmt::Debug for CairnStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CairnStore").field("cairn", &self.cairn).finish_non_exhaustive()
    }
}

/// Converts an append error. A sequence number conflict and a fence both mean that another writer got there first.
fn failed(error: Error) -> AppendError<StoreError> {
    match error {
        Error::Conflict { .. } | Error::Fenced { .. } => AppendError::Conflict,
        error => AppendError::Store(error.into()),
    }
}

impl EventStore for CairnStore {
    type Error = StoreError;

    async fn append(&self, id: &TellusId, next_seq_no: SeqNo, events: Vec<EncodedEvent>) -> Result<(), AppendError<StoreError>> {
        let persistence_id = self.journal(id).map_err(StoreError::from)?.persistence_id().clone();
        let after = SequenceNumber(next_seq_no.as_u64());
        let numbered = (1..).zip(events).map(|(offset, event)| Event {
            sequence_number: SequenceNumber(after.0.saturating_add(offset)),
            payload: to_payload(&event.manifest, event.schema_version, event.payload),
            ..Event::default()
        });
        let numbered: Vec<_> = numbered.collect();
        // A write without events only checks the expected sequence number.
        let atomic_writes = if numbered.is_empty() { Vec::new() } else { vec![numbered] };
        let write = Write { persistence_id, writer: self.writer(), epoch: None, after: Some(after), atomic_writes };
        let reply = self.cairn.write(&write).await.map_err(failed)?;
        reply.all_stored().map(drop).map_err(|refusal| failed(refusal.into()))
    }

    async fn read(&self, id: &TellusId, from_seq_no: SeqNo, limit: NonZeroUsize) -> Result<Vec<StoredEvent>, StoreError> {
        let journal = self.journal(id)?;
        let Some(first) = from_seq_no.as_u64().checked_add(1) else { return Ok(Vec::new()) };
        journal.highest().await?;
        let mut replayed = journal.replay(first..).max(limit.get() as u64).start();
        let mut events = Vec::new();
        while let Some(stored) = replayed.next().await? {
            events.push(read_event(journal.persistence_id(), stored.event)?);
        }
        match replayed.end().filter(|end| end.deleted_to.0 >= first) {
            Some(end) => {
                Err(Error::Gone { message: format!("{:?}: its first {} events are deleted", id.to_string(), end.deleted_to) }
                    .into())
            }
            None => Ok(events),
        }
    }
}

impl SnapshotStore for CairnStore {
    type Error = StoreError;

    async fn save(&self, id: &TellusId, next_seq_no: SeqNo, snapshot: EncodedSnapshot) -> Result<(), StoreError> {
        let journal = self.journal(id)?;
        let sequence_number = SequenceNumber(next_seq_no.as_u64());
        let payload = to_payload(&snapshot.manifest, snapshot.schema_version, snapshot.payload);
        journal.save_snapshot(NewSnapshot { sequence_number, payload, ..NewSnapshot::default() }).await?;
        // tellus loads only the newest snapshot. The save has succeeded even if deleting the older ones fails.
        let Some(before) = sequence_number.0.checked_sub(1) else { return Ok(()) };
        let superseded = Criteria { sequence_number_max: SequenceNumber(before), ..Criteria::LATEST };
        if let Err(error) = journal.delete_snapshots(superseded).await {
            tracing::warn!(id = id.to_string(), %error, "failed to delete older snapshots; retrying on the next save");
        }
        Ok(())
    }

    async fn load(&self, id: &TellusId) -> Result<Option<StoredSnapshot>, StoreError> {
        let loaded = self.journal(id)?.load_snapshot(Criteria::LATEST).await;
        unless_corrupt(id, loaded)?.map(read_snapshot).transpose()
    }
}

/// Treats a corrupt snapshot as missing. tellus fails recovery on any error, so it would never save a replacement. Without a
/// snapshot it replays all events, and that fails if any have been deleted.
fn unless_corrupt<T>(id: &impl Display, loaded: Result<Option<T>, Error>) -> Result<Option<T>, Error> {
    match loaded {
        Err(error @ Error::Damaged { .. }) => {
            tracing::error!(id = id.to_string(), %error, "snapshot is corrupt; replaying all events");
            Ok(None)
        }
        loaded => loaded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_snapshot_is_treated_as_missing_but_an_unavailable_one_is_an_error() {
        let loaded = |error| unless_corrupt::<()>(&"counter/1", Err(error));
        assert_eq!(loaded(Error::Damaged { message: "a checksum".to_owned() }), Ok(None));
        assert!(loaded(Error::Unavailable { message: "no leader".to_owned() }).is_err());
    }
}
