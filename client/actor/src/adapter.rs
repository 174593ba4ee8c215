//! Event adapters: conversion between an actor's domain events and the events stored in its journal.
//!
//! An adapter can upgrade an old stored event, split one event into several, drop it, or keep the journal model separate from the
//! domain model. Use adapters for changes of meaning. For schema changes within one type, [`Versioned`](crate::codec::Versioned)
//! is simpler.
//!
//! Adapters are bound to *kinds*, which are hierarchical paths: `account/deposited` belongs to `account`, and every kind belongs
//! to the empty path. Only the most specific binding applies. In each direction (write or read), all adapters of that binding
//! that support the direction run in the order in which they were bound, and their results are concatenated. If none supports it,
//! the event is left unchanged, or goes through the default adapter set with [`through`](EventAdapters::through).
//!
//! The events that adapters produce for one domain event are stored atomically. Adapters must be pure functions, so that every
//! replay yields the same events.
//!
//! ```
//! use cairn_actor::adapter::{Adapter, EventAdapters, Format, Kind};
//! use cairn_actor::codec::Cbor;
//! use cairn_actor::format::EventFormat;
//! # use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
//! enum Event { Renamed(String), Paid { cents: u64 } }
//!
//! impl Kind for Event {
//!     fn kind(&self) -> &str {
//!         match self { Self::Renamed(_) => "account/renamed", Self::Paid { .. } => "account/paid" }
//!     }
//! }
//!
//! // Names are personal data and are not stored. Payments are stored with a tag.
//! let adapters = EventAdapters::<Event>::identity()
//!     .bind("account/renamed", Adapter::write(|_: &Event| Ok(Vec::new())));
//! let format = Format::with_adapters(Cbor, adapters).tagged_by(|_: &Event| vec!["account".to_owned()]);
//! assert_eq!(format.to_journal(&Event::Renamed("Ada".to_owned()))?, []);
//! assert_eq!(format.to_journal(&Event::Paid { cents: 5 })?[0].tags, ["account"]);
//! # Ok::<(), cairn_actor::format::FormatError>(())
//! ```

mod format;

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_client::{NewEvent, Payload};

pub use format::{Format, Tagger};

use crate::format::{Codec, FormatError, Refusal};

/// Classifies an event by a path that runs from general to specific, such as `account/deposited`.
///
/// Akka: the class of an event, and its supertypes, in `event-adapter-bindings`.
pub trait Kind {
    /// Returns the path, without a leading or trailing slash.
    fn kind(&self) -> &str;
}

/// An event to be stored, with the tags that its adapter assigned.
///
/// Akka: `Tagged`, `Tagged.payload`, `Tagged.tags`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tagged<J> {
    /// The event to store.
    pub event: J,
    /// Tags, in addition to those from the [`Tagger`].
    pub tags: Vec<String>,
}

impl<J> Tagged<J> {
    /// Creates a tagged event.
    pub fn new(event: J, tags: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { event, tags: tags.into_iter().map(Into::into).collect() }
    }
}

impl<J> From<J> for Tagged<J> {
    fn from(event: J) -> Self {
        Self { event, tags: Vec::new() }
    }
}

/// Converts a domain event `E` into the journal events `J` to store. Implemented for functions with the signature of
/// [`to_journal`](Self::to_journal).
///
/// Akka: `WriteEventAdapter`, `IWriteEventAdapter`.
pub trait WriteEventAdapter<E, J = E>: Send + Sync + 'static {
    /// Returns the adapter manifest, which is stored with the event and passed to the read adapter. It is independent of the
    /// serializer's manifest. The default is the empty string, meaning no manifest.
    ///
    /// Akka: `WriteEventAdapter.manifest`.
    fn manifest(&self, event: &E) -> String {
        let _ = event;
        String::new()
    }

    /// Returns the events to store. If the list is empty, nothing is stored and no sequence number is used, but the actor still
    /// applies the event. Multiple events get consecutive sequence numbers in one atomic write.
    ///
    /// Akka: `WriteEventAdapter.toJournal`.
    ///
    /// # Errors
    /// An error rejects the event.
    fn to_journal(&self, event: &E) -> Result<Vec<Tagged<J>>, Refusal>;
}

/// Converts a journal event `J` into the domain events `E` that the actor sees. Implemented for functions with the signature of
/// [`from_journal`](Self::from_journal).
///
/// Akka: `ReadEventAdapter`, `IReadEventAdapter`.
pub trait ReadEventAdapter<E, J = E>: Send + Sync + 'static {
    /// Returns the domain events for a stored event. An empty list skips it. Multiple events share its sequence number.
    ///
    /// Akka: `ReadEventAdapter.fromJournal`, `EventSeq` with `EventSeq.empty`, `EventSeq.single` and `EventSeq.many`,
    /// `SingleEventSeq`, `EmptyEventSeq`, `EventsSeq`, `EventSeq.events`.
    ///
    /// # Errors
    /// An error fails the replay.
    #[expect(clippy::wrong_self_convention, reason = "the conventional name for event adapters")]
    fn from_journal(&self, stored: &J, manifest: &str) -> Result<Vec<E>, Refusal>;
}

/// An adapter for both directions. Implemented for every type that is both a write adapter and a read adapter.
///
/// Akka: `EventAdapter`, `IEventAdapter`.
pub trait EventAdapter<E, J = E>: WriteEventAdapter<E, J> + ReadEventAdapter<E, J> {}

impl<E, J, A: WriteEventAdapter<E, J> + ReadEventAdapter<E, J>> EventAdapter<E, J> for A {}

impl<E, J, F: Fn(&E) -> Result<Vec<Tagged<J>>, Refusal> + Send + Sync + 'static> WriteEventAdapter<E, J> for F {
    fn to_journal(&self, event: &E) -> Result<Vec<Tagged<J>>, Refusal> {
        self(event)
    }
}

impl<E, J, F: Fn(&J, &str) -> Result<Vec<E>, Refusal> + Send + Sync + 'static> ReadEventAdapter<E, J> for F {
    fn from_journal(&self, stored: &J, manifest: &str) -> Result<Vec<E>, Refusal> {
        self(stored, manifest)
    }
}

/// A write adapter, a read adapter or both, ready for [`EventAdapters::bind`]. Clone it to bind it to several kinds.
///
/// Akka: an entry of `event-adapters`.
#[derive(derive_more::Debug)]
#[debug("Adapter {{ .. }}")]
pub struct Adapter<E, J = E> {
    write: Option<Arc<dyn WriteEventAdapter<E, J>>>,
    read: Option<Arc<dyn ReadEventAdapter<E, J>>>,
}

impl<E, J> Clone for Adapter<E, J> {
    fn clone(&self) -> Self {
        Self { write: self.write.clone(), read: self.read.clone() }
    }
}

impl<E, J> Adapter<E, J> {
    /// Creates an adapter that applies only when writing.
    ///
    /// Akka: `NoopReadEventAdapter`.
    #[must_use]
    pub fn write(adapter: impl WriteEventAdapter<E, J>) -> Self {
        Self { write: Some(Arc::new(adapter)), read: None }
    }

    /// Creates an adapter that applies only when reading.
    ///
    /// Akka: `NoopWriteEventAdapter`.
    #[must_use]
    pub fn read(adapter: impl ReadEventAdapter<E, J>) -> Self {
        Self { write: None, read: Some(Arc::new(adapter)) }
    }

    /// Creates an adapter that applies in both directions.
    #[must_use]
    pub fn both(adapter: impl EventAdapter<E, J>) -> Self {
        let both = Arc::new(adapter);
        Self { write: Some(both.clone()), read: Some(both) }
    }
}

/// The [`Kind::kind`] functions of the domain and journal event types.
struct Kinds<E, J> {
    event: fn(&E) -> &str,
    stored: fn(&J) -> &str,
}

type Write<E, J> = Box<dyn Fn(&E, &dyn Codec<J>) -> Result<Vec<NewEvent>, FormatError> + Send + Sync>;
type Read<E, J> = Box<dyn Fn(J, &str) -> Result<Vec<E>, Refusal> + Send + Sync>;

/// A set of adapters and the event kinds that they are bound to.
///
/// Akka: `EventAdapters`; `event-adapter-bindings`.
#[derive(derive_more::Debug)]
#[debug("EventAdapters {{ .. }}")]
pub struct EventAdapters<E, J = E> {
    write_unbound: Write<E, J>,
    read_unbound: Read<E, J>,
    /// Set by the first `bind`, the only place where both types are known to implement [`Kind`].
    kinds: Option<Kinds<E, J>>,
    bindings: BTreeMap<String, Vec<Adapter<E, J>>>,
}

impl<E: 'static> EventAdapters<E> {
    /// Creates a set that stores events unchanged unless an adapter is bound to their kind.
    ///
    /// Akka: `IdentityEventAdapter`.
    #[must_use]
    pub fn identity() -> Self {
        Self {
            write_unbound: Box::new(|event, codec| Ok(vec![codec.encode(event)?.into()])),
            read_unbound: Box::new(|stored, _| Ok(vec![stored])),
            kinds: None,
            bindings: BTreeMap::new(),
        }
    }
}

impl<E: 'static, J: 'static> EventAdapters<E, J> {
    /// Creates a set with a default adapter, which is used in each direction that has no bound adapter.
    ///
    /// Note that the default adapter also reads the events written by a [write-only](Adapter::write) binding, although it never
    /// saw them. If it encrypts events, for example, bind the other adapters for both directions.
    ///
    /// Akka: `EventSourcedBehavior.eventAdapter`.
    #[must_use]
    pub fn through(adapter: impl EventAdapter<E, J>) -> Self {
        let adapter = Arc::new(adapter);
        let write = adapter.clone();
        Self {
            write_unbound: Box::new(move |event, codec| adapted(&*write, event, codec)),
            read_unbound: Box::new(move |stored, manifest| adapter.from_journal(&stored, manifest)),
            kinds: None,
            bindings: BTreeMap::new(),
        }
    }

    /// Binds an adapter to a kind, and to every more specific kind that has no binding of its own. The empty kind matches all
    /// events. Adapters bound to the same kind run in the order in which they were bound.
    ///
    /// Akka: an entry of `event-adapter-bindings`, `CombinedReadEventAdapter`. Adapters are bound by value, not by name.
    ///
    /// # Panics
    /// If `kind` starts or ends with `/`. No [event kind](Kind::kind) would match it, so events would be stored without the
    /// adapter.
    #[must_use]
    pub fn bind(mut self, kind: impl Into<String>, adapter: Adapter<E, J>) -> Self
    where
        E: Kind,
        J: Kind,
    {
        let kind = kind.into();
        assert!(!kind.starts_with('/') && !kind.ends_with('/'), "invalid event kind {kind:?}: it must not start or end with `/`");
        self.kinds = Some(Kinds { event: E::kind, stored: J::kind });
        self.bindings.entry(kind).or_default().push(adapter);
        self
    }

    /// Returns the adapters of the most specific matching binding, if any.
    fn bound(&self, mut kind: &str) -> &[Adapter<E, J>] {
        loop {
            if let Some(adapters) = self.bindings.get(kind) {
                return adapters;
            }
            if kind.is_empty() {
                return &[];
            }
            kind = kind.rsplit_once('/').map_or("", |(general, _)| general);
        }
    }

    fn to_journal(&self, event: &E, codec: &dyn Codec<J>) -> Result<Vec<NewEvent>, FormatError> {
        let kind = self.kinds.as_ref().map_or("", |kinds| (kinds.event)(event));
        let mut writers = self.bound(kind).iter().filter_map(|adapter| adapter.write.as_deref()).peekable();
        if writers.peek().is_none() {
            return (self.write_unbound)(event, codec);
        }
        let mut events = Vec::new();
        for writer in writers {
            events.append(&mut adapted(writer, event, codec)?);
        }
        Ok(events)
    }

    #[expect(clippy::wrong_self_convention, reason = "the conventional name for event adapters")]
    fn from_journal(&self, stored: J, manifest: &str) -> Result<Vec<E>, Refusal> {
        let kind = self.kinds.as_ref().map_or("", |kinds| (kinds.stored)(&stored));
        let mut readers = self.bound(kind).iter().filter_map(|adapter| adapter.read.as_deref()).peekable();
        if readers.peek().is_none() {
            return (self.read_unbound)(stored, manifest);
        }
        let mut events = Vec::new();
        for reader in readers {
            events.append(&mut reader.from_journal(&stored, manifest)?);
        }
        Ok(events)
    }
}

/// Runs one write adapter and encodes its output.
fn adapted<E, J: 'static>(
    adapter: &(impl WriteEventAdapter<E, J> + ?Sized),
    event: &E,
    codec: &dyn Codec<J>,
) -> Result<Vec<NewEvent>, FormatError> {
    let outcomes = adapter.to_journal(event).map_err(|refusal| {
        // Nothing is encoded yet, so the error has no payload to describe.
        FormatError::about(&Payload::default(), format!("event adapter: {refusal}"))
    })?;
    let adapter_manifest = adapter.manifest(event);
    let new_event = |Tagged { event, tags }| {
        Ok(NewEvent { payload: codec.encode(&event)?, adapter_manifest: adapter_manifest.clone(), metadata: None, tags })
    };
    outcomes.into_iter().map(new_event).collect()
}

#[cfg(test)]
mod tests;
