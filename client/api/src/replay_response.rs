//! `cairn.v1.ReplayResponse`, whose events are bytes from where they are read until they are taken out.
//!
//! An event in memory is as large as a small one's payload. A list of them would be filled by one thread, copied, measured twice and written by
//! another, each time from beyond the processor's cache. Here each is written while it is at hand, and the message is one copy.
//!
//! Invariants
//! - The bytes are those that generated code writes, and any order and any unknown field is read that generated code reads.
//! - What is not a legal event is told when the events are taken out.

use bytes::{Buf, BufMut, Bytes};
use cairn_machine::{Invalid, StoredEvent};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, message, skip_field};

use crate::event_codec::{Field, MALFORMED, delimited, field, length_delimited_len, put_length};
use crate::stored_event::{bytes, put_stored, stored_len, take_stored};
use crate::v1::ReplayEnd;

// Numbers of fields, as the schema has them.
const EVENTS: u32 = 1;
const END: u32 = 2;
const STATE: u32 = 3;

/// Most room that is made for events before they are there, in bytes: a node's page of small ones fits.
const EXPECTED_BYTES_MAX: usize = 160 * 1024;

/// One page of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplayResponse {
    /// In order.
    pub events: EncodedEvents,
    /// Only in the last message: the same as `state`.
    pub end: Option<ReplayEnd>,
    /// Only in the first message: the state of the journal that all events of the stream are of.
    pub state: Option<ReplayEnd>,
}

/// The events of a [`ReplayResponse`], as they stand on the wire.
#[derive(Clone, Debug, Default)]
pub struct EncodedEvents {
    /// Each with its key and its length.
    fields: Vec<u8>,
    count: usize,
    /// How many there will probably be.
    expected: usize,
}

impl EncodedEvents {
    /// None yet; the first one makes room for so many like it.
    #[must_use]
    pub fn expecting(events: usize) -> Self {
        Self { expected: events, ..Self::default() }
    }

    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Takes them out. Their payloads share one piece of memory.
    ///
    /// # Errors
    /// [`Invalid`] names the first thing that no event of ours has.
    pub fn decode(self) -> Result<Vec<StoredEvent>, Invalid> {
        let message = Bytes::from(self.fields);
        let mut rest = &message[..];
        // Whoever sent them may have sent millions without contents.
        let mut events = Vec::with_capacity(self.count.min(EXPECTED_BYTES_MAX / size_of::<StoredEvent>()));
        while !rest.is_empty() {
            let Field::Bytes(_, fields) = field(&mut rest)? else { return Err(MALFORMED) };
            events.push(StoredEvent::default());
            take_stored(events.last_mut().expect("it was pushed"), &message, fields)?;
        }
        Ok(events)
    }

    fn push_encoded(&mut self, fields: &[u8]) {
        self.open(fields.len());
        self.fields.extend_from_slice(fields);
    }

    /// Begins one more, whose fields take so many bytes.
    fn open(&mut self, len: usize) {
        put_length(&mut self.fields, EVENTS, len);
        self.count += 1;
    }
}

impl<'a> Extend<&'a StoredEvent> for EncodedEvents {
    fn extend<Events: IntoIterator<Item = &'a StoredEvent>>(&mut self, events: Events) {
        for event in events {
            let len = stored_len(event);
            if self.is_empty() {
                // Later ones have larger numbers.
                let each = length_delimited_len(len) + size_of::<u64>();
                self.fields.reserve(self.expected.saturating_mul(each).min(EXPECTED_BYTES_MAX));
            }
            // At once: a large payload would get room for itself alone, and as much again for the few bytes behind it.
            self.fields.reserve(length_delimited_len(len));
            self.open(len);
            put_stored(&mut self.fields, event);
        }
    }
}

impl FromIterator<StoredEvent> for EncodedEvents {
    fn from_iter<Events: IntoIterator<Item = StoredEvent>>(events: Events) -> Self {
        let events = events.into_iter();
        let mut encoded = Self::expecting(events.size_hint().0);
        events.for_each(|event| encoded.extend([&event]));
        encoded
    }
}

impl PartialEq for EncodedEvents {
    fn eq(&self, other: &Self) -> bool {
        self.fields == other.fields
    }
}

impl Eq for EncodedEvents {}

impl std::hash::Hash for EncodedEvents {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.fields.hash(state);
    }
}

impl ReplayResponse {
    /// Those that it has, with the numbers of their fields.
    fn states(&self) -> impl Iterator<Item = (u32, &ReplayEnd)> {
        [(END, &self.end), (STATE, &self.state)].into_iter().filter_map(|(tag, state)| Some((tag, state.as_ref()?)))
    }
}

impl prost::Message for ReplayResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.events.fields);
        self.states().for_each(|(tag, state)| message::encode(tag, state, buf));
    }

    fn encoded_len(&self) -> usize {
        self.events.fields.len() + self.states().map(|(tag, state)| message::encoded_len(tag, state)).sum::<usize>()
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            EVENTS => {
                if self.events.is_empty() {
                    // The rest of the message is nearly all events; this one's key is read already.
                    self.events.fields.reserve(1 + buf.remaining());
                }
                // Nearly always it lies in one piece, and needs no handle of its own to be copied.
                let mut rest = buf.chunk();
                if wire_type == WireType::LengthDelimited
                    && let Some(fields) = delimited(&mut rest)
                {
                    self.events.push_encoded(fields);
                    buf.advance(buf.chunk().len() - rest.len());
                } else {
                    self.events.push_encoded(&bytes(wire_type, buf, context)?);
                }
                Ok(())
            }
            END => message::merge(wire_type, self.end.get_or_insert_default(), buf, context),
            STATE => message::merge(wire_type, self.state.get_or_insert_default(), buf, context),
            _ => skip_field(wire_type, tag, buf, context),
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_of_one_large_event_takes_no_more_memory_than_it_has_bytes() {
        let mut event = StoredEvent::default();
        event.event.payload.bytes = vec![7; 4 * EXPECTED_BYTES_MAX].into();
        event.position.0 = 1;
        let EncodedEvents { fields, .. } = [event].into_iter().collect();
        assert_eq!(fields.capacity(), fields.len());
    }
}
