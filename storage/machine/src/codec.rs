//! The binary format of batches, atomic writes and stored records.
//!
//! The codec is hand-written to be compact, stable across versions, and safe on arbitrary input. Decoded values share memory with
//! the input where possible, and allocations are bounded by the input's length.
//!
//! Invariants
//! - Equal values encode to equal bytes.
//! - No input makes a decoder panic.
//! - Every record starts with its format version, and every batch with its state machine version.

mod batch;
mod events;
mod record;
mod revision;
mod source;
mod wire;

pub(crate) use batch::{command_len, decode_batch, encode_batch};
pub use events::{Bodies, Events, TaggedEvent};
pub(crate) use events::{has_origins, has_tags};
pub(crate) use record::{put_payload, put_upload};
pub(crate) use revision::{put_audit_entry, put_repair};
pub(crate) use source::put_source_state;
pub use wire::{BufferedSink, Sink, decode_varint};
pub(crate) use wire::{bytes_field, option, signed, varint};

/// The record format version that this build writes. Persisted as the first byte of each record.
const FORMAT_VERSION: u8 = 1;

/// An error from decoding a batch, atomic write or record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The entry requires a state machine version that this build does not support.
    #[error("unsupported state machine version {found}: this build supports up to {known}")]
    UnknownStateMachine {
        /// The version found.
        found: u16,
        /// The newest supported version.
        known: u16,
    },
    /// The record has a format version that this build does not support.
    #[error("unsupported format version {found} of {what}: this build supports up to {known}")]
    UnknownFormat {
        /// What was being decoded.
        what: &'static str,
        /// The version found.
        found: u8,
        /// The newest supported version.
        known: u8,
    },
    /// The input is truncated or contains an invalid value.
    #[error("malformed {what}")]
    Malformed {
        /// What was being decoded.
        what: &'static str,
    },
}

#[cfg(test)]
mod tests;
