//! `cairn.v1.StoredEvent`, written and read without anything in between.
//!
//! Follows carry it, and pages of replays its fields: what one costs decides how fast an actor recovers. The generated type would be a second
//! copy of every event on both sides, and would ask for the length of each nested message once for every level above it. This one is the
//! event of the rules itself, with the same bytes on the wire as the schema says.
//!
//! Invariants
//! - The bytes are those that generated code writes, and any order and any unknown field is read that generated code reads.
//! - Payloads share the memory of the message that they came with.
//! - What is not a legal event is told when the event is taken out, with the field's name; nothing is guessed.

use bytes::{Buf, BufMut, Bytes};
use cairn_machine::{Gathered, Invalid, Sink, StoredEvent as Stored, Timestamp};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, int64, skip_field};

use crate::event::writer_id;
use crate::number::{position, sequence_number};
use crate::wire::event::{
    Field, MALFORMED, bytes_len, event_len, field, length_delimited_len, number_len, put_bytes, put_event, put_length,
    put_number, take_event,
};

/// An event as it is stored, on its way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEvent {
    stored: Stored,
    has_event: bool,
    /// The first thing found that no event of ours has.
    problem: Option<Box<Invalid>>,
}

const NO_EVENT: Invalid = Invalid::Field { field: "event", reason: "missing" };

/// Generated messages that hold events want it. A shard's position names an event.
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

// Numbers of fields, as the schema has them.
const EVENT: u32 = 1;
const POSITION: u32 = 2;
const TIMESTAMP: u32 = 3;
const WRITER: u32 = 4;
const WRITE_FIRST: u32 = 5;
const DELETED: u32 = 6;

/// Writes the fields of an event.
pub(crate) fn put_stored(out: &mut impl Sink, stored: &Stored) {
    put_length(out, EVENT, event_len(&stored.event));
    put_event(out, &stored.event);
    put_place(out, stored);
}

/// How many bytes the fields of an event take.
pub(crate) fn stored_len(stored: &Stored) -> usize {
    length_delimited_len(event_len(&stored.event)) + place_len(stored)
}

/// Writes all fields but what the writer sent.
fn put_place(out: &mut impl Sink, stored: &Stored) {
    put_number(out, POSITION, stored.position.to_wire());
    put_number(out, TIMESTAMP, stored.timestamp.0);
    put_bytes(out, WRITER, stored.writer.as_bytes());
    put_number(out, WRITE_FIRST, stored.write_first.to_wire());
    put_number(out, DELETED, i64::from(stored.deleted));
}

fn place_len(stored: &Stored) -> usize {
    number_len(stored.position.to_wire())
        + number_len(stored.timestamp.0)
        + bytes_len(stored.writer.as_bytes().len())
        + number_len(stored.write_first.to_wire())
        + number_len(i64::from(stored.deleted))
}

/// Reads an event along its fields, which lie within `message`, into an empty one.
pub(crate) fn take_stored(stored: &mut Stored, message: &Bytes, mut fields: &[u8]) -> Result<(), Invalid> {
    let mut has_event = false;
    while !fields.is_empty() {
        let field = field(&mut fields)?;
        has_event |= matches!(field, Field::Bytes(EVENT, _));
        take_field(stored, message, field)?;
    }
    if has_event { Ok(()) } else { Err(NO_EVENT) }
}

#[inline]
fn take_field(stored: &mut Stored, message: &Bytes, field: Field<'_>) -> Result<(), Invalid> {
    match field {
        Field::Bytes(EVENT, event) => take_event(&mut stored.event, message, event)?,
        Field::Number(POSITION, number) => stored.position = position("position", number)?,
        Field::Number(TIMESTAMP, number) => stored.timestamp = Timestamp(number),
        Field::Bytes(WRITER, writer) => stored.writer = writer_id(writer)?,
        Field::Number(WRITE_FIRST, number) => stored.write_first = sequence_number("write_first", number)?,
        Field::Number(DELETED, number) => stored.deleted = number != 0,
        Field::Number(EVENT..=DELETED, _) | Field::Bytes(EVENT..=DELETED, _) | Field::Other(EVENT..=DELETED) => {
            return Err(MALFORMED);
        }
        Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
    }
    Ok(())
}

impl prost::Message for StoredEvent {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        let out = &mut Gathered::into(buf);
        if self.has_event { put_stored(out, &self.stored) } else { put_place(out, &self.stored) }
    }

    fn encoded_len(&self) -> usize {
        if self.has_event { stored_len(&self.stored) } else { place_len(&self.stored) }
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
            POSITION | TIMESTAMP | WRITE_FIRST | DELETED => {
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
