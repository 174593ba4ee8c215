//! Raw writes (`cairn.v1.WholeWrite`): a replay sends an atomic write in its stored encoding, and the client decodes it into
//! events.
//!
//! Invariant: encoding produces the same bytes as generated code. Decoding accepts the same field orders and unknown fields.

use bytes::Bytes;
use cairn_machine::{Invalid, Position, SequenceNumber, Sink, StoredEvent, StoredEvents, StoredWrite, Timestamp, WriterId};

use crate::event::writer_id;
use crate::number::{position, sequence_number};
use crate::wire::event::{
    Field, MALFORMED, bytes_len, field, length_delimited_len, number_len, put_bytes, put_length, put_number,
};

// Field numbers of `cairn.v1.WholeWrite`.
const FIRST: u32 = 1;
const COUNT: u32 = 2;
const POSITION: u32 = 3;
const TIMESTAMP: u32 = 4;
const WRITER: u32 = 5;
const BODY: u32 = 6;

const BODY_MISMATCH: Invalid = Invalid::Field { field: "body", reason: "does not match `first` and `count`" };

/// The write's integer fields, with their field numbers.
fn numbers(write: &StoredWrite) -> [(u32, i64); 4] {
    let (first, position) = (write.first.to_wire(), write.position.to_wire());
    [(FIRST, first), (COUNT, write.count.into()), (POSITION, position), (TIMESTAMP, write.timestamp.0)]
}

/// Encodes the fields of a raw write. The writer id is omitted unless `include_writer` is set.
pub(crate) fn put_raw_write(out: &mut impl Sink, write: &StoredWrite, include_writer: bool) {
    numbers(write).into_iter().for_each(|(tag, number)| put_number(out, tag, number));
    if include_writer {
        put_length(out, WRITER, write.writer.as_bytes().len());
        out.put(write.writer.as_bytes());
    }
    put_bytes(out, BODY, &write.body);
}

/// The number of bytes that [`put_raw_write`] writes.
pub(crate) fn raw_write_len(write: &StoredWrite, include_writer: bool) -> usize {
    let writer = if include_writer { length_delimited_len(write.writer.as_bytes().len()) } else { 0 };
    numbers(write).into_iter().map(|(_, number)| number_len(number)).sum::<usize>() + writer + bytes_len(write.body.len())
}

/// The event count that a raw write declares, or 1 if it is missing or invalid.
pub(crate) fn declared_count(mut fields: &[u8]) -> usize {
    let mut declared = 1;
    while let Ok(field) = field(&mut fields) {
        if let Field::Number(COUNT, count) = field {
            declared = count;
        }
    }
    u32::try_from(declared).map_or(1, |count| count.max(1) as usize)
}

/// Decodes a raw write from `fields`, a subslice of `message`, and appends its events. `writer` holds the previous write's writer
/// on entry, and this write's on return.
pub(crate) fn take_raw_write(
    events: &mut Vec<StoredEvent>,
    writer: &mut WriterId,
    message: &Bytes,
    mut fields: &[u8],
) -> Result<(), Invalid> {
    let (mut first, mut count, mut first_position, mut timestamp) = (SequenceNumber(0), 0, Position(0), Timestamp(0));
    let mut body: &[u8] = &[];
    while !fields.is_empty() {
        match field(&mut fields)? {
            Field::Number(FIRST, number) => first = sequence_number("first", number)?,
            Field::Number(COUNT, number) => count = u32::try_from(number).map_err(|_| BODY_MISMATCH)?,
            Field::Number(POSITION, number) => first_position = position("position", number)?,
            Field::Number(TIMESTAMP, number) => timestamp = Timestamp(number),
            Field::Bytes(WRITER, name) => *writer = writer_id(name)?,
            Field::Bytes(BODY, bytes) => body = bytes,
            Field::Number(FIRST..=BODY, _) | Field::Bytes(FIRST..=BODY, _) | Field::Other(FIRST..=BODY) => return Err(MALFORMED),
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    if first.0 == 0 || count == 0 {
        return Err(BODY_MISMATCH);
    }
    if first_position.to_wire().checked_add(i64::from(count - 1)).is_none() {
        return Err(Invalid::Field { field: "position", reason: "the positions of a raw write exceed the maximum" });
    }
    let mut decoder = StoredEvents::of_body(message.slice_ref(body), count, first, first_position, timestamp, writer.clone());
    for _ in 0..count {
        // Decode in place to avoid moving the large event struct.
        events.push(StoredEvent::default());
        decoder.next_into(events.last_mut().expect("just pushed")).map_err(|_| BODY_MISMATCH)?;
    }
    Ok(())
}
