//! The assembly of a node from settings and parts: the only one, for production, embedding, tests and simulation.
//!
//! Order of a start: data directory, identity, ports, log, engine, then shard by shard tables and group, then services. Peers are
//! answered once log and engine are open, since a node that lost its tables needs them; a shard that is not open answers nobody.
//!
//! Order of a stop: not ready, hand leadership over, end streams, drain what is in flight, flush tables, close groups, close the
//! log. Each step is bounded.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::ShardId;
use cairn_raft::{Fatal, GroupStatus, Identity, Peers};
use cairn_storage::EntryId;
use cairn_storage::fs::make_dir;
use cairn_storage::log::{Log, LogError};
use futures::future::BoxFuture;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::{Admission, InFlight};
use crate::components::Components;
use crate::data_dir::{identity, quarantine};
use crate::error::{DigestError, Failed, StartError};
use crate::health::disk_space::{DiskState, OwnDisk};
use crate::lifecycle::recovery_progress::Recovery;
use crate::lifecycle::shutdown::{Begun, Undo};
use crate::lifecycle::startup;
use crate::lifecycle::tasks::Background;
use crate::network::connector::{CONNECT_MAX, NetworkConnector};
use crate::network::{Guard, GuardSettings, Network, Secured};
use crate::server;
use crate::service::{Places, Turns};
use crate::settings::Settings;
use crate::shards::Core;
use crate::telemetry::metrics::Metrics;

/// Between two looks whether what is in flight is answered, at a stop.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);
/// The peer port takes so many connections at least: the other members keep theirs for good, and a checkpoint needs one more.
const PEER_CONNECTIONS_MIN: usize = 32;

/// A running node. Cheap to clone; all clones are the same node. Dropping the last one does not stop it, and it keeps its data directory:
/// [`Node::shutdown`] stops it, and so does the end of its runtime.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    core: Arc<Core>,
    network: Arc<dyn Network>,
    addresses: Addresses,
    begun: Arc<Begun>,
    stopped: OnceCell<()>,
}

/// Where a node really listens: ports that were 0 in the settings are known now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// For clients.
    pub client: String,
    /// For the other nodes.
    pub peer: String,
    /// For operators; none if there is no such port.
    pub http: Option<String>,
}

/// What a shard's tables hold on one node, in one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardDigest {
    /// The last entry that was applied; none: the shard is empty.
    pub applied: Option<EntryId>,
    /// Over everything stored then.
    pub hash: u128,
}

impl Node {
    /// Starts a node and returns when its shards are open and its ports are served; [`Node::ready`] says when it can serve.
    ///
    /// # Errors
    /// See [`StartError`]. What was started is stopped again; if this is dropped before it returns, soon after that.
    pub async fn start(settings: Settings, parts: Components) -> Result<Self, StartError> {
        let begun = Arc::<Begun>::default();
        let deadline = Duration::from_millis(settings.shutdown_deadline_ms);
        let unfinished = Arc::clone(&begun);
        let undo = Undo::new(async move { unfinished.end(Instant::now() + deadline).await });
        let started = start_boxed(settings, parts, begun).await;
        match &started {
            Ok(_) => undo.forget(),
            // Ports are free and the directory is unlocked when this returns, or as soon as its disk allows.
            Err(_) => undo.run().await,
        }
        started
    }

    /// Where the node listens.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.inner.addresses
    }

    /// Who the node is.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.inner.core.identity
    }

    /// The network on which the node is reached. Clients within this program take [`Node::connector`].
    #[must_use]
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::clone(&self.inner.network)
    }

    /// Resolves when the node can serve, writes too: every shard has a leader that this node knows, this node has caught up and has room
    /// on its disk, and the other members know where it is.
    pub async fn ready(&self) {
        self.wait_until(|reasons| reasons.is_empty()).await;
    }

    /// As [`Self::ready`], but for writes, where only the lack of room stands in their way.
    pub(crate) async fn serves(&self) {
        self.wait_until(|reasons| reasons.iter().all(|reason| *reason == NotReady::ReadOnly)).await;
    }

    async fn wait_until(&self, is_met: impl Fn(&[NotReady]) -> bool) {
        let mut readiness = self.inner.core.readiness.clone();
        // A node that has ended never becomes ready, whatever it has said last.
        if self.has_ended() || readiness.wait_for(|reasons| is_met(reasons)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Whether its monitor is gone, which lives as long as the node does, and as its runtime.
    fn has_ended(&self) -> bool {
        self.inner.core.readiness.has_changed().is_err()
    }

    /// Why the node is not ready, for people; empty = it is.
    #[must_use]
    pub fn not_ready(&self) -> Vec<String> {
        let reasons: Vec<_> = self.inner.core.readiness.borrow().iter().map(ToString::to_string).collect();
        if reasons.is_empty() && self.has_ended() { vec![NotReady::Ended.to_string()] } else { reasons }
    }

    /// Resolves when something broke that cannot be repaired in the process: the process must end with an error, and be started
    /// again. What breaks during a [stop](Self::shutdown) is there when that returns.
    pub async fn failed(&self) -> Failed {
        let mut failed = self.inner.begun.failed.subscribe();
        let failure = failed.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
        match failure {
            Some(failure) => failure,
            // A node that has stopped breaks no more.
            None => std::future::pending().await,
        }
    }

    #[cfg(test)]
    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.inner.core
    }

    /// Which shards this node leads, by their numbers.
    #[must_use]
    pub fn leads(&self) -> Vec<ShardId> {
        self.inner.core.shards.iter().filter(|shard| shard.group.is_leader()).map(|shard| shard.id).collect()
    }

    /// What this node knows of each shard, by their numbers.
    #[must_use]
    pub fn status(&self) -> Vec<GroupStatus> {
        self.inner.core.statuses()
    }

    /// What this node does for its clients at this moment.
    #[must_use]
    pub fn in_flight(&self) -> InFlight {
        self.inner.core.in_flight()
    }

    /// One number over everything that this node stores of a shard: replicas that have applied the same entry have the same. It tells
    /// whether replicas really hold the same, beyond [`GroupStatus::state_hash`], which says that they decided the same.
    ///
    /// As costly as a checkpoint: it flushes the tables and reads them as a whole. Comparable between nodes of one version of Cairn.
    ///
    /// # Errors
    /// See [`DigestError`].
    pub async fn shard_digest(&self, shard: ShardId) -> Result<ShardDigest, DigestError> {
        let found = self.inner.core.shards.get(usize::from(shard.0)).ok_or(DigestError::NoSuchShard(shard))?;
        let (applied, hash) = found.tables().digest().await?;
        Ok(ShardDigest { applied, hash })
    }

    /// Stops the node: hands leadership over, finishes what is in flight, flushes and closes. Bounded by the settings' deadline, and some
    /// three seconds more where something hangs. A second call waits for the first one. It goes on if this is dropped before.
    ///
    /// The data directory is free for another node once the last clone of this one is dropped, too.
    pub async fn shutdown(&self) {
        let inner = Arc::clone(&self.inner);
        // On a task of its own: stopped by half it would serve nobody, and keep its data directory.
        let stopping = tokio::spawn(async move {
            inner.stopped.get_or_init(|| inner.shutdown()).await;
        });
        if let Err(error) = stopping.await {
            tracing::error!(%error, "stop the node");
        }
    }
}

impl Inner {
    async fn shutdown(&self) {
        let deadline = Instant::now() + Duration::from_millis(self.core.settings.shutdown_deadline_ms);
        tracing::info!("stopping");
        self.core.draining.cancel();
        // While it drains and flushes its groups look as fit to lead as ever.
        self.core.groups.set_serves(false);
        self.hand_over(deadline).await;
        self.core.stopping.cancel();
        let heartbeat = Duration::from_millis(self.core.settings.raft.heartbeat_interval_ms);
        tokio::select! {
            biased;
            () = async { self.drain(deadline).await; self.flush(deadline).await } => {}
            // It may be elected meanwhile.
            never = cairn_raft::make_way(&self.core.groups, heartbeat) => match never {},
        }
        self.begun.end(deadline).await;
        tracing::info!("stopped");
    }

    async fn hand_over(&self, deadline: Instant) {
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        let groups = self.core.groups.all();
        let handed_over = groups.iter().filter(|group| group.is_leader()).map(|group| group.relinquish_leadership(half));
        futures::future::join_all(handed_over).await;
    }

    async fn drain(&self, deadline: Instant) {
        while self.core.admission.commands() > 0 && Instant::now() < deadline {
            tokio::time::sleep(DRAIN_INTERVAL).await;
        }
    }

    async fn flush(&self, deadline: Instant) {
        for group in self.core.groups.all() {
            match tokio::time::timeout_at(deadline, group.tables().flush()).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    let fatal = Fatal { shard: group.shard(), reason: error.to_string(), is_lasting: false };
                    Failed::Shard(fatal).tell(&self.begun.failed);
                }
                // Nothing is lost: the log has it.
                Err(_) => tracing::warn!(shard = %group.shard(), "the tables were not flushed in time"),
            }
        }
    }
}

/// What an `async fn` awaits is compiled in each crate that awaits it: unboxed, the whole server would be, in every program and test.
#[inline(never)]
fn start_boxed(settings: Settings, parts: Components, begun: Arc<Begun>) -> BoxFuture<'static, Result<Node, StartError>> {
    Box::pin(start(settings, parts, begun))
}

async fn start(settings: Settings, parts: Components, begun: Arc<Begun>) -> Result<Node, StartError> {
    let started = Instant::now();
    let problems: Vec<_> = settings.validate().into_iter().chain(parts.problem_with(&settings)).collect();
    if !problems.is_empty() {
        return Err(StartError::Settings { problems });
    }
    let dir = parts.data_dir(&settings);
    let mut random = StdRng::from_seed(parts.seed);
    let identity = take_directory(&settings, &parts, &dir, &mut random, &begun).await?;
    let metrics = Metrics::new(settings.cluster.shards);
    let (readiness_sender, readiness) = watch::channel(vec![NotReady::Recovering(0)]);
    let Begun { stop, cut, .. } = &*begun;

    let peer_network = peer_network(&settings, &parts);
    let ports = Ports::listen(&settings, &parts, &*peer_network, cut).await?;
    let addresses = ports.addresses();
    if let Some(http) = ports.http {
        let headers_deadline = Duration::from_millis(settings.limits.handshake_deadline_ms);
        begun.track(crate::telemetry::http::serve(
            http,
            metrics.clone(),
            readiness.clone(),
            headers_deadline,
            stop.clone().cancelled_owned(),
        ));
    }
    let peers = Peers::new(identity, Arc::new(NetworkConnector(peer_network)));
    let recovery = Recovery::default();
    let (state, disk) = watch::channel(DiskState::default());
    let own_disk =
        OwnDisk { settings: settings.disk.clone(), fs: Arc::clone(&parts.fs), dir: dir.clone(), metrics: metrics.clone(), state };
    let opening = startup::Opening {
        settings: &settings,
        parts: &parts,
        dir: &dir,
        identity,
        peers: Arc::clone(&peers),
        metrics: metrics.clone(),
        begun: &begun,
        addresses: &addresses,
        recovery: &recovery,
        disk: &own_disk,
    };
    let opening = startup::open(opening, ports.peer, random);
    let groups = recovery.told_during(opening, &readiness_sender).await?;
    metrics.recovery_duration.set(started.elapsed().as_secs_f64());

    let core = Arc::new(Core {
        shards: startup::shards(&groups, &settings, &parts, &metrics, &begun),
        admission: Admission::new(settings.limits.in_flight_commands_max, settings.limits.in_flight_bytes_max),
        pipelined: Arc::default(),
        replays: Places::new(settings.limits.replays_max),
        short_reads: Places::new(settings.limits.replays_max),
        waiting_reads: Places::new(settings.limits.in_flight_commands_max),
        waiting_replays: Places::new(settings.limits.replays_max),
        follows: Places::new(settings.limits.follows_max),
        turns: Turns::new(),
        identity,
        own: groups.card().node.clone(),
        groups: Arc::clone(&groups),
        peers: Arc::clone(&peers),
        metrics: metrics.clone(),
        disk,
        readiness: readiness.clone(),
        process: Arc::clone(&parts.process),
        clock: Arc::clone(&parts.clock),
        draining: CancellationToken::new(),
        stopping: CancellationToken::new(),
        started,
        settings,
    });
    let background =
        Background { core: &core, parts: &parts, dir: &dir, readiness: readiness_sender, disk: own_disk, failed: &begun.failed };
    background.spawn(&begun);
    server::spawn(ports.client, Arc::clone(&core), readiness, &begun);
    groups.set_serves(true);
    tracing::info!(node = %identity.node_id, client = addresses.client, peer = addresses.peer, "started");
    let inner = Inner { core, network: parts.network, addresses, begun, stopped: OnceCell::new() };
    Ok(Node { inner: Arc::new(inner) })
}

async fn take_directory(
    settings: &Settings,
    parts: &Components,
    dir: &Path,
    random: &mut StdRng,
    begun: &Begun,
) -> Result<Identity, StartError> {
    let unusable = |error| StartError::Directory { dir: dir.to_owned(), error };
    make_dir(&*parts.fs, dir).await.map_err(unusable)?;
    let lock = parts.fs.lock_dir(dir).await.map_err(unusable)?;
    begun.lock.get_or_init(|| lock.into());
    quarantine::check(&*parts.fs, dir).await?;
    if let Some(identity) = identity::read(&*parts.fs, dir, settings).await? {
        // No reason to refuse: a volume may be all the room that there is for a copy.
        if let Err(identity::IdentityError::Nested { path }) = identity::check_holds_none(&*parts.fs, dir).await {
            tracing::warn!(
                path,
                "another data directory lies within this one, and is not used: was a copy put one level too deep?"
            );
        }
        return Ok(identity);
    }
    if !settings.cluster.join {
        identity::check_holds_none(&*parts.fs, dir).await?;
    }
    // The log first: a directory with an identity and without a log has lost what it voted and acknowledged.
    match Log::create(&*parts.fs, &startup::log_dir(dir)).await {
        Err(LogError::Unusable { .. }) => return Err(identity::lost(dir).into()),
        created => created?,
    }
    let birth_id = uuid::Builder::from_random_bytes(rand::Rng::random(random)).into_uuid();
    Ok(identity::create(&*parts.fs, dir, settings, birth_id).await?)
}

/// How nodes reach each other: as everybody does, or so that only those are heard who know the cluster's secret.
fn peer_network(settings: &Settings, parts: &Components) -> Arc<dyn Network> {
    let (network, cluster) = (Arc::clone(&parts.network), &settings.cluster);
    if cluster.secret.is_empty() {
        return network;
    }
    Arc::new(Secured::new(network, cluster.secret.reveal(), cluster.secret_accepted.reveal()))
}

/// The ports, taken before the log and the tables are opened, so that a start that cannot succeed does not take long to fail.
struct Ports {
    client: Guard,
    peer: Guard,
    http: Option<Guard>,
}

impl Ports {
    async fn listen(
        settings: &Settings,
        parts: &Components,
        peer_network: &dyn Network,
        cut: &CancellationToken,
    ) -> Result<Self, StartError> {
        let mut guard = server::guard_settings(&settings.limits, cut);
        let listen = async |network: &dyn Network, address: &str, guard: &GuardSettings| {
            let listener = network.listen(address).await;
            let listener = listener.map_err(|error| StartError::Listen { address: address.to_owned(), error })?;
            Ok::<_, StartError>(Guard::new(listener, guard.clone()))
        };
        let network = &*parts.network;
        let client = listen(network, &settings.listen.client, &guard).await?;
        let http = &settings.listen.http;
        let http = if http.is_empty() { None } else { Some(listen(network, http, &guard).await?) };
        // A node that was not heard within that has given up.
        guard.handshake_deadline = guard.handshake_deadline.min(2 * CONNECT_MAX);
        guard.connections_max = guard.connections_max.max(PEER_CONNECTIONS_MIN);
        let peer = listen(peer_network, &settings.listen.peer, &guard).await?;
        Ok(Self { client, peer, http })
    }

    fn addresses(&self) -> Addresses {
        Addresses { client: self.client.address(), peer: self.peer.address(), http: self.http.as_ref().map(Guard::address) }
    }
}
