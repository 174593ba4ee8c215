//! Adapter that runs Cairn's persistent actors as ractor actors. You can spawn, link, supervise and stop them like any other
//! ractor actor.
//!
//! A [`Persistent`] is one incarnation of a [`Behavior`], and its messages are the behavior's commands. `cairn-actor` handles
//! persistence and recovery. See `examples/ractor_account.rs` for a complete program.
//!
//! # Lifecycle
//!
//! - Recovery runs in `post_start`, after the actor is linked. A failed recovery is therefore supervised, and a failed spawn
//!   never claims the journal. ractor does not supervise `pre_start`, which fails only for an invalid persistence id.
//! - The supervisor receives `ActorStarted` when recovery completes, and not if recovery fails. The exception is an actor that
//!   finds its journal claimed by another incarnation: it starts, and then ends as `Superseded`.
//! - The behavior and its ractor actor end together. If the behavior fails, the actor fails, and its supervisor decides what
//!   happens next. If the behavior stops itself, the actor ends normally. A superseded actor also ends normally, with the reason
//!   `Superseded`.
//! - If the actor is killed, the behavior handles the commands already forwarded to it and stops, once the supervisor has dropped
//!   the actor's last state. Nothing waits for this, and the next incarnation fences it.
//! - Only `drain` persists every command that was sent, and only if no other incarnation claims the journal in the meantime. The
//!   stop reason does not show whether that happened. `stop`, `kill` and the supervisor's exit drop the commands in ractor's
//!   mailbox, which is where all commands wait during recovery. Wait for a reply to any command that must not be lost.
//! - The behavior's own supervision is disabled, so only your supervisor restarts it.
//!
//! # Restart only failed actors
//!
//! - Spawn the next incarnation on `ActorFailed`, and not on `ActorTerminated`.
//! - Use a clone of the same [`Setup`]. With a new `Setup`, a superseded actor would take the journal back from its current
//!   owner, and two processes could keep taking it from each other forever.
//! - After an outage, the new incarnation [pauses](Setup) before it recovers.
//! - ractor delivers `stop` only after recovery, and therefore after the claim. Use `kill` if the actor must not claim the
//!   journal.
//! - An actor that is stopped or drained still reports `ActorFailed` if its recovery or last write then fails. Keep track of the
//!   actors that you have stopped.
//! - Limit the number of restarts. An event that does not decode fails every recovery.

#![warn(missing_debug_implementations)]

use std::marker::PhantomData;

pub use cairn_actor::Setup;
use cairn_actor::{Behavior, StopReason, TellError};
use ractor::{Actor, ActorProcessingErr, ActorRef};

/// A ractor actor that runs a persistent [`Behavior`].
#[derive(derive_more::Debug)]
#[debug("Persistent {{ .. }}")]
pub struct Persistent<B>(PhantomData<fn() -> B>);

impl<B> Persistent<B> {
    /// Creates the handler to pass to ractor's `spawn`.
    #[must_use]
    pub fn new() -> Self {
        Self(PhantomData)
    }
}

impl<B> Default for Persistent<B> {
    fn default() -> Self {
        Self::new()
    }
}

/// The ractor state of a persistent actor.
#[derive(derive_more::Debug)]
#[debug("Running {{ setup: {setup:?}, .. }}")]
pub struct Running<B: Behavior> {
    setup: Setup<B>,
    /// Set in `post_start`.
    actor: Option<cairn_actor::ActorRef<B::Command>>,
}

impl<B: Behavior> Running<B> {
    fn actor(&self) -> &cairn_actor::ActorRef<B::Command> {
        self.actor.as_ref().expect("ractor calls `post_start` before `handle` and `post_stop`")
    }
}

impl<B: Behavior> Drop for Running<B> {
    /// `post_stop` does not run if the actor is killed or panics.
    fn drop(&mut self) {
        if let Some(actor) = &self.actor {
            actor.stop();
        }
    }
}

impl<B: Behavior> Actor for Persistent<B>
where
    B::Command: ractor::Message,
{
    type Msg = B::Command;
    type State = Running<B>;
    type Arguments = Setup<B>;

    async fn pre_start(&self, _: ActorRef<B::Command>, setup: Setup<B>) -> Result<Running<B>, ActorProcessingErr> {
        setup.persistence_id()?;
        Ok(Running { setup, actor: None })
    }

    /// Runs recovery. Commands wait in ractor's mailbox in the meantime.
    async fn post_start(&self, myself: ActorRef<B::Command>, running: &mut Running<B>) -> Result<(), ActorProcessingErr> {
        let watched = running.actor.insert(running.setup.start()?).clone();
        watched.recovered().await.or_else(failure)?;
        tokio::spawn(async move {
            match watched.stopped().await {
                StopReason::Done => myself.stop(None),
                reason => myself.stop(Some(format!("{reason:?}"))),
            }
        });
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<B::Command>,
        command: B::Command,
        running: &mut Running<B>,
    ) -> Result<(), ActorProcessingErr> {
        match running.actor().tell(command).await {
            Ok(()) => {}
            // Dropping the command drops its `ReplyTo`, which notifies the caller.
            Err(TellError::Full(_)) => {
                tracing::warn!(persistence_id = ?running.actor().persistence_id(), "dropped a command: the mailbox is full")
            }
            // The task spawned in `post_start` stops the actor with the reason.
            Err(TellError::Stopped(_)) => {}
        }
        Ok(())
    }

    /// Lets the behavior handle its queued commands, then waits for it to stop.
    async fn post_stop(&self, _: ActorRef<B::Command>, running: &mut Running<B>) -> Result<(), ActorProcessingErr> {
        running.actor().stop();
        failure(running.actor().stopped().await)
    }
}

/// Converts a stop reason to an error if the supervisor should see it as a failure.
fn failure(reason: StopReason) -> Result<(), ActorProcessingErr> {
    match reason {
        StopReason::Done | StopReason::Superseded => Ok(()),
        StopReason::Failed(reason) => Err(format!("the behavior failed: {reason}").into()),
    }
}
