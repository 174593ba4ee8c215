//! Node assembly: the single path from settings and components to a running node, for production, embedding, tests and the
//! simulation.
//!
//! Startup order: data directory, identity, ports, WAL, engine, each shard's state store and Raft group, then services. The peer
//! port is served once the WAL and engine are open, because a node that lost its state store needs its peers. A shard responds
//! only once it is open.
//!
//! Shutdown order: report not ready, transfer leadership, end streams, drain commands in flight, flush the state stores, close
//! the groups, close the WAL. Each step has a timeout.

mod embedded;
mod recovery_progress;
mod startup;
mod tasks;

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::ShardId;
use cairn_raft::{Fatal, GroupStatus, Identity, Peers};
use cairn_storage::EntryId;
use cairn_storage::fs::DirLock;
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{OnceCell, SetOnce, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::{self, ConsoleKey};
use crate::core::components::Components;
use crate::core::log_holds::Holds;
use crate::core::status::PeerHealth;
use crate::core::{Core, CoreSlot, WaitReason};
use crate::data_dir::{candidate, founders};
use crate::error::{DigestError, Failed, StartError};
use crate::limits::Limits;
use crate::limits::admission::InFlight;
use crate::limits::disk_space::{DiskState, LocalDisk};
use crate::membership::discovery::joining::Joining;
use crate::membership::discovery::{self, Waiting};
use crate::network::Network;
use crate::ports::Ports;
use crate::ports::http::Probes;
use crate::runtime::client_threads::ClientThreads;
use crate::runtime::clock::ClusterClock;
use crate::runtime::resources::{Resources, StartupGuard};
use crate::service::server;
use crate::settings::{Addresses, Settings};
use crate::telemetry::metrics::Metrics;
use crate::write::forwarding::{Channels, ShardRelay};
use recovery_progress::Recovery;
use tasks::Background;

pub use embedded::EmbeddedError;

/// Poll interval while draining commands at shutdown.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);

/// A handle to a running node, cheap to clone. Dropping the last handle neither stops the node nor releases its data directory.
/// The node stops on [`Node::shutdown`], or with its runtime.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    network: Arc<dyn Network>,
    addresses: Addresses,
    /// Empty while the node waits for its cluster. The error is `None` if it was shut down meanwhile.
    member: SetOnce<Result<Member, Option<Failed>>>,
    waiting: Arc<Waiting>,
    shutdown_deadline: Duration,
    stopped: OnceCell<()>,
}

/// A node that has its identity and its shards.
struct Member {
    core: Arc<Core>,
    addresses: Addresses,
    resources: Arc<Resources>,
}

/// A hash of a shard's state store on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardDigest {
    /// The last applied entry, or `None` if the shard is empty.
    pub applied: Option<EntryId>,
    /// The hash of all data stored as of that entry.
    pub hash: u128,
}

impl Node {
    /// Starts a node. Returns once its shards are open and its ports are served; await [`Node::ready`] for readiness.
    ///
    /// A node without a usable identity first waits for its cluster, without a time limit. With `discovery.peers` this call waits
    /// too. Otherwise it returns, so that a program can start the initial members in turn, and the node has no shards until then.
    ///
    /// # Errors
    /// See [`StartError`]. Everything already started is stopped again. If this future is dropped, that happens shortly
    /// afterwards.
    pub async fn start(settings: Settings, components: Components) -> Result<Self, StartError> {
        start_boxed(settings, components).await
    }

    /// The addresses that the node listens on.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.inner.addresses
    }

    /// The node's cluster id, node id and instance id. The cluster id is nil while the node waits for its cluster.
    #[must_use]
    pub fn identity(&self) -> Identity {
        match (self.core(), self.inner.waiting.node.get()) {
            (Some(core), _) => core.identity,
            (None, waiting) => waiting.expect("a node without shards has waited").1,
        }
    }

    /// The key that the web console asks for before it shows journals. `None` if it asks for none.
    #[must_use]
    pub fn console_key(&self) -> Option<&str> {
        self.core()?.console_key.as_ref().map(ConsoleKey::reveal)
    }

    /// The node's network. Clients in the same program use [`Node::connector`].
    #[must_use]
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::clone(&self.inner.network)
    }

    /// Resolves when the node is ready for reads and writes: it knows a leader for every shard, has caught up, has free disk
    /// space, and its addresses match the membership. A node with a corrupt state store still serves, so this resolves although
    /// [`Self::not_ready`] reports it.
    pub async fn ready(&self) {
        self.wait_until(|reasons| reasons.iter().all(|reason| matches!(reason, NotReady::Corrupt(_)))).await;
    }

    /// Like [`Self::ready`], but also resolves if the node is only read-only for lack of space.
    pub(crate) async fn serves(&self) {
        self.wait_until(|reasons| reasons.iter().all(|reason| matches!(reason, NotReady::ReadOnly | NotReady::Corrupt(_)))).await;
    }

    async fn wait_until(&self, is_met: impl Fn(&[NotReady]) -> bool) {
        let Ok(member) = self.inner.member.wait().await else { return std::future::pending().await };
        let mut readiness = member.core.readiness.clone();
        // A stopped node never becomes ready, whatever its last state was.
        if self.has_ended() || readiness.wait_for(|reasons| is_met(reasons)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Whether the monitor task is gone, which ends with the node or its runtime.
    fn has_ended(&self) -> bool {
        self.core().is_some_and(|core| core.readiness.has_changed().is_err())
    }

    /// Human-readable reasons why the node is not ready. Empty if it is ready.
    #[must_use]
    pub fn not_ready(&self) -> Vec<String> {
        let reasons = match self.inner.member.get() {
            Some(Ok(member)) => member.core.readiness.borrow().clone(),
            Some(Err(Some(_))) => vec![NotReady::Failed],
            Some(Err(None)) => vec![NotReady::Stopping],
            None => vec![NotReady::WaitingForCluster],
        };
        let reasons: Vec<_> = reasons.iter().map(ToString::to_string).collect();
        if reasons.is_empty() && self.has_ended() { vec![NotReady::Ended.to_string()] } else { reasons }
    }

    /// Resolves on a fatal error. The process must then exit with an error and be restarted. An error during
    /// [shutdown](Self::shutdown) is available when that call returns.
    pub async fn failed(&self) -> Failed {
        let failure = match self.inner.member.wait().await {
            Ok(member) => {
                member.resources.failed.subscribe().wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone())
            }
            Err(failure) => failure.clone(),
        };
        match failure {
            Some(failure) => failure,
            // A stopped node can no longer fail.
            None => std::future::pending().await,
        }
    }

    /// `None` while the node waits for its cluster.
    pub(crate) fn core(&self) -> Option<&Arc<Core>> {
        self.inner.member.get()?.as_ref().ok().map(|member| &member.core)
    }

    /// The ids of the shards that this node leads.
    #[must_use]
    pub fn leads(&self) -> Vec<ShardId> {
        self.core().iter().flat_map(|core| &core.shards).filter(|shard| shard.group.is_leader()).map(|shard| shard.id).collect()
    }

    /// This node's view of each shard, in id order.
    #[doc(hidden)]
    #[must_use]
    pub fn status(&self) -> Vec<GroupStatus> {
        self.core().map(|core| core.statuses()).unwrap_or_default()
    }

    /// The client work currently in progress on this node.
    #[doc(hidden)]
    #[must_use]
    pub fn in_flight(&self) -> InFlight {
        self.core().map(|core| core.limits.in_flight(&core.settings.limits)).unwrap_or_default()
    }

    /// Hashes everything that this node stores for a shard. Replicas at the same applied entry have the same digest. This
    /// compares stored data, whereas [`GroupStatus::state_hash`] only shows that the replicas made the same decisions.
    ///
    /// It costs as much as a checkpoint: it flushes the state store and reads all of it. Digests are comparable only within one
    /// version of Cairn.
    ///
    /// # Errors
    /// See [`DigestError`].
    #[doc(hidden)]
    pub async fn shard_digest(&self, shard: ShardId) -> Result<ShardDigest, DigestError> {
        let found = self.core().and_then(|core| core.shards.get(usize::from(shard.0))).ok_or(DigestError::NoSuchShard(shard))?;
        let (applied, hash) = found.store().digest().await?;
        Ok(ShardDigest { applied, hash })
    }

    /// Shuts down gracefully: transfers leadership, finishes commands in flight, flushes and closes. Takes at most
    /// `shutdown_deadline_ms`, plus about 3 s if a step is stuck. A second call waits for the first. Shutdown continues if this
    /// future is dropped.
    ///
    /// Another node can use the data directory once the last clone of this handle is also dropped.
    pub async fn shutdown(&self) {
        let inner = Arc::clone(&self.inner);
        // Spawned, because a half-stopped node would serve no requests but keep its data directory.
        let stopping = tokio::spawn(async move {
            inner.stopped.get_or_init(|| inner.shutdown()).await;
        });
        if let Err(error) = stopping.await {
            tracing::error!(%error, "node shutdown did not complete");
        }
    }
}

impl Inner {
    async fn shutdown(&self) {
        self.waiting.cancel.cancel();
        match tokio::time::timeout(self.shutdown_deadline, self.member.wait()).await {
            Ok(Ok(member)) => member.shutdown().await,
            Ok(Err(_)) => {}
            Err(_) => tracing::warn!("timed out waiting for the start to end"),
        }
    }
}

impl Member {
    async fn shutdown(&self) {
        let deadline = Instant::now() + Duration::from_millis(self.core.settings.shutdown_deadline_ms);
        tracing::info!("stopping");
        self.core.draining.cancel();
        // Otherwise peers would still consider it a leadership candidate while it drains and flushes.
        self.core.groups.set_serves(false);
        self.transfer_leadership(deadline).await;
        self.core.stopping.cancel();
        let heartbeat = Duration::from_millis(self.core.settings.raft.heartbeat_interval_ms);
        tokio::select! {
            biased;
            () = async { self.drain(deadline).await; self.flush(deadline).await } => {}
            // The node may win an election meanwhile.
            never = cairn_raft::transfer_leadership_while_not_serving(&self.core.groups, heartbeat) => match never {},
        }
        self.resources.end(deadline).await;
        tracing::info!("stopped");
    }

    async fn transfer_leadership(&self, deadline: Instant) {
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        let groups = self.core.groups.all();
        let transfers = groups.iter().filter(|group| group.is_leader()).map(|group| group.relinquish_leadership(half));
        futures::future::join_all(transfers).await;
    }

    async fn drain(&self, deadline: Instant) {
        while self.core.limits.admission.commands() > 0 && Instant::now() < deadline {
            tokio::time::sleep(DRAIN_INTERVAL).await;
        }
    }

    async fn flush(&self, deadline: Instant) {
        for group in self.core.groups.all() {
            match tokio::time::timeout_at(deadline, group.store().flush()).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    let fatal = Fatal { shard: group.shard(), reason: error.to_string(), is_permanent: false };
                    Failed::Shard(fatal).report(&self.resources.failed);
                }
                // No data is lost, because it is in the WAL.
                Err(_) => tracing::warn!(shard = %group.shard(), "timed out flushing the state store"),
            }
        }
    }
}

/// A future is compiled in every crate that awaits it. Boxing avoids compiling the whole server into every program and test.
#[inline(never)]
fn start_boxed(mut settings: Settings, components: Components) -> BoxFuture<'static, Result<Node, StartError>> {
    let problems: Vec<_> = settings.validate().into_iter().chain(components.problem_with(&settings)).collect();
    if !problems.is_empty() {
        return Box::pin(std::future::ready(Err(StartError::Settings { problems })));
    }
    settings.apply_advertise_host();
    let (same, network, waiting) = (components.clone(), Arc::clone(&components.network), Arc::<Waiting>::default());
    let (has_peers, shutdown_deadline) = (settings.discovery.is_enabled(), Duration::from_millis(settings.shutdown_deadline_ms));
    let start_member: discovery::StartMember<Member> =
        Box::new(move |settings, identity, lock| Box::pin(start_or_roll_back(settings, same.clone(), identity, lock)));
    let mut starting = Box::pin(discovery::start(settings, components, Arc::clone(&waiting), start_member));
    Box::pin(async move {
        let (addresses, member) = tokio::select! {
            biased;
            started = &mut starting => {
                let member = started?.expect("only a handle can cancel the wait");
                (member.addresses.clone(), Some(Ok(member)))
            }
            (addresses, _) = waiting.node.wait(), if !has_peers => (addresses.clone(), None),
        };
        let member = SetOnce::new_with(member);
        let inner = Arc::new(Inner { network, addresses, member, waiting, shutdown_deadline, stopped: OnceCell::new() });
        if !inner.member.initialized() {
            tokio::spawn(finish_start(Arc::clone(&inner), starting));
        }
        Ok(Node { inner })
    })
}

/// Continues a start whose caller already has the handle.
async fn finish_start(inner: Arc<Inner>, starting: impl Future<Output = Result<Option<Member>, StartError>>) {
    let member = match AssertUnwindSafe(starting).catch_unwind().await {
        Ok(Ok(member)) => member.ok_or(None),
        Ok(Err(error)) => Err(Some(Failed::Start(Arc::new(error)))),
        Err(_) => Err(Some(Failed::Panicked)),
    };
    drop(inner.member.set(member));
    // A shutdown may have timed out while the disk was stalled.
    if let (true, Some(Ok(member))) = (inner.stopped.initialized(), inner.member.get()) {
        member.shutdown().await;
    }
}

/// `lock` is that of the data directory.
async fn start_or_roll_back(
    settings: Settings,
    components: Components,
    identity: Identity,
    lock: Arc<dyn DirLock>,
) -> Result<Member, StartError> {
    let resources = Arc::<Resources>::default();
    resources.lock.get_or_init(|| lock);
    let deadline = Duration::from_millis(settings.shutdown_deadline_ms);
    let unfinished = Arc::clone(&resources);
    let startup_guard = StartupGuard::new(async move { unfinished.end(Instant::now() + deadline).await });
    let started = start(settings, components, identity, resources).await;
    match &started {
        Ok(_) => startup_guard.forget(),
        // Frees the ports and unlocks the directory before returning, unless the disk is stalled.
        Err(_) => startup_guard.run().await,
    }
    started
}

async fn start(
    settings: Settings,
    components: Components,
    identity: Identity,
    resources: Arc<Resources>,
) -> Result<Member, StartError> {
    let started = Instant::now();
    let dir = components.data_dir(&settings);
    let random = StdRng::from_seed(components.seed);
    let metrics = Metrics::new(settings.cluster.shard_count());
    let (readiness_sender, readiness) = watch::channel(vec![NotReady::Recovering(0)]);
    let stop = &resources.stop;
    let discovers = settings.discovery.is_enabled();
    let unusable = |error| StartError::Directory { dir: dir.clone(), error };
    let is_joining = discovers && candidate::is_joining(&*components.fs, &dir).await.map_err(unusable)?;
    let wait_reason = WaitReason::new(is_joining.then_some("catching up, to become a voter"));

    let (core_slot, purges) = (CoreSlot::default(), Arc::default());
    let probes = Probes {
        metrics: metrics.clone(),
        readiness: readiness.clone(),
        wait_reason: wait_reason.subscribe(),
        core: Arc::clone(&core_slot),
    };
    let Ports { client, peer, addresses, gate, peer_tls, connector } =
        Ports::open(&settings, &components, probes, &resources).await?;
    if access::is_open_to_anyone(&settings.tls, gate.as_deref(), &addresses.client) {
        let address = &addresses.client;
        let risk = match gate {
            Some(_) => "has the grants of [anonymous] in auth.file",
            None => "can read and delete everything: set auth.file",
        };
        tracing::warn!(address, "anyone who can reach the client port {risk}");
    }
    let clock = Arc::new(ClusterClock::new(Arc::clone(&components.clock)));
    let peers = Peers::new(identity, settings.cluster.shard_count(), connector.clone(), Some(clock.clone()));
    let recovery = Recovery::default();
    let (state, disk) = watch::channel(DiskState::default());
    let local_disk = LocalDisk {
        settings: settings.disk.clone(),
        fs: Arc::clone(&components.fs),
        dir: dir.clone(),
        metrics: metrics.clone(),
        state,
    };
    let opening = startup::Opening {
        settings: &settings,
        components: &components,
        dir: &dir,
        identity,
        peers: Arc::clone(&peers),
        clock: &clock,
        metrics: metrics.clone(),
        resources: &resources,
        addresses: &addresses,
        recovery: &recovery,
        disk: &local_disk,
        core: &core_slot,
        purges: &purges,
        connector: &connector,
    };
    let opening = startup::open(opening, peer, random);
    let groups = recovery.report_during(opening, &readiness_sender).await?;
    metrics.recovery_duration.set(started.elapsed().as_secs_f64());

    let founders = founders::read(&*components.fs, &dir, identity).await.map_err(StartError::of_dir(&dir))?;
    let console_key = ConsoleKey::open(&settings, &*components.fs, &dir).await;
    // A sequence of its own, so that requests do not change what the rest of the node draws.
    let request_random = StdRng::from_seed(components.seed.map(|byte| !byte));
    let forwarding = Channels::new(Arc::clone(&peers), connector.clone());
    let relay = |group| {
        (components.wrap_relay)(Arc::new(ShardRelay::new(
            group,
            Arc::clone(&forwarding),
            settings.request_deadline(),
            stop.clone(),
        )))
    };
    let (coordinators, group_requests) = tokio::sync::mpsc::unbounded_channel();
    let core = Arc::new(Core {
        coordinators,
        shards: startup::shards(&groups, &settings, &clock, &metrics, &resources, relay, &components.wrap_backup),
        backup_holds: Holds::new(groups.all(), &settings.backup),
        limits: Limits::new(&settings, &metrics),
        forwarding,
        gate,
        console_key,
        listen_address: addresses.client.clone(),
        random: Mutex::new(request_random),
        identity,
        own: groups.descriptor().node.clone(),
        groups: Arc::clone(&groups),
        peers: Arc::clone(&peers),
        peer_tls,
        metrics: metrics.clone(),
        disk,
        peer_health: PeerHealth::default(),
        readiness: readiness.clone(),
        wait_reason,
        doubt: WaitReason::new(None),
        is_contested: false.into(),
        process: Arc::clone(&components.process),
        clock,
        draining: CancellationToken::new(),
        stopping: CancellationToken::new(),
        started,
        settings,
    });
    resources.spawn(discovery::confirmation::begin(&core, founders, Arc::clone(&connector)));
    core_slot.get_or_init(|| Arc::downgrade(&core));
    let background = Background {
        core: &core,
        purges: &purges,
        components: &components,
        dir: &dir,
        readiness: readiness_sender,
        disk: local_disk,
        failed: &resources.failed,
    };
    background.spawn(&resources);
    resources.spawn(Box::pin(crate::consume::supervise(Arc::clone(&core), group_requests)));
    if discovers {
        resources.spawn(Box::pin(Joining { core: Arc::clone(&core), components: components.clone(), dir, connector }.run()));
    }
    let client_threads = core.settings.limits.client_threads.unwrap_or(0);
    let threads = ClientThreads::start(client_threads).map_err(StartError::ClientThreads)?;
    server::spawn(client, Arc::clone(&core), purges, readiness, threads, &resources);
    groups.set_serves(true);
    tracing::info!(
        node = %identity.node_id,
        client = addresses.client,
        peer = addresses.peer,
        shards = core.shards.len(),
        client_threads,
        store_memory_bytes = core.settings.store_memory().budget_bytes,
        "started"
    );
    Ok(Member { core, addresses, resources })
}
