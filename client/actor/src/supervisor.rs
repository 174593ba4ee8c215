//! Runs the incarnations of an actor, one after the other, and decides after each what comes next.
//!
//! Invariants
//! - One incarnation at a time: the next one starts when the last one is gone.
//! - What waits in the mailbox outlives an incarnation. A command during which it failed is gone: whoever asked is told so.
//! - An actor that was superseded does not take the journal back by itself; nor does one that failed before it could be told so.
//! - However an incarnation ends, a stop that its owner asked for is not forgotten.
//! - An entity whose messages wait for confirmation is never left at rest by failures, unless it is never to be restarted: nobody else would wake it to send them.
//! - No outage of the store ends an actor that nobody could start again, unless it is never to be restarted.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::actor_ref::StopReason;
use crate::behavior::Behavior;
use crate::cell::{Cell, Ending};
use crate::kind::ActorKind;
use crate::mailbox::{Mailbox, Starter};
use crate::recovery::Recovery;
use crate::restart_policy::{Failure, Restarts, back_off};
use crate::system::ActorSystem;

/// Runs actors of one kind.
pub(crate) struct Supervisor<B: Behavior> {
    system: ActorSystem,
    kind: ActorKind<B>,
}

impl<B: Behavior> Clone for Supervisor<B> {
    fn clone(&self) -> Self {
        Self { system: self.system.clone(), kind: self.kind.clone() }
    }
}

/// When an actor begins to recover.
pub(crate) enum Start {
    AtOnce,
    /// As soon as the pause is over that an earlier incarnation has left, under another framework's supervisor.
    After(Pause),
    /// When its owner says so.
    Waiting(oneshot::Receiver<Recovery>),
}

/// Keeps incarnations apart that do not reach the store or do not recover, where no back-off of ours does: each may fail at once. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Pause {
    until: Arc<Mutex<Option<Instant>>>,
}

impl Pause {
    /// kameo gives an actor up for good after five restarts, unless more than five seconds lie between two of them.
    const OF_AN_OUTAGE: Duration = Duration::from_secs(6);
    /// Each try is a claim, which a quorum syncs. Short: kameo is to give such an actor up.
    const OF_A_FAILED_RECOVERY: Duration = Duration::from_millis(500);

    /// Begins, if an incarnation that began at this moment has ended so that the next one has to wait.
    fn begin_behind(&self, ending: &Ending, began: Instant, has_recovered: bool) {
        let until = match ending {
            Ending::Failed(Failure { is_outage: true, .. }) => began + Self::OF_AN_OUTAGE,
            Ending::Failed(_) if !has_recovered => Instant::now() + Self::OF_A_FAILED_RECOVERY,
            _ => return,
        };
        *self.until.lock().unwrap_or_else(PoisonError::into_inner) = Some(until);
    }

    /// Waits for what is left of it. An error is why the incarnation ends instead of recovering: its claim might take the journal from whoever
    /// has followed.
    async fn wait<C>(&self, mailbox: &Mailbox<C>) -> Result<(), StopReason> {
        let until = *self.until.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(left) = until.and_then(|until| until.checked_duration_since(Instant::now())) else { return Ok(()) };
        if !back_off(left, mailbox).await {
            return Err(StopReason::Done);
        }
        if mailbox.is_replaced() { Err(StopReason::Superseded) } else { Ok(()) }
    }
}

/// What comes after an incarnation.
enum Next {
    Again,
    /// It was given up, and a command has come before it could rest: that one starts it with a new count.
    Anew,
    Over,
}

/// The mailbox of the task of an actor or a view. One that is dropped with its runtime would leave it open, and whoever asks or stops it waiting for ever.
pub(crate) struct Unfinished<C> {
    mailbox: Arc<Mailbox<C>>,
    is_over: bool,
}

impl<C> Unfinished<C> {
    pub(crate) fn of(mailbox: Arc<Mailbox<C>>) -> Self {
        Self { mailbox, is_over: false }
    }
}

impl<C> Drop for Unfinished<C> {
    fn drop(&mut self) {
        if !self.is_over && self.mailbox.stop_reason().is_none() {
            let reason =
                if std::thread::panicking() { "its task has panicked" } else { "the runtime of its actor system has ended" };
            self.mailbox.stop(StopReason::Failed(reason.to_owned()));
        }
    }
}

impl<B: Behavior> Starter<B::Command> for Supervisor<B> {
    fn start_rested(&self, mailbox: Arc<Mailbox<B::Command>>) {
        self.clone().start(mailbox, Start::AtOnce);
    }
}

impl<B: Behavior> Supervisor<B> {
    pub(crate) fn new(system: ActorSystem, kind: ActorKind<B>) -> Self {
        Self { system, kind }
    }

    pub(crate) fn kind(&self) -> &ActorKind<B> {
        &self.kind
    }

    /// Starts the task of an actor.
    pub(crate) fn start(self, mailbox: Arc<Mailbox<B::Command>>, start: Start) {
        let system = self.system.clone();
        system.run(self.run(Unfinished::of(mailbox), start));
    }

    async fn run(self, mut task: Unfinished<B::Command>, start: Start) {
        let mailbox = &task.mailbox;
        let mut paced = None;
        let mut recovery = match start {
            Start::AtOnce => self.kind.shared().recovery,
            Start::After(pause) => {
                if let Err(reason) = Box::pin(pause.wait(mailbox)).await {
                    return mailbox.stop(reason);
                }
                paced = Some(Box::new((pause, Instant::now())));
                self.kind.shared().recovery
            }
            Start::Waiting(started) => {
                let started = tokio::select! {
                    biased;
                    started = started => started.ok(),
                    () = poll_fn(|cx| mailbox.poll_stop(cx)) => None,
                };
                let Some(recovery) = started else { return mailbox.stop(StopReason::Done) };
                recovery
            }
        };
        let (mut restarts, mut was_done_at_once) = (Restarts::default(), false);
        loop {
            let (mut recovered, began_stopping) = (None, mailbox.is_stopping());
            let incarnation = self.incarnation(mailbox, recovery, &mut recovered);
            let ending = AssertUnwindSafe(incarnation).catch_unwind().await;
            let ending = ending.unwrap_or_else(|panic| Ending::Failed(Failure::of_panic(panic.as_ref())));
            if let Some((pause, began)) = paced.as_deref() {
                pause.begin_behind(&ending, *began, recovered.is_some());
            }
            if recovered.is_some() {
                // The owner's bounds would leave out what was persisted since.
                recovery = self.kind.shared().recovery;
            }
            restarts.forget_if_stable(&self.kind.shared().supervision, recovered, began_stopping);
            let is_done_at_once = matches!(ending, Ending::DoneAtOnce);
            if std::mem::replace(&mut was_done_at_once, is_done_at_once) && is_done_at_once {
                // What waits would start it for ever, each time with a claim.
                tracing::debug!(persistence_id = ?mailbox.persistence_id(), "commands are dropped: the actor stops before them");
                mailbox.clear();
            }
            match self.next(mailbox, ending, &mut restarts).await {
                Next::Again => {}
                Next::Anew => restarts = Restarts::default(),
                Next::Over => break,
            }
        }
        task.is_over = true;
    }

    /// Tells also when it had recovered.
    async fn incarnation(
        &self,
        mailbox: &Arc<Mailbox<B::Command>>,
        recovery: Recovery,
        recovered: &mut Option<Instant>,
    ) -> Ending {
        match Box::pin(Cell::start(&self.system, &self.kind, mailbox, recovery)).await {
            Ok(cell) => {
                *recovered = Some(Instant::now());
                mailbox.set_recovered();
                cell.run().await
            }
            Err(ending) => ending,
        }
    }

    async fn next(&self, mailbox: &Mailbox<B::Command>, ending: Ending, restarts: &mut Restarts) -> Next {
        match ending {
            Ending::Rests if mailbox.can_rest() => rest(mailbox),
            Ending::Done | Ending::DoneAtOnce if mailbox.can_rest() => {
                mailbox.end_run();
                rest(mailbox)
            }
            Ending::Rests | Ending::Done | Ending::DoneAtOnce | Ending::Stopped => {
                mailbox.stop(StopReason::Done);
                Next::Over
            }
            Ending::Superseded => {
                // Whoever has the journal sends the messages, once it has recovered. If it ends before that, they wait for whoever is asked
                // for something next: taking the journal back from one that lives would cost more than that.
                mailbox.set_owes(false);
                self.give_up(mailbox, StopReason::Superseded)
            }
            Ending::Failed(failure) => {
                let restart = restarts.wait("an actor", &self.kind.shared().supervision, &failure, mailbox, self.system.random());
                // In a box: an actor that runs keeps no room for it.
                if Box::pin(restart).await { Next::Again } else { self.give_up(mailbox, StopReason::Failed(failure.reason)) }
            }
        }
    }

    /// Drops what waits: whoever asked is told.
    fn give_up(&self, mailbox: &Mailbox<B::Command>, reason: StopReason) -> Next {
        tracing::warn!(persistence_id = ?mailbox.persistence_id(), ?reason, "an actor is given up");
        if !mailbox.can_rest() {
            mailbox.stop(reason);
            return Next::Over;
        }
        mailbox.end_run();
        mailbox.clear();
        if mailbox.rest(reason) { Next::Over } else { Next::Anew }
    }
}

/// Lets the actor rest, or stop if it was asked to, unless commands have come.
fn rest<C>(mailbox: &Mailbox<C>) -> Next {
    if mailbox.rest(StopReason::Done) { Next::Over } else { Next::Again }
}
