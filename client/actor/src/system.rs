//! The actor system: the store, recovery permits and random number generator that all actors of a process share.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use cairn_client::{Error, PersistenceId, WriterId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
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

/// The default limit on concurrent recoveries.
const RECOVERIES_MAX_DEFAULT: usize = 50;

/// Runs persistent actors and views on one store. Cheap to clone.
///
/// All actors run on the Tokio runtime in which the system was created or, if there was none, on the first runtime that starts an
/// actor. After that, references can be used from any thread. Only [`ask`](ActorRef::ask) needs a runtime, which can be any.
///
/// When the system's runtime shuts down, its actors stop as [failed](crate::StopReason::Failed). A passivated actor does so on
/// its next command, which is lost.
///
/// Akka: `ActorSystem`, `Persistence` extension
///
/// # Panics
/// If the system was created outside a runtime, starting its first actor or view outside a runtime panics. An entity is started
/// by its first command.
#[derive(Clone, derive_more::Debug)]
#[debug("ActorSystem {{ .. }}")]
pub struct ActorSystem {
    shared: Arc<Shared>,
}

struct Shared {
    store: Arc<dyn Store>,
    /// Granted in FIFO order.
    recoveries: Arc<Semaphore>,
    /// Views take one of these first. Their initial update may be long, and thousands of them must not queue ahead of all actors.
    view_recoveries: Arc<Semaphore>,
    random: Mutex<StdRng>,
    /// The runtime of all actors.
    runtime: OnceLock<Handle>,
}

/// Builds an [`ActorSystem`].
#[derive(derive_more::Debug)]
#[debug("Builder {{ recoveries_max: {recoveries_max:?}, seed: {seed:?}, .. }}")]
pub struct Builder {
    store: Arc<dyn Store>,
    recoveries_max: usize,
    seed: Option<u64>,
}

impl ActorSystem {
    /// Creates a system with default settings on a store, such as [`Cairn`](cairn_client::Cairn).
    ///
    /// Akka: `akka.persistence.journal.plugin`, `akka.persistence.snapshot-store.plugin`
    pub fn new(store: impl Store) -> Self {
        Self::builder(store).build()
    }

    /// Returns a builder for a system with custom settings.
    pub fn builder(store: impl Store) -> Builder {
        Builder { store: Arc::new(store), recoveries_max: RECOVERIES_MAX_DEFAULT, seed: None }
    }

    /// Starts an actor. Once it has stopped, it stays stopped. Dropping all references does not stop it; use [`ActorRef::stop`].
    ///
    /// Akka: `spawn`, `ActorOf`; `PersistenceId.ofUniqueId`, `PersistenceId.of` (join the type and the id with a vertical bar)
    ///
    /// # Errors
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn spawn<B: Behavior>(
        &self,
        kind: &ActorKind<B>,
        persistence_id: impl Into<String>,
    ) -> Result<ActorRef<B::Command>, Error> {
        self.start(kind, persistence_id, Start::Immediately)
    }

    /// Creates an actor that does not recover until [`ManualRecovery::start`] is called. If it is stopped before that, it ends
    /// immediately and drops its commands.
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

    /// Creates a registry of actors of one kind, which start on their first command and can be passivated when idle.
    ///
    /// Call this once per kind and clone the result. Each call creates an independent registry, and two actors with the same
    /// persistence id would fence each other.
    ///
    /// Akka: `ClusterSharding.init`
    pub fn entities<B: Behavior>(&self, kind: ActorKind<B>) -> Entities<B> {
        Entities::new(Supervisor::new(self.clone(), kind))
    }

    /// Returns the store.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.shared.store
    }

    /// Generates a unique writer id for an incarnation.
    pub(crate) fn new_writer(&self) -> WriterId {
        let mut bytes = [0; 16];
        self.shared.random.lock().unwrap_or_else(PoisonError::into_inner).fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid().into()
    }

    pub(crate) fn random(&self) -> u64 {
        self.shared.random.lock().unwrap_or_else(PoisonError::into_inner).next_u64()
    }

    /// Spawns an actor's task on the system's runtime. The runtime of the caller that woke the actor may shut down earlier.
    pub(crate) fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.runtime.get_or_init(Handle::current).spawn(task);
    }

    /// Waits for a recovery permit.
    pub(crate) async fn recovery_permit(&self) -> OwnedSemaphorePermit {
        self.shared.recoveries.clone().acquire_owned().await.expect("never closed")
    }

    /// Waits for a view's recovery permits.
    pub(crate) async fn view_permit(&self) -> ViewPermit {
        let of_views = self.shared.view_recoveries.clone().acquire_owned().await.expect("never closed");
        [of_views, self.recovery_permit().await]
    }
}

/// The permits that a view holds while it recovers.
pub(crate) type ViewPermit = [OwnedSemaphorePermit; 2];

pub(crate) fn parse_persistence_id(text: impl Into<String>) -> Result<PersistenceId, Error> {
    Ok(PersistenceId::new(text.into())?)
}

/// Mixed into the seed, because a client with the same seed would otherwise generate the same writer ids.
const ACTOR_SEED: u64 = u64::from_be_bytes(*b"actors\0\0");

impl Builder {
    /// Seeds the generator of writer ids and jitter, for reproducible tests and simulations. Two processes that share a journal
    /// must not use the same seed.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Sets the maximum number of concurrent recoveries. Defaults to 50.
    ///
    /// Views count too, until their first update has completed. They use at most half of the permits, rounded up.
    ///
    /// Akka: `max-concurrent-recoveries`
    ///
    /// # Panics
    /// If `recoveries` is 0.
    #[must_use]
    pub fn recoveries_max(mut self, recoveries: usize) -> Self {
        assert!(recoveries > 0, "recoveries_max must be at least 1");
        self.recoveries_max = recoveries;
        self
    }

    /// Builds the system.
    #[must_use]
    pub fn build(self) -> ActorSystem {
        // OS randomness is the production default. Callers that need reproducibility supply a seed.
        let random = self.seed.map_or_else(rand::make_rng, |seed| StdRng::seed_from_u64(seed ^ ACTOR_SEED));
        let recoveries_max = self.recoveries_max.min(Semaphore::MAX_PERMITS);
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

/// Starts the recovery of an actor created by [`ActorSystem::spawn_waiting`]. Dropping it stops the actor.
///
/// Akka: `Recover`
#[derive(derive_more::Debug)]
#[debug("ManualRecovery {{ .. }}")]
#[must_use = "the actor does not recover until `start` is called"]
pub struct ManualRecovery {
    start: oneshot::Sender<Recovery>,
    /// The actor's task may see a stop and the start together, and could not tell which came first.
    is_stopping: Box<dyn Fn() -> bool + Send + Sync>,
}

impl ManualRecovery {
    /// Starts the actor's recovery. These bounds apply until it has recovered once. Later restarts use the kind's recovery
    /// settings.
    pub fn start(self, recovery: Recovery) {
        if !(self.is_stopping)() {
            // The actor may already have stopped.
            let _ = self.start.send(recovery);
        }
    }
}
