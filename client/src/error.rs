//! Errors, by what the caller does next.
//!
//! Invariant: [`Error::Unknown`] is never turned into anything more certain. Where [`Error::is_definite`] says so, the command took no
//! effect and never will: that is a promise.

use cairn_api::v1::{Failure, Reason};
use cairn_machine::{Invalid, Refusal, SaveNumber, SequenceNumber, TooMany, WriterEpoch, WriterId};

/// Why a call gave no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The numbers are taken, or the journal's highest number is not the one that the write expected. Read the journal and decide
    /// anew.
    #[error("conflict: the journal's highest number is {highest}, its writer {writer:?} at epoch {epoch}")]
    Conflict {
        /// The journal's highest number.
        highest: SequenceNumber,
        /// The journal's writer.
        writer: WriterId,
        /// The journal's writer epoch.
        epoch: WriterEpoch,
    },
    /// A newer writer has taken the journal: stop writing to it.
    #[error("fenced: writer {writer:?} has taken the journal at epoch {epoch}")]
    Fenced {
        /// The journal's writer epoch.
        epoch: WriterEpoch,
        /// The journal's writer.
        writer: WriterId,
        /// The journal's highest number.
        highest: SequenceNumber,
    },
    /// Others claimed the journal again and again while this claim was tried.
    #[error("the journal was claimed by {writer:?} at epoch {epoch} meanwhile")]
    EpochMoved {
        /// The journal's writer epoch.
        epoch: WriterEpoch,
        /// The journal's writer.
        writer: WriterId,
    },
    /// The command may have been executed by an earlier try; what became of it can no longer be known. Read to find out. A writer hears
    /// this in place of [`Self::Fenced`] where its successor has used its numbers and removed those events for good.
    #[error("what became of an earlier try can no longer be known; nothing was executed now")]
    Forgotten,
    /// Others saved a snapshot at this number before each of many tries of this save.
    #[error("others saved a snapshot at this number again and again meanwhile")]
    Overtaken {
        /// How many saves the journal has.
        saves: SaveNumber,
    },
    /// Chunks of a snapshot are missing on the server, even after they were sent again.
    #[error("the upload of the snapshot is incomplete: {chunks} chunks are there")]
    UploadIncomplete {
        /// How many chunks are there.
        chunks: u32,
    },
    /// The persistence id has too many snapshots, or a snapshot too many bytes.
    #[error("{}", Failure::from(Refusal::TooMany { what: *what }).message)]
    TooMany {
        /// What there is too much of.
        what: TooMany,
    },
    /// Input that was not taken: malformed, or too new for the node. The message names the field, and the limit if there is one. Nothing was applied.
    #[error("invalid: {message}")]
    Invalid {
        /// What is wrong.
        message: String,
    },
    /// Nobody could serve the call before its deadline. It was not applied: try again later.
    #[error("unavailable, not applied: {message}")]
    Unavailable {
        /// The last obstacle.
        message: String,
    },
    /// The deadline ended without an answer: the command may have been applied, or may still be.
    #[error("outcome unknown: {message}")]
    Unknown {
        /// The last obstacle.
        message: String,
    },
    /// The disks are nearly full; deletions and reads still work. Not applied.
    #[error("read-only: {message}")]
    ReadOnly {
        /// For people.
        message: String,
    },
    /// What was asked for was permanently removed while it was read.
    #[error("gone: {message}")]
    Gone {
        /// For people.
        message: String,
    },
    /// Stored data is damaged on the node that was asked, or less than what a stream had found there or elsewhere before it broke.
    #[error("damaged: {message}")]
    Damaged {
        /// For people.
        message: String,
    },
    /// There is no such thing.
    #[error("not found: {message}")]
    NotFound {
        /// For people.
        message: String,
    },
    /// A change of the cluster was refused, as it is not safe now.
    #[error("refused as unsafe: {message}")]
    Unsafe {
        /// Why.
        message: String,
    },
    /// The server answered something that this version does not understand. For a command the outcome is unknown.
    #[error("protocol: {message}")]
    Protocol {
        /// What was not understood.
        message: String,
    },
}

impl Error {
    /// Whether the command certainly took no effect and never will. Only a claim that ends as [`Self::Fenced`] may have held the journal
    /// for a moment, and so have fenced its owner, before another claim came.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        !matches!(self, Self::Unknown { .. } | Self::Forgotten | Self::Damaged { .. } | Self::Protocol { .. })
    }

    /// Whether a node has turned one try away, which says nothing of an earlier one; a refusal by the rules is about the command. A try
    /// is also invalid where it was cut off on its way, or has met an older node; and unavailable where a newer one refuses it for an unknown reason.
    pub(crate) fn is_of_one_try(&self) -> bool {
        matches!(
            self,
            Self::ReadOnly { .. } | Self::Unsafe { .. } | Self::TooMany { .. } | Self::Invalid { .. } | Self::Unavailable { .. }
        )
    }

    /// The error for a failure that is not worth another try.
    pub(crate) fn from_failure(failure: Failure) -> Self {
        if let Some(refusal) = failure.refusal() {
            return refusal.into();
        }
        let message = failure.message.clone();
        match failure.reason() {
            Reason::Invalid | Reason::TooLarge => Self::Invalid { message },
            Reason::ReadOnly => Self::ReadOnly { message },
            Reason::Gone => Self::Gone { message },
            Reason::Damaged => Self::Damaged { message },
            Reason::NotFound => Self::NotFound { message },
            Reason::Unsafe => Self::Unsafe { message },
            Reason::NotLeader
            | Reason::NoLeader
            | Reason::Overloaded
            | Reason::Unavailable
            | Reason::Behind
            // A refusal whose facts this version cannot read: not executed either way.
            | Reason::TooMany => Self::Unavailable { message },
            Reason::Unknown => Self::Unknown { message },
            reason => Self::Protocol { message: format!("{}: {message}", reason.as_str_name()) },
        }
    }

    pub(crate) fn protocol(message: impl Into<String>) -> Self {
        Self::Protocol { message: message.into() }
    }

    /// The answer is not one to the request.
    pub(crate) fn of_another_kind() -> Self {
        Self::protocol("an answer of another kind")
    }

    /// A server's answer cannot be read. What is wrong with a caller's input is [`Error::Invalid`].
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
    fn no_error_is_definite_behind_which_the_command_may_have_been_applied() {
        let message = String::new;
        let (unknown, damaged) = (Error::Unknown { message: message() }, Error::Damaged { message: message() });
        for error in [unknown, damaged, Error::Forgotten, Error::Protocol { message: message() }] {
            assert!(!error.is_definite(), "{error:?}");
        }
        assert!(Error::Unavailable { message: message() }.is_definite());
    }
}
