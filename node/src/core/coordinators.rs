//! The mailbox of the consumer groups that this node coordinates.

use cairn_api::v1::{self, Failure};
use cairn_machine::PersistenceId;
use futures::stream::BoxStream;
use tokio::sync::{mpsc, oneshot};

use crate::network::proto::{EncodedBatch, GroupResponse, group_request};

/// Carries each request with the name of its group.
pub(crate) type Mailbox = mpsc::UnboundedSender<(PersistenceId, Request)>;

/// A member's messages after its join. `None` is its farewell. If they end without one, it may have crashed.
pub(crate) type Answers = BoxStream<'static, Option<v1::ConsumeRequest>>;

/// What a member receives.
pub(crate) type Batches = BoxStream<'static, Result<EncodedBatch, Failure>>;

/// A request to a group's coordinator.
pub(crate) enum Request {
    /// `prefix` is the one that the member was authorized for.
    Join { join: v1::consume_request::Join, prefix: String, answers: Answers, reply: oneshot::Sender<Result<Batches, Failure>> },
    /// Describes the group, once the effect of the action is stored.
    Manage { action: Option<group_request::Action>, reply: oneshot::Sender<Result<GroupResponse, Failure>> },
}

impl Request {
    pub(crate) fn fail(self, failure: Failure) {
        // The caller may be gone.
        match self {
            Self::Join { reply, .. } => drop(reply.send(Err(failure))),
            Self::Manage { reply, .. } => drop(reply.send(Err(failure))),
        }
    }
}
