//! An event format composed of a codec, event adapters and taggers.

use cairn_client::{NewEvent, StoredEvent};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::EventAdapters;
use crate::codec::{Cbor, Versioned};
use crate::format::{Codec, EVENT_NAME, EventFormat, FormatError};

/// Assigns the tags by which queries find an event. Implemented for functions from an event to its tags.
///
/// Akka: `EventSourcedBehavior.withTagger`, `tagsFor`.
pub trait Tagger<E>: Send + Sync + 'static {
    /// Returns the event's tags. Duplicates are ignored. An event may have up to 64 tags of 1 to 256 bytes each.
    fn tags(&self, event: &E) -> Vec<String>;
}

impl<E, F: Fn(&E) -> Vec<String> + Send + Sync + 'static> Tagger<E> for F {
    fn tags(&self, event: &E) -> Vec<String> {
        self(event)
    }
}

/// An [`EventFormat`] that converts domain events `E` to journal events `J` with adapters, encodes them with the codec `C`, and
/// tags them.
///
/// Akka: the serializer bindings and the event adapters of a journal, and the tagger of a behavior.
#[derive(derive_more::Debug)]
#[debug("Format {{ .. }}")]
pub struct Format<E, J, C> {
    codec: C,
    adapters: EventAdapters<E, J>,
    taggers: Vec<Box<dyn Tagger<E>>>,
}

impl<E: 'static, C: Codec<E>> Format<E, E, C> {
    /// Creates a format without adapters.
    #[must_use]
    pub fn new(codec: C) -> Self {
        Self::with_adapters(codec, EventAdapters::identity())
    }
}

impl<E: Serialize + DeserializeOwned + 'static> Format<E, E, Versioned<E, Cbor>> {
    /// Returns the format used by [`ActorKind::cbor`](crate::ActorKind::cbor), for views and [queries](crate::query) that read
    /// those events.
    #[must_use]
    pub fn cbor() -> Self {
        Self::new(Cbor::named(EVENT_NAME))
    }
}

impl<E: 'static, J: 'static, C: Codec<J>> Format<E, J, C> {
    /// Creates a format that passes events through `adapters`.
    #[must_use]
    pub fn with_adapters(codec: C, adapters: EventAdapters<E, J>) -> Self {
        Self { codec, adapters, taggers: Vec::new() }
    }

    /// Adds a tagger. It sees the domain event, and its tags go on every journal event that adapters produce from it. With
    /// several taggers, an event gets the union of their tags.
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
