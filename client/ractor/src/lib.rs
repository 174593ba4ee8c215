//! Persistent actors of Cairn as actors of ractor: they are spawned, linked, supervised and stopped like any other.
//!
//! [`Persistent`] stands for one incarnation of a [`Behavior`]; its messages are the behaviour's commands. How they are persisted and
//! recovered is `cairn-actor`'s. `examples/ractor_account.rs` is a whole program.
//!
//! Invariants
//! - It recovers in `post_start`, when it is linked: a recovery that fails is supervised, and a spawn that fails has claimed no journal.
//!   What fails in `pre_start` ractor does not supervise, and only a name that is none does. Its supervisor hears `ActorStarted` when the recovery
//!   is over, and never of one that has failed, but for one that finds the journal taken: that is started, and ends as `Superseded`.
//! - Both end together. A behaviour that fails ends its ractor actor as a failure, so that its supervisor decides what comes next; one
//!   that is done ends it normally, and so does one whose journal another incarnation has taken, with the reason `Superseded`. One whose
//!   actor is killed handles what it was handed and stops, once the supervisor has dropped ractor's last state of it. Nobody waits for that,
//!   and the next incarnation cuts it off.
//! - Only `drain` persists all that was sent, and only if the journal is not taken meanwhile, which its reason does not tell. `stop`, `kill`
//!   and the end of the supervisor drop what waits in ractor's mailbox, as all does during a recovery. What must not be lost is asked.
//! - Nothing is restarted twice: the behaviour's own supervision is off.
//!
//! # Restart who failed, and nobody else
//!
//! A supervisor spawns the next incarnation where it hears of `ActorFailed`, with a clone of the same [`Setup`], and not where it hears of
//! `ActorTerminated`. With a new setup who was superseded would take the journal back from who has it now, and two processes would do so in
//! turn for ever. Behind an outage it [pauses](Setup) before it recovers. ractor tells of a `stop` only after the recovery, and so after its claim: `kill`
//! one that is not to take the journal any more. One that is stopped or drained, and whose recovery or last write then fails, is told as
//! `ActorFailed` too: remember whom you have stopped. Count the failures, and give up at last: an event that does not decode fails every recovery.

#![warn(missing_debug_implementations)]

use std::marker::PhantomData;

pub use cairn_actor::Setup;
use cairn_actor::{Behavior, StopReason, TellError};
use ractor::{Actor, ActorProcessingErr, ActorRef};

/// A persistent actor as one of ractor's.
#[derive(derive_more::Debug)]
#[debug("Persistent {{ .. }}")]
pub struct Persistent<B>(PhantomData<fn() -> B>);

impl<B> Persistent<B> {
    /// What ractor calls the handler.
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

/// What ractor keeps of a persistent actor.
#[derive(derive_more::Debug)]
#[debug("Running {{ setup: {setup:?}, .. }}")]
pub struct Running<B: Behavior> {
    setup: Setup<B>,
    /// From `post_start` on.
    actor: Option<cairn_actor::ActorRef<B::Command>>,
}

impl<B: Behavior> Running<B> {
    fn actor(&self) -> &cairn_actor::ActorRef<B::Command> {
        self.actor.as_ref().expect("ractor handles and stops nothing before `post_start`")
    }
}

impl<B: Behavior> Drop for Running<B> {
    /// An actor that is killed, or has panicked, comes to no `post_stop`.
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

    /// Recovers. What is sent meanwhile waits in ractor's mailbox.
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
            // Whoever asked is told so, as the command is dropped.
            Err(TellError::Full(_)) => {
                tracing::warn!(persistence_id = ?running.actor().persistence_id(), "no room for a command")
            }
            // The actor is being stopped, with the reason.
            Err(TellError::Stopped(_)) => {}
        }
        Ok(())
    }

    /// The behaviour handles what it was handed, then it stops too.
    async fn post_stop(&self, _: ActorRef<B::Command>, running: &mut Running<B>) -> Result<(), ActorProcessingErr> {
        running.actor().stop();
        failure(running.actor().stopped().await)
    }
}

/// What a supervisor is to hear as a failure.
fn failure(reason: StopReason) -> Result<(), ActorProcessingErr> {
    match reason {
        StopReason::Done | StopReason::Superseded => Ok(()),
        StopReason::Failed(reason) => Err(format!("the behaviour has failed: {reason}").into()),
    }
}
