//! What another framework's supervisor starts a persistent actor with, one incarnation after the other.

use std::sync::{Arc, Mutex, PoisonError};

use cairn_client::{Error, PersistenceId};

use crate::actor_ref::ActorRef;
use crate::behavior::Behavior;
use crate::kind::{ActorKind, Supervision};
use crate::mailbox::Mailbox;
use crate::supervisor::{Pause, Start, Supervisor};
use crate::system::{ActorSystem, parse_persistence_id};

/// The mailbox of the last incarnation.
type Last<C> = Mutex<Option<Arc<Mailbox<C>>>>;

/// What a persistent actor is started with where its own supervision is off, as another one has that task.
///
/// All clones are of one actor: once it has had the journal, an incarnation that is started after another one claims it only if nobody else
/// has since, and else ends as [`Superseded`](crate::StopReason::Superseded). Who wants the journal back makes a new setup. One that was
/// killed before it had the journal ends so too, and drops what it was sent, once the next one is started.
///
/// Each incarnation has a mailbox of its own: what waits there when it fails is dropped, and whoever asked is told so. Behind one that
/// has not reached the store the next one recovers six seconds after that one began to, at the earliest, and keeps its commands until then: so an
/// outage does not use up the restarts that kameo allows by default, also behind an open circuit breaker. Behind one whose recovery has failed
/// otherwise it waits for half a second.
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
    /// The first one of an actor. The supervision of its kind does not count.
    pub fn new(system: ActorSystem, kind: ActorKind<B>, persistence_id: impl Into<String>) -> Self {
        let kind = kind.supervision(Supervision::STOP);
        Self { system, kind, persistence_id: persistence_id.into(), last: Arc::default(), pause: Pause::default() }
    }

    /// Whose journal it is.
    ///
    /// # Errors
    /// As [`start`](Self::start).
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
