//! Hand-written protobuf codec for `cairn.v1.Event` and `cairn.v1.AtomicWrite`, working directly on the state machine's
//! [`Event`].
//!
//! Invariants
//! - Encoding produces the same bytes as generated code. Decoding accepts the same field orders and unknown fields.
//! - The length computed for an event equals the number of bytes written.

use bytes::Bytes;
use cairn_machine::limits::{ATOMIC_WRITE_EVENTS_MAX, TAGS_MAX};
use cairn_machine::{Event, Invalid, Payload, Sink, check_size};
use prost::encoding::{DecodeContext, WireType, decode_varint, encoded_len_varint, skip_field};

use crate::number::sequence_number;
use crate::wire::field_numbers::EVENTS;

// Field numbers of `cairn.v1.Event`, then of `cairn.v1.Payload`.
const SEQUENCE_NUMBER: u32 = 1;
const PAYLOAD: u32 = 2;
const ADAPTER_MANIFEST: u32 = 3;
const METADATA: u32 = 4;
const TAG: u32 = 5;

const SERIALIZER: u32 = 1;
const MANIFEST: u32 = 2;
const DATA: u32 = 3;

/// Encodes events as a `cairn.v1.AtomicWrite`, without its own key and length prefix.
pub fn put_atomic_write(out: &mut impl Sink, events: &[Event]) {
    for event in events {
        put_length(out, EVENTS, event_len(event));
        put_event(out, event);
    }
}

/// One decoded protobuf field.
pub(crate) enum Field<'a> {
    Number(u32, i64),
    Bytes(u32, &'a [u8]),
    /// A wire type that the schema does not use.
    Other(u32),
}

pub(crate) const MALFORMED: Invalid = Invalid::Field { field: "event", reason: "malformed" };

/// Consumes the next field of a message.
// Inlined so that the returned `Field` stays in registers.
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
            *message = skip_other(message, tag, wire_type).ok_or(MALFORMED)?;
            Some(Field::Other(tag))
        }
    };
    field.ok_or(MALFORMED)
}

/// Skips a field that is neither a varint nor length-delimited, and returns the rest of the message.
#[cold]
fn skip_other(mut message: &[u8], tag: u32, wire_type: u32) -> Option<&[u8]> {
    skip_field(WireType::try_from(u64::from(wire_type)).ok()?, tag, &mut message, DecodeContext::default()).ok()?;
    Some(message)
}

/// Consumes a length prefix and that many bytes.
#[inline(always)]
pub(crate) fn delimited<'a>(message: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(varint(message)?).ok()?;
    message.split_off(..len)
}

/// Consumes a varint. Keys and nearly all lengths take one or two bytes, which are decoded inline to avoid a call.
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

/// Counts the length-delimited occurrences of field `tag`.
fn count(mut message: &[u8], tag: u32) -> Result<usize, Invalid> {
    let mut count = 0;
    while !message.is_empty() {
        count += usize::from(matches!(field(&mut message)?, Field::Bytes(found, _) if found == tag));
    }
    Ok(count)
}

/// Decodes a `cairn.v1.AtomicWrite`. The payloads share memory with `atomic_write`.
///
/// # Errors
/// [`Invalid`] if the message is malformed, or has too many events or tags.
pub fn take_events(atomic_write: &Bytes) -> Result<Vec<Event>, Invalid> {
    let mut decoder = EventDecoder::default();
    decoder.decode(atomic_write)?;
    Ok(decoder.events)
}

/// Decodes atomic writes one after the other, and reuses their events and strings.
#[derive(Debug, Default)]
pub(crate) struct EventDecoder {
    events: Vec<Event>,
    spare_tags: Vec<String>,
}

impl EventDecoder {
    /// See [`take_events`].
    pub(crate) fn decode(&mut self, atomic_write: &Bytes) -> Result<&[Event], Invalid> {
        // Count before decoding, so that the limit bounds the work.
        let count = count(atomic_write, EVENTS)?;
        check_size("events of an atomic write", count, ATOMIC_WRITE_EVENTS_MAX)?;
        self.events.resize_with(count, Event::default);
        let (mut events, mut rest) = (self.events.iter_mut(), &atomic_write[..]);
        while !rest.is_empty() {
            match field(&mut rest)? {
                Field::Bytes(EVENTS, fields) => {
                    let event = events.next().expect("they were counted");
                    clear(event, &mut self.spare_tags);
                    take_event(event, &mut self.spare_tags, atomic_write, fields)?;
                }
                Field::Number(EVENTS, _) | Field::Other(EVENTS) => return Err(MALFORMED),
                Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
            }
        }
        Ok(&self.events)
    }
}

/// Resets an event to the default, but keeps the memory of its strings.
fn clear(event: &mut Event, spare_tags: &mut Vec<String>) {
    let Event { sequence_number, payload: Payload { serializer_id, manifest, bytes }, adapter_manifest, metadata, tags } = event;
    (*sequence_number, *serializer_id, *bytes, *metadata) = Default::default();
    manifest.clear();
    adapter_manifest.clear();
    spare_tags.append(tags);
}

/// Decodes an event from `fields`, which must be a subslice of `message`. The payloads share memory with `message`, and the tags
/// overwrite spare strings while there are any.
pub(crate) fn take_event(event: &mut Event, spare_tags: &mut Vec<String>, message: &Bytes, fields: &[u8]) -> Result<(), Invalid> {
    let mut rest = fields;
    while !rest.is_empty() {
        match field(&mut rest)? {
            Field::Number(SEQUENCE_NUMBER, number) => event.sequence_number = sequence_number("sequence_number", number)?,
            Field::Bytes(PAYLOAD, payload) => take_payload(&mut event.payload, message, payload)?,
            Field::Bytes(ADAPTER_MANIFEST, manifest) => {
                text("adapter_manifest", manifest)?.clone_into(&mut event.adapter_manifest)
            }
            Field::Bytes(METADATA, metadata) => take_payload(event.metadata.get_or_insert_default(), message, metadata)?,
            // Count the excess tags for the error, without storing them.
            Field::Bytes(TAG, _) if event.tags.len() == TAGS_MAX => {
                check_size("tags of an event", TAGS_MAX + 1 + count(rest, TAG)?, TAGS_MAX)?;
            }
            // In a subscription's filter, the empty tag means "all events".
            Field::Bytes(TAG, []) => return Err(Invalid::Field { field: "tags", reason: "a tag is empty" }),
            Field::Bytes(TAG, tag) => {
                let mut string = spare_tags.pop().unwrap_or_default();
                text("tags", tag)?.clone_into(&mut string);
                event.tags.push(string);
            }
            Field::Number(PAYLOAD..=TAG, _) | Field::Bytes(SEQUENCE_NUMBER, _) | Field::Other(SEQUENCE_NUMBER..=TAG) => {
                return Err(MALFORMED);
            }
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    Ok(())
}

/// `fields` must be a subslice of `message`. The payload shares memory with `message`.
fn take_payload(payload: &mut Payload, message: &Bytes, fields: &[u8]) -> Result<(), Invalid> {
    let mut rest = fields;
    while !rest.is_empty() {
        match field(&mut rest)? {
            // Truncates like generated code.
            Field::Number(SERIALIZER, id) => payload.serializer_id = id as i32,
            Field::Bytes(MANIFEST, manifest) => text("manifest", manifest)?.clone_into(&mut payload.manifest),
            Field::Bytes(DATA, data) => payload.bytes = message.slice_ref(data),
            Field::Number(MANIFEST | DATA, _) | Field::Bytes(SERIALIZER, _) | Field::Other(SERIALIZER..=DATA) => {
                return Err(MALFORMED);
            }
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    Ok(())
}

fn text<'a>(field: &'static str, bytes: &'a [u8]) -> Result<&'a str, Invalid> {
    std::str::from_utf8(bytes).map_err(|_| Invalid::Field { field, reason: "not UTF-8" })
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

/// The wire size of these events as an atomic write, excluding its own key and length prefix.
#[must_use]
pub fn atomic_write_len(events: &[Event]) -> usize {
    events.iter().map(|event| length_delimited_len(event_len(event))).sum()
}

/// The wire size of an event, excluding its own key and length prefix.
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

/// All field numbers here are below 16, so a key takes one byte.
const KEY_BYTES: usize = 1;

/// The number of bytes that [`put_number`] writes.
#[must_use]
#[inline]
pub fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { KEY_BYTES + encoded_len_varint(number.cast_unsigned()) }
}

/// The wire size of a bytes or string field, which is omitted if empty.
#[inline]
pub(crate) fn bytes_len(len: usize) -> usize {
    if len == 0 { 0 } else { length_delimited_len(len) }
}

/// The wire size of a length-delimited field with `len` bytes of contents and a field number below 16.
#[must_use]
#[inline]
pub fn length_delimited_len(len: usize) -> usize {
    KEY_BYTES + encoded_len_varint(len as u64) + len
}

#[inline]
fn put_key(out: &mut impl Sink, tag: u32, wire_type: WireType) {
    out.put_byte(key(tag, wire_type));
}

/// The one-byte key of a field whose number is below 16.
#[inline]
pub(crate) fn key(tag: u32, wire_type: WireType) -> u8 {
    (tag << 3) as u8 | wire_type as u8
}

/// Encodes an integer as field `tag`, which must be below 16. Zero is omitted.
#[inline]
pub fn put_number(out: &mut impl Sink, tag: u32, number: i64) {
    if number != 0 {
        put_present_number(out, tag, number);
    }
}

/// Like [`put_number`], for an optional field that is set. Zero is encoded too.
#[inline]
pub fn put_present_number(out: &mut impl Sink, tag: u32, number: i64) {
    put_key(out, tag, WireType::Varint);
    out.put_varint(number.cast_unsigned());
}

/// Encodes the key and length prefix of field `tag`, which must be below 16. The caller then writes `len` bytes of contents.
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
