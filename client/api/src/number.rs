//! Integer conversions. Numbers are signed on the wire, unsigned in domain types, and never negative. Errors name the field.

use cairn_machine::{Invalid, Position, SaveNumber, SequenceNumber, WriterEpoch};

/// Converts a number to its wire form.
///
/// Every domain number either counts events, claims or saves from 1, or was parsed by [`unsigned`], so it fits.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Parses a number from its wire form.
pub(crate) fn unsigned(field: &'static str, number: i64) -> Result<u64, Invalid> {
    u64::try_from(number).map_err(|_| Invalid::Negative { field, found: number })
}

pub(crate) fn epoch(field: &'static str, number: i64) -> Result<WriterEpoch, Invalid> {
    unsigned(field, number).map(WriterEpoch)
}

/// Parses a sequence number, or a bound on sequence numbers, from the wire field `field`.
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
