//! Snapshots: (journal, sequence number) -> `SnapshotRecord`.

use bytes::Bytes;
use cairn_machine::{DecodeError, JournalId, SequenceNumber, SnapshotRecord};

use super::{Family, KeyReader};

/// The key of a snapshot.
#[must_use]
pub fn key(journal: JournalId, sequence_number: SequenceNumber) -> Bytes {
    super::key(Family::Snapshot, &[&journal.0.to_be_bytes(), &sequence_number.0.to_be_bytes()])
}

/// The exclusive end key of a journal's snapshots up to and including `to`.
#[must_use]
pub fn end(journal: JournalId, to: SequenceNumber) -> Bytes {
    super::key(Family::Snapshot, &[&journal.0.to_be_bytes(), &to.0.to_be_bytes(), &[0]])
}

/// Decodes a key.
///
/// # Errors
/// If the key is malformed.
pub(crate) fn decode_key(key: &[u8]) -> Result<(JournalId, SequenceNumber), DecodeError> {
    let mut reader = KeyReader::new(key, Family::Snapshot, "snapshot key")?;
    let journal = JournalId(reader.u64()?);
    let sequence_number = SequenceNumber(reader.u64()?);
    reader.end()?;
    Ok((journal, sequence_number))
}

/// Encodes a value.
#[must_use]
pub(crate) fn encode(record: &SnapshotRecord) -> Bytes {
    let mut out = Vec::with_capacity(256);
    record.encode(&mut out);
    out.into()
}

/// Decodes a value.
///
/// # Errors
/// If the value is malformed.
pub(crate) fn decode(value: &Bytes) -> Result<SnapshotRecord, DecodeError> {
    SnapshotRecord::decode(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_round_trip_and_bounds_hold(journal: u64, number: u64, to: u64) {
            let found = key(JournalId(journal), SequenceNumber(number));
            prop_assert_eq!(decode_key(&found).expect("was encoded"), (JournalId(journal), SequenceNumber(number)));
            prop_assert_eq!(found < end(JournalId(journal), SequenceNumber(to)), number <= to);
        }
    }
}
