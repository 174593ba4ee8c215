//! Actor references: sending commands to an actor and receiving its replies.
//!
//! # Guarantees
//!
//! - Commands from one sender are handled in the order sent, provided that the sender awaits each send.
//! - An [`ask`](ActorRef::ask) never hangs. It ends with a reply, with notice that no reply will come, or with a timeout.

use std::sync::Arc;
use std::time::Duration;

use cairn_client::PersistenceId;
use cairn_client::internals::{deadline_in, response_by};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::mailbox::{Control, Mailbox};

/// A handle to an actor. It is cheap to clone, and stays valid across passivation, restart and recovery.
///
/// Akka: `ActorRef`, `ActorRef[Command]`, and for an actor of [`Entities`](crate::registry::Entities) `EntityRef[Command]`.
#[derive(derive_more::Debug)]
#[debug("ActorRef({:?})", mailbox.persistence_id())]
pub struct ActorRef<C> {
    pub(crate) mailbox: Arc<Mailbox<C>>,
}

impl<C> Clone for ActorRef<C> {
    fn clone(&self) -> Self {
        Self { mailbox: self.mailbox.clone() }
    }
}

/// Error returned when a command could not be sent. Contains the command.
#[derive(PartialEq, Eq, thiserror::Error)]
pub enum TellError<C> {
    /// The mailbox is full.
    #[error("the actor's mailbox is full")]
    Full(C),
    /// The actor has stopped permanently.
    #[error("the actor has stopped")]
    Stopped(C),
}

impl<C> std::fmt::Debug for TellError<C> {
    /// Omits the command, so that `C` need not implement `Debug`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Full(_) => "Full",
            Self::Stopped(_) => "Stopped",
        })
    }
}

impl<C> TellError<C> {
    /// Returns the command that was not sent.
    pub fn into_command(self) -> C {
        match self {
            Self::Full(command) | Self::Stopped(command) => command,
        }
    }
}

/// Error returned by [`ActorRef::ask`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// No reply arrived before the deadline. The command may have taken effect, or may still do so.
    #[error("timed out waiting for a reply")]
    TimedOut,
    /// The [`ReplyTo`] was dropped without a reply: the actor failed, its write was rejected or has an unknown outcome, or the
    /// handler does not reply to this command. The command may have taken effect.
    #[error("the actor did not reply")]
    NoAnswer,
    /// The mailbox is full, and the actor's kind is configured to refuse further commands. The command was not sent.
    #[error("the actor's mailbox is full")]
    Full,
    /// The actor has stopped permanently. The command was not sent.
    #[error("the actor has stopped")]
    Stopped,
}

/// The reason why an actor stopped permanently.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The actor stopped normally, through an effect or at its owner's request.
    #[error("the actor was stopped")]
    Done,
    /// The actor failed, and its supervision strategy allows no further restart.
    #[error("the actor has failed: {0}")]
    Failed(String),
    /// Another incarnation, possibly in another process, has claimed the journal.
    #[error("another incarnation of the actor has claimed its journal")]
    Superseded,
}

impl<C> ActorRef<C> {
    pub(crate) fn new(mailbox: Arc<Mailbox<C>>) -> Self {
        Self { mailbox }
    }

    /// Returns the actor's persistence id.
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        self.mailbox.persistence_id()
    }

    /// Sends a command, waiting for mailbox capacity if necessary. Success means that the command was enqueued, not that it was
    /// handled.
    ///
    /// Akka: `tell`, `!`
    ///
    /// # Errors
    /// [`TellError::Stopped`] if the actor has stopped permanently. [`TellError::Full`] if the mailbox is full and the actor's
    /// kind is configured to [refuse](crate::kind::MailboxOverflow) commands instead of waiting.
    pub async fn tell(&self, command: C) -> Result<(), TellError<C>> {
        self.mailbox.push(command).await
    }

    /// Sends a command without waiting for mailbox capacity.
    ///
    /// # Errors
    /// [`TellError::Full`] if the mailbox is full, or [`TellError::Stopped`] if the actor has stopped permanently.
    pub fn try_tell(&self, command: C) -> Result<(), TellError<C>> {
        self.mailbox.try_push(command)
    }

    /// Sends a command that carries a [`ReplyTo`], and waits for the reply. The deadline includes any wait for mailbox capacity.
    ///
    /// Akka: `ask`, `?`
    ///
    /// # Errors
    /// See [`AskError`].
    ///
    /// # Panics
    /// If called outside a Tokio runtime with timers enabled. The command may already have been sent by then. Without such a
    /// runtime, create a reply channel with [`ReplyTo::new`] and use [`try_tell`](Self::try_tell).
    pub async fn ask<R>(&self, deadline: Duration, command: impl FnOnce(ReplyTo<R>) -> C) -> Result<R, AskError> {
        let (reply_to, reply) = ReplyTo::new();
        let deadline = deadline_in(deadline);
        // Boxed to keep this future small: the slow path is rare, and thousands of asks may be pending.
        let sent =
            self.try_tell(command(reply_to)).map_err(|refused| Box::pin(self.tell_until(deadline, refused.into_command())));
        if let Err(sending) = sent {
            sending.await?;
        }
        response_by(deadline, reply).await.ok_or(AskError::TimedOut)?.map_err(|_| AskError::NoAnswer)
    }

    async fn tell_until(&self, deadline: Instant, command: C) -> Result<(), AskError> {
        match timeout_at(deadline, self.tell(command)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(TellError::Full(_))) => Err(AskError::Full),
            Ok(Err(TellError::Stopped(_))) => Err(AskError::Stopped),
            Err(_) => Err(AskError::TimedOut),
        }
    }

    /// Asks the actor to stop after it has handled the commands already sent. Further commands are refused. The stop is
    /// permanent, even for an entity that a command would otherwise restart.
    ///
    /// Handlers that keep persisting delay the stop indefinitely unless they check
    /// [`Context::is_stopping`](crate::Context::is_stopping). If the actor has never claimed its journal and no command is
    /// waiting, it cancels a recovery whose claim and snapshot load take longer than 1 s.
    ///
    /// Akka: `PoisonPill`, `context.stop`
    pub fn stop(&self) {
        self.mailbox.request(Control::Stop);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.mailbox.is_stopping()
    }

    /// Waits until the actor has completed its first recovery, across any restarts that this takes.
    ///
    /// This does not start the actor: one that belongs to [`Entities`](crate::registry::Entities) recovers when it receives its
    /// first command. Senders need not call this, because commands are queued during recovery.
    ///
    /// # Errors
    /// The [`StopReason`], if the actor stopped permanently before it recovered.
    pub async fn recovered(&self) -> Result<(), StopReason> {
        self.mailbox.recovered().await
    }

    /// Waits until the actor has stopped permanently, and returns the reason.
    ///
    /// Akka: `watch`, `Terminated`
    pub async fn stopped(&self) -> StopReason {
        self.mailbox.stopped().await
    }
}

/// The sending half of a one-shot reply channel.
///
/// Akka: `ActorRef[Reply]` as `replyTo` in a command, `sender()`
#[derive(Debug)]
pub struct ReplyTo<R> {
    sender: oneshot::Sender<R>,
}

impl<R> ReplyTo<R> {
    /// Creates a reply channel, and returns its sender and receiver.
    #[must_use]
    pub fn new() -> (Self, oneshot::Receiver<R>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender }, receiver)
    }

    /// Sends the reply. It is discarded if the caller is no longer waiting.
    pub fn send(self, reply: R) {
        drop(self.sender.send(reply));
    }

    /// Returns `true` if the receiver was dropped, for example because the caller timed out.
    #[must_use]
    pub fn is_given_up(&self) -> bool {
        self.sender.is_closed()
    }
}
