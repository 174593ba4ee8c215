//! `cairn.v1.Event` and what holds it, written from and read into the event of the rules.
//!
//! Invariants
//! - The bytes are those that generated code writes, and any order and any unknown field is read that generated code reads.
//! - The length of an event is counted before it is written, and is what is written.

use bytes::{BufMut, Bytes};
use cairn_machine::limits::{ATOMIC_WRITE_EVENTS_MAX, TAGS_MAX};
use cairn_machine::{Event, Gathered, Invalid, Payload, Sink, check_size};
use prost::encoding::{DecodeContext, WireType, decode_varint, encoded_len_varint, skip_field};

use crate::number::sequence_number;
use crate::wire::field_numbers::EVENTS;

// Numbers of fields, as the schema has them: of an event and of a payload.
const SEQUENCE_NUMBER: u32 = 1;
const PAYLOAD: u32 = 2;
const ADAPTER_MANIFEST: u32 = 3;
const METADATA: u32 = 4;
const TAG: u32 = 5;

const SERIALIZER: u32 = 1;
const MANIFEST: u32 = 2;
const DATA: u32 = 3;

/// Writes an event as the field `field`, below 16, of a message.
pub fn encode_event(field: u32, event: &Event, buf: &mut impl BufMut) {
    let out = &mut Gathered::into(buf);
    put_length(out, field, event_len(event));
    put_event(out, event);
}

/// One field of a message that is read along its bytes.
pub(crate) enum Field<'a> {
    Number(u32, i64),
    Bytes(u32, &'a [u8]),
    /// Of a kind that no field of ours has.
    Other(u32),
}

pub(crate) const MALFORMED: Invalid = Invalid::Field { field: "event", reason: "malformed" };

/// Takes the next field off a message.
// In line, what is matched never passes through memory.
#[inline(always)]
pub(crate) fn field<'a>(message: &mut &'a [u8]) -> Result<Field<'a>, Invalid> {
    const NUMBER: u32 = WireType::Varint as u32;
    const BYTES: u32 = WireType::LengthDelimited as u32;
    let key = varint(message).and_then(|key| u32::try_from(key).ok()).ok_or(MALFORMED)?;
    let field = match (key >> 3, key & 0b111) {
        (0, _) => None,
        (tag, NUMBER) => varint(message).map(|number| Field::Number(tag, number.cast_signed())),
        (tag, BYTES) => delimited(message).map(|bytes| Field::Bytes(tag, bytes)),
        (tag, wire_type) => {
            *message = behind_other(message, tag, wire_type).ok_or(MALFORMED)?;
            Some(Field::Other(tag))
        }
    };
    field.ok_or(MALFORMED)
}

/// What follows a field that is neither a varint nor has a length.
#[cold]
fn behind_other(mut message: &[u8], tag: u32, wire_type: u32) -> Option<&[u8]> {
    skip_field(WireType::try_from(u64::from(wire_type)).ok()?, tag, &mut message, DecodeContext::default()).ok()?;
    Some(message)
}

/// Takes a length off a message, and so many bytes.
#[inline(always)]
pub(crate) fn delimited<'a>(message: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(varint(message)?).ok()?;
    message.split_off(..len)
}

/// Takes a varint off a message. Keys and nearly all lengths have one byte or two, for which a call is more than the work.
#[inline(always)]
pub(crate) fn varint(message: &mut &[u8]) -> Option<u64> {
    let (value, rest) = match *message {
        [only @ ..0x80, rest @ ..] => (u64::from(*only), rest),
        [low, high @ ..0x80, rest @ ..] => (u64::from(low & 0x7f) | u64::from(*high) << 7, rest),
        mut rest => (decode_varint(&mut rest).ok()?, rest),
    };
    *message = rest;
    Some(value)
}

/// How many bytes or messages a message has in one of its fields.
fn count(mut message: &[u8], tag: u32) -> Result<usize, Invalid> {
    let mut count = 0;
    while !message.is_empty() {
        count += usize::from(matches!(field(&mut message)?, Field::Bytes(found, _) if found == tag));
    }
    Ok(count)
}

/// Reads a `cairn.v1.AtomicWrite`, whose memory the payloads share.
///
/// # Errors
/// [`Invalid`] if these are no such bytes, or of too many events or tags.
pub fn take_events(atomic_write: &Bytes) -> Result<Vec<Event>, Invalid> {
    // Counted before they are read, so that the work is bounded by the limit.
    let count = count(atomic_write, EVENTS)?;
    check_size("events of an atomic write", count, ATOMIC_WRITE_EVENTS_MAX)?;
    let mut events = Vec::with_capacity(count);
    let mut rest = &atomic_write[..];
    while !rest.is_empty() {
        match field(&mut rest)? {
            Field::Bytes(EVENTS, fields) => {
                let mut event = Event::default();
                take_event(&mut event, atomic_write, fields)?;
                events.push(event);
            }
            Field::Number(EVENTS, _) | Field::Other(EVENTS) => return Err(MALFORMED),
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    Ok(events)
}

/// Reads an event along its fields, which lie within `message`: its payloads share the memory of that.
pub(crate) fn take_event(event: &mut Event, message: &Bytes, fields: &[u8]) -> Result<(), Invalid> {
    let mut rest = fields;
    while !rest.is_empty() {
        match field(&mut rest)? {
            Field::Number(SEQUENCE_NUMBER, number) => event.sequence_number = sequence_number("sequence_number", number)?,
            Field::Bytes(PAYLOAD, payload) => take_payload(&mut event.payload, message, payload)?,
            Field::Bytes(ADAPTER_MANIFEST, manifest) => event.adapter_manifest = text("adapter_manifest", manifest)?,
            Field::Bytes(METADATA, metadata) => take_payload(event.metadata.get_or_insert_default(), message, metadata)?,
            // More than there may be are counted, not kept.
            Field::Bytes(TAG, _) if event.tags.len() == TAGS_MAX => {
                check_size("tags of an event", TAGS_MAX + 1 + count(rest, TAG)?, TAGS_MAX)?;
            }
            // An empty tag would mean "all" to a follower.
            Field::Bytes(TAG, []) => return Err(Invalid::Field { field: "tags", reason: "a tag is empty" }),
            Field::Bytes(TAG, tag) => event.tags.push(text("tags", tag)?),
            Field::Number(PAYLOAD..=TAG, _) | Field::Bytes(SEQUENCE_NUMBER, _) | Field::Other(SEQUENCE_NUMBER..=TAG) => {
                return Err(MALFORMED);
            }
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    Ok(())
}

/// `payload` lies within `message`, whose memory its bytes share.
fn take_payload(payload: &mut Payload, message: &Bytes, fields: &[u8]) -> Result<(), Invalid> {
    let mut rest = fields;
    while !rest.is_empty() {
        match field(&mut rest)? {
            // Cut down as generated code does.
            Field::Number(SERIALIZER, id) => payload.serializer_id = id as i32,
            Field::Bytes(MANIFEST, manifest) => payload.manifest = text("manifest", manifest)?,
            Field::Bytes(DATA, data) => payload.bytes = message.slice_ref(data),
            Field::Number(MANIFEST | DATA, _) | Field::Bytes(SERIALIZER, _) | Field::Other(SERIALIZER..=DATA) => {
                return Err(MALFORMED);
            }
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    Ok(())
}

fn text(field: &'static str, bytes: &[u8]) -> Result<String, Invalid> {
    let text = std::str::from_utf8(bytes).map_err(|_| Invalid::Field { field, reason: "not UTF-8" })?;
    Ok(text.to_owned())
}

pub(crate) fn put_event(out: &mut impl Sink, event: &Event) {
    put_number(out, SEQUENCE_NUMBER, event.sequence_number.to_wire());
    put_length(out, PAYLOAD, payload_len(&event.payload));
    put_payload(out, &event.payload);
    put_bytes(out, ADAPTER_MANIFEST, event.adapter_manifest.as_bytes());
    if let Some(metadata) = &event.metadata {
        put_length(out, METADATA, payload_len(metadata));
        put_payload(out, metadata);
    }
    for tag in &event.tags {
        put_length(out, TAG, tag.len());
        out.put(tag.as_bytes());
    }
}

fn put_payload(out: &mut impl Sink, payload: &Payload) {
    put_number(out, SERIALIZER, i64::from(payload.serializer_id));
    put_bytes(out, MANIFEST, payload.manifest.as_bytes());
    put_bytes(out, DATA, &payload.bytes);
}

/// How many bytes these events take on the wire as an atomic write, its own key and length not counted.
#[must_use]
pub fn atomic_write_len(events: &[Event]) -> usize {
    events.iter().map(|event| length_delimited_len(event_len(event))).sum()
}

/// How many bytes an event takes on the wire, its own key and length not counted.
#[must_use]
pub fn event_len(event: &Event) -> usize {
    let tags: usize = event.tags.iter().map(|tag| length_delimited_len(tag.len())).sum();
    number_len(event.sequence_number.to_wire())
        + length_delimited_len(payload_len(&event.payload))
        + bytes_len(event.adapter_manifest.len())
        + event.metadata.as_ref().map_or(0, |metadata| length_delimited_len(payload_len(metadata)))
        + tags
}

#[inline]
fn payload_len(payload: &Payload) -> usize {
    number_len(i64::from(payload.serializer_id)) + bytes_len(payload.manifest.len()) + bytes_len(payload.bytes.len())
}

/// All numbers of fields here are below 16: a key is one byte.
const KEY_BYTES: usize = 1;

/// How many bytes [`put_number`] writes.
#[must_use]
#[inline]
pub fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { KEY_BYTES + encoded_len_varint(number.cast_unsigned()) }
}

/// Bytes or a text: left out if empty.
#[inline]
pub(crate) fn bytes_len(len: usize) -> usize {
    if len == 0 { 0 } else { length_delimited_len(len) }
}

/// How many bytes so many take on the wire together with a key and their length, if the number of their field is below 16.
#[must_use]
#[inline]
pub fn length_delimited_len(len: usize) -> usize {
    KEY_BYTES + encoded_len_varint(len as u64) + len
}

/// Puts a field's key before what it holds.
#[inline]
fn put_key(out: &mut impl Sink, tag: u32, wire_type: WireType) {
    out.put_byte(key(tag, wire_type));
}

/// The one byte that opens a field whose number is below 16.
#[inline]
pub(crate) fn key(tag: u32, wire_type: WireType) -> u8 {
    (tag << 3) as u8 | wire_type as u8
}

/// Writes a number as the field `tag`, below 16, of a message. One that is 0 is left out.
#[inline]
pub fn put_number(out: &mut impl Sink, tag: u32, number: i64) {
    if number != 0 {
        put_key(out, tag, WireType::Varint);
        out.put_varint(number.cast_unsigned());
    }
}

/// Opens the field `tag`, below 16, of a message, whose contents take so many bytes.
#[inline]
pub fn put_length(out: &mut impl Sink, tag: u32, len: usize) {
    put_key(out, tag, WireType::LengthDelimited);
    out.put_varint(len as u64);
}

#[inline]
pub(crate) fn put_bytes(out: &mut impl Sink, tag: u32, bytes: &[u8]) {
    if !bytes.is_empty() {
        put_length(out, tag, bytes.len());
        out.put(bytes);
    }
}
