//! What became of one try of a call, apart from a result.

use cairn_api::v1::{Failure, Reason, TooMany};
use tonic::Status;

use crate::error::Error;
use crate::transport::connector::is_not_connected;

/// A try that gave no result.
#[derive(Clone, Debug)]
pub(crate) enum Failed {
    /// The server answered: this is why.
    Answered(Box<Failure>),
    /// The request never left: certainly not applied.
    NotSent(String),
    /// The request may have arrived; there is no answer.
    Lost(String),
}

impl From<Status> for Failed {
    /// What an error of a gRPC call says.
    fn from(status: Status) -> Self {
        if let Some(failure) = Failure::from_status(&status) {
            return Self::Answered(Box::new(failure));
        }
        if is_not_connected(&status) {
            return Self::NotSent(status.message().to_owned());
        }
        Self::Lost(format!("{:?}: {}", status.code(), status.message()))
    }
}

impl Failed {
    /// Whether the command certainly was not applied by this try.
    pub(crate) fn is_not_applied(&self) -> bool {
        match self {
            // What is forgotten may have been carried out by an earlier try.
            Self::Answered(failure) => failure.reason() == Reason::Forgotten || failure.reason().is_not_applied(),
            Self::NotSent(_) => true,
            Self::Lost(_) => false,
        }
    }

    /// Whether a node has answered that it has too much to do.
    pub(crate) fn is_overload(&self) -> bool {
        match self {
            // Uploads of others end, or are given up.
            Self::Answered(failure) if failure.reason() == Reason::TooMany => failure.too_many() == TooMany::Uploads,
            Self::Answered(failure) => failure.reason() == Reason::Overloaded,
            Self::NotSent(_) | Self::Lost(_) => false,
        }
    }

    /// Whether the same call may succeed at another time or place.
    pub(crate) fn is_worth_retrying(&self) -> bool {
        match self {
            Self::NotSent(_) | Self::Lost(_) => true,
            Self::Answered(_) if self.is_overload() => true,
            Self::Answered(failure) => matches!(
                failure.reason(),
                Reason::NotLeader | Reason::NoLeader | Reason::Unavailable | Reason::Behind | Reason::Unknown
            ),
        }
    }

    /// The answer, if no other time or place would give another one.
    pub(crate) fn final_answer(&self) -> Option<&Failure> {
        match self {
            Self::Answered(failure) if !self.is_worth_retrying() => Some(failure),
            _ => None,
        }
    }

    /// The error of a call for which there is no time left after this try, whether this or an earlier one may have taken effect or not.
    pub(crate) fn at_the_deadline(&self, may_be_applied: bool) -> Error {
        let message = self.message().to_owned();
        if may_be_applied { Error::Unknown { message } } else { Error::Unavailable { message } }
    }

    /// For people.
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Answered(failure) => &failure.message,
            Self::NotSent(message) | Self::Lost(message) => message,
        }
    }
}
