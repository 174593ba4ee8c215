//! `cairn.v1.ReplayResponse`, whose events are bytes from where they are read until they are taken out.
//!
//! An event in memory is as large as a small one's payload. A list of them would be filled by one thread, copied, measured twice and written by
//! another, each time from beyond the processor's cache. Here each is written while it is at hand, and the message is one copy. For who
//! can read them, atomic writes are not even taken apart: they travel as they are stored (decision 51).
//!
//! Invariants
//! - The bytes are those that generated code writes, but that events and whole writes stand in the order of their numbers, before all else. Any
//!   order and any unknown field is read that generated code reads.
//! - What is not a legal event is told when the events are taken out.

use bytes::{Buf, BufMut, Bytes};
use cairn_machine::{Invalid, ReplaySink, StoredEvent, StoredWrite, WriterId};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, message, skip_field};

use crate::v1::ReplayEnd;
use crate::wire::event::{Field, MALFORMED, delimited, field, length_delimited_len, put_length};
use crate::wire::raw_write::{count_told, put_whole_write, take_whole_write, whole_write_len};
use crate::wire::stored_event::{bytes, put_stored, stored_len, take_stored};

// Numbers of fields, as the schema has them.
const EVENTS: u32 = 1;
const END: u32 = 2;
const STATE: u32 = 3;
const WRITES: u32 = 4;

/// Most room that is made for events before they are there, in bytes: a node's page of small ones fits.
const EXPECTED_BYTES_MAX: usize = 160 * 1024;

/// Events are copied into their message in pieces of so many bytes. glibc 2.36 leaves larger ones to `rep movsb`, which on AMD's Zen 3 is twenty
/// times slower if the target's address, modulo 4,096, is 1 to 31 above the source's. So it is here: both buffers are large, hence aligned alike,
/// and a message of gRPC begins with five bytes.
const COPIED_AT_ONCE_BYTES: usize = 2048;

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
    /// Events and whole writes, each with its key and its length.
    fields: Vec<u8>,
    /// See [`Self::len`].
    count: usize,
    /// How many events there will probably be.
    expected: usize,
    /// Whose the last whole write is that was put in; none if they are not taken.
    writer: Option<WriterId>,
}

impl EncodedEvents {
    /// None yet; the first one makes room for so many like it.
    #[must_use]
    pub fn expecting(events: usize) -> Self {
        Self { expected: events, ..Self::default() }
    }

    /// The same for a reader who has asked for whole writes.
    #[must_use]
    pub fn expecting_whole_writes(events: usize) -> Self {
        Self { writer: Some(WriterId::default()), ..Self::expecting(events) }
    }

    /// How many events there are; of those that were received, as their sender says.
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
        // Whoever sent them may have told of millions without contents.
        let mut events = Vec::with_capacity(self.count.min(EXPECTED_BYTES_MAX / size_of::<StoredEvent>()));
        let (mut writer, mut has_writes) = (WriterId::default(), false);
        while !rest.is_empty() {
            match field(&mut rest)? {
                Field::Bytes(EVENTS, fields) => {
                    events.push(StoredEvent::default());
                    take_stored(events.last_mut().expect("it was pushed"), &message, fields)?;
                }
                Field::Bytes(WRITES, fields) => {
                    has_writes = true;
                    take_whole_write(&mut events, &mut writer, &message, fields)?;
                }
                _ => return Err(MALFORMED),
            }
        }
        // Nodes write them in order. Generated code, as of a proxy, writes one field after the other.
        if has_writes && !events.is_sorted_by_key(|stored| stored.event.sequence_number) {
            events.sort_by_key(|stored| stored.event.sequence_number);
        }
        Ok(events)
    }

    fn push_encoded(&mut self, tag: u32, fields: &[u8]) {
        put_length(&mut self.fields, tag, fields.len());
        self.fields.extend_from_slice(fields);
        self.count = self.count.saturating_add(if tag == WRITES { count_told(fields) } else { 1 });
    }

    /// Begins a field of `len` bytes, for so many events.
    fn open(&mut self, tag: u32, len: usize, events: usize) {
        if self.is_empty() {
            // Later ones have larger numbers.
            let each = length_delimited_len(len) + size_of::<u64>();
            self.fields.reserve(self.expected.div_ceil(events.max(1)).saturating_mul(each).min(EXPECTED_BYTES_MAX));
        }
        // At once: a large payload would get room for itself alone, and as much again for the few bytes behind it.
        self.fields.reserve(length_delimited_len(len));
        put_length(&mut self.fields, tag, len);
        self.count += events;
    }
}

impl ReplaySink for EncodedEvents {
    fn put_event(&mut self, event: &StoredEvent) {
        self.open(EVENTS, stored_len(event), 1);
        put_stored(&mut self.fields, event);
    }

    fn put_whole_write(&mut self, write: &StoredWrite) -> bool {
        let Some(writer) = &mut self.writer else { return false };
        let names_writer = *writer != write.writer;
        if names_writer {
            writer.clone_from(&write.writer);
        }
        self.open(WRITES, whole_write_len(write, names_writer), write.count as usize);
        put_whole_write(&mut self.fields, write, names_writer);
        true
    }
}

impl FromIterator<StoredEvent> for EncodedEvents {
    fn from_iter<Events: IntoIterator<Item = StoredEvent>>(events: Events) -> Self {
        let events = events.into_iter();
        let mut encoded = Self::expecting(events.size_hint().0);
        events.for_each(|event| encoded.put_event(&event));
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
        self.events.fields.chunks(COPIED_AT_ONCE_BYTES).for_each(|piece| buf.put_slice(piece));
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
            EVENTS | WRITES => {
                if self.events.is_empty() {
                    // The rest of the message is nearly all events; this one's key is read already.
                    self.events.fields.reserve(1 + buf.remaining());
                }
                // Nearly always it lies in one piece, and needs no handle of its own to be copied.
                let mut rest = buf.chunk();
                if wire_type == WireType::LengthDelimited
                    && let Some(fields) = delimited(&mut rest)
                {
                    self.events.push_encoded(tag, fields);
                    buf.advance(buf.chunk().len() - rest.len());
                } else {
                    self.events.push_encoded(tag, &bytes(wire_type, buf, context)?);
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
