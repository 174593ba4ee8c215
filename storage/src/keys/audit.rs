//! The audit trail: (time, digest) -> `AuditEntry`.

use bytes::Bytes;
use cairn_machine::{AuditEntry, AuditKey};

use super::Family;
use crate::engine::Row;

/// The key of an entry. Flipping the sign bit keeps the order of times.
#[must_use]
pub(crate) fn key(AuditKey { time, digest }: AuditKey) -> Bytes {
    super::key(Family::Audit, &[&(time.0 ^ i64::MIN).to_be_bytes(), &digest.to_be_bytes()])
}

/// Encodes a row. [`AuditEntry::decode`] reads its value.
#[must_use]
pub(crate) fn row(entry: &AuditEntry) -> Row {
    let mut value = Vec::new();
    entry.encode(&mut value);
    (key(entry.key()), value.into())
}
