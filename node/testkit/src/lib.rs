//! An in-process test cluster. Each node has its own runtime, so dropping that runtime simulates a crash. With
//! [`Cluster::on_test_runtime`], the nodes share the test's runtime instead, whose clock may be paused.

#![allow(missing_docs, reason = "the crate is not published")]

mod free_space;
pub mod raw_http2;
mod wait;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cairn_api::v1;
use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::snapshots_client::SnapshotsClient;
use cairn_client::Cairn;
use cairn_machine::{NodeId, StoredEvent};
use cairn_node::{Components, DuplexNetwork, FounderSettings, Io, Network, Node, Settings, StartError};
use cairn_storage::MemoryDisk;
use cairn_storage::blocking::{Blocking, Job, ThreadBlocking};
use cairn_storage::fs::{Fs, MemoryFs, OsFs};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint, Uri};

use free_space::{FreeSpace, LimitedFs, SizedFjall};
pub use wait::{DEADLINE, WAIT_MAX, eventually, eventually_within, now, pause, wait_for};

/// The cluster secret.
pub const SECRET: &str = "known to the nodes of this test";

/// What survives a node's crash.
#[derive(Clone)]
pub enum Disk {
    /// In memory.
    Memory { fs: MemoryFs, store: MemoryDisk },
    /// In a directory that the test owns.
    Files { dir: PathBuf },
}

/// One node of a test's cluster, running or not.
pub struct Member {
    pub settings: Settings,
    pub disk: Disk,
    /// This node's view of the network.
    pub network: Arc<dyn Network>,
    /// The free disk space reported to the node. On files, the size of its state store is subtracted.
    pub free_space: Arc<AtomicU64>,
    /// One permit per state store job that may still run. Permits are consumed.
    pub jobs_allowed: Arc<Semaphore>,
    customizers: Vec<Customizer>,
    starting: Option<JoinHandle<Result<Node, StartError>>>,
    node: Option<Node>,
    /// Its own runtime, unless it runs on the test's.
    runtime: Option<Runtime>,
    /// Held by every running state store job, because those threads outlive the runtime.
    jobs: Arc<()>,
}

type Customizer = Box<dyn Fn(&mut Components) + Send + Sync>;

/// A cluster inside the test's process.
pub struct Cluster {
    pub network: DuplexNetwork,
    pub members: BTreeMap<u64, Member>,
    on_test_runtime: bool,
}

/// Where a node listens for clients.
pub fn client_address(id: u64) -> String {
    format!("node-{id}:1")
}

/// Where a node listens for peers.
pub fn peer_address(id: u64) -> String {
    format!("node-{id}:2")
}

/// Where a node listens for HTTP.
pub fn http_address(id: u64) -> String {
    format!("node-{id}:3")
}

/// Settings of one of `count` initial members.
pub fn member_settings(id: u64, count: u64, shards: u16) -> Settings {
    let mut settings = Settings::default();
    settings.cluster.id = uuid::Uuid::from_u128(0xCA1);
    settings.cluster.secret = SECRET.into();
    settings.auth.allow_anonymous = true;
    settings.cluster.shards = Some(shards);
    settings.cluster.founders = (1..=count)
        .map(|id| FounderSettings { node_id: id, peer_address: peer_address(id), client_address: client_address(id) })
        .collect();
    settings.node.id = id;
    settings.listen.client = client_address(id);
    settings.listen.peer = peer_address(id);
    settings.listen.http = http_address(id);
    settings.storage.segment_bytes = 8 * 1024 * 1024;
    settings
}

/// Lengthens the election timeouts so that leadership is stable on a busy machine. For tests that do not retry.
pub fn slow_elections(settings: &mut Settings) {
    settings.raft.election_timeout_ms_min = 2_000;
    settings.raft.election_timeout_ms_max = 2_500;
}

/// Settings of a node that waits to be added.
pub fn joining_settings(id: u64, shards: u16) -> Settings {
    let mut settings = member_settings(id, 1, shards);
    settings.cluster.founders.clear();
    settings.cluster.join = true;
    settings
}

impl Disk {
    pub fn memory() -> Self {
        Self::Memory { fs: MemoryFs::new(), store: MemoryDisk::new() }
    }

    pub fn components(&self, network: Arc<dyn Network>, id: u64, free_space: &Arc<AtomicU64>) -> Components {
        let mut seed = [0; 32];
        // Each start gets a new seed, and so a wiped node gets a new instance id, as in production.
        seed[..16].copy_from_slice(uuid::Uuid::new_v4().as_bytes());
        seed[16] = id as u8;
        // Only the storage components depend on the disk.
        let components = Components { network, seed, ..Components::memory().expect("randomness") };
        match self {
            Self::Memory { fs, store } => {
                let (fs, engine) = (Arc::new(fs.clone()), Arc::new(store.clone()));
                Components { fs: fs.clone(), log_fs: fs, engine, ..components }
            }
            Self::Files { dir } => Components {
                fs: Arc::new(OsFs::inline()),
                log_fs: Arc::new(OsFs::inline()),
                engine: Arc::new(SizedFjall { free_space: FreeSpace { bytes: Arc::clone(free_space), dir: Some(dir.clone()) } }),
                blocking: Arc::new(ThreadBlocking::start("test-tables", 2).expect("threads")),
                ..components
            },
        }
    }

    pub fn fs(&self) -> Arc<dyn Fs> {
        match self {
            Self::Memory { fs, .. } => Arc::new(fs.clone()),
            Self::Files { .. } => Arc::new(OsFs::inline()),
        }
    }

    fn dir(&self) -> Option<PathBuf> {
        match self {
            Self::Memory { .. } => None,
            Self::Files { dir } => Some(dir.clone()),
        }
    }
}

impl Member {
    pub fn data_dir(&self) -> PathBuf {
        self.settings.data_dir.clone().unwrap_or_else(|| "memory".into())
    }

    /// The file system of a disk in memory.
    pub fn memory_fs(&self) -> &MemoryFs {
        let Disk::Memory { fs, .. } = &self.disk else { panic!("the disk is not in memory") };
        fs
    }

    /// Changes the components of every later start.
    pub fn customize(&mut self, change: impl Fn(&mut Components) + Send + Sync + 'static) {
        self.customizers.push(Box::new(change));
    }

    fn handle(&self) -> Handle {
        self.runtime.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

/// Runs blocking jobs so that a test can await or stall them.
struct Counted {
    threads: Arc<dyn Blocking>,
    allowed: Arc<Semaphore>,
    jobs: Arc<()>,
}

#[async_trait::async_trait]
impl Blocking for Counted {
    async fn run_boxed(&self, job: Job) {
        self.allowed.acquire().await.expect("semaphore is never closed").forget();
        let running = Arc::clone(&self.jobs);
        let counted = move || {
            job();
            drop(running);
        };
        self.threads.run_boxed(Box::new(counted)).await;
    }
}

impl Cluster {
    /// A cluster of initial members, started and ready.
    pub async fn bootstrap(count: u64, shards: u16) -> Self {
        Self::bootstrap_on(count, shards, |_| Disk::memory()).await
    }

    /// Like [`Cluster::bootstrap`], on the given disks.
    pub async fn bootstrap_on(count: u64, shards: u16, disk: impl Fn(u64) -> Disk) -> Self {
        Self::bootstrap_with(count, shards, disk, |_| {}).await
    }

    /// As [`Cluster::bootstrap`], with [`slow_elections`].
    pub async fn bootstrap_stable(count: u64, shards: u16) -> Self {
        Self::with_settings(count, shards, slow_elections).await
    }

    /// Like [`Cluster::bootstrap`], with the given disks and settings.
    pub async fn bootstrap_with(count: u64, shards: u16, disk: impl Fn(u64) -> Disk, change: impl Fn(&mut Settings)) -> Self {
        let mut cluster = Self::of_members(count, shards, disk, change);
        cluster.start_all().await;
        cluster
    }

    /// Like [`Cluster::bootstrap_with`], in memory.
    pub async fn with_settings(count: u64, shards: u16, change: impl Fn(&mut Settings)) -> Self {
        Self::bootstrap_with(count, shards, |_| Disk::memory(), change).await
    }

    /// Initial members that are not started.
    pub fn of_members(count: u64, shards: u16, disk: impl Fn(u64) -> Disk, change: impl Fn(&mut Settings)) -> Self {
        let mut cluster = Self::empty();
        for id in 1..=count {
            let mut settings = member_settings(id, count, shards);
            change(&mut settings);
            cluster.add(settings, disk(id));
        }
        cluster
    }

    /// Initial members in memory that are not started, and will run on the test's runtime. They cannot be killed.
    pub fn on_test_runtime(count: u64, shards: u16, change: impl Fn(&mut Settings)) -> Self {
        let mut cluster = Self::of_members(count, shards, |_| Disk::memory(), change);
        cluster.on_test_runtime = true;
        cluster
    }

    pub fn empty() -> Self {
        // `RUST_LOG=info` shows the nodes' logs.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
        Self { network: DuplexNetwork::new(), members: BTreeMap::new(), on_test_runtime: false }
    }

    /// Registers a node without starting it.
    pub fn add(&mut self, settings: Settings, disk: Disk) {
        let member = Member {
            settings: Settings { data_dir: disk.dir(), ..settings },
            disk,
            network: Arc::new(self.network.clone()),
            free_space: Arc::new(AtomicU64::new(u64::MAX)),
            jobs_allowed: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            customizers: Vec::new(),
            starting: None,
            node: None,
            runtime: None,
            jobs: Arc::default(),
        };
        self.members.insert(member.settings.node.id, member);
    }

    /// Starts those that are not running, and waits until all are ready.
    pub async fn start_all(&mut self) {
        let stopped = self.members.iter().filter(|(_, member)| member.node.is_none());
        for id in stopped.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.start(id).await;
        }
        self.all_ready().await;
    }

    pub async fn start(&mut self, id: u64) {
        self.try_start(id).await.unwrap_or_else(|error| panic!("node {id} starts: {error}"));
    }

    pub async fn try_start(&mut self, id: u64) -> Result<(), StartError> {
        self.begin_start(id);
        self.finish_start(id).await
    }

    /// Starts a node in the background, for a start that may wait.
    pub fn begin_start(&mut self, id: u64) {
        let has_own_runtime = !self.on_test_runtime;
        let member = self.member(id);
        let mut components = member.disk.components(Arc::clone(&member.network), id, &member.free_space);
        member.customizers.iter().for_each(|change| change(&mut components));
        components.blocking = Arc::new(Counted {
            threads: components.blocking,
            allowed: Arc::clone(&member.jobs_allowed),
            jobs: Arc::clone(&member.jobs),
        });
        components.fs = Arc::new(LimitedFs {
            inner: components.fs,
            free_space: FreeSpace { bytes: Arc::clone(&member.free_space), dir: member.disk.dir() },
        });
        member.runtime = has_own_runtime.then(|| {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder.worker_threads(1).thread_name(format!("node-{id}")).enable_all().build().expect("a runtime")
        });
        member.starting = Some(member.handle().spawn(Node::start(member.settings.clone(), components)));
    }

    pub fn is_starting(&self, id: u64) -> bool {
        self.members[&id].starting.as_ref().is_some_and(|starting| !starting.is_finished())
    }

    /// Waits for the end of a start in the background, if there is one.
    pub async fn finish_start(&mut self, id: u64) -> Result<(), StartError> {
        let member = self.member(id);
        let Some(starting) = member.starting.take() else { return Ok(()) };
        let started = starting.await.expect("the start does not panic");
        if let Some(runtime) = member.runtime.take_if(|_| started.is_err()) {
            runtime.shutdown_background();
        }
        member.node = Some(started?);
        Ok(())
    }

    /// Aborts a start in the background, if there is one. A node whose start has completed keeps running.
    pub async fn cancel_start(&mut self, id: u64) {
        if let Some(starting) = self.member(id).starting.take() {
            starting.abort();
            self.member(id).node = starting.await.ok().and_then(Result::ok);
        }
    }

    pub fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("was added")
    }

    pub fn node(&self, id: u64) -> &Node {
        self.members[&id].node.as_ref().expect("is running")
    }

    /// Holds the syncs of these nodes, and of no others.
    pub fn hold_syncs(&self, held: &[u64]) {
        for (id, member) in &self.members {
            member.memory_fs().hold_syncs(held.contains(id));
        }
    }

    pub fn running(&self) -> Vec<u64> {
        self.members.iter().filter(|(_, member)| member.node.is_some()).map(|(id, _)| *id).collect()
    }

    pub async fn all_ready(&self) {
        for id in self.running() {
            let node = self.node(id);
            if tokio::time::timeout(WAIT_MAX, node.ready()).await.is_err() {
                panic!("node {id} is not ready: {:?}", node.not_ready());
            }
        }
    }

    /// Kills a node as SIGKILL would. Only synced data survives.
    pub fn kill(&mut self, id: u64) {
        end(self.member(id).runtime.take().expect("runs on its own runtime"));
        self.member(id).node = None;
        self.await_jobs(id);
        if let Disk::Memory { fs, .. } = &self.members[&id].disk {
            fs.crash(|| false);
        }
    }

    /// Stops a node as SIGTERM would.
    pub async fn stop(&mut self, id: u64) {
        let member = self.member(id);
        let node = member.node.take().expect("is running");
        member.handle().spawn(async move { node.shutdown().await }).await.expect("the stop does not panic");
        if let Some(runtime) = member.runtime.take() {
            end(runtime);
            self.await_jobs(id);
        }
    }

    /// Waits for the node's blocking jobs, so that nothing touches its files after it is gone.
    fn await_jobs(&self, id: u64) {
        wait_for("the node's jobs end", || (Arc::strong_count(&self.members[&id].jobs) == 1).then_some(()));
    }

    /// Waits until exactly one running node leads the shard, and returns it.
    pub async fn leader(&self, shard: u16) -> u64 {
        let running = self.running();
        eventually("one leader", async || {
            let leaders: Vec<_> = running.iter().filter(|id| self.node(**id).leads().iter().any(|led| led.0 == shard)).collect();
            (leaders.len() == 1).then(|| *leaders[0])
        })
        .await
    }

    /// Waits until the shard's leader knows that a node has its whole log. A commit alone does not imply that.
    pub async fn wait_until_replicated(&self, id: u64, shard: u16) {
        let leader = self.node(self.leader(shard).await);
        let lag = || Some(leader.status()[usize::from(shard)].replication.get(&NodeId(id))?.lag_entries);
        eventually("the leader reports no lag", async || (lag() == Some(0)).then_some(())).await;
    }

    pub async fn follower(&self, shard: u16) -> u64 {
        let leader = self.leader(shard).await;
        self.running().into_iter().find(|id| *id != leader).expect("there is another node")
    }

    pub fn channel(&self, id: u64) -> Channel {
        channel(&self.network, &client_address(id))
    }

    pub fn journal(&self, id: u64) -> JournalClient<Channel> {
        JournalClient::new(self.channel(id)).max_decoding_message_size(16 * 1024 * 1024)
    }

    pub fn snapshots(&self, id: u64) -> SnapshotsClient<Channel> {
        SnapshotsClient::new(self.channel(id))
    }

    pub fn admin(&self, id: u64) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel(id))
    }

    pub async fn status(&self, id: u64) -> v1::StatusResponse {
        self.admin(id).status(v1::StatusRequest {}).await.expect("status").into_inner()
    }

    /// Writes an event at the current leader, retrying until the outcome is known.
    pub async fn write(&self, persistence_id: &str, number: i64, data: &[u8]) -> v1::WriteResponse {
        let request = write_request(persistence_id, number, data);
        eventually("the write is acknowledged", async || {
            for id in self.running() {
                match self.journal(id).write(timed(request.clone())).await {
                    Ok(response) => return Some(response.into_inner()),
                    Err(status) if is_transient(&status) => {}
                    Err(status) => panic!("write {persistence_id} {number}: {status}"),
                }
            }
            None
        })
        .await
    }

    /// Replays a whole journal from one node.
    pub async fn replay(&self, id: u64, persistence_id: &str, freshness: v1::Freshness) -> (Vec<v1::StoredEvent>, v1::ReplayEnd) {
        let request = replay_request(persistence_id, freshness);
        let mut stream = self.journal(id).replay(request).await.expect("replay").into_inner();
        let mut events = Vec::new();
        loop {
            let message = stream.message().await.expect("the replay continues").expect("the replay has an end marker");
            events.extend(message.events.decode().expect("are legal").into_iter().map(v1::StoredEvent::from));
            if let Some(end) = message.end {
                assert!(stream.message().await.expect("the end").is_none());
                return (events, end);
            }
        }
    }

    pub async fn payloads(&self, id: u64, persistence_id: &str) -> Vec<Vec<u8>> {
        let (events, _) = self.replay(id, persistence_id, strong()).await;
        events.iter().map(payload).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in self.members.values_mut() {
            member.node = None;
            if let Some(runtime) = member.runtime.take() {
                runtime.shutdown_background();
            }
        }
    }
}

/// Shuts a runtime down and joins its threads, so that nothing of the node keeps running.
#[allow(clippy::disallowed_methods, reason = "a runtime cannot be ended from within another one")]
fn end(runtime: Runtime) {
    std::thread::spawn(move || runtime.shutdown_timeout(Duration::from_secs(5))).join().expect("the runtime ends");
}

/// A single-node cluster on the test's own runtime, whose clock may be paused, and a journal client.
pub async fn single_node() -> (Node, JournalClient<Channel>) {
    let network = DuplexNetwork::new();
    let components = Components { network: Arc::new(network.clone()), ..Components::memory().expect("randomness") };
    let node = Node::start(member_settings(1, 1, 1), components).await.expect("starts");
    node.ready().await;
    (node, JournalClient::new(channel(&network, &client_address(1))))
}

/// The client of an embedded node.
pub async fn client_of(node: &Node) -> Cairn {
    let address = node.addresses().client.clone();
    Cairn::builder().endpoints([address]).connector(node.connector()).connect().await.expect("connects")
}

pub async fn payloads(cairn: &Cairn, persistence_id: &str) -> Vec<Vec<u8>> {
    let journal = cairn.journal(persistence_id).expect("a name");
    let mut events = journal.replay(..).start();
    let mut payloads = Vec::new();
    while let Some(stored) = events.next().await.expect("is replayed") {
        payloads.push(stored.event.payload.bytes.to_vec());
    }
    payloads
}

/// A channel over the in-process network.
pub fn channel(network: &DuplexNetwork, address: &str) -> Channel {
    let network = network.clone();
    let address = address.to_owned();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let (network, address) = (network.clone(), address.clone());
        async move { network.connect(&address).await.map(TokioIo::new) }
    }))
}

/// A request with a 2 s deadline.
pub fn timed<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(Duration::from_secs(2));
    request
}

/// A request with one metadata entry.
pub fn with_metadata<T>(message: T, key: &'static str, value: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(key, value.parse().expect("is legal in metadata"));
    request
}

/// A request of a client that routes by itself.
pub fn unforwarded<T>(message: T) -> tonic::Request<T> {
    with_metadata(message, cairn_api::FORWARD_METADATA, "false")
}

/// Whether a failure is transient, so that the request is retried.
pub fn is_transient(status: &tonic::Status) -> bool {
    use v1::Reason;
    match v1::Failure::from_status(status) {
        Some(failure) => matches!(
            failure.reason(),
            Reason::NotLeader | Reason::NoLeader | Reason::Unavailable | Reason::Overloaded | Reason::Unknown | Reason::Behind
        ),
        // The connection broke.
        None => true,
    }
}

/// The reason of a node's failure response.
pub fn reason<T: std::fmt::Debug>(outcome: Result<T, tonic::Status>) -> v1::Reason {
    let status = outcome.expect_err("is refused");
    let failure = v1::Failure::from_status(&status).unwrap_or_else(|| panic!("a failure of ours: {status:?}"));
    failure.reason()
}

pub fn event(number: i64, data: &[u8]) -> v1::Event {
    let payload = v1::Payload { serializer_id: 1, manifest: "m".into(), data: bytes::Bytes::copy_from_slice(data) };
    v1::Event { sequence_number: number, payload: Some(payload), ..v1::Event::default() }
}

/// A write of one event that must directly follow the previous one.
pub fn write_request(persistence_id: &str, number: i64, data: &[u8]) -> v1::WriteRequest {
    v1::WriteRequest {
        persistence_id: persistence_id.to_owned(),
        writer_id: "writer".to_owned(),
        epoch: None,
        after: Some(number - 1),
        atomic_writes: vec![v1::AtomicWrite { events: vec![event(number, data)] }],
    }
}

pub fn replay_request(persistence_id: &str, freshness: v1::Freshness) -> v1::ReplayRequest {
    v1::ReplayRequest {
        persistence_id: persistence_id.to_owned(),
        from: 1,
        to: i64::MAX,
        max: i64::MAX,
        include_deleted: false,
        include_skipped: false,
        freshness: Some(freshness),
        whole_writes: false,
    }
}

pub fn strong() -> v1::Freshness {
    v1::Freshness { kind: Some(v1::freshness::Kind::Strong(v1::freshness::Strong {})) }
}

pub fn local() -> v1::Freshness {
    v1::Freshness { kind: Some(v1::freshness::Kind::Local(v1::freshness::Local {})) }
}

pub fn at_least(number: i64) -> v1::Freshness {
    v1::Freshness { kind: Some(v1::freshness::Kind::AtLeast(number)) }
}

pub fn payload(event: &v1::StoredEvent) -> Vec<u8> {
    stored_event(event).event.payload.bytes.to_vec()
}

/// Sends one HTTP/1.1 request and returns the whole response.
pub async fn http(cluster: &Cluster, id: u64, request: &str) -> String {
    let io = cluster.network.connect(&http_address(id)).await.expect("connects");
    http_over(io, request).await
}

pub async fn http_over(mut io: Io, request: &str) -> String {
    io.write_all(request.as_bytes()).await.expect("writes");
    let mut response = Vec::new();
    tokio::time::timeout(WAIT_MAX, io.read_to_end(&mut response)).await.expect("in time").expect("reads");
    String::from_utf8_lossy(&response).into_owned()
}

pub fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
}

pub fn stored_event(event: &v1::StoredEvent) -> StoredEvent {
    event.clone().try_into().expect("a legal event")
}

/// The first atomic write's outcome, which must be that it was stored.
pub fn stored(response: &v1::WriteResponse) -> v1::write_outcome::Stored {
    match response.outcomes.first().and_then(|outcome| outcome.kind.clone()) {
        Some(v1::write_outcome::Kind::Stored(stored)) => stored,
        other => panic!("stored: {other:?}"),
    }
}
