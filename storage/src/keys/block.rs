//! Blocks: (tag, last position, first position) -> a compressed copy of the atomic writes in that range of positions.
//!
//! Chunks are sorted by journal, so reading them in commit order costs lookups for every event. A block has the writes in commit
//! order, with their persistence ids. The blocks with an empty tag have all writes, and the others those with one tag.
//!
//! Invariants
//! - A block has every write of its range and tag that is not permanently deleted. It may also have deleted ones.
//! - The ranges of one tag's blocks do not overlap. They may have gaps, which readers fill from the chunks.
//! - Blocks are derived, so checkpoints and digests omit them.

use std::borrow::Borrow;
use std::ops::Range;

use bytes::{Buf, Bytes};
use cairn_machine::{DecodeError, JournalId, PersistenceId, Position, SequenceNumber, StoredWrite, Timestamp, WriterId};
use zstd::bulk::Compressor;

use super::{Family, KeyReader, check_version, chunk, malformed, tag, varint};
use crate::engine::Row;

/// A block that claims to be larger when it is decompressed is malformed.
const DECOMPRESSED_BYTES_MAX: usize = 1024 * 1024;
/// The fastest level that also uses entropy coding, which halves the size of ids in hexadecimal.
const COMPRESSION_LEVEL: i32 = 1;

const VERSION: u8 = 1;
const WHAT: &str = "block";

/// The tag of the blocks that have all writes. No event has an empty tag.
pub const ALL: &str = "";

/// A decoded block key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockKey {
    /// The tag that all its writes have, or [`ALL`].
    pub tag: String,
    /// It starts and ends between atomic writes.
    pub positions: Range<Position>,
}

/// One atomic write of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The id of its journal.
    pub persistence_id: PersistenceId,
    /// If its body is empty, the body is only in the write's chunk.
    pub write: StoredWrite,
}

/// An [`Entry`] to encode.
#[derive(Clone, Copy)]
pub(crate) struct EntryRef<'a> {
    pub persistence_id: &'a [u8],
    pub write: &'a StoredWrite,
    /// Whether the block gets the body.
    pub has_body: bool,
}

impl EntryRef<'_> {
    /// About its size before compression.
    pub(crate) fn bytes(&self) -> usize {
        16 + self.persistence_id.len() + self.write.writer.as_bytes().len() + self.body().len()
    }

    fn body(&self) -> &[u8] {
        if self.has_body { &self.write.body } else { &[] }
    }
}

impl Borrow<StoredWrite> for EntryRef<'_> {
    fn borrow(&self) -> &StoredWrite {
        self.write
    }
}

impl<'a> From<&'a Entry> for EntryRef<'a> {
    fn from(entry: &'a Entry) -> Self {
        Self { persistence_id: entry.persistence_id.as_bytes(), write: &entry.write, has_body: true }
    }
}

/// The scan start for a tag's blocks that end with `position` or later.
#[must_use]
pub(crate) fn from(tag: &str, position: Position) -> Bytes {
    super::key(Family::Block, &[&tag::escaped(tag), &position.0.to_be_bytes()])
}

/// Decodes a key.
///
/// # Errors
/// If the key is malformed.
pub fn decode_key(key: &[u8]) -> Result<BlockKey, DecodeError> {
    let rest = KeyReader::new(key, Family::Block, WHAT)?.rest();
    let (rest, first) = rest.split_last_chunk().ok_or(malformed(WHAT))?;
    let (escaped, last) = rest.split_last_chunk().ok_or(malformed(WHAT))?;
    let end = u64::from_be_bytes(*last).checked_add(1).ok_or(malformed(WHAT))?;
    Ok(BlockKey { tag: tag::unescaped(escaped)?, positions: Position(u64::from_be_bytes(*first))..Position(end) })
}

/// Encodes blocks, and keeps its buffers between them.
pub(crate) struct Encoder {
    compressor: Compressor<'static>,
    plain: Vec<u8>,
}

impl Encoder {
    pub(crate) fn new() -> Self {
        Self { compressor: Compressor::new(COMPRESSION_LEVEL).expect("the level is valid"), plain: Vec::new() }
    }

    /// Encodes entries in position order. Zstandard stores what it cannot compress as it is.
    pub(crate) fn row(&mut self, tag: &str, positions: Range<Position>, entries: &[EntryRef<'_>]) -> Row {
        let out = &mut self.plain;
        out.clear();
        let (mut end, mut timestamp) = (positions.start.0, 0);
        for (entry, write) in entries.iter().zip(chunk::prefetched(entries)) {
            let StoredWrite { journal, previous, first, last, count, position, .. } = *write;
            for number in [position.0 - end, count.into(), journal.0, previous.0, first.0 - previous.0, last.0 - first.0] {
                varint::put(out, number);
            }
            varint::put_signed(out, write.timestamp.0.wrapping_sub(timestamp));
            for bytes in [entry.persistence_id, write.writer.as_bytes(), entry.body()] {
                varint::put_bytes(out, bytes);
            }
            (end, timestamp) = (position.0 + u64::from(count), write.timestamp.0);
        }
        let mut value = vec![VERSION];
        varint::put(&mut value, out.len() as u64);
        value.extend(self.compressor.compress(out).expect("the output has room for any input"));
        let (last, first) = ((positions.end.0 - 1).to_be_bytes(), positions.start.0.to_be_bytes());
        (super::key(Family::Block, &[&tag::escaped(tag), &last, &first]), value.into())
    }
}

/// Encodes one block.
#[must_use]
pub fn encode(key: &BlockKey, entries: &[Entry]) -> Row {
    Encoder::new().row(&key.tag, key.positions.clone(), &Vec::from_iter(entries.iter().map(EntryRef::from)))
}

/// Decodes a value. The bodies are slices of one buffer.
///
/// # Errors
/// If the value is malformed or has an unknown version.
pub fn decode(key: &BlockKey, value: &Bytes) -> Result<Vec<Entry>, DecodeError> {
    let mut compressed = value.clone();
    check_version(&mut compressed, WHAT, VERSION)?;
    let length = usize::try_from(varint::take(&mut compressed, WHAT)?).ok().filter(|length| *length <= DECOMPRESSED_BYTES_MAX);
    let plain = length.and_then(|length| zstd::bulk::decompress(&compressed, length).ok());
    let mut rest = Bytes::from(plain.filter(|plain| Some(plain.len()) == length).ok_or(malformed(WHAT))?);
    let mut entries = Vec::with_capacity(rest.len() / 256);
    let (mut free, mut timestamp) = (key.positions.clone(), Timestamp(0));
    while rest.has_remaining() {
        let entry = take_entry(&mut rest, &free, timestamp)?;
        (free.start.0, timestamp) = (entry.write.position.0 + u64::from(entry.write.count), entry.write.timestamp);
        entries.push(entry);
    }
    Ok(entries)
}

/// `free` has the block's positions after the previous entry, and `before` is that entry's time.
#[inline]
fn take_entry(rest: &mut Bytes, free: &Range<Position>, before: Timestamp) -> Result<Entry, DecodeError> {
    let mut after = |base: u64| varint::take(rest, WHAT)?.checked_add(base).ok_or(malformed(WHAT));
    let position = after(free.start.0)?;
    let (end, journal, previous) = (after(position)?, after(0)?, after(0)?);
    let first = after(previous)?;
    let last = after(first)?;
    let is_consistent = end <= free.end.0
        && previous < first
        && last <= SequenceNumber::MAX.0
        && (1..=last - first + 1).contains(&(end - position));
    let count = u32::try_from(end - position).ok().filter(|_| is_consistent).ok_or(malformed(WHAT))?;
    let timestamp = Timestamp(before.0.wrapping_add(varint::take_signed(rest, WHAT)?));
    let persistence_id = take_id(rest, |id| PersistenceId::new(id).ok())?;
    let writer = take_id(rest, |id| WriterId::new(id).ok())?;
    let [previous, first, last] = [previous, first, last].map(SequenceNumber);
    let (journal, position, body) = (JournalId(journal), Position(position), varint::take_bytes(rest, WHAT)?);
    Ok(Entry { persistence_id, write: StoredWrite { journal, previous, first, last, count, position, timestamp, writer, body } })
}

/// Unlike [`varint::take_bytes`], it does not touch the buffer's reference count.
fn take_id<Id>(rest: &mut Bytes, parse: impl FnOnce(&[u8]) -> Option<Id>) -> Result<Id, DecodeError> {
    let length = usize::try_from(varint::take(rest, WHAT)?).map_err(|_| malformed(WHAT))?;
    let id = rest.get(..length).and_then(parse).ok_or(malformed(WHAT))?;
    rest.advance(length);
    Ok(id)
}

/// The key of the row that has the positions whose blocks are still to be built. A store has it once it may have blocks.
#[must_use]
pub(crate) fn unbuilt_key() -> Bytes {
    super::key(Family::Block, &[])
}

/// That row.
#[must_use]
pub(crate) fn unbuilt_row(positions: &Range<Position>) -> Row {
    let mut value = vec![VERSION];
    [positions.start, positions.end].into_iter().for_each(|position| varint::put(&mut value, position.0));
    (unbuilt_key(), value.into())
}

/// Decodes the value of that row.
///
/// # Errors
/// If the value is malformed or has an unknown version.
pub(crate) fn decode_unbuilt(value: &Bytes) -> Result<Range<Position>, DecodeError> {
    let mut rest = value.clone();
    check_version(&mut rest, WHAT, VERSION)?;
    Ok(Position(varint::take(&mut rest, WHAT)?)..Position(varint::take(&mut rest, WHAT)?))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rows_round_trip(
            tag in "[a\u{0}\u{1}é]{0,4}",
            start in 1..1u64 << 60,
            parts in vec(("[a-zé|]{1,80}", 0..9u64, 1..4u32, 0..1u64 << 60, 0..3u64, any::<i64>(), any::<Vec<u8>>()), 1..20),
        ) {
            let (mut position, mut entries) = (start, Vec::new());
            for (name, gap, count, previous, ahead, timestamp, body) in parts {
                let first = previous + 1 + ahead;
                let write = StoredWrite {
                    journal: JournalId(previous / 3),
                    previous: SequenceNumber(previous),
                    first: SequenceNumber(first),
                    last: SequenceNumber(first + u64::from(count) - 1 + ahead),
                    count,
                    position: Position(position + gap),
                    timestamp: Timestamp(timestamp),
                    writer: WriterId::new(["", "w", "another"][ahead as usize]).expect("short"),
                    body: body.into(),
                };
                position += gap + u64::from(count);
                entries.push(Entry { persistence_id: PersistenceId::new(name).expect("not blank"), write });
            }
            let key = BlockKey { tag, positions: Position(start)..Position(position) };
            let (encoded_key, value) = encode(&key, &entries);
            prop_assert_eq!(&decode_key(&encoded_key).expect("was encoded"), &key);
            prop_assert_eq!(decode(&key, &value).expect("was encoded"), entries);
            prop_assert!(from(&key.tag, Position(position - 1)) <= encoded_key && encoded_key < from(&key.tag, Position(position)));
            let shorter = BlockKey { positions: Position(start)..Position(position - 1), ..key };
            prop_assert!(decode(&shorter, &value).is_err(), "a write is outside the range");
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(plain: Vec<u8>, mut key: Vec<u8>) {
            key.insert(0, Family::Block as u8);
            let _ = decode_key(&key);
            let mut value = vec![VERSION];
            varint::put(&mut value, plain.len() as u64);
            let key = BlockKey { tag: String::new(), positions: Position(1)..Position(u64::MAX) };
            for content in [zstd::bulk::compress(&plain, 1).expect("compresses"), plain] {
                let _ = decode(&key, &[&value[..], &content].concat().into());
            }
        }
    }
}
