//! Heads (per-journal metadata): persistence id -> `Head`. Sorted bytewise by persistence id, so journals can be listed by
//! prefix.

use bytes::Bytes;
use cairn_machine::{DecodeError, Head, PersistenceId};

use super::{Family, KeyReader, RowBuffer, malformed};
use crate::engine::Row;

/// The key of a journal's head.
#[must_use]
pub fn key(persistence_id: &PersistenceId) -> Bytes {
    super::key(Family::Head, &[persistence_id.as_bytes()])
}

/// The scan start for persistence ids that start with `prefix`.
#[must_use]
pub(crate) fn prefix(prefix: &[u8]) -> Bytes {
    super::key(Family::Head, &[prefix])
}

/// Decodes the persistence id in a key.
///
/// # Errors
/// If the key is malformed.
pub(crate) fn decode_key(key: &Bytes) -> Result<PersistenceId, DecodeError> {
    PersistenceId::new(KeyReader::new(key, Family::Head, "head key")?.rest())
        .map_err(|_| malformed("persistence id in a head key"))
}

/// Encodes a value.
#[must_use]
pub fn encode(head: &Head) -> Bytes {
    let mut out = Vec::with_capacity(128);
    head.encode(&mut out);
    out.into()
}

/// The row of a head that is already encoded.
pub(crate) fn row(buffer: &mut RowBuffer, persistence_id: &[u8], encoded: &[u8]) -> Row {
    buffer.row(Family::Head, &[persistence_id], |out| out.extend_from_slice(encoded))
}

/// Decodes a value.
///
/// # Errors
/// If the value is malformed.
pub fn decode(value: &Bytes) -> Result<Head, DecodeError> {
    Head::decode(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_round_trip_and_sort_as_ids_do(one in "\\PC{1,12}|[a\u{0}\u{ff}]{1,8}", other in "\\PC{1,12}|[a\u{0}]{1,8}") {
            prop_assume!(!one.trim().is_empty() && !other.trim().is_empty());
            let one = PersistenceId::new(one).expect("not blank");
            let other = PersistenceId::new(other).expect("not blank");
            prop_assert_eq!(&decode_key(&key(&one)).expect("was encoded"), &one);
            prop_assert_eq!(key(&one).cmp(&key(&other)), one.cmp(&other));
        }
    }
}
