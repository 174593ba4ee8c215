//! State store errors, grouped by what the caller should do next.

use cairn_machine::{DecodeError, SequenceNumber};

use crate::engine::EngineError;

/// An error from the state store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store has failed permanently, and the node stops.
    #[error("state store failed: {reason}")]
    Broken {
        /// The cause.
        reason: String,
    },
    /// Corruption: a required row is missing or malformed. This request fails, and the operator must be alerted.
    #[error("state store is corrupt: {what}")]
    Corrupt {
        /// What is missing or malformed.
        what: String,
    },
    /// The data was permanently deleted while it was being read.
    #[error("the data was deleted during the read, up to sequence number {removed_to}")]
    Gone {
        /// Events up to this sequence number are deleted. It is 0 for a snapshot.
        removed_to: SequenceNumber,
    },
    /// During the read, a checkpoint installed a different history in which the data being read ends earlier.
    #[error("replicas diverged: a checkpoint replaced the history that was being read")]
    Replaced,
    /// A limit of the store was reached. Retry later.
    #[error("too many {what}")]
    TooMany {
        /// The resource that reached its limit.
        what: &'static str,
    },
}

impl StoreError {
    pub(crate) fn broken(reason: impl Into<String>) -> Self {
        Self::Broken { reason: reason.into() }
    }

    pub(crate) fn corrupt(what: impl Into<String>) -> Self {
        Self::Corrupt { what: what.into() }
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
            // A newer version can read this row. Reporting corruption would wrongly suggest data loss or a faulty disk.
            DecodeError::UnknownFormat { .. } | DecodeError::UnknownStateMachine { .. } => Self::broken(error.to_string()),
            DecodeError::Malformed { .. } => Self::corrupt(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_row_format_is_fatal_but_not_corruption() {
        let newer = cairn_machine::Head::decode(&bytes::Bytes::from_static(&[99, 0])).expect_err("version 99");
        assert!(matches!(newer.into(), StoreError::Broken { reason } if reason.contains("version 99")));
    }
}
