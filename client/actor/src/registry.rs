//! Entities: actors addressed by persistence id, which start on demand and are passivated when idle.
//!
//! # Guarantees
//!
//! - A persistence id has one mailbox for as long as any reference to it exists, so there is at most one actor for it.
//! - A reference stays valid while its actor is passivated. Sending a command starts the actor again.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use cairn_client::{Error, PersistenceId};

use crate::actor_ref::{ActorRef, StopReason};
use crate::behavior::Behavior;
use crate::mailbox::{Control, Mailbox, Starter};
use crate::supervisor::Supervisor;
use crate::system::parse_persistence_id;

/// Unreferenced entries are swept when the map has doubled since the last sweep and has at least this many.
const SWEEP_ENTRIES_MIN: usize = 1024;

/// The actors of one kind in this process. Cheap to clone.
///
/// Dropping the last clone does not stop the actors. Use [`stop_all`](Self::stop_all) for that.
///
/// Akka: `ClusterSharding` of one process, `EntityRef`
#[derive(derive_more::Debug)]
#[debug("Entities {{ .. }}")]
pub struct Entities<B: Behavior> {
    shared: Arc<Shared<B>>,
}

struct Shared<B: Behavior> {
    supervisor: Supervisor<B>,
    starter: Arc<dyn Starter<B::Command>>,
    mailboxes: Mutex<Mailboxes<B::Command>>,
}

struct Mailboxes<C> {
    by_id: HashMap<PersistenceId, Weak<Mailbox<C>>>,
    /// The size of `by_id` that triggers the next sweep.
    sweep_at: usize,
    /// The mailboxes that existed when `stop_all` was called, kept for repeated calls. Once set, no new actor starts.
    stopped: Option<Vec<Arc<Mailbox<C>>>>,
}

impl<B: Behavior> Clone for Entities<B> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<B: Behavior> Entities<B> {
    pub(crate) fn new(supervisor: Supervisor<B>) -> Self {
        let mailboxes = Mutex::new(Mailboxes { by_id: HashMap::new(), sweep_at: SWEEP_ENTRIES_MIN, stopped: None });
        let starter = Arc::new(supervisor.clone());
        Self { shared: Arc::new(Shared { supervisor, starter, mailboxes }) }
    }

    /// Returns a reference to an actor, which starts when it receives its first command.
    ///
    /// The persistence id is the full name of the journal. The kind adds no prefix, so include one yourself, as in `cart|42` and
    /// `user|42`.
    ///
    /// Akka: `entityRefFor`
    ///
    /// # Errors
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn get(&self, persistence_id: impl Into<String>) -> Result<ActorRef<B::Command>, Error> {
        Ok(self.get_by_id(&parse_persistence_id(persistence_id)?))
    }

    fn get_by_id(&self, persistence_id: &PersistenceId) -> ActorRef<B::Command> {
        let mut mailboxes = self.mailboxes();
        if let Some(mailbox) = mailboxes.by_id.get(persistence_id).and_then(Weak::upgrade)
            && mailbox.stop_reason().is_none()
        {
            return ActorRef::new(mailbox);
        }
        let bound = self.shared.supervisor.kind().shared().mailbox;
        let mailbox = Arc::new(Mailbox::passivated(persistence_id.clone(), bound, self.shared.starter.clone()));
        if mailboxes.stopped.is_some() {
            mailbox.stop(StopReason::Done);
        }
        mailboxes.by_id.insert(persistence_id.clone(), Arc::downgrade(&mailbox));
        mailboxes.sweep_unused();
        ActorRef::new(mailbox)
    }

    /// Passivates an actor as soon as it has no more work. A later command starts it again.
    ///
    /// Akka: `Passivate`
    pub fn passivate(&self, persistence_id: &PersistenceId) {
        let mailbox = self.mailboxes().by_id.get(persistence_id).and_then(Weak::upgrade);
        if let Some(mailbox) = mailbox {
            mailbox.request(Control::Passivate);
        }
    }

    /// Permanently [stops](ActorRef::stop) all of these actors, and waits until each has drained its mailbox. Use it for graceful
    /// shutdown.
    ///
    /// From then on, every reference, old or new, refuses commands, including those that actors pipe to themselves. Stashed
    /// commands are dropped. Unconfirmed messages are sent on their actor's next recovery, [which the application must
    /// trigger](crate::book::delivery).
    ///
    /// Returns the actors that failed or were superseded, with the reason. Their queued commands are dropped.
    ///
    /// While the store is unreachable or full, each queued command takes as long as its retries do, up to the last restart. Use a
    /// timeout if that is too long. The call can be repeated, and returns the same result.
    ///
    /// Akka: `GracefulShutdown` of a shard region
    pub async fn stop_all(&self) -> Vec<(PersistenceId, StopReason)> {
        let live = self.mailboxes().close();
        live.iter().for_each(|mailbox| mailbox.request(Control::Stop));
        let mut failed = Vec::new();
        for mailbox in live {
            let reason = Some(mailbox.stopped().await).filter(|reason| *reason != StopReason::Done);
            failed.extend(reason.map(|reason| (mailbox.persistence_id().clone(), reason)));
        }
        failed
    }

    fn mailboxes(&self) -> MutexGuard<'_, Mailboxes<B::Command>> {
        self.shared.mailboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C> Mailboxes<C> {
    /// Prevents new actors from starting, and returns the mailboxes that existed at the first call.
    fn close(&mut self) -> Vec<Arc<Mailbox<C>>> {
        let live = || {
            let mut live: Vec<_> = self.by_id.values().filter_map(Weak::upgrade).collect();
            // Sorted to keep simulations deterministic.
            live.sort_unstable_by(|one, other| one.persistence_id().cmp(other.persistence_id()));
            live
        };
        self.stopped.get_or_insert_with(live).clone()
    }

    fn sweep_unused(&mut self) {
        if self.by_id.len() >= self.sweep_at {
            self.by_id.retain(|_, mailbox| mailbox.strong_count() > 0);
            self.sweep_at = (2 * self.by_id.len()).max(SWEEP_ENTRIES_MIN);
            self.by_id.shrink_to(self.sweep_at);
        }
    }
}
