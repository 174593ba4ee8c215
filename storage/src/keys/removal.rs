//! Pending removals: journal -> the sequence number up to which its chunks await GC. GC runs in bounded steps after the flush
//! that recorded the deletion, and resumes from these rows after a restart.

use bytes::Bytes;
use cairn_machine::{DecodeError, JournalId, SequenceNumber};

use super::{Family, KeyReader, malformed};

/// The key of a journal's removal.
#[must_use]
pub(crate) fn key(journal: JournalId) -> Bytes {
    super::key(Family::Removal, &[&journal.0.to_be_bytes()])
}

/// Decodes the journal id in a key.
///
/// # Errors
/// If the key is malformed.
pub(crate) fn decode_key(key: &[u8]) -> Result<JournalId, DecodeError> {
    let mut reader = KeyReader::new(key, Family::Removal, "removal key")?;
    let journal = JournalId(reader.u64()?);
    reader.end()?;
    Ok(journal)
}

/// Encodes a value.
#[must_use]
pub(crate) fn encode(to: SequenceNumber) -> Bytes {
    Bytes::copy_from_slice(&to.0.to_be_bytes())
}

/// Decodes a value.
///
/// # Errors
/// If the value is malformed.
pub(crate) fn decode(value: &[u8]) -> Result<SequenceNumber, DecodeError> {
    let bytes = value.try_into().map_err(|_| malformed("removal"))?;
    Ok(SequenceNumber(u64::from_be_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn rows_round_trip(journal: u64, to: u64) {
            prop_assert_eq!(decode_key(&key(JournalId(journal))).expect("was encoded"), JournalId(journal));
            prop_assert_eq!(decode(&encode(SequenceNumber(to))).expect("was encoded"), SequenceNumber(to));
        }
    }
}
