//! Classifies a failed attempt: whether it may have been applied, and whether to retry it.

use cairn_api::v1::{Failure, Reason, TooMany};
use tonic::Status;

use crate::error::Error;
use crate::transport::connector::is_not_connected;

/// Why an attempt produced no result.
#[derive(Clone, Debug)]
pub(crate) enum Failed {
    /// The server responded with a failure.
    Responded(Box<Failure>),
    /// The request was never sent, so it was definitely not applied.
    NotSent(String),
    /// The request may have arrived, but there was no response.
    Lost(String),
}

impl From<Status> for Failed {
    fn from(status: Status) -> Self {
        if let Some(failure) = Failure::from_status(&status) {
            return Self::Responded(Box::new(failure));
        }
        if is_not_connected(&status) {
            return Self::NotSent(status.message().to_owned());
        }
        Self::Lost(format!("{:?}: {}", status.code(), status.message()))
    }
}

impl Failed {
    /// Whether this attempt definitely did not apply the command.
    pub(crate) fn is_not_applied(&self) -> bool {
        match self {
            // `Forgotten` means that an earlier attempt may have been applied, but this one was not.
            Self::Responded(failure) => failure.reason() == Reason::Forgotten || failure.reason().is_not_applied(),
            Self::NotSent(_) => true,
            Self::Lost(_) => false,
        }
    }

    /// Whether the node reported that it is overloaded.
    pub(crate) fn is_overload(&self) -> bool {
        match self {
            // Upload slots free up as other uploads finish or expire.
            Self::Responded(failure) if failure.reason() == Reason::TooMany => failure.too_many() == TooMany::Uploads,
            Self::Responded(failure) => failure.reason() == Reason::Overloaded,
            Self::NotSent(_) | Self::Lost(_) => false,
        }
    }

    /// Whether the call may succeed later or on another node.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            Self::NotSent(_) | Self::Lost(_) => true,
            Self::Responded(_) if self.is_overload() => true,
            Self::Responded(failure) => matches!(
                failure.reason(),
                Reason::NotLeader | Reason::NoLeader | Reason::Unavailable | Reason::Behind | Reason::Unknown
            ),
        }
    }

    /// Whether the node may be down, stopping or cut off from the others, so that another node may do better.
    pub(crate) fn is_fault_of_node(&self) -> bool {
        match self {
            Self::NotSent(_) | Self::Lost(_) => true,
            Self::Responded(failure) => {
                matches!(failure.reason(), Reason::NotLeader | Reason::NoLeader | Reason::Unavailable | Reason::Behind)
            }
        }
    }

    /// Returns the server's failure if it is not retryable.
    pub(crate) fn final_failure(&self) -> Option<&Failure> {
        match self {
            Self::Responded(failure) if !self.is_retryable() => Some(failure),
            _ => None,
        }
    }

    /// The error of a call that ran out of time after this attempt. `may_be_applied` covers this attempt and all earlier ones.
    pub(crate) fn deadline_error(&self, may_be_applied: bool) -> Error {
        let message = self.message().to_owned();
        if may_be_applied { Error::Unknown { message } } else { Error::Unavailable { message } }
    }

    /// A human-readable description.
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Responded(failure) => &failure.message,
            Self::NotSent(message) | Self::Lost(message) => message,
        }
    }
}
