//! Chunks: (journal, last sequence number, flags) -> consecutive atomic writes of one journal.
//!
//! A chunk holds at most `EVENTS_MAX` events or `BYTES_MAX` bytes, unless its only write is larger. Its writes are immutable,
//! but deleted ones may be trimmed from its start. The flags are in the key so that GC can delete a chunk without tags without
//! reading it.

use std::borrow::Borrow;

use bytes::{Buf, Bytes};
use cairn_machine::{DecodeError, JournalId, Position, SequenceNumber, StoredWrite, Timestamp, WriterId, prefetch};
use smallvec::SmallVec;

use super::{Family, KeyReader, RowBuffer, check_version, malformed, varint};
use crate::engine::Row;

/// Maximum events in a chunk with more than one write.
pub(crate) const EVENTS_MAX: usize = 64;
/// Maximum body bytes in a chunk with more than one write.
pub(crate) const BYTES_MAX: usize = 64 * 1024;

const VERSION: u8 = 1;
const WHAT: &str = "chunk";
const HAS_TAGS: u8 = 1;
/// Prefetch distance, in write bodies. Each body is in a different entry's buffer, so each is a CPU cache miss.
const PREFETCH_DISTANCE: usize = 8;

/// A decoded chunk key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkKey {
    /// The journal.
    pub journal: JournalId,
    /// The last sequence number in the chunk.
    pub last: SequenceNumber,
    /// Whether any of its events has tags.
    pub has_tags: bool,
}

impl ChunkKey {
    /// The key after its family.
    fn encode(self) -> [u8; 17] {
        let mut key = [if self.has_tags { HAS_TAGS } else { 0 }; 17];
        key[..16].copy_from_slice([self.journal.0, self.last.0].map(u64::to_be_bytes).as_flattened());
        key
    }
}

/// The key of a chunk.
#[must_use]
pub(crate) fn key(chunk: ChunkKey) -> Bytes {
    super::key(Family::Chunk, &[&chunk.encode()])
}

/// The scan start for chunks that hold `from` or later sequence numbers.
#[must_use]
pub(crate) fn from(journal: JournalId, from: SequenceNumber) -> Bytes {
    super::key(Family::Chunk, &[&journal.0.to_be_bytes(), &from.0.to_be_bytes()])
}

/// The exclusive end key of the chunks that lie entirely at or below `to`.
#[must_use]
pub(crate) fn end_up_to(journal: JournalId, to: SequenceNumber) -> Bytes {
    super::key(Family::Chunk, &[&journal.0.to_be_bytes(), &to.0.to_be_bytes(), &[u8::MAX]])
}

/// The exclusive end key of a journal's chunks.
#[must_use]
pub(crate) fn end(journal: JournalId) -> Bytes {
    super::key(Family::Chunk, &[&journal.0.to_be_bytes(), &[u8::MAX; 9]])
}

/// Decodes a key.
///
/// # Errors
/// If the key is malformed.
pub fn decode_key(key: &[u8]) -> Result<ChunkKey, DecodeError> {
    let mut reader = KeyReader::new(key, Family::Chunk, "chunk key")?;
    let journal = JournalId(reader.u64()?);
    let last = SequenceNumber(reader.u64()?);
    let [flags] = reader.array()?;
    reader.end()?;
    if flags & !HAS_TAGS != 0 {
        return Err(malformed("chunk key: flags"));
    }
    Ok(ChunkKey { journal, last, has_tags: flags & HAS_TAGS != 0 })
}

/// Encodes consecutive writes of one journal. The value has each distinct writer id once, then the writes, delta-encoded.
///
/// # Panics
/// If `writes` is empty or out of order.
#[must_use]
pub(crate) fn row(buffer: &mut RowBuffer, writes: &[impl Borrow<StoredWrite>]) -> Row {
    let writes = writes.iter().map(Borrow::borrow);
    let StoredWrite { journal, last, .. } = *writes.clone().next_back().expect("a chunk holds a write");
    let key = ChunkKey { journal, last, has_tags: writes.clone().any(StoredWrite::has_tags) };
    buffer.row(Family::Chunk, &[&key.encode()], |out| {
        out.push(VERSION);
        varint::put(out, journal.0);
        let mut writers = Writers::new();
        let indexes: SmallVec<_, EVENTS_MAX> = writes.clone().map(|write| index_of(&mut writers, &write.writer)).collect();
        varint::put(out, writers.len() as u64);
        writers.iter().for_each(|writer| varint::put_bytes(out, writer.as_bytes()));
        let mut base = DeltaBase::default();
        writes.zip(&indexes).for_each(|(write, writer)| base.put(out, write, *writer));
    })
}

/// Iterates over memtable writes, and prefetches the later ones and their bodies into the CPU cache.
pub(crate) fn prefetched<W: Borrow<StoredWrite>>(writes: &[W]) -> impl Iterator<Item = &StoredWrite> {
    let writes = writes.iter().map(Borrow::<StoredWrite>::borrow);
    let (mut far, mut near) = (writes.clone().skip(2 * PREFETCH_DISTANCE), writes.clone().map(|write| &*write.body));
    near.by_ref().take(PREFETCH_DISTANCE).for_each(prefetch);
    writes.inspect(move |_| {
        far.next().into_iter().for_each(prefetch);
        near.next().into_iter().for_each(prefetch);
    })
}

/// The distinct writers of a chunk.
type Writers<'a> = SmallVec<&'a WriterId, 4>;

fn index_of<'a>(writers: &mut Writers<'a>, writer: &'a WriterId) -> usize {
    let known = writers.iter().rposition(|known| *known == writer);
    known.unwrap_or_else(|| {
        writers.push(writer);
        writers.len() - 1
    })
}

/// Decodes a value. The bodies of the writes are slices of it.
///
/// # Errors
/// If the value is malformed or has an unknown version.
pub(crate) fn decode(value: &Bytes) -> Result<Vec<StoredWrite>, DecodeError> {
    writes(value)?.collect()
}

/// Like [`decode`], but lazy. The iterator ends after the first error.
///
/// # Errors
/// See [`decode`].
pub(crate) fn writes(value: &Bytes) -> Result<impl Iterator<Item = Result<StoredWrite, DecodeError>> + use<>, DecodeError> {
    let mut rest = value.clone();
    check_version(&mut rest, "chunk", VERSION)?;
    let journal = JournalId(varint::take(&mut rest, WHAT)?);
    let mut writers = Vec::new();
    for _ in 0..varint::take(&mut rest, WHAT)? {
        let writer = WriterId::new(varint::take_bytes(&mut rest, WHAT)?);
        writers.push(writer.map_err(|_| malformed("writer id in a chunk"))?);
    }
    let mut base = DeltaBase::default();
    Ok(std::iter::from_fn(move || {
        rest.has_remaining().then(|| base.take(&mut rest, journal, &writers).inspect_err(|_| rest.clear()))
    }))
}

/// The previous write, which is the base for delta encoding.
#[derive(Default)]
struct DeltaBase {
    last: u64,
    position_end: u64,
    timestamp: i64,
}

impl DeltaBase {
    fn put(&mut self, out: &mut Vec<u8>, write: &StoredWrite, writer: usize) {
        varint::put(out, writer as u64);
        varint::put(out, write.previous.0 - self.last);
        varint::put(out, write.first.0 - write.previous.0);
        varint::put(out, write.last.0 - write.first.0);
        varint::put(out, u64::from(write.count));
        varint::put(out, write.position.0 - self.position_end);
        varint::put_signed(out, write.timestamp.0.wrapping_sub(self.timestamp));
        varint::put_bytes(out, &write.body);
        self.advance_to(write);
    }

    fn take(&mut self, rest: &mut Bytes, journal: JournalId, writers: &[WriterId]) -> Result<StoredWrite, DecodeError> {
        let writer = usize::try_from(varint::take(rest, WHAT)?).ok().and_then(|writer| writers.get(writer));
        let writer = writer.ok_or(malformed(WHAT))?.clone();
        let mut number = self.last;
        let mut next = |rest: &mut Bytes| -> Result<SequenceNumber, DecodeError> {
            number = number.checked_add(varint::take(rest, WHAT)?).ok_or(malformed(WHAT))?;
            Ok(SequenceNumber(number))
        };
        let (previous, first, last) = (next(rest)?, next(rest)?, next(rest)?);
        let count = u32::try_from(varint::take(rest, WHAT)?).map_err(|_| malformed(WHAT))?;
        let position = self.position_end.checked_add(varint::take(rest, WHAT)?).ok_or(malformed(WHAT))?;
        let timestamp = Timestamp(self.timestamp.wrapping_add(varint::take_signed(rest, WHAT)?));
        let body = varint::take_bytes(rest, WHAT)?;
        let is_consistent = previous < first
            && last <= SequenceNumber::MAX
            && (1..=last.0 - first.0 + 1).contains(&u64::from(count))
            && position.checked_add(u64::from(count)).is_some();
        if !is_consistent {
            return Err(malformed(WHAT));
        }
        let write = StoredWrite { journal, previous, first, last, count, position: Position(position), timestamp, writer, body };
        self.advance_to(&write);
        Ok(write)
    }

    fn advance_to(&mut self, write: &StoredWrite) {
        self.last = write.last.0;
        self.position_end = write.position.0 + u64::from(write.count);
        self.timestamp = write.timestamp.0;
    }
}

/// Splits writes that are sorted by journal into chunks.
pub(crate) fn split<W: Borrow<StoredWrite>>(writes: &[W]) -> impl Iterator<Item = &[W]> {
    let mut rest = writes;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let (chunk, later) = rest.split_at(chunk_length(rest));
        rest = later;
        Some(chunk)
    })
}

fn chunk_length(writes: &[impl Borrow<StoredWrite>]) -> usize {
    let (mut events, mut bytes) = (0, 0);
    for (index, write) in writes.iter().map(Borrow::borrow).enumerate() {
        events += write.count as usize;
        bytes += write.body.len();
        if index > 0 && (events > EVENTS_MAX || bytes > BYTES_MAX || write.journal != writes[0].borrow().journal) {
            return index;
        }
    }
    writes.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encode(writes: &[StoredWrite]) -> Bytes {
        row(&mut RowBuffer::default(), writes).1
    }

    #[test]
    fn write_with_inconsistent_numbers_is_malformed() {
        let decoded = |first, last, count| {
            let (previous, first, last) = (SequenceNumber(0), SequenceNumber(first), SequenceNumber(last));
            let (journal, position, timestamp) = (JournalId(1), Position(1), Timestamp(0));
            let (writer, body) = (WriterId::default(), Bytes::new());
            decode(&encode(&[StoredWrite { journal, previous, first, last, count, position, timestamp, writer, body }]))
        };
        assert!(decoded(1, 3, 3).is_ok());
        for (first, last, count) in [(0, 2, 3), (1, 3, 0), (1, 3, 4), (1, u64::MAX, 3)] {
            assert_eq!(decoded(first, last, count), Err(malformed(WHAT)), "{first} to {last}, {count} events");
        }
    }

    proptest! {
        #[test]
        fn keys_round_trip(journal: u64, last: u64, has_tags: bool) {
            let chunk = ChunkKey { journal: JournalId(journal), last: SequenceNumber(last), has_tags };
            prop_assert_eq!(decode_key(&key(chunk)).expect("was encoded"), chunk);
        }

        #[test]
        fn first_chunk_at_or_above_a_number_holds_it(journal in 0..u64::MAX, last: u64, number: u64, has_tags: bool) {
            let (journal, last, number) = (JournalId(journal), SequenceNumber(last), SequenceNumber(number));
            let chunk = key(ChunkKey { journal, last, has_tags });
            prop_assert_eq!(from(journal, number) <= chunk, number <= last);
            prop_assert_eq!(chunk < end_up_to(journal, number), last <= number);
            prop_assert!(chunk < end(journal));
            prop_assert!(end(journal) < from(JournalId(journal.0 + 1), SequenceNumber(0)));
        }

        #[test]
        fn values_round_trip(
            parts in proptest::collection::vec((0..3u64, 1..9u64, 1..4u32, 0..9u64, any::<i64>(), 0..3u8, any::<Vec<u8>>()), 1..20),
            start in (0..1u64 << 60, 0..1u64 << 60),
        ) {
            let (mut last, mut position) = start;
            let mut writes = Vec::new();
            for (gap, ahead, count, positions, timestamp, writer, body) in parts {
                let previous = SequenceNumber(last + gap);
                let first = SequenceNumber(previous.0 + ahead);
                last = first.0 + u64::from(count) - 1;
                position += positions;
                let write = StoredWrite {
                    journal: JournalId(9),
                    previous,
                    first,
                    last: SequenceNumber(last),
                    count,
                    position: Position(position),
                    timestamp: Timestamp(timestamp),
                    writer: WriterId::new(["", "w", "another"][usize::from(writer)]).expect("short"),
                    body: body.into(),
                };
                position += u64::from(count);
                writes.push(write);
            }
            prop_assert_eq!(decode(&encode(&writes)).expect("was encoded"), writes);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(mut value: Vec<u8>) {
            value.insert(0, VERSION);
            let _ = decode(&Bytes::from(value));
        }
    }
}
