//! Repairs: (journal, sequence number) -> `Repair`.

use bytes::Bytes;
use cairn_machine::{DecodeError, JournalId, Repair, SequenceNumber};

use super::{Family, KeyReader};
use crate::engine::Row;

/// The key of an event's repair.
#[must_use]
pub(crate) fn key(journal: JournalId, sequence_number: SequenceNumber) -> Bytes {
    super::key(Family::Repair, &[&journal.0.to_be_bytes(), &sequence_number.0.to_be_bytes()])
}

/// Decodes a key.
///
/// # Errors
/// If the key is malformed.
pub(crate) fn decode_key(key: &[u8]) -> Result<(JournalId, SequenceNumber), DecodeError> {
    let mut reader = KeyReader::new(key, Family::Repair, "repair key")?;
    let decoded = (JournalId(reader.u64()?), SequenceNumber(reader.u64()?));
    reader.end().map(|()| decoded)
}

/// Encodes a row. [`Repair::decode`] reads its value.
#[must_use]
pub(crate) fn row(journal: JournalId, repair: &Repair) -> Row {
    let mut value = Vec::new();
    repair.encode(&mut value);
    (key(journal, repair.sequence_number), value.into())
}
