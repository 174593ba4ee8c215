//! The client's error type. Variants are distinguished by what the caller should do next.
//!
//! Invariant: [`Error::Unknown`] is never converted into a more certain error. If [`Error::is_definite`] returns `true`, the
//! command had no effect and never will.

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{Invalid, Refusal, SaveNumber, SequenceNumber, TooMany, WriterEpoch, WriterId};

use crate::offset::SubscriptionOffset;

/// An error returned by a client call.
///
/// After a failed command, use [`Error::is_definite`] to find out whether it may have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The sequence numbers are already in use, or the journal's highest sequence number is not the one that the write expected.
    ///
    /// Read the journal before writing again.
    #[error("conflict: the journal's highest sequence number is {highest} (writer {writer:?}, epoch {epoch})")]
    Conflict {
        /// The journal's highest sequence number.
        highest: SequenceNumber,
        /// The journal's current writer.
        writer: WriterId,
        /// The journal's writer epoch.
        epoch: WriterEpoch,
    },
    /// A newer writer has taken over the journal. Stop writing to it.
    #[error("fenced: writer {writer:?} has taken over the journal at epoch {epoch}")]
    Fenced {
        /// The journal's writer epoch.
        epoch: WriterEpoch,
        /// The journal's current writer.
        writer: WriterId,
        /// The journal's highest sequence number.
        highest: SequenceNumber,
    },
    /// The claim repeatedly lost the race against concurrent claims by other writers.
    #[error("the journal was claimed concurrently by {writer:?} at epoch {epoch}")]
    EpochMoved {
        /// The journal's writer epoch.
        epoch: WriterEpoch,
        /// The journal's current writer.
        writer: WriterId,
    },
    /// An earlier attempt may have been applied, but its outcome can no longer be determined. Read the journal to check.
    ///
    /// A writer gets this instead of [`Self::Fenced`] if its successor has used the same sequence numbers and permanently deleted
    /// those events.
    #[error("the outcome of an earlier attempt is unknown, and this attempt was not applied; read the journal to check")]
    Forgotten,
    /// The save repeatedly lost the race against concurrent saves at the same sequence number.
    #[error("the save was repeatedly overtaken by concurrent saves at the same sequence number")]
    Overtaken {
        /// The journal's count of snapshot saves.
        saves: SaveNumber,
    },
    /// The server is still missing chunks of a snapshot after they were resent.
    #[error("the snapshot upload is incomplete: the server has {chunks} chunks")]
    UploadIncomplete {
        /// The number of chunks that the server has.
        chunks: u32,
    },
    /// The persistence id has too many snapshots, or a snapshot is too large.
    #[error("{}", Failure::from(Refusal::TooMany { what: *what }).message)]
    TooMany {
        /// The limit that was exceeded.
        what: TooMany,
    },
    /// The input is malformed, or too new for the node. Nothing was applied.
    #[error("invalid: {message}")]
    Invalid {
        /// Names the invalid field, and the limit if there is one.
        message: String,
    },
    /// The subscription's offset is past the point from which the cluster was restored. Events that the subscriber received after
    /// `offset` may no longer exist. Undo their effects, then subscribe after `offset`.
    #[error("invalid: {message}")]
    Rewind {
        /// The offset to continue from.
        offset: SubscriptionOffset,
        /// A human-readable description, which includes the offset.
        message: String,
    },
    /// No node could serve the call before its deadline. It was not applied, and can be retried later.
    #[error("unavailable, not applied: {message}")]
    Unavailable {
        /// The cause of the last failed attempt.
        message: String,
    },
    /// The deadline expired without a response. The command may have been applied, or may still be applied later.
    #[error("outcome unknown: {message}")]
    Unknown {
        /// The cause of the last failed attempt.
        message: String,
    },
    /// The cluster is read-only because its disks are nearly full. The command was not applied. Reads and deletions still work.
    #[error("read-only: {message}")]
    ReadOnly {
        /// A human-readable description.
        message: String,
    },
    /// The requested data was permanently deleted while it was being read.
    #[error("gone: {message}")]
    Gone {
        /// A human-readable description.
        message: String,
    },
    /// Data corruption: the node's stored data is corrupt, or a resumed stream found a shorter history than it had seen before it
    /// was interrupted.
    #[error("data corruption: {message}")]
    Damaged {
        /// A human-readable description.
        message: String,
    },
    /// The requested resource does not exist.
    #[error("not found: {message}")]
    NotFound {
        /// A human-readable description.
        message: String,
    },
    /// A change was rejected because it is currently unsafe, or because it needs a finished upgrade.
    #[error("rejected as unsafe: {message}")]
    Unsafe {
        /// Why the change is unsafe.
        message: String,
    },
    /// A change to a consumer group was rejected: the group exists with other settings, or a limit is reached.
    #[error("rejected: {message}")]
    Rejected {
        /// Names the cause and the remedy.
        message: String,
    },
    /// The client and the node did not accept each other's credentials: a token, a certificate or the use of TLS. The command was
    /// not applied. Retrying does not help until the configuration changes.
    #[error("not authenticated: {message}")]
    Unauthenticated {
        /// What was wrong.
        message: String,
    },
    /// The caller lacks a grant. The command was not applied.
    #[error("denied: {message}")]
    Denied {
        /// Names the principal and the missing grant.
        message: String,
    },
    /// The server sent a response that this client version does not understand. The outcome of a command is unknown.
    #[error("protocol: {message}")]
    Protocol {
        /// Describes the unexpected response.
        message: String,
    },
}

impl Error {
    /// Returns `true` if the command definitely had no effect and never will.
    ///
    /// There is one exception. A claim that fails with [`Self::Fenced`] may have held the journal briefly before another claim
    /// superseded it, and so may have fenced the previous writer.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        !matches!(self, Self::Unknown { .. } | Self::Forgotten | Self::Damaged { .. } | Self::Protocol { .. })
    }

    /// Whether this error rejects only one attempt, and so says nothing about earlier attempts. A rejection by the state machine,
    /// in contrast, applies to the command as a whole.
    ///
    /// An attempt can be `Invalid` because it was truncated in transit or reached an older node, and `Unavailable` because a
    /// newer node rejected it for a reason that this version does not know.
    pub(crate) fn is_per_attempt(&self) -> bool {
        matches!(
            self,
            Self::ReadOnly { .. }
                | Self::Unsafe { .. }
                | Self::TooMany { .. }
                | Self::Invalid { .. }
                | Self::Unavailable { .. }
                | Self::Unauthenticated { .. }
                | Self::Denied { .. }
        )
    }

    /// Converts a non-retryable failure.
    pub(crate) fn from_failure(failure: Failure) -> Self {
        if let Some(refusal) = failure.refusal() {
            return refusal.into();
        }
        let message = failure.message.clone();
        if let Some(rewind) = &failure.rewind {
            return Self::Rewind { offset: SubscriptionOffset::received(&rewind.offset), message };
        }
        match failure.reason() {
            Reason::Invalid | Reason::TooLarge => Self::Invalid { message },
            Reason::ReadOnly => Self::ReadOnly { message },
            Reason::Gone => Self::Gone { message },
            Reason::Damaged => Self::Damaged { message },
            Reason::NotFound => Self::NotFound { message },
            Reason::Unsafe => Self::Unsafe { message },
            Reason::Unauthenticated => Self::Unauthenticated { message },
            Reason::Denied => Self::Denied { message },
            Reason::NotLeader
            | Reason::NoLeader
            | Reason::Overloaded
            | Reason::Unavailable
            | Reason::Behind
            // This version cannot decode the details of the rejection, but the command was not applied.
            | Reason::TooMany => Self::Unavailable { message },
            Reason::Unknown => Self::Unknown { message },
            reason => Self::Protocol { message: format!("{}: {message}", reason.as_str_name()) },
        }
    }

    pub(crate) fn protocol(message: impl Into<String>) -> Self {
        Self::Protocol { message: message.into() }
    }

    /// The response type does not match the request.
    pub(crate) fn unexpected_response() -> Self {
        Self::protocol("the response type does not match the request")
    }

    /// The server's response cannot be decoded. Bad input from the caller is [`Error::Invalid`] instead.
    pub(crate) fn unreadable(invalid: Invalid) -> Self {
        Self::protocol(invalid.to_string())
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Conflict { highest, writer, epoch } => Self::Conflict { highest, writer, epoch },
            Refusal::Fenced { epoch, writer, highest } => Self::Fenced { epoch, writer, highest },
            Refusal::EpochMoved { epoch, writer } => Self::EpochMoved { epoch, writer },
            Refusal::Forgotten => Self::Forgotten,
            Refusal::Overtaken { saves } => Self::Overtaken { saves },
            Refusal::UploadIncomplete { chunks } => Self::UploadIncomplete { chunks },
            Refusal::TooMany { what } => Self::TooMany { what },
            Refusal::Invalid(invalid) => invalid.into(),
            other => Self::Protocol { message: format!("{other:?}") },
        }
    }
}

impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Self {
        Self::Invalid { message: invalid.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_not_definite_if_the_command_may_have_been_applied() {
        let message = String::new;
        let (unknown, damaged) = (Error::Unknown { message: message() }, Error::Damaged { message: message() });
        for error in [unknown, damaged, Error::Forgotten, Error::Protocol { message: message() }] {
            assert!(!error.is_definite(), "{error:?}");
        }
        assert!(Error::Unavailable { message: message() }.is_definite());
    }
}
