//! Revisions as events. The adapter manifest says that an event is one, and which of the two kinds.

use std::future::ready;
use std::sync::Arc;

use cairn_client::{Error, NewEvent, Payload, StoredEvent};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Change;
use crate::codec::Cbor;
use crate::format::{Codec, EventFormat, FormatError};
use crate::kind::STATE_NAME;
use crate::query::{Envelope, QueryError, typed};

/// The adapter manifest of a revision that holds a value. Persisted.
const UPDATED: &str = "cairn.state";
/// That of a deletion, which has no payload. Persisted.
const DELETED: &str = "cairn.state.deleted";

/// How states are stored, and under which tags. Cheap to clone.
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
    /// States as this codec writes them: a [`Versioned`](crate::codec::Versioned) one reads those of earlier days, too.
    ///
    /// Akka: `DurableStateBehavior.snapshotAdapter`
    #[must_use]
    pub fn new(codec: impl Codec<S>) -> Self {
        Self { codec: Arc::new(codec), tags: Vec::new() }
    }

    /// States as CBOR with the manifest `state#1`, as [`ActorKind::cbor`](crate::ActorKind::cbor) has them.
    #[must_use]
    pub fn cbor() -> Self
    where
        S: Serialize + DeserializeOwned,
    {
        Self::new(Cbor::named(STATE_NAME))
    }

    /// Gives each revision one more tag, of 1 to 256 bytes; deletions too, so that who follows the tag hears of them.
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

/// What an event makes of a state, as bytes; an error if it is no revision.
pub(super) fn change_of(stored: &StoredEvent) -> Result<Change<&Payload>, FormatError> {
    match stored.event.adapter_manifest.as_str() {
        UPDATED => Ok(Change::Updated(&stored.event.payload)),
        DELETED => Ok(Change::Deleted),
        _ => Err(FormatError::about(&stored.event.payload, "the journal holds events, and no durable state")),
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

/// The changes of durable states among the events of a [query](crate::query::ReadJournal), by tag or by slices, current or not. The
/// sequence number of each is its revision; other events are left out, with their offsets, as by [`typed`]. Ends after its first error.
///
/// Of each state the newest change comes, and earlier ones may, in their order. A state that changes while a current query is read may be
/// missing from it: it comes after the last offset.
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
