//! Names: journal id -> persistence id, for reads by position.

use bytes::Bytes;
use cairn_machine::{DecodeError, JournalId, PersistenceId};

use super::{Family, KeyReader, malformed};

/// The key of a journal's name.
#[must_use]
pub(crate) fn key(journal: JournalId) -> Bytes {
    super::key(Family::Name, &[&journal.0.to_be_bytes()])
}

/// Decodes the journal id in a key.
///
/// # Errors
/// If the key is malformed.
pub(crate) fn decode_key(key: &[u8]) -> Result<JournalId, DecodeError> {
    let mut reader = KeyReader::new(key, Family::Name, "name key")?;
    let journal = JournalId(reader.u64()?);
    reader.end()?;
    Ok(journal)
}

/// Encodes a value.
#[must_use]
pub(crate) fn encode(persistence_id: &PersistenceId) -> Bytes {
    Bytes::copy_from_slice(persistence_id.as_bytes())
}

/// Decodes a value.
///
/// # Errors
/// If the value is malformed.
pub(crate) fn decode(value: &Bytes) -> Result<PersistenceId, DecodeError> {
    PersistenceId::new(value).map_err(|_| malformed("persistence id in a name"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_round_trip(journal: u64) {
            let journal = JournalId(journal);
            prop_assert_eq!(decode_key(&key(journal)).expect("was encoded"), journal);
        }
    }
}
