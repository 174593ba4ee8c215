//! `cairn.v1.WholeWrite`: an atomic write of a replay as it is stored, written from a node's own and read into events.
//!
//! Invariant: the bytes are those that generated code writes, and any order and any unknown field is read that generated code reads.

use bytes::Bytes;
use cairn_machine::{Invalid, Position, SequenceNumber, Sink, StoredEvent, StoredEvents, StoredWrite, Timestamp, WriterId};

use crate::event::writer_id;
use crate::number::{position, sequence_number};
use crate::wire::event::{
    Field, MALFORMED, bytes_len, field, length_delimited_len, number_len, put_bytes, put_length, put_number,
};

// Numbers of fields, as the schema has them.
const FIRST: u32 = 1;
const COUNT: u32 = 2;
const POSITION: u32 = 3;
const TIMESTAMP: u32 = 4;
const WRITER: u32 = 5;
const BODY: u32 = 6;

const NOT_ITS_EVENTS: Invalid = Invalid::Field { field: "body", reason: "not so many events, from such a number on" };

/// Those of a write, with their fields.
fn numbers(write: &StoredWrite) -> [(u32, i64); 4] {
    let (first, position) = (write.first.to_wire(), write.position.to_wire());
    [(FIRST, first), (COUNT, write.count.into()), (POSITION, position), (TIMESTAMP, write.timestamp.0)]
}

/// Writes the fields of a write, its writer only if it is to be named.
pub(crate) fn put_whole_write(out: &mut impl Sink, write: &StoredWrite, names_writer: bool) {
    numbers(write).into_iter().for_each(|(tag, number)| put_number(out, tag, number));
    if names_writer {
        put_length(out, WRITER, write.writer.as_bytes().len());
        out.put(write.writer.as_bytes());
    }
    put_bytes(out, BODY, &write.body);
}

/// How many bytes [`put_whole_write`] writes.
pub(crate) fn whole_write_len(write: &StoredWrite, names_writer: bool) -> usize {
    let writer = if names_writer { length_delimited_len(write.writer.as_bytes().len()) } else { 0 };
    numbers(write).into_iter().map(|(_, number)| number_len(number)).sum::<usize>() + writer + bytes_len(write.body.len())
}

/// How many events a write says that it has; one if it says nothing of use.
pub(crate) fn count_told(mut fields: &[u8]) -> usize {
    while let Ok(field) = field(&mut fields) {
        if let Field::Number(COUNT, count) = field {
            return u32::try_from(count).map_or(1, |count| count.max(1) as usize);
        }
    }
    1
}

/// Reads a write along its fields, which lie within `message`, and adds its events. `writer` is that of the write before, and then its own.
pub(crate) fn take_whole_write(
    events: &mut Vec<StoredEvent>,
    writer: &mut WriterId,
    message: &Bytes,
    mut fields: &[u8],
) -> Result<(), Invalid> {
    let (mut first, mut count, mut begin, mut timestamp) = (SequenceNumber(0), 0, Position(0), Timestamp(0));
    let mut body: &[u8] = &[];
    while !fields.is_empty() {
        match field(&mut fields)? {
            Field::Number(FIRST, number) => first = sequence_number("first", number)?,
            Field::Number(COUNT, number) => count = u32::try_from(number).map_err(|_| NOT_ITS_EVENTS)?,
            Field::Number(POSITION, number) => begin = position("position", number)?,
            Field::Number(TIMESTAMP, number) => timestamp = Timestamp(number),
            Field::Bytes(WRITER, name) => *writer = writer_id(name)?,
            Field::Bytes(BODY, bytes) => body = bytes,
            Field::Number(FIRST..=BODY, _) | Field::Bytes(FIRST..=BODY, _) | Field::Other(FIRST..=BODY) => return Err(MALFORMED),
            Field::Number(..) | Field::Bytes(..) | Field::Other(_) => {}
        }
    }
    if first.0 == 0 || count == 0 {
        return Err(NOT_ITS_EVENTS);
    }
    let mut reading = StoredEvents::of_body(message.slice_ref(body), count, first, begin, timestamp, writer.clone());
    for _ in 0..count {
        // In its place: an event is too large to be moved for nothing.
        events.push(StoredEvent::default());
        reading.next_into(events.last_mut().expect("it was pushed")).map_err(|_| NOT_ITS_EVENTS)?;
    }
    Ok(())
}
