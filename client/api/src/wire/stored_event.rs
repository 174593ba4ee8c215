//! Zero-copy `cairn.v1.StoredEvent`.
//!
//! Subscriptions and replay pages consist of this message, so its cost determines how fast an actor recovers. The generated type
//! would add a copy of every event on both sides, and would recompute the length of each nested message at every enclosing level.
//! This type wraps the state machine's event directly.
//!
//! Invariants
//! - Encoding produces the same bytes as generated code. Decoding accepts the same field orders and unknown fields.
//! - Payloads share memory with the received message.
//! - An invalid event is reported on conversion, with the name of the field.

use bytes::{Buf, BufMut, Bytes};
use cairn_machine::{BufferedSink, Invalid, Sink, StoredEvent as Stored, Timestamp};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, int64, skip_field};

use crate::event::writer_id;
use crate::number::{position, sequence_number};
use crate::wire::event::{
    Field, MALFORMED, bytes_len, event_len, field, length_delimited_len, number_len, put_bytes, put_event, put_length,
    put_number, take_event,
};

/// The wire form of a stored event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEvent {
    stored: Stored,
    has_event: bool,
    /// The first invalid field found while decoding.
    problem: Option<Box<Invalid>>,
}

pub(crate) const NO_EVENT: Invalid = Invalid::Field { field: "event", reason: "missing" };

/// Required by the generated messages that contain events. The position identifies an event within its shard.
impl std::hash::Hash for StoredEvent {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.stored.position.hash(state);
    }
}

impl From<Stored> for StoredEvent {
    fn from(stored: Stored) -> Self {
        Self { stored, has_event: true, problem: None }
    }
}

impl TryFrom<StoredEvent> for Stored {
    type Error = Invalid;

    fn try_from(wire: StoredEvent) -> Result<Self, Invalid> {
        match wire.problem {
            Some(problem) => Err(*problem),
            None if !wire.has_event => Err(NO_EVENT),
            None => Ok(wire.stored),
        }
    }
}

// Field numbers of `cairn.v1.StoredEvent`.
const EVENT: u32 = 1;
const POSITION: u32 = 2;
const TIMESTAMP: u32 = 3;
const WRITER: u32 = 4;
const WRITE_FIRST: u32 = 5;
const DELETED: u32 = 6;
const SKIPPED: u32 = 7;
const REPLACED: u32 = 8;
const WITHHELD: u32 = 9;

/// Encodes a `cairn.v1.StoredEvent` into a buffer of its own.
#[must_use]
pub fn encode(stored: &Stored) -> Bytes {
    let mut bytes = Vec::with_capacity(stored_len(stored));
    put_stored(&mut bytes, stored);
    bytes.into()
}

/// Encodes the fields of a stored event.
pub(crate) fn put_stored(out: &mut impl Sink, stored: &Stored) {
    put_length(out, EVENT, event_len(&stored.event));
    put_event(out, &stored.event);
    put_envelope(out, stored);
}

/// The number of bytes that [`put_stored`] writes.
pub(crate) fn stored_len(stored: &Stored) -> usize {
    length_delimited_len(event_len(&stored.event)) + envelope_len(stored)
}

/// Encodes every field except `event`.
fn put_envelope(out: &mut impl Sink, stored: &Stored) {
    put_number(out, POSITION, stored.position.to_wire());
    put_number(out, TIMESTAMP, stored.timestamp.0);
    put_bytes(out, WRITER, stored.writer.as_bytes());
    put_number(out, WRITE_FIRST, stored.write_first.to_wire());
    put_number(out, DELETED, i64::from(stored.deleted));
    put_number(out, SKIPPED, i64::from(stored.repair.skipped));
    put_number(out, REPLACED, i64::from(stored.repair.replaced));
    put_number(out, WITHHELD, i64::from(stored.repair.withheld));
}

fn envelope_len(stored: &Stored) -> usize {
    number_len(stored.position.to_wire())
        + number_len(stored.timestamp.0)
        + bytes_len(stored.writer.as_bytes().len())
        + number_len(stored.write_first.to_wire())
        + number_len(i64::from(stored.deleted))
        + number_len(i64::from(stored.repair.skipped))
        + number_len(i64::from(stored.repair.replaced))
        + number_len(i64::from(stored.repair.withheld))
}

/// Decodes `fields`, a subslice of `message`, into `stored`, which must be empty.
pub(crate) fn take_stored(stored: &mut Stored, message: &Bytes, fields: &[u8]) -> Result<(), Invalid> {
    if merge_stored(stored, message, fields)? { Ok(()) } else { Err(NO_EVENT) }
}

/// Merges one occurrence of the message into `stored`, and returns whether it has the `event` field.
#[inline]
pub(crate) fn merge_stored(stored: &mut Stored, message: &Bytes, mut fields: &[u8]) -> Result<bool, Invalid> {
    let mut has_event = false;
    while !fields.is_empty() {
        let field = field(&mut fields)?;
        has_event |= matches!(field, Field::Bytes(EVENT, _));
        take_field(stored, message, field)?;
    }
    Ok(has_event)
}

#[inline]
fn take_field(stored: &mut Stored, message: &Bytes, field: Field<'_>) -> Result<(), Invalid> {
    match field {
        Field::Bytes(EVENT, event) => take_event(&mut stored.event, &mut Vec::new(), message, event)?,
        Field::Number(POSITION, number) => stored.position = position("position", number)?,
        Field::Number(TIMESTAMP, number) => stored.timestamp = Timestamp(number),
        Field::Bytes(WRITER, writer) => stored.writer = writer_id(writer)?,
        Field::Number(WRITE_FIRST, number) => stored.write_first = sequence_number("write_first", number)?,
        Field::Number(DELETED, number) => stored.deleted = number != 0,
        Field::Number(SKIPPED, number) => stored.repair.skipped = number != 0,
        Field::Number(REPLACED, number) => stored.repair.replaced = number != 0,
        Field::Number(WITHHELD, number) => stored.repair.withheld = number != 0,
        Field::Number(EVENT..=WITHHELD, _) | Field::Bytes(EVENT..=WITHHELD, _) | Field::Other(EVENT..=WITHHELD) => {
            return Err(MALFORMED);
        }
        Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
    }
    Ok(())
}

impl prost::Message for StoredEvent {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        let out = &mut BufferedSink::new(buf);
        if self.has_event { put_stored(out, &self.stored) } else { put_envelope(out, &self.stored) }
    }

    fn encoded_len(&self) -> usize {
        if self.has_event { stored_len(&self.stored) } else { envelope_len(&self.stored) }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        let read = match tag {
            EVENT | WRITER => {
                let bytes = bytes(wire_type, buf, context)?;
                self.has_event |= tag == EVENT;
                take_field(&mut self.stored, &bytes, Field::Bytes(tag, &bytes))
            }
            POSITION | TIMESTAMP | WRITE_FIRST..=WITHHELD => {
                take_field(&mut self.stored, &Bytes::new(), Field::Number(tag, number(wire_type, buf, context)?))
            }
            _ => return skip_field(wire_type, tag, buf, context),
        };
        if let Err(problem) = read {
            self.problem.get_or_insert_with(|| Box::new(problem));
        }
        Ok(())
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

fn number(wire_type: WireType, buf: &mut impl Buf, context: DecodeContext) -> Result<i64, DecodeError> {
    let mut number = 0;
    int64::merge(wire_type, &mut number, buf, context)?;
    Ok(number)
}

pub(crate) fn bytes(wire_type: WireType, buf: &mut impl Buf, context: DecodeContext) -> Result<Bytes, DecodeError> {
    let mut bytes = Bytes::new();
    prost::encoding::bytes::merge(wire_type, &mut bytes, buf, context)?;
    Ok(bytes)
}
