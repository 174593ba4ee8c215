//! What all actors of a process share: the store, the permits to recover, and where names and chance come from.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use cairn_client::{Error, PersistenceId, WriterId};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::actor_ref::ActorRef;
use crate::behavior::Behavior;
use crate::kind::ActorKind;
use crate::mailbox::Mailbox;
use crate::recovery::Recovery;
use crate::registry::Entities;
use crate::store::Store;
use crate::supervisor::{Start, Supervisor};

/// Actors that may recover at the same time by default (contract 3.4).
const RECOVERIES_MAX_DEFAULT: usize = 50;

/// What all actors of a process share. Cheap to clone.
///
/// All actors run on the runtime in which the system was made; if that was outside of one, on the first that starts an actor. From then on references
/// can be used from anywhere; only [who asks](ActorRef::ask) needs a runtime, which may be any.
/// When the system's runtime ends its actors stop, as [failed](crate::StopReason::Failed); one that rests does so at its next command, which is lost.
///
/// Akka: `ActorSystem`, `Persistence` extension
///
/// # Panics
/// Who starts the first actor or view of a system that was made outside of a runtime must be within one. An entity's first command starts it.
#[derive(Clone, derive_more::Debug)]
#[debug("ActorSystem {{ .. }}")]
pub struct ActorSystem {
    shared: Arc<Shared>,
}

struct Shared {
    store: Arc<dyn Store>,
    /// First come, first served.
    recoveries: Arc<Semaphore>,
    /// Views take one of these before that: their first update may be long, and thousands of them must not stand before all actors.
    view_recoveries: Arc<Semaphore>,
    random: Mutex<StdRng>,
    /// Where all actors run.
    runtime: OnceLock<Handle>,
}

/// Settings and parts of a system.
#[derive(derive_more::Debug)]
#[debug("Builder {{ recoveries_max: {recoveries_max:?}, seed: {seed:?}, .. }}")]
pub struct Builder {
    store: Arc<dyn Store>,
    recoveries_max: usize,
    seed: Option<u64>,
}

impl ActorSystem {
    /// A system on a store: [`Cairn`](cairn_client::Cairn), say.
    ///
    /// Akka: `akka.persistence.journal.plugin`, `akka.persistence.snapshot-store.plugin`
    pub fn new(store: impl Store) -> Self {
        Self::builder(store).build()
    }

    /// A system with settings of its own.
    pub fn builder(store: impl Store) -> Builder {
        Builder { store: Arc::new(store), recoveries_max: RECOVERIES_MAX_DEFAULT, seed: None }
    }

    /// Starts an actor, once: when it has stopped, it stays so. To drop all references does not stop it: [`ActorRef::stop`] does.
    ///
    /// Akka: `spawn`, `ActorOf`; `PersistenceId.ofUniqueId`, `PersistenceId.of` with a bar between the type and the id
    ///
    /// # Errors
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn spawn<B: Behavior>(
        &self,
        kind: &ActorKind<B>,
        persistence_id: impl Into<String>,
    ) -> Result<ActorRef<B::Command>, Error> {
        self.start(kind, persistence_id, Start::AtOnce)
    }

    /// Makes an actor that does not recover before its owner says so, and how. If it is stopped before that, it ends at once, and drops
    /// what it was sent.
    ///
    /// Akka: `Recover` as a message, `PreStart` without recovery
    ///
    /// # Errors
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn spawn_waiting<B: Behavior>(
        &self,
        kind: &ActorKind<B>,
        persistence_id: impl Into<String>,
    ) -> Result<(ActorRef<B::Command>, ManualRecovery), Error> {
        let (start, started) = oneshot::channel();
        let actor = self.start(kind, persistence_id, Start::Waiting(started))?;
        let waiting = actor.clone();
        Ok((actor, ManualRecovery { start, is_stopping: Box::new(move || waiting.is_stopping()) }))
    }

    fn start<B: Behavior>(
        &self,
        kind: &ActorKind<B>,
        persistence_id: impl Into<String>,
        start: Start,
    ) -> Result<ActorRef<B::Command>, Error> {
        let mailbox = Arc::new(Mailbox::active(parse_persistence_id(persistence_id)?, kind.shared().mailbox));
        Supervisor::new(self.clone(), kind.clone()).start(mailbox.clone(), start);
        Ok(ActorRef::new(mailbox))
    }

    /// Actors of a kind that start with the first command and may rest when they have nothing to do.
    ///
    /// Call it once for a kind, and hand out clones: each call makes actors of its own, and two of one persistence id take the journal from
    /// each other.
    ///
    /// Akka: `ClusterSharding.init`
    pub fn entities<B: Behavior>(&self, kind: ActorKind<B>) -> Entities<B> {
        Entities::new(Supervisor::new(self.clone(), kind))
    }

    /// The store.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.shared.store
    }

    /// A name for an incarnation, which no other has.
    pub(crate) fn new_writer(&self) -> WriterId {
        let mut bytes = [0; 16];
        self.shared.random.lock().unwrap_or_else(PoisonError::into_inner).fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid().into()
    }

    pub(crate) fn random(&self) -> u64 {
        self.shared.random.lock().unwrap_or_else(PoisonError::into_inner).next_u64()
    }

    /// Runs a task of an actor: never on the runtime of whoever happened to wake it, which may end before the actor does.
    pub(crate) fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.runtime.get_or_init(Handle::current).spawn(task);
    }

    /// Waits until one more may recover.
    pub(crate) async fn recovery_permit(&self) -> OwnedSemaphorePermit {
        self.shared.recoveries.clone().acquire_owned().await.expect("never closed")
    }

    /// Waits until one more view may.
    pub(crate) async fn view_permit(&self) -> ViewPermit {
        let of_views = self.shared.view_recoveries.clone().acquire_owned().await.expect("never closed");
        [of_views, self.recovery_permit().await]
    }
}

/// What a view holds while it recovers.
pub(crate) type ViewPermit = [OwnedSemaphorePermit; 2];

pub(crate) fn parse_persistence_id(text: impl Into<String>) -> Result<PersistenceId, Error> {
    Ok(PersistenceId::new(text.into())?)
}

/// Makes of a seed another one: a client with the same seed would draw the same names, and each incarnation needs one of its own.
const SEED_OF_ACTORS: u64 = u64::from_be_bytes(*b"actors\0\0");

impl Builder {
    /// Makes the names of incarnations and all jitter those of this seed: for tests and simulations. Two processes on one journal
    /// must not have the same seed.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// How many actors may recover at the same time; 50 by default, 1 at least. Views count too, until their first update is over, and
    /// take half of these places at most, rounded up: an only one too.
    ///
    /// Akka: `max-concurrent-recoveries`
    #[must_use]
    pub fn recoveries_max(mut self, recoveries: usize) -> Self {
        self.recoveries_max = recoveries;
        self
    }

    /// The system.
    #[must_use]
    pub fn build(self) -> ActorSystem {
        // The default of the part, for production: anything that needs the same choices again hands in a seed.
        let random = self.seed.map_or_else(StdRng::from_os_rng, |seed| StdRng::seed_from_u64(seed ^ SEED_OF_ACTORS));
        let recoveries_max = self.recoveries_max.clamp(1, Semaphore::MAX_PERMITS);
        let shared = Shared {
            store: self.store,
            recoveries: Arc::new(Semaphore::new(recoveries_max)),
            view_recoveries: Arc::new(Semaphore::new(recoveries_max.div_ceil(2))),
            random: Mutex::new(random),
            runtime: Handle::try_current().map_or_else(|_| OnceLock::new(), OnceLock::from),
        };
        ActorSystem { shared: Arc::new(shared) }
    }
}

/// Starts an actor that waits for it. Dropped, it stops the actor.
///
/// Akka: `Recover`
#[derive(derive_more::Debug)]
#[debug("ManualRecovery {{ .. }}")]
#[must_use = "the actor waits for it"]
pub struct ManualRecovery {
    start: oneshot::Sender<Recovery>,
    /// The actor's task may hear of a stop and of the start at once, and could not tell which came first.
    is_stopping: Box<dyn Fn() -> bool + Send + Sync>,
}

impl ManualRecovery {
    /// Starts the actor's recovery. These bounds hold until it has recovered once: after a later failure it comes back as its kind says.
    pub fn start(self, recovery: Recovery) {
        if !(self.is_stopping)() {
            // An actor that is gone needs none.
            let _ = self.start.send(recovery);
        }
    }
}
