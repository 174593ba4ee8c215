//! Classifies a failed attempt: whether it may have been applied, and whether to retry it.

use cairn_api::v1::{Applied, Failure, Reason, StatusRequest, TooMany};
use tonic::{Code, Status};

use crate::error::Error;
use crate::transport::connector::not_connected;
use crate::transport::node_channels::Node;

/// Why an attempt produced no result.
#[derive(Clone, Debug)]
pub(crate) enum Failed {
    /// The server responded with a failure.
    Responded(Box<Failure>),
    /// One node refused the client's credentials or TLS settings, so the request was not applied. Another node may accept them:
    /// the router turns this into a final `Responded` once none does.
    Refused(String),
    /// The request was never sent, so it was definitely not applied.
    NotSent(String),
    /// The request may have arrived, but there was no response.
    Lost(String),
}

impl From<Status> for Failed {
    fn from(status: Status) -> Self {
        if let Some(failure) = Failure::from_status(&status) {
            return failure.into();
        }
        match not_connected(&status) {
            Some(cause) if cause.is_tls_mismatch() => Self::Refused(cause.to_string()),
            Some(_) => Self::NotSent(status.message().to_owned()),
            None => Self::Lost(format!("{:?}: {}", status.code(), status.message())),
        }
    }
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Self {
        match failure.reason() {
            // A revocation ended an open stream. Opening it again gets the final answer.
            Reason::Unauthenticated | Reason::Denied if failure.applied() == Applied::Maybe => Self::Lost(failure.message),
            Reason::Unauthenticated => Self::Refused(failure.message),
            _ => Self::Responded(Box::new(failure)),
        }
    }
}

impl Failed {
    /// Whether this attempt definitely did not apply the command.
    pub(crate) fn is_not_applied(&self) -> bool {
        match self {
            // `Forgotten` means that an earlier attempt may have been applied, but this one was not.
            Self::Responded(failure) => failure.reason() == Reason::Forgotten || failure.reason().is_not_applied(),
            Self::Refused(_) | Self::NotSent(_) => true,
            Self::Lost(_) => false,
        }
    }

    /// Whether the node reported that it is overloaded.
    pub(crate) fn is_overload(&self) -> bool {
        match self {
            // Upload slots free up as other uploads finish or expire.
            Self::Responded(failure) if failure.reason() == Reason::TooMany => failure.too_many() == TooMany::Uploads,
            Self::Responded(failure) => failure.reason() == Reason::Overloaded,
            Self::Refused(_) | Self::NotSent(_) | Self::Lost(_) => false,
        }
    }

    /// Whether the call may succeed later or on another node.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            Self::Refused(_) | Self::NotSent(_) | Self::Lost(_) => true,
            Self::Responded(_) if self.is_overload() => true,
            Self::Responded(failure) => matches!(
                failure.reason(),
                Reason::NotLeader | Reason::NoLeader | Reason::Unavailable | Reason::Behind | Reason::Unknown
            ),
        }
    }

    /// Whether the node may be down, stopping or cut off from the others, so that another node may do better.
    pub(crate) fn is_node_fault(&self) -> bool {
        match self {
            Self::Refused(_) | Self::NotSent(_) | Self::Lost(_) => true,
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
        match self {
            _ if may_be_applied => Error::Unknown { message },
            Self::Refused(_) => Error::Unauthenticated { message },
            _ => Error::Unavailable { message },
        }
    }

    /// The error of a stream that is not resumed.
    pub(crate) fn into_read_error(self) -> Error {
        self.final_failure().map_or_else(|| self.deadline_error(false), |failure| Error::from_failure(failure.clone()))
    }

    /// A human-readable description.
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Responded(failure) => &failure.message,
            Self::Refused(message) | Self::NotSent(message) | Self::Lost(message) => message,
        }
    }
}

/// Classifies the failure of a call that older releases lack. Both an old node and a proxy without a route respond with
/// `UNIMPLEMENTED`, but only the node reports its status.
pub(crate) async fn classify_new_call(node: &Node, status: Status, feature: &str) -> Failed {
    if status.code() == Code::Unimplemented && node.cluster().status(node.unary_request(StatusRequest {})).await.is_ok() {
        let message = format!("the node at {} has no {feature}; upgrade all nodes of the cluster", node.address());
        return Failure::new(Reason::Invalid, message).into();
    }
    status.into()
}
