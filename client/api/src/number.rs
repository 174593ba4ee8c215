//! Numbers: signed on the wire, unsigned in the vocabulary, never negative. The field that is wrong is named.

use cairn_machine::{Invalid, Position, SaveNumber, SequenceNumber, WriterEpoch};

/// A number as it goes over the wire.
///
/// Every number of the vocabulary counts events, claims or saves from 1 or was parsed by [`unsigned`], so it fits.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// A number as it comes from the wire.
pub(crate) fn unsigned(field: &'static str, number: i64) -> Result<u64, Invalid> {
    u64::try_from(number).map_err(|_| Invalid::Negative { field, found: number })
}

pub(crate) fn epoch(field: &'static str, number: i64) -> Result<WriterEpoch, Invalid> {
    unsigned(field, number).map(WriterEpoch)
}

/// A sequence number, or a bound of a range of them, as it comes in a field of the wire.
///
/// # Errors
/// [`Invalid::Negative`].
pub fn sequence_number(field: &'static str, number: i64) -> Result<SequenceNumber, Invalid> {
    unsigned(field, number).map(SequenceNumber)
}

pub(crate) fn position(field: &'static str, number: i64) -> Result<Position, Invalid> {
    unsigned(field, number).map(Position)
}

pub(crate) fn save_number(field: &'static str, number: i64) -> Result<SaveNumber, Invalid> {
    unsigned(field, number).map(SaveNumber)
}
