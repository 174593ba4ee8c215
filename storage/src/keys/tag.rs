//! Tag index: (tag, position) -> (journal, sequence number).
//!
//! A tag is arbitrary text. NUL is escaped as 00 FF and the tag is terminated by 00 01, so the keys of different tags never
//! interleave.

use bytes::Bytes;
use cairn_machine::{DecodeError, JournalId, Position, SequenceNumber};

use super::{Family, KeyReader, RowBuffer, malformed};

/// A decoded row of the tag index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TagRow {
    /// The tag.
    pub(crate) tag: String,
    /// The position of the tagged event.
    pub(crate) position: Position,
    /// The event's journal.
    pub(crate) journal: JournalId,
    /// The event's sequence number.
    pub(crate) sequence_number: SequenceNumber,
}

/// A [`TagRow`] without its tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tagged {
    pub(crate) position: Position,
    pub(crate) journal: JournalId,
    pub(crate) sequence_number: SequenceNumber,
}

/// Encodes the rows of one tag. Keys sort by tag first.
pub(crate) fn rows(tag: &str, events: impl Iterator<Item = Tagged>) -> impl Iterator<Item = (Bytes, Bytes)> {
    let (tag, mut buffer) = (escaped(tag), RowBuffer::default());
    events.map(move |Tagged { position, journal, sequence_number }| {
        buffer.row(Family::Tag, &[&tag, &position.0.to_be_bytes()], |out| put_value(out, journal, sequence_number))
    })
}

pub(super) fn escaped(tag: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(tag.len() + 2);
    for byte in tag.bytes() {
        out.push(byte);
        if byte == 0 {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&[0, 1]);
    out
}

/// The key of a tagged event.
#[must_use]
pub(crate) fn key(tag: &str, position: Position) -> Bytes {
    super::key(Family::Tag, &[&escaped(tag), &position.0.to_be_bytes()])
}

/// The value of a tagged event.
#[must_use]
pub(crate) fn encode(journal: JournalId, sequence_number: SequenceNumber) -> Bytes {
    let mut out = Vec::with_capacity(16);
    put_value(&mut out, journal, sequence_number);
    out.into()
}

fn put_value(out: &mut Vec<u8>, journal: JournalId, sequence_number: SequenceNumber) {
    out.extend_from_slice([journal.0, sequence_number.0].map(u64::to_be_bytes).as_flattened());
}

fn decode_value(value: &[u8]) -> Result<(JournalId, SequenceNumber), DecodeError> {
    const WHAT: &str = "tag row";
    let (journal, sequence_number) = value.split_first_chunk::<8>().ok_or(malformed(WHAT))?;
    let sequence_number: [u8; 8] = sequence_number.try_into().map_err(|_| malformed(WHAT))?;
    Ok((JournalId(u64::from_be_bytes(*journal)), SequenceNumber(u64::from_be_bytes(sequence_number))))
}

/// Decodes a row.
///
/// # Errors
/// If the row is malformed.
pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<TagRow, DecodeError> {
    let (tag, Tagged { position, journal, sequence_number }) = decode_escaped(key, value)?;
    Ok(TagRow { tag: unescaped(tag)?, position, journal, sequence_number })
}

/// Like [`decode`], but leaves the tag escaped, for callers that already know it.
pub(crate) fn decode_escaped<'a>(key: &'a [u8], value: &[u8]) -> Result<(&'a [u8], Tagged), DecodeError> {
    let (tag, position) = decode_key(key)?;
    let (journal, sequence_number) = decode_value(value)?;
    Ok((tag, Tagged { position, journal, sequence_number }))
}

/// Returns the escaped tag and the position.
pub(crate) fn decode_key(key: &[u8]) -> Result<(&[u8], Position), DecodeError> {
    const WHAT: &str = "tag row";
    let rest = KeyReader::new(key, Family::Tag, WHAT)?.rest();
    let (tag, position) = rest.split_last_chunk::<8>().ok_or(malformed(WHAT))?;
    Ok((tag, Position(u64::from_be_bytes(*position))))
}

pub(super) fn unescaped(bytes: &[u8]) -> Result<String, DecodeError> {
    const WHAT: &str = "tag in a key";
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    loop {
        match rest {
            [0, 1] => break,
            [0, 0xff, later @ ..] => {
                out.push(0);
                rest = later;
            }
            [0, ..] | [] => return Err(malformed(WHAT)),
            [byte, later @ ..] => {
                out.push(*byte);
                rest = later;
            }
        }
    }
    String::from_utf8(out).map_err(|_| malformed(WHAT))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn rows_round_trip(tag in "[a\u{0}\u{1}é]{0,6}", position: u64, journal: u64, number: u64) {
            let row = TagRow {
                tag,
                position: Position(position),
                journal: JournalId(journal),
                sequence_number: SequenceNumber(number),
            };
            let (key, value) = (key(&row.tag, row.position), encode(row.journal, row.sequence_number));
            prop_assert_eq!(decode(&key, &value).expect("was encoded"), row);
        }

        #[test]
        fn keys_sort_by_tag_then_position(one in "[a\u{0}\u{1}]{0,4}", other in "[a\u{0}\u{1}]{0,4}", at: [u64; 2]) {
            let order = key(&one, Position(at[0])).cmp(&key(&other, Position(at[1])));
            prop_assert_eq!(order, (one, at[0]).cmp(&(other, at[1])));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(mut key: Vec<u8>, value: Vec<u8>) {
            key.insert(0, Family::Tag as u8);
            let _ = decode(&key, &value);
        }
    }
}
