//! Persistent actors of Cairn as actors of kameo: they are spawned, linked, supervised and stopped like any other.
//!
//! [`Persistent`] stands for one incarnation of a [`Behavior`]. What it is sent it hands to the behaviour in order; how that is
//! persisted and recovered is `cairn-actor`'s. `examples/kameo_account.rs` is a whole program.
//!
//! Invariants
//! - Both end together. A behaviour that fails ends its kameo actor as a panic does, so that kameo's supervision decides what comes next;
//!   one that is done, or whose journal another incarnation has taken, ends it normally, whatever it is told after that. What a stopping
//!   actor was sent is persisted before `wait_for_shutdown_result` returns, unless its journal is taken meanwhile; `wait_for_shutdown` returns earlier, when the mailbox is closed.
//!   kameo gives a reference the result of the first incarnation alone: of one that may have been restarted, [`Ask`] before the stop.
//! - An actor that is stopped, also by a supervisor that starts it again, by the death of one that it is linked to or by a panic, lets its
//!   behaviour end first: the next incarnation would take the journal from it, and what it was still to persist would be lost. One that is
//!   killed has no time for that; if it has not had its journal yet, it drops what it was handed and gives up a claim that takes more than a second.
//! - A behaviour that fails, in its recovery too, drops the commands that it was handed and has not handled, and whoever asked is told so: they
//!   have left kameo's mailbox, which outlives a restart. Some that waited there just then may be dropped too. What must not be lost is
//!   sent as an [`Ask`]: the answer to a [`Tell`] only says that
//!   it was handed on. They are handed on during a recovery too: a stop that stayed behind them would end the next incarnation.
//! - Nothing is restarted twice: the behaviour's own supervision is off.
//!
//! # Supervise with `RestartPolicy::Transient`
//!
//! It restarts who failed, and leaves who is done. kameo's default, `Permanent`, restarts both: also one that has lost its journal to
//! another incarnation, and only finds that out again each time.
//!
//! Actors that may be done belong under `OneForOne`: a supervisor of kameo that starts several anew together waits for ever for one that has ended before.
//! Whom its supervisor stops, also as that ends itself, ends with the reason `SupervisorRestart`.

#![warn(missing_debug_implementations)]

use std::ops::ControlFlow;

pub use cairn_actor::Setup;
use cairn_actor::{ActorRef, AskError, Behavior, ReplyTo, StopReason, TellError};
use kameo::Actor;
use kameo::actor::{ActorId, WeakActorRef};
use kameo::error::{ActorStopReason, PanicError};
use kameo::mailbox::{MailboxReceiver, Signal};
use kameo::message::{BoxMessage, Context, Message};
use kameo::reply::{BoxReplySender, DelegatedReply, Reply, ReplyError};

/// A persistent actor as one of kameo's.
///
/// It takes [`Tell`] and [`Ask`]. It is started at once and recovers meanwhile; what it is sent waits.
#[derive(derive_more::Debug)]
#[debug("Persistent {{ actor: {actor:?}, .. }}")]
pub struct Persistent<B: Behavior> {
    actor: ActorRef<B::Command>,
    /// Whether kameo hands on what it was sent: until it has started, kameo keeps that back.
    has_started: bool,
    /// What may end it, while kameo hands on first what it has kept back; or what does, for `on_panic` to say so.
    held: Option<Signal<Self>>,
}

/// A command, handed to the behaviour.
#[derive(Debug)]
pub struct Tell<C>(pub C);

/// A question: a command that carries where to answer. Others are served while the behaviour looks for the answer.
#[derive(derive_more::Debug)]
#[debug("Ask {{ .. }}")]
pub struct Ask<C, R> {
    command: Box<dyn FnOnce(ReplyTo<R>) -> C + Send>,
}

impl<C, R> Ask<C, R> {
    /// A question, from how its command is made.
    pub fn new(command: impl FnOnce(ReplyTo<R>) -> C + Send + 'static) -> Self {
        Self { command: Box::new(command) }
    }
}

/// Why a persistent actor does not start, or take a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PersistentError {
    /// It has no lawful persistence id.
    NotStarted(String),
    /// The behaviour's mailbox has no room, and its kind refuses then. Whoever tells, and does not ask, hears nothing of it.
    Full,
    /// The behaviour has ended.
    Ended(StopReason),
}

impl<B: Behavior> Actor for Persistent<B> {
    type Args = Setup<B>;
    type Error = PersistentError;

    async fn on_start(setup: Setup<B>, _: kameo::actor::ActorRef<Self>) -> Result<Self, PersistentError> {
        let actor = setup.start().map_err(|error| PersistentError::NotStarted(error.to_string()))?;
        Ok(Self { actor, has_started: false, held: None })
    }

    /// A message, or that the behaviour has ended. Not told by a message: nothing that outlives a restart by a supervisor could send one,
    /// as the next incarnation is known by another reference.
    ///
    /// The behaviour ends before kameo hears that the actor is to stop, and not only in `on_stop`: that is called when the supervisor has
    /// been told, and may have started the next incarnation.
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
                    // Who was superseded and started again would take the journal back from who has it now.
                    StopReason::Done | StopReason::Superseded => Ok(None),
                    // To kameo an error here is a panic.
                    StopReason::Failed(_) => Err(PersistentError::Ended(reason)),
                },
            };
            match &signal {
                // It was told so already.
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
            // kameo would call that end a normal one. With `Transient` it drops what waits in the mailbox then, and does not start again who finds
            // the signal that was meant for the incarnation before. Only an error leads to where another reason can be given.
            Some(Signal::SupervisorRestart) => {
                self.held = signal;
                return Err(PersistentError::Ended(self.end().await));
            }
            Some(Signal::Stop) | None => drop(self.end().await),
            Some(_) => {}
        }
        Ok(signal)
    }

    /// That a command was not taken is an error, which to kameo is a panic where nobody asked. It need not be a failure: of a full
    /// mailbox the actor recovers, and a behaviour that is done or superseded ends normally.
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
                tracing::warn!(persistence_id = ?self.actor.persistence_id(), "no room for a command");
                Ok(())
            }
            Some(PersistentError::Ended(StopReason::Done | StopReason::Superseded)) => {
                *stop = true;
                Ok(())
            }
            _ => Err(error),
        }
    }

    /// A question that panics while its command is made, say. Who was to stop is not started again: its mailbox would stay closed.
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

    /// Who was linked to one that failed ends too, as kameo has it by default.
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
            // With kameo's feature `remote` there is one more.
            #[allow(unreachable_patterns, reason = "without that feature there is none")]
            gone => gone,
        };
        self.end().await;
        Ok(ControlFlow::Break(ending))
    }

    /// Also for who was killed. A stop is not called normal where the behaviour failed over what it was sent before.
    async fn on_stop(&mut self, _: WeakActorRef<Self>, known: ActorStopReason) -> Result<(), PersistentError> {
        if matches!(known, ActorStopReason::Killed) {
            self.actor.abandon();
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
    /// The behaviour handles what it was sent before, then it stops too.
    async fn end(&mut self) -> StopReason {
        self.actor.stop();
        self.actor.stopped().await
    }
}

impl<B: Behavior> Drop for Persistent<B> {
    /// An actor whose task is aborted comes to no `on_stop`.
    fn drop(&mut self) {
        self.actor.abandon();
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
