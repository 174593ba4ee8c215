//! Adapter that runs Cairn's persistent actors as kameo actors. You can spawn, link, supervise and stop them like any other kameo
//! actor.
//!
//! A [`Persistent`] is one incarnation of a [`Behavior`]. It forwards messages to the behavior in order, and `cairn-actor`
//! handles persistence and recovery. See `examples/kameo_account.rs` for a complete program.
//!
//! # Lifecycle
//!
//! - The behavior and its kameo actor end together. If the behavior fails, the kameo actor ends as if it had panicked, and
//!   kameo's supervision decides what happens next. If the behavior stops itself or is superseded by another incarnation, the
//!   actor ends normally, regardless of any later messages.
//! - Commands sent before a stop are persisted before `wait_for_shutdown_result` returns, unless another incarnation claims the
//!   journal in the meantime. `wait_for_shutdown` returns earlier, when the mailbox closes. A kameo reference reports only the
//!   result of the first incarnation, so if the actor may have been restarted, send an [`Ask`] before stopping it.
//! - A stopping actor waits for its behavior to finish. This includes stops caused by a supervisor restart, the death of a linked
//!   actor, or a panic. Otherwise the next incarnation would claim the journal, and pending writes would be lost.
//! - A killed actor cannot wait. If it has not claimed its journal yet, it drops the forwarded commands, and cancels a claim that
//!   takes more than 1 s.
//! - If the behavior fails, including during recovery, it drops the commands that were forwarded but not yet handled, and their
//!   callers get an error. These commands have already left kameo's mailbox, which survives a restart. Some commands that are in
//!   kameo's mailbox at that moment may be dropped too. Use an [`Ask`] for commands that must not be lost: the reply to a
//!   [`Tell`] only means that the command was forwarded.
//! - Commands are also forwarded during recovery. Otherwise a stop that is queued behind them would end the next incarnation.
//! - The behavior's own supervision is disabled, so only kameo restarts it.
//!
//! # Supervise with `RestartPolicy::Transient`
//!
//! `Transient` restarts an actor that failed, but not one that ended normally. kameo's default, `Permanent`, restarts both. It
//! would keep restarting a superseded actor, which only finds that it is still superseded.
//!
//! Use `OneForOne` for actors that may end normally. A kameo supervisor that restarts several children together waits forever for
//! a child that has already ended. An actor that is stopped by its supervisor ends with the reason `SupervisorRestart`, even if
//! the supervisor itself is shutting down.

#![warn(missing_debug_implementations)]

use std::ops::ControlFlow;

pub use cairn_actor::Setup;
use cairn_actor::internals::abandon;
use cairn_actor::{ActorRef, AskError, Behavior, ReplyTo, StopReason, TellError};
use kameo::Actor;
use kameo::actor::{ActorId, WeakActorRef};
use kameo::error::{ActorStopReason, PanicError};
use kameo::mailbox::{MailboxReceiver, Signal};
use kameo::message::{BoxMessage, Context, Message};
use kameo::reply::{BoxReplySender, DelegatedReply, Reply, ReplyError};

/// A kameo actor that runs a persistent [`Behavior`].
///
/// It accepts [`Tell`] and [`Ask`] messages. It starts immediately and recovers in the background. Commands wait until recovery
/// completes.
#[derive(derive_more::Debug)]
#[debug("Persistent {{ actor: {actor:?}, .. }}")]
pub struct Persistent<B: Behavior> {
    actor: ActorRef<B::Command>,
    /// Whether kameo is delivering messages. kameo buffers them until startup has finished.
    has_started: bool,
    /// A signal that may end the actor. It is held while kameo delivers its buffered messages, or so that `on_panic` can report
    /// it as the stop reason.
    held: Option<Signal<Self>>,
}

/// A message that forwards a command to the behavior.
#[derive(Debug)]
pub struct Tell<C>(pub C);

/// A message that forwards a command and returns the behavior's reply. Other messages are processed while the reply is pending.
#[derive(derive_more::Debug)]
#[debug("Ask {{ .. }}")]
pub struct Ask<C, R> {
    command: Box<dyn FnOnce(ReplyTo<R>) -> C + Send>,
}

impl<C, R> Ask<C, R> {
    /// Creates a request from a function that builds the command around a [`ReplyTo`].
    pub fn new(command: impl FnOnce(ReplyTo<R>) -> C + Send + 'static) -> Self {
        Self { command: Box::new(command) }
    }
}

/// Why a persistent actor failed to start or did not accept a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PersistentError {
    /// The persistence id is invalid.
    NotStarted(String),
    /// The behavior's mailbox is full, and its kind is configured to refuse commands. A sender that uses kameo's `tell` instead
    /// of `ask` does not see this error.
    Full,
    /// The behavior has ended.
    Ended(StopReason),
}

impl<B: Behavior> Actor for Persistent<B> {
    type Args = Setup<B>;
    type Error = PersistentError;

    async fn on_start(setup: Setup<B>, _: kameo::actor::ActorRef<Self>) -> Result<Self, PersistentError> {
        let actor = setup.start().map_err(|error| PersistentError::NotStarted(error.to_string()))?;
        Ok(Self { actor, has_started: false, held: None })
    }

    /// Waits for the next signal, or for the behavior to end. The end cannot be reported with a message, because each incarnation
    /// has a different reference, so no sender would survive a supervisor restart.
    ///
    /// The behavior is stopped here, before kameo sees the stop signal. `on_stop` would be too late: by then the supervisor has
    /// been notified and may have started the next incarnation.
    async fn next(
        &mut self,
        _: WeakActorRef<Self>,
        mailbox: &mut MailboxReceiver<Self>,
    ) -> Result<Option<Signal<Self>>, PersistentError> {
        let mut signal = self.held.take();
        while signal.is_none() {
            signal = tokio::select! {
                biased;
                signal = mailbox.recv() => signal,
                reason = self.actor.stopped() => return match reason {
                    // Do not restart a superseded actor: it would take the journal back from the current owner.
                    StopReason::Done | StopReason::Superseded => Ok(None),
                    // kameo treats an error here as a panic.
                    StopReason::Failed(_) => Err(PersistentError::Ended(reason)),
                },
            };
            match &signal {
                // kameo has already received this signal.
                Some(Signal::StartupFinished) if self.has_started => signal = None,
                Some(Signal::StartupFinished) => self.has_started = true,
                Some(Signal::Stop | Signal::SupervisorRestart | Signal::LinkDied { .. }) if !self.has_started => {
                    self.has_started = true;
                    self.held = signal;
                    return Ok(Some(Signal::StartupFinished));
                }
                Some(_) => {}
                None => break,
            }
        }
        match signal {
            // kameo would report this as a normal stop. With `Transient`, it would then drop the mailbox, and would not restart
            // an incarnation that receives a signal meant for its predecessor. Returning an error is the only way to reach
            // `on_panic`, which can set a different reason.
            Some(Signal::SupervisorRestart) => {
                self.held = signal;
                return Err(PersistentError::Ended(self.end().await));
            }
            Some(Signal::Stop) | None => drop(self.end().await),
            Some(_) => {}
        }
        Ok(signal)
    }

    /// kameo treats a handler error as a panic if the message was sent with `tell`. A refused command is not always a failure: a
    /// full mailbox is temporary, and a behavior that has finished or was superseded ends normally.
    async fn on_message(
        &mut self,
        message: BoxMessage<Self>,
        myself: kameo::actor::ActorRef<Self>,
        reply: Option<BoxReplySender>,
        stop: &mut bool,
    ) -> Result<(), Box<dyn ReplyError>> {
        let Err(error) = message.handle_dyn(self, myself, reply, stop).await else { return Ok(()) };
        match error.downcast_ref() {
            Some(PersistentError::Full) => {
                tracing::warn!(persistence_id = ?self.actor.persistence_id(), "dropped a command: the mailbox is full");
                Ok(())
            }
            Some(PersistentError::Ended(StopReason::Done | StopReason::Superseded)) => {
                *stop = true;
                Ok(())
            }
            _ => Err(error),
        }
    }

    /// Called, for example, if building an [`Ask`] command panics. An actor that was asked to stop is not restarted, because its
    /// mailbox would stay closed.
    async fn on_panic(
        &mut self,
        _: WeakActorRef<Self>,
        error: PanicError,
    ) -> Result<ControlFlow<ActorStopReason>, PersistentError> {
        self.end().await;
        Ok(ControlFlow::Break(match self.held {
            Some(Signal::Stop) => ActorStopReason::Normal,
            Some(Signal::SupervisorRestart) => ActorStopReason::SupervisorRestart,
            _ => ActorStopReason::Panicked(error),
        }))
    }

    /// Stops when a linked actor fails, as kameo does by default.
    async fn on_link_died(
        &mut self,
        _: WeakActorRef<Self>,
        id: ActorId,
        reason: ActorStopReason,
    ) -> Result<ControlFlow<ActorStopReason>, PersistentError> {
        use ActorStopReason::{Killed, LinkDied, Normal, Panicked, SupervisorRestart};
        let ending = match reason {
            Normal | SupervisorRestart => return Ok(ControlFlow::Continue(())),
            Killed | Panicked(_) | LinkDied { .. } => LinkDied { id, reason: Box::new(reason) },
            // kameo's `remote` feature adds another variant.
            #[allow(unreachable_patterns, reason = "reachable only with kameo's remote feature")]
            gone => gone,
        };
        self.end().await;
        Ok(ControlFlow::Break(ending))
    }

    /// Also runs for a killed actor. Turns a normal stop into an error if the behavior failed on a command sent before the stop.
    async fn on_stop(&mut self, _: WeakActorRef<Self>, known: ActorStopReason) -> Result<(), PersistentError> {
        if matches!(known, ActorStopReason::Killed) {
            abandon(&self.actor);
        }
        match self.end().await {
            failed @ StopReason::Failed(_) if matches!(known, ActorStopReason::Normal | ActorStopReason::SupervisorRestart) => {
                Err(PersistentError::Ended(failed))
            }
            _ => Ok(()),
        }
    }
}

impl<B: Behavior> Persistent<B> {
    /// Lets the behavior handle its queued commands, then waits for it to stop.
    async fn end(&mut self) -> StopReason {
        self.actor.stop();
        self.actor.stopped().await
    }
}

impl<B: Behavior> Drop for Persistent<B> {
    /// `on_stop` does not run if the actor's task is aborted.
    fn drop(&mut self) {
        abandon(&self.actor);
    }
}

impl<B: Behavior> Message<Tell<B::Command>> for Persistent<B> {
    type Reply = Result<(), PersistentError>;

    async fn handle(&mut self, Tell(command): Tell<B::Command>, _: &mut Context<Self, Self::Reply>) -> Self::Reply {
        match self.actor.tell(command).await {
            Ok(()) => Ok(()),
            Err(TellError::Full(_)) => Err(PersistentError::Full),
            Err(TellError::Stopped(_)) => Err(PersistentError::Ended(self.actor.stopped().await)),
        }
    }
}

impl<B, R> Message<Ask<B::Command, R>> for Persistent<B>
where
    B: Behavior,
    R: Reply<Value = R>,
{
    type Reply = DelegatedReply<Result<R, AskError>>;

    async fn handle(&mut self, ask: Ask<B::Command, R>, context: &mut Context<Self, Self::Reply>) -> Self::Reply {
        let (reply_to, answer) = ReplyTo::new();
        let sent = self.actor.tell((ask.command)(reply_to)).await;
        context.spawn(async move {
            match sent {
                Ok(()) => answer.await.map_err(|_| AskError::NoAnswer),
                Err(TellError::Full(_)) => Err(AskError::Full),
                Err(TellError::Stopped(_)) => Err(AskError::Stopped),
            }
        })
    }
}
