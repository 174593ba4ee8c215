//! Support for running a persistent actor under another framework's supervisor.

use std::sync::{Arc, Mutex, PoisonError};

use cairn_client::{Error, PersistenceId};

use crate::actor_ref::ActorRef;
use crate::behavior::Behavior;
use crate::kind::{ActorKind, Supervision};
use crate::mailbox::Mailbox;
use crate::supervisor::{Pause, Start, Supervisor};
use crate::system::{ActorSystem, parse_persistence_id};

/// The mailbox of the previous incarnation.
type Last<C> = Mutex<Option<Arc<Mailbox<C>>>>;

/// Starts the incarnations of one persistent actor on behalf of an external supervisor. Cairn's own supervision is disabled.
///
/// All clones represent the same actor. Once it has held the journal, a new incarnation claims it only if no other writer has
/// claimed it since. Otherwise the incarnation ends as [`Superseded`](crate::StopReason::Superseded); create a new `Setup` to
/// take the journal back. An incarnation that was killed before it claimed the journal also ends as superseded once the next one
/// starts, and drops its commands.
///
/// Each incarnation has its own mailbox. If it fails, its queued commands are dropped and their asks fail.
///
/// After a store outage, the next incarnation queues its commands and starts to recover no earlier than 6 s after the previous
/// one did. An outage therefore does not use up kameo's default restart limit, even with an open circuit breaker. After any other
/// recovery failure, the delay is 0.5 s.
#[derive(derive_more::Debug)]
#[debug("Setup {{ persistence_id: {persistence_id:?}, .. }}")]
pub struct Setup<B: Behavior> {
    system: ActorSystem,
    kind: ActorKind<B>,
    persistence_id: String,
    last: Arc<Last<B::Command>>,
    pause: Pause,
}

impl<B: Behavior> Clone for Setup<B> {
    fn clone(&self) -> Self {
        let Self { system, kind, persistence_id, last, pause } = self;
        Self {
            system: system.clone(),
            kind: kind.clone(),
            persistence_id: persistence_id.clone(),
            last: last.clone(),
            pause: pause.clone(),
        }
    }
}

impl<B: Behavior> Setup<B> {
    /// Creates the setup for an actor. The kind's supervision settings are ignored.
    pub fn new(system: ActorSystem, kind: ActorKind<B>, persistence_id: impl Into<String>) -> Self {
        let kind = kind.supervision(Supervision::STOP);
        Self { system, kind, persistence_id: persistence_id.into(), last: Arc::default(), pause: Pause::default() }
    }

    /// Returns the actor's persistence id.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn persistence_id(&self) -> Result<PersistenceId, Error> {
        parse_persistence_id(self.persistence_id.as_str())
    }

    /// Starts an incarnation.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn start(&self) -> Result<ActorRef<B::Command>, Error> {
        let bound = self.kind.shared().mailbox;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let mailbox = match last.as_ref() {
            Some(last) => Mailbox::after(last, bound, || self.system.new_writer()),
            None => Mailbox::active(self.persistence_id()?, bound),
        };
        let mailbox = Arc::new(mailbox);
        *last = Some(mailbox.clone());
        Supervisor::new(self.system.clone(), self.kind.clone()).start(mailbox.clone(), Start::After(self.pause.clone()));
        Ok(ActorRef::new(mailbox))
    }
}
