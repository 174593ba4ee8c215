//! Actors by persistence id: they start when they are needed, and rest when they are not.
//!
//! Invariants
//! - One mailbox for one persistence id, as long as anybody holds a reference to it: so there is one actor at most.
//! - A reference stays good while its actor rests; a command through it starts the actor again.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use cairn_client::{Error, PersistenceId};

use crate::actor_ref::{ActorRef, StopReason};
use crate::behavior::Behavior;
use crate::mailbox::{Asked, Mailbox, Starter};
use crate::supervisor::Supervisor;
use crate::system::parse_persistence_id;

/// Names of actors that nobody refers to are looked for when there are twice as many names as after the last look, and this many.
const LOOK_FROM: usize = 1024;

/// The actors of one kind in this process. Cheap to clone. To drop the last one stops no actor: [`stop_all`](Self::stop_all) does.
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
    /// How many names there may be before the next look.
    look_at: usize,
    /// Those that were there when all were asked to stop: no other one starts then. Kept for whoever asks once more what became of them.
    stopped: Option<Vec<Arc<Mailbox<C>>>>,
}

impl<B: Behavior> Clone for Entities<B> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<B: Behavior> Entities<B> {
    pub(crate) fn new(supervisor: Supervisor<B>) -> Self {
        let mailboxes = Mutex::new(Mailboxes { by_id: HashMap::new(), look_at: LOOK_FROM, stopped: None });
        let starter = Arc::new(supervisor.clone());
        Self { shared: Arc::new(Shared { supervisor, starter, mailboxes }) }
    }

    /// A reference to an actor, which starts with the first command. The persistence id is the whole name of its journal, whatever its kind:
    /// `cart|42` beside `user|42`.
    ///
    /// Akka: `entityRefFor`
    ///
    /// # Errors
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn get(&self, persistence_id: impl Into<String>) -> Result<ActorRef<B::Command>, Error> {
        Ok(self.get_by_id(&parse_persistence_id(persistence_id)?))
    }

    /// A reference to an actor whose name is parsed already.
    #[must_use]
    pub fn get_by_id(&self, persistence_id: &PersistenceId) -> ActorRef<B::Command> {
        let mut mailboxes = self.mailboxes();
        if let Some(mailbox) = mailboxes.by_id.get(persistence_id).and_then(Weak::upgrade)
            && mailbox.stop_reason().is_none()
        {
            return ActorRef::new(mailbox);
        }
        let bound = self.shared.supervisor.kind().shared().mailbox;
        let mailbox = Arc::new(Mailbox::resting(persistence_id.clone(), bound, self.shared.starter.clone()));
        if mailboxes.stopped.is_some() {
            mailbox.stop(StopReason::Done);
        }
        mailboxes.by_id.insert(persistence_id.clone(), Arc::downgrade(&mailbox));
        mailboxes.forget_the_unused();
        ActorRef::new(mailbox)
    }

    /// Lets an actor rest as soon as it has nothing left to do. A command that comes then starts it again.
    ///
    /// Akka: `Passivate`
    pub fn passivate(&self, persistence_id: &PersistenceId) {
        let mailbox = self.mailboxes().by_id.get(persistence_id).and_then(Weak::upgrade);
        if let Some(mailbox) = mailbox {
            mailbox.ask(Asked::Rest);
        }
    }

    /// [Stops](ActorRef::stop) all of these actors for good, and waits until each is through with its mailbox: for a process that is about
    /// to end. From now on every reference, old or new, refuses commands, those that actors pipe to themselves too; what they have stashed is
    /// dropped. Messages that are not confirmed go out with their actor's next recovery, [which somebody must bring about](crate::book::delivery).
    ///
    /// Gives those that have ended by a failure or were superseded, with the reason: whatever waited for them is dropped.
    ///
    /// While the store is away or full, each command that waits takes as long as its retries do, up to the last restart: whoever cannot wait
    /// sets itself a time, and may call again for the same answer.
    ///
    /// Akka: `GracefulShutdown` of a shard region
    pub async fn stop_all(&self) -> Vec<(PersistenceId, StopReason)> {
        let living = self.mailboxes().close();
        living.iter().for_each(|mailbox| mailbox.ask(Asked::Stop));
        let mut given_up = Vec::new();
        for mailbox in living {
            let reason = Some(mailbox.stopped().await).filter(|reason| *reason != StopReason::Done);
            given_up.extend(reason.map(|reason| (mailbox.persistence_id().clone(), reason)));
        }
        given_up
    }

    fn mailboxes(&self) -> MutexGuard<'_, Mailboxes<B::Command>> {
        self.shared.mailboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C> Mailboxes<C> {
    /// Lets no other one start, and gives those that were there then.
    fn close(&mut self) -> Vec<Arc<Mailbox<C>>> {
        let living = || {
            let mut living: Vec<_> = self.by_id.values().filter_map(Weak::upgrade).collect();
            // So that a simulation repeats.
            living.sort_unstable_by(|one, other| one.persistence_id().cmp(other.persistence_id()));
            living
        };
        self.stopped.get_or_insert_with(living).clone()
    }

    fn forget_the_unused(&mut self) {
        if self.by_id.len() >= self.look_at {
            self.by_id.retain(|_, mailbox| mailbox.strong_count() > 0);
            self.look_at = (2 * self.by_id.len()).max(LOOK_FROM);
            self.by_id.shrink_to(self.look_at);
        }
    }
}
