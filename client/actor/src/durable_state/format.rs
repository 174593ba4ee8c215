//! Encoding of revisions as events. The adapter manifest marks an event as an update or a deletion.

use std::future::ready;
use std::sync::Arc;

use cairn_client::{Error, NewEvent, Payload, StoredEvent};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Change;
use crate::codec::Cbor;
use crate::format::{Codec, EventFormat, FormatError, STATE_NAME};
use crate::query::{Envelope, QueryError, typed};

/// The adapter manifest of an update. Part of the stored format.
const UPDATED: &str = "cairn.state";
/// The adapter manifest of a deletion, which has no payload. Part of the stored format.
const DELETED: &str = "cairn.state.deleted";

/// The codec and tags with which durable states are stored. Cheap to clone.
#[derive(derive_more::Debug)]
#[debug("StateFormat {{ tags: {tags:?}, .. }}")]
pub struct StateFormat<S> {
    codec: Arc<dyn Codec<S>>,
    tags: Vec<String>,
}

impl<S> Clone for StateFormat<S> {
    fn clone(&self) -> Self {
        Self { codec: self.codec.clone(), tags: self.tags.clone() }
    }
}

impl<S: 'static> StateFormat<S> {
    /// Creates a format that uses `codec`. Use a [`Versioned`](crate::codec::Versioned) codec to read states of earlier versions.
    ///
    /// Akka: `DurableStateBehavior.snapshotAdapter`
    #[must_use]
    pub fn new(codec: impl Codec<S>) -> Self {
        Self { codec: Arc::new(codec), tags: Vec::new() }
    }

    /// Creates a CBOR format with the manifest `state#1`, as [`ActorKind::cbor`](crate::ActorKind::cbor) uses for snapshots.
    #[must_use]
    pub fn cbor() -> Self
    where
        S: Serialize + DeserializeOwned,
    {
        Self::new(Cbor::named(STATE_NAME))
    }

    /// Adds a tag of 1 to 256 bytes to every revision. Deletions are tagged too, so that queries by tag see them.
    ///
    /// Akka: `DurableStateBehavior.withTag`
    #[must_use]
    pub fn tagged(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }

    pub(super) fn update(&self, value: &S) -> Result<NewEvent, FormatError> {
        Ok(self.event(UPDATED, self.codec.encode(value)?))
    }

    pub(super) fn deletion(&self) -> NewEvent {
        self.event(DELETED, Payload::default())
    }

    fn event(&self, adapter_manifest: &str, payload: Payload) -> NewEvent {
        NewEvent { payload, adapter_manifest: adapter_manifest.to_owned(), metadata: None, tags: self.tags.clone() }
    }

    pub(super) fn decode(&self, change: Change<&Payload>) -> Result<Change<S>, FormatError> {
        change.into_value().map_or(Ok(Change::Deleted), |payload| self.codec.decode(payload).map(Change::Updated))
    }
}

/// Interprets an event as a change, without decoding its payload. Fails if the event is not a revision.
pub(super) fn change_of(stored: &StoredEvent) -> Result<Change<&Payload>, FormatError> {
    match stored.event.adapter_manifest.as_str() {
        UPDATED => Ok(Change::Updated(&stored.event.payload)),
        DELETED => Ok(Change::Deleted),
        _ => Err(FormatError::about(&stored.event.payload, "the journal holds events, not a durable state")),
    }
}

impl<S: 'static> EventFormat<Change<S>> for StateFormat<S> {
    fn to_journal(&self, change: &Change<S>) -> Result<Vec<NewEvent>, FormatError> {
        Ok(vec![match change {
            Change::Updated(value) => self.update(value)?,
            Change::Deleted => self.deletion(),
        }])
    }

    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<Change<S>>, FormatError> {
        Ok(vec![self.decode(change_of(stored)?)?])
    }
}

/// Extracts the durable state changes from a live or current [query](crate::query::ReadJournal) by tag or by slices.
///
/// Each envelope's sequence number is its revision. Other events are skipped along with their offsets, as in [`typed`]. The
/// stream ends after its first error.
///
/// The latest change of each state is delivered. Earlier changes may be delivered too, in order. A state that changes while a
/// current query is running may be missing from the result; a query from the last offset returns it.
///
/// Akka: `DurableStateStoreQuery` with `changes`, `currentChanges`; `DurableStateStoreBySliceQuery` with `changesBySlices`,
/// `currentChangesBySlices`, `UpdatedDurableState.value`, `UpdatedDurableState.revision`, `DurableStateChange.offset`
pub fn changes<S: Send + 'static>(
    envelopes: impl Stream<Item = Result<Envelope<StoredEvent>, Error>> + Send + 'static,
    format: StateFormat<S>,
) -> BoxStream<'static, Result<Envelope<Change<S>>, QueryError>> {
    let revisions = envelopes.try_filter(|envelope| ready(change_of(&envelope.event).is_ok()));
    typed(revisions, Arc::new(format)).map_ok(|one| stream::iter(one).map(Ok)).try_flatten().boxed()
}
