//! Supervisor: runs an actor's incarnations in sequence, and decides after each whether to restart, passivate or stop.
//!
//! Invariants
//! - One incarnation runs at a time.
//! - Queued commands outlive an incarnation. The command that it failed on is lost, and its ask fails.
//! - A superseded actor does not claim the journal back on its own, even if it failed before it learned that it was superseded.
//! - A stop request is honored however the incarnation ends.
//! - Failures never leave an entity with unconfirmed messages passivated, unless restarts are disabled, because nothing would
//!   wake it to send them.
//! - A store outage never stops an actor that nothing could start again, unless restarts are disabled.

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
use crate::restart_policy::{Failure, Restarts, wait_for_restart};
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

/// When an actor starts to recover.
pub(crate) enum Start {
    Immediately,
    /// After the pause left by an earlier incarnation, under an external supervisor.
    After(Pause),
    /// When the owner starts it manually.
    Waiting(oneshot::Receiver<Recovery>),
}

/// A delay between incarnations under an external supervisor, where our backoff does not apply and each may fail immediately.
/// Shared by clones.
#[derive(Clone, Default)]
pub(crate) struct Pause {
    until: Arc<Mutex<Option<Instant>>>,
}

impl Pause {
    /// kameo stops an actor permanently after five restarts, unless two of them are more than 5 s apart.
    const AFTER_OUTAGE: Duration = Duration::from_secs(6);
    /// Each attempt is a claim, which costs an fsync on a quorum. Kept short so that kameo still reaches its restart limit.
    const AFTER_FAILED_RECOVERY: Duration = Duration::from_millis(500);

    /// Starts a pause if the incarnation that started at `began` ended in a way that requires one.
    fn start_after(&self, ending: &Ending, began: Instant, has_recovered: bool) {
        let until = match ending {
            Ending::Failed(Failure { is_outage: true, .. }) => began + Self::AFTER_OUTAGE,
            Ending::Failed(_) if !has_recovered => Instant::now() + Self::AFTER_FAILED_RECOVERY,
            _ => return,
        };
        *self.until.lock().unwrap_or_else(PoisonError::into_inner) = Some(until);
    }

    /// Waits for the rest of the pause. Returns an error if the incarnation should end instead of recovering, because its claim
    /// could fence a successor.
    async fn wait<C>(&self, mailbox: &Mailbox<C>) -> Result<(), StopReason> {
        let until = *self.until.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(left) = until.and_then(|until| until.checked_duration_since(Instant::now())) else { return Ok(()) };
        if !wait_for_restart(left, mailbox).await {
            return Err(StopReason::Done);
        }
        if mailbox.is_replaced() { Err(StopReason::Superseded) } else { Ok(()) }
    }
}

/// What follows an incarnation.
enum Next {
    Restart,
    /// Restarts were exhausted, but a command arrived before passivation. It starts the actor with a reset failure count.
    RestartFresh,
    Exit,
}

/// Closes the mailbox if an actor's or view's task is dropped, for example with its runtime. Otherwise asks and stops would hang.
pub(crate) struct MailboxGuard<C> {
    mailbox: Arc<Mailbox<C>>,
    is_finished: bool,
}

impl<C> MailboxGuard<C> {
    pub(crate) fn of(mailbox: Arc<Mailbox<C>>) -> Self {
        Self { mailbox, is_finished: false }
    }
}

impl<C> Drop for MailboxGuard<C> {
    fn drop(&mut self) {
        if !self.is_finished && self.mailbox.stop_reason().is_none() {
            let reason =
                if std::thread::panicking() { "its task panicked" } else { "the runtime of its actor system has shut down" };
            self.mailbox.stop(StopReason::Failed(reason.to_owned()));
        }
    }
}

impl<B: Behavior> Starter<B::Command> for Supervisor<B> {
    fn start_passivated(&self, mailbox: Arc<Mailbox<B::Command>>) {
        self.clone().start(mailbox, Start::Immediately);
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
        system.run(self.run(MailboxGuard::of(mailbox), start));
    }

    async fn run(self, mut task: MailboxGuard<B::Command>, start: Start) {
        let mailbox = &task.mailbox;
        let mut paced = None;
        let mut recovery = match start {
            Start::Immediately => self.kind.shared().recovery,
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
        let (mut restarts, mut was_done_immediately) = (Restarts::default(), false);
        loop {
            let (mut recovered, began_stopping) = (None, mailbox.is_stopping());
            let incarnation = self.incarnation(mailbox, recovery, &mut recovered);
            let ending = AssertUnwindSafe(incarnation).catch_unwind().await;
            let ending = ending.unwrap_or_else(|panic| Ending::Failed(Failure::of_panic(panic.as_ref())));
            if let Some((pause, began)) = paced.as_deref() {
                pause.start_after(&ending, *began, recovered.is_some());
            }
            if recovered.is_some() {
                // Manual recovery bounds would exclude events persisted since.
                recovery = self.kind.shared().recovery;
            }
            restarts.reset_if_stable(&self.kind.shared().supervision, recovered, began_stopping);
            let is_done_immediately = matches!(ending, Ending::DoneImmediately);
            if std::mem::replace(&mut was_done_immediately, is_done_immediately) && is_done_immediately {
                // The queued commands would restart it endlessly, with a claim each time.
                tracing::debug!(persistence_id = ?mailbox.persistence_id(), "dropping queued commands: the actor keeps stopping before it handles any");
                mailbox.clear();
            }
            match self.next(mailbox, ending, &mut restarts).await {
                Next::Restart => {}
                Next::RestartFresh => restarts = Restarts::default(),
                Next::Exit => break,
            }
        }
        task.is_finished = true;
    }

    /// Runs one incarnation, and records in `recovered` when it recovered.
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
            Ending::Passivated if mailbox.can_passivate() => passivate(mailbox),
            Ending::Done | Ending::DoneImmediately if mailbox.can_passivate() => {
                mailbox.end_generation();
                passivate(mailbox)
            }
            Ending::Passivated | Ending::Done | Ending::DoneImmediately | Ending::Stopped => {
                mailbox.stop(StopReason::Done);
                Next::Exit
            }
            Ending::Superseded => {
                // The new owner sends the unconfirmed messages once it has recovered. If it ends first, they wait for the next
                // command to any incarnation. That is better than taking the journal from a live owner.
                mailbox.set_has_unconfirmed(false);
                self.stop_restarting(mailbox, StopReason::Superseded)
            }
            Ending::Failed(failure) => {
                let restart = restarts.wait("an actor", &self.kind.shared().supervision, &failure, mailbox, self.system.random());
                // Boxed to keep the future of a running actor small.
                if Box::pin(restart).await {
                    Next::Restart
                } else {
                    self.stop_restarting(mailbox, StopReason::Failed(failure.reason))
                }
            }
        }
    }

    /// Stops restarting the actor, and drops its queued commands, which fails their asks.
    fn stop_restarting(&self, mailbox: &Mailbox<B::Command>, reason: StopReason) -> Next {
        tracing::warn!(persistence_id = ?mailbox.persistence_id(), ?reason, "an actor will not be restarted");
        if !mailbox.can_passivate() {
            mailbox.stop(reason);
            return Next::Exit;
        }
        mailbox.end_generation();
        mailbox.clear();
        if mailbox.passivate(reason) { Next::Exit } else { Next::RestartFresh }
    }
}

/// Passivates the actor, or stops it if requested. Restarts it if commands have arrived.
fn passivate<C>(mailbox: &Mailbox<C>) -> Next {
    if mailbox.passivate(StopReason::Done) { Next::Exit } else { Next::Restart }
}
