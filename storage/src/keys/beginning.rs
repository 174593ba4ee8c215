//! First positions: the position of a journal's first event -> persistence id. The row outlives the event, so a listing of
//! journals in creation order can resume from any journal.

use bytes::Bytes;
use cairn_machine::{Beginning, DecodeError, Position};

use super::{Family, KeyReader, name};

/// The key of the journal that starts at `position`. It is also the scan start for journals that start there or later.
#[must_use]
pub(crate) fn key(position: Position) -> Bytes {
    super::key(Family::Beginning, &[&position.0.to_be_bytes()])
}

/// Encodes a row.
#[must_use]
pub(crate) fn encode(beginning: &Beginning) -> (Bytes, Bytes) {
    (key(beginning.position), name::encode(&beginning.persistence_id))
}

/// Decodes a row.
///
/// # Errors
/// If the row is malformed.
pub(crate) fn decode(key: &[u8], value: &Bytes) -> Result<Beginning, DecodeError> {
    let mut reader = KeyReader::new(key, Family::Beginning, "beginning key")?;
    let position = Position(reader.u64()?);
    reader.end()?;
    Ok(Beginning { persistence_id: name::decode(value)?, position })
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_machine::PersistenceId;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn rows_round_trip_and_sort_by_position(name in "[a-z|]{1,9}", one: u64, other: u64) {
            let persistence_id = PersistenceId::new(name).expect("not blank");
            let beginning = Beginning { persistence_id, position: Position(one) };
            let (row_key, value) = encode(&beginning);
            prop_assert_eq!(decode(&row_key, &value).expect("was encoded"), beginning);
            prop_assert_eq!(row_key.cmp(&key(Position(other))), one.cmp(&other));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(mut key: Vec<u8>, value: Vec<u8>) {
            key.insert(0, Family::Beginning as u8);
            let _ = decode(&key, &Bytes::from(value));
        }
    }
}
