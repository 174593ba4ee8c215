//! Zero-copy `cairn.v1.ReplayResponse`: events stay encoded from the storage read until the client decodes them.
//!
//! The in-memory event struct is as large as a small payload. A list of them would be filled by one thread, then copied, measured
//! twice and encoded by another, with cache misses each time. Instead each event is encoded while it is in cache, and sending the
//! message is a single copy. For clients that accept raw writes, atomic writes are sent in their stored encoding without being
//! decoded at all.
//!
//! Invariants
//! - Encoding produces the same bytes as generated code, except that events and raw writes come first, interleaved in sequence
//!   number order. Decoding accepts the same field orders and unknown fields.
//! - An invalid event is reported by [`EncodedEvents::decode`], not when the message is received.

use bytes::{Buf, BufMut, Bytes};
use cairn_machine::{Invalid, ReplaySink, StoredEvent, StoredWrite, WriterId};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, message, skip_field};

use crate::v1::ReplayEnd;
use crate::wire::event::{Field, MALFORMED, delimited, field, length_delimited_len, put_length};
use crate::wire::raw_write::{declared_count, put_raw_write, raw_write_len, take_raw_write};
use crate::wire::stored_event::{bytes, put_stored, stored_len, take_stored};

// Field numbers of `cairn.v1.ReplayResponse`.
const EVENTS: u32 = 1;
const END: u32 = 2;
const STATE: u32 = 3;
const WRITES: u32 = 4;

/// Limit on preallocation for expected events. Large enough for a page of small events.
const EXPECTED_BYTES_MAX: usize = 160 * 1024;

/// Events are copied into the message in chunks of this size. glibc 2.36 uses `rep movsb` for larger copies, which is 20 times
/// slower on AMD Zen 3 when the destination address, modulo 4,096, is 1 to 31 above the source. That case applies here: both
/// buffers are large and therefore aligned alike, and the gRPC frame header offsets the destination by 5 bytes.
const COPY_CHUNK_BYTES: usize = 2048;

/// One page of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplayResponse {
    /// The page's events, in order.
    pub events: EncodedEvents,
    /// Set only in the last message. Equal to `state`.
    pub end: Option<ReplayEnd>,
    /// Set only in the first message: the journal state that the whole stream is read from.
    pub state: Option<ReplayEnd>,
}

/// The events of a [`ReplayResponse`] in their wire encoding.
#[derive(Clone, Debug, Default)]
pub struct EncodedEvents {
    /// Events and raw writes, each with its key and length prefix.
    fields: Vec<u8>,
    /// See [`Self::len`].
    count: usize,
    /// The expected number of events, for preallocation.
    expected: usize,
    /// The writer of the last raw write added. `None` if raw writes are not accepted.
    writer: Option<WriterId>,
}

impl EncodedEvents {
    /// Creates an empty page. The first event added reserves space for `events` events of its size.
    #[must_use]
    pub fn expecting(events: usize) -> Self {
        Self { expected: events, ..Self::default() }
    }

    /// Like [`Self::expecting`], for a reader that accepts raw writes.
    #[must_use]
    pub fn expecting_raw_writes(events: usize) -> Self {
        Self { writer: Some(WriterId::default()), ..Self::expecting(events) }
    }

    /// The number of events. For a received message, this is the count that the sender declared.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Decodes the events. Their payloads share one buffer.
    ///
    /// # Errors
    /// [`Invalid`] describes the first invalid field.
    pub fn decode(self) -> Result<Vec<StoredEvent>, Invalid> {
        let message = Bytes::from(self.fields);
        let mut rest = &message[..];
        // The declared count is untrusted: it could be millions with no contents.
        let mut events = Vec::with_capacity(self.count.min(EXPECTED_BYTES_MAX / size_of::<StoredEvent>()));
        let (mut writer, mut has_writes) = (WriterId::default(), false);
        while !rest.is_empty() {
            match field(&mut rest)? {
                Field::Bytes(EVENTS, fields) => {
                    events.push(StoredEvent::default());
                    take_stored(events.last_mut().expect("just pushed"), &message, fields)?;
                }
                Field::Bytes(WRITES, fields) => {
                    has_writes = true;
                    take_raw_write(&mut events, &mut writer, &message, fields)?;
                }
                _ => return Err(MALFORMED),
            }
        }
        // Nodes interleave events and raw writes in order. Generated code, for example in a proxy, groups them by field.
        if has_writes && !events.is_sorted_by_key(|stored| stored.event.sequence_number) {
            events.sort_by_key(|stored| stored.event.sequence_number);
        }
        Ok(events)
    }

    fn push_encoded(&mut self, tag: u32, fields: &[u8]) {
        put_length(&mut self.fields, tag, fields.len());
        self.fields.extend_from_slice(fields);
        self.count = self.count.saturating_add(if tag == WRITES { declared_count(fields) } else { 1 });
    }

    /// Starts a field of `len` bytes that holds `events` events.
    fn open(&mut self, tag: u32, len: usize, events: usize) {
        if self.is_empty() {
            // Leave slack because later events have longer varints.
            let each = length_delimited_len(len) + size_of::<u64>();
            self.fields.reserve(self.expected.div_ceil(events.max(1)).saturating_mul(each).min(EXPECTED_BYTES_MAX));
        }
        // Reserve the whole field. Otherwise a large payload fills the buffer exactly, and the few bytes after it double the
        // allocation.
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

    fn put_raw_write(&mut self, write: &StoredWrite) -> bool {
        let Some(writer) = &mut self.writer else { return false };
        let include_writer = *writer != write.writer;
        if include_writer {
            writer.clone_from(&write.writer);
        }
        self.open(WRITES, raw_write_len(write, include_writer), write.count as usize);
        put_raw_write(&mut self.fields, write, include_writer);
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
    /// The state fields that are set, with their field numbers.
    fn states(&self) -> impl Iterator<Item = (u32, &ReplayEnd)> {
        [(END, &self.end), (STATE, &self.state)].into_iter().filter_map(|(tag, state)| Some((tag, state.as_ref()?)))
    }
}

impl prost::Message for ReplayResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.events.fields.chunks(COPY_CHUNK_BYTES).for_each(|piece| buf.put_slice(piece));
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
                    // The rest of the message is nearly all events. Add 1 for this field's key, which is already consumed.
                    self.events.fields.reserve(1 + buf.remaining());
                }
                // The field is nearly always contiguous, so it can be copied without creating a `Bytes` handle.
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
    fn page_with_one_large_event_has_no_excess_capacity() {
        let mut event = StoredEvent::default();
        event.event.payload.bytes = vec![7; 4 * EXPECTED_BYTES_MAX].into();
        event.position.0 = 1;
        let EncodedEvents { fields, .. } = [event].into_iter().collect();
        assert_eq!(fields.capacity(), fields.len());
    }
}
