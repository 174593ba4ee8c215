//! Why tables could not do what they were asked: by what the caller does next.

use cairn_machine::{DecodeError, SequenceNumber};

use crate::engine::EngineError;

/// Why a call of the tables failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The tables cannot go on: the node stops.
    #[error("tables are broken: {reason}")]
    Broken {
        /// What happened.
        reason: String,
    },
    /// Something that must be there is missing or malformed: this answer cannot be given, and the operator must know.
    #[error("tables are damaged: {what}")]
    Damaged {
        /// What is missing or malformed.
        what: String,
    },
    /// What a reader was reading was permanently removed since it began.
    #[error("what was being read has been removed, up to {removed_to}")]
    Gone {
        /// Events up to this are gone; 0 for a snapshot.
        removed_to: SequenceNumber,
    },
    /// A checkpoint has brought another history since a reader began, in which what it reads ends earlier.
    #[error("replicas differed: what was being read is of a history that a checkpoint has replaced")]
    Replaced,
    /// A bound of the tables themselves: try again later.
    #[error("too many {what}")]
    TooMany {
        /// What there is too much of.
        what: &'static str,
    },
}

impl StoreError {
    pub(crate) fn broken(reason: impl Into<String>) -> Self {
        Self::Broken { reason: reason.into() }
    }

    pub(crate) fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged { what: what.into() }
    }
}

impl From<EngineError> for StoreError {
    fn from(error: EngineError) -> Self {
        Self::Broken { reason: error.to_string() }
    }
}

impl From<DecodeError> for StoreError {
    fn from(error: DecodeError) -> Self {
        match error {
            // A newer program reads it (decision 30): nobody is to be told that it is lost, or to replace a disk.
            DecodeError::UnknownFormat { .. } | DecodeError::UnknownRules { .. } => Self::broken(error.to_string()),
            DecodeError::Malformed { .. } => Self::damaged(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_of_a_newer_format_stops_the_node_and_is_no_damage() {
        let newer = cairn_machine::Head::decode(&bytes::Bytes::from_static(&[2, 0])).expect_err("version 2");
        assert!(matches!(newer.into(), StoreError::Broken { reason } if reason.contains("version 2")));
    }
}
