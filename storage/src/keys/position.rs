//! Position index: last position -> the atomic writes that occupy the positions up to it, in order.
//!
//! A record covers at most `WRITES_MAX` writes, from one or more entries. Positions are dense, so each write needs only its
//! journal, first sequence number and event count. GC eventually collapses adjacent deleted writes into one range without a
//! journal.

use bytes::{Buf, Bytes};
use cairn_machine::{DecodeError, JournalId, Position, SequenceNumber, StoredWrite};

use super::{Family, KeyReader, check_version, malformed, varint};

/// Maximum writes per record.
pub(crate) const WRITES_MAX: usize = 256;

const VERSION: u8 = 1;
/// Marks a deleted range. Journal ids start at 1.
const NO_JOURNAL: JournalId = JournalId(0);

/// A reference to one atomic write, or a range of deleted writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteRef {
    /// The position of its first event.
    pub position: Position,
    /// The journal.
    pub journal: JournalId,
    /// Its first sequence number.
    pub first: SequenceNumber,
    /// The number of events. Each has one position.
    pub count: u32,
}

impl WriteRef {
    /// The position after its last event.
    #[must_use]
    pub(crate) fn end(&self) -> Position {
        Position(self.position.0 + u64::from(self.count))
    }

    /// The placeholder that replaces this write once it is deleted.
    #[must_use]
    pub(crate) fn removed(self) -> Self {
        Self { journal: NO_JOURNAL, first: SequenceNumber(0), ..self }
    }

    /// Whether this is a placeholder for deleted writes.
    #[must_use]
    pub(crate) fn is_removed(&self) -> bool {
        self.journal == NO_JOURNAL
    }
}

impl From<&StoredWrite> for WriteRef {
    fn from(write: &StoredWrite) -> Self {
        Self { position: write.position, journal: write.journal, first: write.first, count: write.count }
    }
}

/// The key of the record that ends at `last`. It is also the scan start for records that hold `last` or later positions.
#[must_use]
pub(crate) fn key(last: Position) -> Bytes {
    super::key(Family::Position, &[&last.0.to_be_bytes()])
}

/// Decodes the last position in a key.
///
/// # Errors
/// If the key is malformed.
pub(crate) fn decode_key(key: &[u8]) -> Result<Position, DecodeError> {
    let mut reader = KeyReader::new(key, Family::Position, "position key")?;
    let last = Position(reader.u64()?);
    reader.end()?;
    Ok(last)
}

/// Encodes writes with consecutive positions as a row.
///
/// # Panics
/// If `writes` is empty or has a gap.
#[must_use]
pub fn encode(writes: &[WriteRef]) -> (Bytes, Bytes) {
    let (first, last) = (writes.first().expect("not empty"), writes.last().expect("not empty"));
    assert!(writes.windows(2).all(|pair| pair[0].end() == pair[1].position), "positions are dense");
    let mut out = Vec::with_capacity(9 + writes.len() * 8);
    out.push(VERSION);
    varint::put(&mut out, first.position.0);
    for write in writes {
        varint::put(&mut out, write.journal.0);
        varint::put(&mut out, write.first.0);
        varint::put(&mut out, u64::from(write.count));
    }
    (key(Position(last.end().0 - 1)), out.into())
}

/// Decodes a row.
///
/// # Errors
/// If the row is malformed.
pub fn decode(key: &[u8], value: &Bytes) -> Result<Vec<WriteRef>, DecodeError> {
    const WHAT: &str = "position record";
    let last = decode_key(key)?;
    let mut rest = value.clone();
    check_version(&mut rest, WHAT, VERSION)?;
    let mut position = varint::take(&mut rest, WHAT)?;
    let mut writes = Vec::new();
    while rest.has_remaining() {
        let journal = JournalId(varint::take(&mut rest, WHAT)?);
        let first = SequenceNumber(varint::take(&mut rest, WHAT)?);
        let count = u32::try_from(varint::take(&mut rest, WHAT)?).map_err(|_| malformed(WHAT))?;
        writes.push(WriteRef { position: Position(position), journal, first, count });
        position = position.checked_add(u64::from(count)).ok_or(malformed(WHAT))?;
    }
    if position != last.0.wrapping_add(1) || writes.is_empty() {
        return Err(malformed(WHAT));
    }
    Ok(writes)
}

/// Decodes consecutive rows.
///
/// # Errors
/// If a row is malformed, or there is a gap between two rows.
pub(crate) fn decode_all(rows: &[(Bytes, Bytes)]) -> Result<Vec<WriteRef>, DecodeError> {
    let mut writes = Vec::new();
    rows.iter().try_for_each(|(key, value)| decode_appending(&mut writes, key, value))?;
    Ok(writes)
}

/// Decodes a row and appends its writes to those of the preceding rows.
///
/// # Errors
/// If the row is malformed, or there is a gap before it.
pub(crate) fn decode_appending(writes: &mut Vec<WriteRef>, key: &[u8], value: &Bytes) -> Result<(), DecodeError> {
    let more = decode(key, value)?;
    if writes.last().is_some_and(|last| last.end() != more[0].position) {
        return Err(malformed("position records: one is missing"));
    }
    writes.extend(more);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn rows_round_trip(
            first in 1..u64::MAX / 2,
            parts in proptest::collection::vec((any::<u64>(), any::<u64>(), 1..10_000u32), 1..20),
        ) {
            let mut position = first;
            let mut writes = Vec::new();
            for (journal, number, count) in parts {
                let (journal, first) = (JournalId(journal), SequenceNumber(number));
                writes.push(WriteRef { position: Position(position), journal, first, count });
                position += u64::from(count);
            }
            let (key, value) = encode(&writes);
            prop_assert_eq!(decode_key(&key).expect("was encoded").0, position - 1);
            prop_assert_eq!(decode(&key, &value).expect("was encoded"), writes);
        }

        #[test]
        fn missing_row_between_others_is_detected(count in 3..40u64, removed in 0..40usize, missing in 0..40usize) {
            let write = |number| {
                let (position, first) = (Position(number), SequenceNumber(number));
                WriteRef { position, journal: JournalId(1), first, count: 1 }
            };
            let mut writes: Vec<WriteRef> = (1..=count).map(write).collect();
            let removed = removed % writes.len();
            writes[removed] = writes[removed].removed();
            let mut rows: Vec<(Bytes, Bytes)> = writes.chunks(1).map(encode).collect();
            prop_assert_eq!(decode_all(&rows).expect("was encoded"), writes);
            rows.remove(1 + missing % (rows.len() - 2));
            prop_assert!(decode_all(&rows).is_err());
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(last: u64, mut value: Vec<u8>) {
            value.insert(0, VERSION);
            let _ = decode(&key(Position(last)), &Bytes::from(value));
        }
    }
}
