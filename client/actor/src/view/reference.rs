//! View references: sending messages and update requests to a view.

use std::sync::Arc;
use std::time::Duration;

use cairn_client::SequenceNumber;
use tokio::time::Instant;

use super::{Update, UpdateFailure, ViewIds};
use crate::actor_ref::{ActorRef, AskError, ReplyTo, StopReason, TellError};
use crate::mailbox::{Mailbox, MailboxBound};

/// An entry in a view's mailbox.
#[derive(Debug)]
pub(super) enum Request<M> {
    Message(M),
    Update { update: Update, requested_at: Instant, reply_to: ReplyTo<Result<SequenceNumber, UpdateFailure>> },
}

/// A handle to a view. It is cheap to clone, and stays valid across restarts and updates.
///
/// Akka: `ActorRef` of a `PersistentView`
#[derive(derive_more::Debug)]
#[debug("ViewRef({:?})", ids.view_id)]
pub struct ViewRef<M> {
    ids: Arc<ViewIds>,
    actor: ActorRef<Request<M>>,
}

impl<M> Clone for ViewRef<M> {
    fn clone(&self) -> Self {
        Self { ids: self.ids.clone(), actor: self.actor.clone() }
    }
}

/// Error returned by [`ViewRef::update`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The view did not reply.
    #[error(transparent)]
    Ask(#[from] AskError),
    /// The update failed.
    #[error(transparent)]
    Failed(#[from] UpdateFailure),
}

impl<M> ViewRef<M> {
    pub(super) fn new(ids: ViewIds, bound: MailboxBound) -> Self {
        let mailbox = Arc::new(Mailbox::active(ids.view_id.clone(), bound));
        Self { ids: Arc::new(ids), actor: ActorRef::new(mailbox) }
    }

    /// Returns the ids of the view and its source journal.
    #[must_use]
    pub fn ids(&self) -> &ViewIds {
        &self.ids
    }

    /// Sends a message, waiting for mailbox capacity if necessary.
    ///
    /// Akka: `tell`, `!`
    ///
    /// # Errors
    /// [`TellError::Stopped`] if the view has stopped permanently.
    pub async fn tell(&self, message: M) -> Result<(), TellError<M>> {
        self.actor.tell(Request::Message(message)).await.map_err(unsent)
    }

    /// Sends a message without waiting for mailbox capacity.
    ///
    /// # Errors
    /// [`TellError::Full`] if the mailbox is full, or [`TellError::Stopped`] if the view has stopped permanently.
    pub fn try_tell(&self, message: M) -> Result<(), TellError<M>> {
        self.actor.try_tell(Request::Message(message)).map_err(unsent)
    }

    /// Sends a message that carries a [`ReplyTo`], and waits for the reply. The deadline includes any wait for mailbox capacity.
    ///
    /// Akka: `ask`, `?`
    ///
    /// # Errors
    /// See [`AskError`].
    ///
    /// # Panics
    /// See [`ActorRef::ask`].
    pub async fn ask<R>(&self, deadline: Duration, message: impl FnOnce(ReplyTo<R>) -> M) -> Result<R, AskError> {
        self.actor.ask(deadline, |reply_to| Request::Message(message(reply_to))).await
    }

    /// Updates the view, and returns the sequence number of the last applied event.
    ///
    /// With [`Update::AWAITED`], all events stored before the call are applied, and later messages see them. One replay serves
    /// all such requests made before it started. An update that is not awaited may be served by one that is already running.
    ///
    /// Akka: `Update` as a message
    ///
    /// # Errors
    /// See [`UpdateError`]. Once enqueued, an update runs even if its caller has stopped waiting, unless an unlimited awaited
    /// update has started since the request.
    ///
    /// # Panics
    /// See [`ActorRef::ask`].
    pub async fn update(&self, deadline: Duration, update: Update) -> Result<SequenceNumber, UpdateError> {
        Ok(self.actor.ask(deadline, |reply_to| Request::Update { update, requested_at: Instant::now(), reply_to }).await??)
    }

    /// Asks the view to stop after it has handled the messages already sent. Further messages are refused.
    ///
    /// Akka: `PoisonPill`
    pub fn stop(&self) {
        self.actor.stop();
    }

    /// Waits until the view has stopped permanently, and returns the reason.
    ///
    /// Akka: `watch`, `Terminated`
    pub async fn stopped(&self) -> StopReason {
        self.actor.stopped().await
    }

    pub(super) fn mailbox(&self) -> &Arc<Mailbox<Request<M>>> {
        &self.actor.mailbox
    }
}

/// Unwraps the message of a failed send. Never called for an update request.
fn unsent<M>(error: TellError<Request<M>>) -> TellError<M> {
    let is_full = matches!(error, TellError::Full(_));
    match error.into_command() {
        Request::Message(message) if is_full => TellError::Full(message),
        Request::Message(message) => TellError::Stopped(message),
        Request::Update { .. } => unreachable!("a message was sent"),
    }
}
