//! A codec, adapters and a tagger as one format.

use cairn_client::{NewEvent, StoredEvent};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::EventAdapters;
use crate::codec::{Cbor, Versioned};
use crate::format::{Codec, EventFormat, FormatError};
use crate::kind::EVENT_NAME;

/// Gives an event the tags under which it is found by queries. A function from an event to its tags is one.
///
/// Akka: `EventSourcedBehavior.withTagger`, `tagsFor`.
pub trait Tagger<E>: Send + Sync + 'static {
    /// A set; at most 64 tags, each of 1 to 256 bytes.
    fn tags(&self, event: &E) -> Vec<String>;
}

impl<E, F: Fn(&E) -> Vec<String> + Send + Sync + 'static> Tagger<E> for F {
    fn tags(&self, event: &E) -> Vec<String> {
        self(event)
    }
}

/// How the events `E` of an actor are stored: as values `J`, by a codec `C`, through adapters, with tags.
///
/// Akka: the serializer bindings and the event adapters of a journal, and the tagger of a behaviour.
#[derive(derive_more::Debug)]
#[debug("Format {{ .. }}")]
pub struct Format<E, J, C> {
    codec: C,
    adapters: EventAdapters<E, J>,
    taggers: Vec<Box<dyn Tagger<E>>>,
}

impl<E: 'static, C: Codec<E>> Format<E, E, C> {
    /// Events are stored as they are.
    #[must_use]
    pub fn new(codec: C) -> Self {
        Self::with_adapters(codec, EventAdapters::identity())
    }
}

impl<E: Serialize + DeserializeOwned + 'static> Format<E, E, Versioned<E, Cbor>> {
    /// The events of [`ActorKind::cbor`](crate::ActorKind::cbor): for its views, and for whoever [reads](crate::query) them.
    #[must_use]
    pub fn cbor() -> Self {
        Self::new(Cbor::named(EVENT_NAME))
    }
}

impl<E: 'static, J: 'static, C: Codec<J>> Format<E, J, C> {
    /// Events go through adapters.
    #[must_use]
    pub fn with_adapters(codec: C, adapters: EventAdapters<E, J>) -> Self {
        Self { codec, adapters, taggers: Vec::new() }
    }

    /// Tags events: as the actor persists them, so that whatever an adapter makes of one has its tags. With several taggers it has those of all.
    #[must_use]
    pub fn tagged_by(mut self, tagger: impl Tagger<E>) -> Self {
        self.taggers.push(Box::new(tagger));
        self
    }
}

impl<E: 'static, J: 'static, C: Codec<J>> EventFormat<E> for Format<E, J, C> {
    fn to_journal(&self, event: &E) -> Result<Vec<NewEvent>, FormatError> {
        let mut events = self.adapters.to_journal(event, &self.codec)?;
        let of_event: Vec<_> = self.taggers.iter().flat_map(|tagger| tagger.tags(event)).collect();
        for new_event in &mut events {
            new_event.tags.extend(of_event.iter().cloned());
            new_event.tags.sort_unstable();
            new_event.tags.dedup();
        }
        Ok(events)
    }

    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<E>, FormatError> {
        let payload = &stored.event.payload;
        let value = self.codec.decode(payload)?;
        self.adapters
            .from_journal(value, &stored.event.adapter_manifest)
            .map_err(|refusal| FormatError::about(payload, format!("event adapter: {refusal}")))
    }
}
