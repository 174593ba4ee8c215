//! Test harness: nodes in one process, each with its own runtime and in-memory disks, on a network whose links can be cut.
//!
//! A kill drops the node's runtime abruptly, and its disk keeps only what was synced.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{
    AtomicWrite, Batch, Command, Event, NodeId, Payload, PersistenceId, Reply, SequenceNumber, ShardId, StoredEvent, Timestamp,
    Write, WriteOutcome, WriterId,
};
use cairn_storage::fs::{Fs, MemoryFs};
use cairn_storage::log::{Log, LogSettings};
use cairn_storage::store::Replay;
use cairn_storage::store::{CairnStateMachine, StateMachine};
use cairn_storage::{Engine, MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use openraft::RaftNetworkFactory;
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tonic::service::Routes;
use uuid::Uuid;

use super::network::{Connector, Network};
use super::store_stall::StoreGate;
use crate::replication::network::{PeerNetwork, PeerNetworks};
use crate::replication::state::ReplicationState;
use crate::{
    Group, GroupComponents, GroupSettings, Groups, Identity, NodeDescriptor, NodeInfo, PeerService, Peers, ProposeError,
    StartError, TimeControl, Timing,
};

/// The only shard of most tests.
pub const SHARD: ShardId = ShardId(0);
/// Timeout for anything that a test expects to happen.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// A node's configuration and disks, which survive restarts.
pub struct Node {
    pub info: NodeInfo,
    pub cluster_id: Uuid,
    pub initial_members: Vec<NodeInfo>,
    fs: MemoryFs,
    pub disk: MemoryDisk,
    /// Stalls the state store's disk work.
    pub store_gate: StoreGate,
    pub settings: GroupSettings,
    pub memtable_bytes_max: usize,
    pub state_machine: Arc<dyn StateMachine>,
    pub log_settings: LogSettings,
    pub time_control: Option<Arc<dyn TimeControl>>,
    pub seed: [u8; 32],
    running: Option<Running>,
}

struct Running {
    /// `None` if it runs on the test's runtime.
    runtime: Option<Runtime>,
    groups: Arc<Groups>,
    group: Group,
    peers: Arc<Peers>,
    log: Log,
}

impl Timing {
    /// Scales all timeouts by `factor`, for busy machines.
    pub(super) fn slower(self, factor: u32) -> Self {
        Self {
            heartbeat: self.heartbeat * factor,
            election_min: self.election_min * factor,
            election_max: self.election_max * factor,
        }
    }
}

impl Node {
    pub fn new(id: u64, cluster_id: Uuid) -> Self {
        let info = NodeInfo {
            node_id: NodeId(id),
            peer_address: format!("peer-{id}:1"),
            client_address: format!("client-{id}:1"),
            instance_id: Uuid::from_u128(0xb1 << 64 | u128::from(id)),
        };
        let settings = GroupSettings { maintenance_interval: Duration::from_millis(20), ..GroupSettings::new(SHARD) };
        Self {
            info,
            cluster_id,
            initial_members: Vec::new(),
            fs: MemoryFs::new(),
            disk: MemoryDisk::new(),
            store_gate: StoreGate::default(),
            settings,
            memtable_bytes_max: StoreSettings::default().memtable_bytes_max,
            state_machine: Arc::new(CairnStateMachine),
            log_settings: LogSettings { segment_bytes: 1 << 20, ..LogSettings::default() },
            time_control: None,
            seed: [u8::try_from(id).unwrap(); 32],
            running: None,
        }
    }

    pub fn identity(&self) -> Identity {
        Identity { cluster_id: self.cluster_id, node_id: self.info.node_id, instance_id: self.info.instance_id }
    }

    pub async fn start(&mut self, network: &Network) -> Result<(), StartError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        match runtime.spawn(self.to_start(network).run()).await.unwrap() {
            Ok((groups, group, peers, log)) => {
                self.running = Some(Running { runtime: Some(runtime), groups, group, peers, log });
                Ok(())
            }
            Err(error) => {
                drop_runtime(runtime);
                Err(error)
            }
        }
    }

    /// Starts the node on the test's own runtime, which may use virtual time, and returns its only shard. It cannot be killed
    /// there.
    pub async fn start_here(&mut self, network: &Network) -> Group {
        let (groups, group, peers, log) = self.to_start(network).run().await.expect("it starts");
        self.running = Some(Running { runtime: None, groups, group: group.clone(), peers, log });
        group
    }

    fn to_start(&self, network: &Network) -> Start {
        Start {
            info: self.info.clone(),
            identity: self.identity(),
            initial_members: self.initial_members.clone(),
            fs: self.fs.clone(),
            disk: self.disk.clone(),
            store_gate: self.store_gate.clone(),
            settings: self.settings.clone(),
            memtable_bytes_max: self.memtable_bytes_max,
            state_machine: self.state_machine.clone(),
            log_settings: self.log_settings.clone(),
            time_control: self.time_control.clone(),
            seed: self.seed,
            network: network.clone(),
        }
    }

    /// Stops the node abruptly. Unsynced data is lost.
    pub fn kill(&mut self) {
        let running = self.running.take().expect("it is running");
        let Running { runtime, groups, group, peers, log } = running;
        drop_runtime(runtime.expect("it has a runtime of its own"));
        drop((groups, group, peers, log));
        self.fs.crash(|| false);
        self.disk.restart();
    }

    /// Loses the state store, but not the log.
    pub fn lose_store(&mut self) {
        assert!(self.running.is_none(), "the node must be down to lose its store");
        self.disk = MemoryDisk::new();
    }

    /// The number of WAL segment files, in use or not.
    pub fn segment_files(&self) -> usize {
        let names = futures::FutureExt::now_or_never(Fs::list(&self.fs, "/log".as_ref()));
        names.expect("memory does not wait").expect("it lists").iter().filter(|name| name.ends_with(".segment")).count()
    }

    /// Copies the log's files.
    pub fn copy_log(&self) -> MemoryFs {
        self.fs.duplicate()
    }

    /// Replaces the log's files with a copy.
    pub fn restore_log(&mut self, copy: MemoryFs) {
        assert!(!self.is_running());
        self.fs = copy;
    }

    /// Wipes both disks and sets a new instance id.
    pub fn wipe(&mut self, instance_id: Uuid) {
        assert!(self.running.is_none(), "a node is wiped while it is down");
        self.disk = MemoryDisk::new();
        self.fs = MemoryFs::new();
        self.info.instance_id = instance_id;
    }

    /// Makes the WAL's next fsync fail.
    pub fn fail_next_sync(&self) {
        self.fs.fail_sync_after(0);
    }

    /// Stalls or resumes WAL reads.
    pub fn hold_reads(&self, held: bool) {
        self.fs.hold_reads(held);
    }

    /// Stalls or resumes WAL fsyncs.
    pub fn hold_syncs(&self, held: bool) {
        self.fs.hold_syncs(held);
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn group(&self) -> &Group {
        &self.running.as_ref().expect("it is running").group
    }

    pub fn groups(&self) -> &Arc<Groups> {
        &self.running.as_ref().expect("it is running").groups
    }

    pub fn peers(&self) -> &Arc<Peers> {
        &self.running.as_ref().expect("it is running").peers
    }

    /// The client that openraft would use to call `other`.
    pub async fn network_to(&self, other: &NodeInfo) -> PeerNetwork {
        let mut networks = PeerNetworks {
            shards: self.settings.shards,
            peers: self.peers().clone(),
            shard: SHARD,
            replication: Arc::new(ReplicationState::new(
                &self.settings,
                self.group().log().clone(),
                self.group().store().clone(),
                Arc::default(),
            )),
            reconnected: tokio::sync::mpsc::channel(1).0,
        };
        networks.replication.cancellation.listen_to(self.group().raft().server_metrics());
        networks.new_client(other.node_id.0, other).await
    }

    pub fn log(&self) -> &Log {
        &self.running.as_ref().expect("it is running").log
    }

    pub fn runtime(&self) -> &Runtime {
        self.running.as_ref().and_then(|running| running.runtime.as_ref()).expect("it is running on its own runtime")
    }

    /// All applied events of a journal on this node.
    pub async fn events(&self, name: &str) -> Vec<StoredEvent> {
        replay(self.group().store(), name).await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(Running { runtime: Some(runtime), .. }) = self.running.take() {
            drop_runtime(runtime);
        }
    }
}

struct Start {
    info: NodeInfo,
    identity: Identity,
    initial_members: Vec<NodeInfo>,
    fs: MemoryFs,
    disk: MemoryDisk,
    store_gate: StoreGate,
    settings: GroupSettings,
    memtable_bytes_max: usize,
    state_machine: Arc<dyn StateMachine>,
    log_settings: LogSettings,
    time_control: Option<Arc<dyn TimeControl>>,
    seed: [u8; 32],
    network: Network,
}

impl Start {
    async fn run(self) -> Result<(Arc<Groups>, Group, Arc<Peers>, Log), StartError> {
        let log_settings = self.log_settings.clone();
        let dir = PathBuf::from("/log");
        if !self.fs.exists(&dir).await.expect("check the log directory") {
            Log::create(&self.fs, &dir).await.expect("create the log");
        }
        let opened = Log::open(Arc::new(self.fs), dir, log_settings).await;
        let (log, writer, _report) = opened.expect("the log opens");
        tokio::spawn(writer.run());
        let shard_log = log.shard(SHARD);
        let store_settings = StoreSettings {
            memtable_bytes_max: self.memtable_bytes_max,
            state_machine: self.state_machine,
            // A new journal then needs a lookup, which tests can stall.
            cached_heads_max: 0,
            ..StoreSettings::default()
        };
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(self.disk));
        let durable = Some(shard_log.durable());
        let store =
            ShardStore::open(engine, SHARD, Arc::new(self.store_gate), durable, store_settings).await.expect("the store opens");
        let descriptor = NodeDescriptor {
            cluster_id: self.identity.cluster_id,
            node: self.info.clone(),
            shards: 1,
            state_machine_version: cairn_machine::STATE_MACHINE_VERSION,
        };
        let groups = Arc::new(Groups::new(descriptor, 0, std::slice::from_ref(&shard_log)));
        let connector = Connector { network: self.network.clone(), from: self.info.peer_address.clone() };
        let peers = Peers::new(self.identity, 1, Arc::new(connector), None);
        let incoming = self.network.listen(&self.info.peer_address);
        tokio::spawn(PeerService::new(groups.clone(), None).serve(Routes::default(), incoming, std::future::pending()));
        let components =
            GroupComponents { log: shard_log, store, peers: peers.clone(), time_control: self.time_control, seed: self.seed };
        let group = Group::start(self.settings, components).await?;
        groups.insert(group.clone());
        groups.set_serves(true);
        if self.initial_members.first() == Some(&self.info) && !group.is_initialized() {
            tokio::spawn(initialize(group.clone(), peers.clone(), self.initial_members));
        }
        Ok((groups, group, peers, log))
    }
}

/// Initializes the shard on its first member once the others respond, so that this member is the first leader.
async fn initialize(group: Group, peers: Arc<Peers>, members: Vec<NodeInfo>) {
    for member in &members[1..] {
        while peers.probe(&member.peer_address).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    // A test may have stopped the node.
    let _ = group.initialize(members).await;
}

#[expect(clippy::disallowed_methods, reason = "a runtime must not be dropped inside of another one")]
fn drop_runtime(runtime: Runtime) {
    std::thread::spawn(move || drop(runtime)).join().unwrap();
}

/// A test cluster.
pub struct TestCluster {
    pub network: Network,
    pub nodes: Vec<Node>,
}

impl TestCluster {
    /// Nodes 1 to `count`, not running.
    pub fn new(count: u64) -> Self {
        let cluster_id = Uuid::from_u128(0xca1);
        Self { network: Network::default(), nodes: (1..=count).map(|id| Node::new(id, cluster_id)).collect() }
    }

    /// A bootstrapped cluster with a leader.
    pub async fn bootstrapped(count: u64) -> Self {
        Self::bootstrapped_slower(count, 1).await
    }

    /// Like [`Self::bootstrapped`], with timeouts long enough to keep the leader on a busy machine.
    pub async fn bootstrapped_stable(count: u64) -> Self {
        Self::bootstrapped_slower(count, 4).await
    }

    /// Like [`Self::bootstrapped`], with timeouts scaled by `factor`.
    pub async fn bootstrapped_slower(count: u64, factor: u32) -> Self {
        let mut cluster = Self::with_initial_members(count, factor);
        cluster.start_all().await;
        cluster.await_bootstrap().await;
        cluster
    }

    /// Like [`Self::bootstrapped_slower`], on the test's own runtime. In virtual time elections are instant and machine load has
    /// no effect. Fixed limits, such as stream timeouts, are not scaled here either.
    pub async fn in_virtual_time(count: u64, factor: u32) -> Self {
        let mut cluster = Self::with_initial_members(count, factor);
        cluster.start_all_here().await;
        cluster.await_bootstrap().await;
        cluster
    }

    /// Unstarted initial members, with timeouts scaled by `factor`.
    pub fn with_initial_members(count: u64, factor: u32) -> Self {
        let mut cluster = Self::new(count);
        cluster.set_initial_members();
        for node in &mut cluster.nodes {
            node.settings.timing = node.settings.timing.slower(factor);
        }
        cluster
    }

    /// Waits until the cluster has a leader and its first membership is committed, so that it can be changed.
    pub async fn await_bootstrap(&self) {
        let leader = self.leader().await;
        until("the first membership is committed", || (self.nodes[leader].group().status().committed? > 0).then_some(())).await;
    }

    /// Makes all nodes initial members.
    pub fn set_initial_members(&mut self) {
        let initial_members: Vec<_> = self.nodes.iter().map(|node| node.info.clone()).collect();
        for node in &mut self.nodes {
            node.initial_members = initial_members.clone();
            node.settings.recovery_peers =
                initial_members.iter().filter(|other| **other != node.info).map(|other| other.peer_address.clone()).collect();
        }
    }

    pub async fn start_all(&mut self) {
        for node in &mut self.nodes {
            node.start(&self.network).await.expect("it starts");
        }
    }

    /// As [`Node::start_here`].
    pub async fn start_all_here(&mut self) {
        for node in &mut self.nodes {
            node.start_here(&self.network).await;
        }
    }

    pub async fn start(&mut self, index: usize) {
        self.nodes[index].start(&self.network).await.expect("it starts");
    }

    /// Waits for a leader that a quorum follows, and returns its index.
    pub async fn leader(&self) -> usize {
        until("a leader", || {
            let running: Vec<usize> = (0..self.nodes.len()).filter(|index| self.nodes[*index].is_running()).collect();
            let leader = running.iter().copied().find(|index| self.nodes[*index].group().is_leader())?;
            let id = self.nodes[leader].info.node_id;
            let followed = |index: &&usize| self.nodes[**index].group().leader().is_some_and(|leader| leader.node_id == id);
            let voters = self.nodes[leader].group().status().members.voters.len();
            (running.iter().filter(followed).count() * 2 > voters).then_some(leader)
        })
        .await
    }

    /// Writes one event, at whichever node leads, until it is acknowledged.
    pub async fn write(&self, name: &str, number: u64) {
        self.write_bytes(name, number, Bytes::from(format!("{name}/{number}"))).await;
    }

    /// Writes one event with a payload, at whichever node leads, until it is acknowledged.
    pub async fn write_bytes(&self, name: &str, number: u64, bytes: Bytes) {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|index| self.nodes[*index].is_running()).collect();
        self.write_among(&running, name, number, bytes).await;
    }

    /// As [`Self::write_bytes`], at whichever of these nodes leads.
    pub async fn write_among(&self, indexes: &[usize], name: &str, number: u64, bytes: Bytes) {
        let end = Instant::now() + TIMEOUT;
        loop {
            for index in indexes {
                match self.nodes[*index].group().propose(batch(name, number, bytes.clone())).await {
                    Ok(replies) => return assert_stored(&replies),
                    Err(ProposeError::NotLeader { .. } | ProposeError::Unknown | ProposeError::Overloaded) => {}
                    Err(ProposeError::Stopped) => panic!("a running shard is stopped"),
                }
            }
            assert!(Instant::now() < end, "no node accepted event {number} of {name}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until every running node has exactly these events and the same state hash.
    pub async fn converge(&self, name: &str, numbers: &[u64]) {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|index| self.nodes[*index].is_running()).collect();
        self.converge_on(&running, name, numbers).await;
    }

    /// Like [`Self::converge`], for the given nodes.
    pub async fn converge_on(&self, indexes: &[usize], name: &str, numbers: &[u64]) {
        let end = Instant::now() + TIMEOUT;
        for node in indexes.iter().map(|index| &self.nodes[*index]) {
            loop {
                let events = node.events(name).await;
                let found: Vec<u64> = events.iter().map(|event| event.event.sequence_number.0).collect();
                if found == numbers {
                    break;
                }
                assert!(Instant::now() < end, "node {} has {found:?}, not {numbers:?}", node.info.node_id);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        let same = || {
            let hashes: BTreeSet<_> = indexes.iter().map(|index| self.nodes[*index].group().status().state_hash).collect();
            (hashes.len() == 1).then_some(())
        };
        until("equal states", same).await;
    }
}

/// Polls until `poll` returns a value.
pub async fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < end, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// A batch with one event.
pub fn write(name: &str, number: u64) -> Batch {
    batch(name, number, Bytes::from(format!("{name}/{number}")))
}

/// A batch with one event with a payload.
pub fn batch(name: &str, number: u64, bytes: Bytes) -> Batch {
    let event = Event {
        sequence_number: SequenceNumber(number),
        payload: Payload { serializer_id: 1, manifest: String::new(), bytes },
        adapter_manifest: String::new(),
        metadata: None,
        tags: Vec::new(),
    };
    let command = Command::Write(Write {
        persistence_id: PersistenceId::new(name).unwrap(),
        writer: WriterId::new("test").unwrap(),
        epoch: None,
        after: None,
        atomic_writes: [AtomicWrite::new(&[event]).unwrap()].into(),
        marks: None,
    });
    Batch { moment: Timestamp(1), commands: vec![command] }
}

pub fn assert_stored(replies: &[Reply]) {
    let [Reply::Write(reply)] = replies else { panic!("one reply to one write: {replies:?}") };
    assert!(reply.outcomes.iter().all(|outcome| matches!(outcome, WriteOutcome::Stored { .. })), "{reply:?}");
}

pub async fn replay(store: &ShardStore, name: &str) -> Vec<StoredEvent> {
    let name = PersistenceId::new(name).unwrap();
    let (mut events, mut from, mut captured) = (Vec::new(), SequenceNumber(1), None);
    loop {
        let replay = Replay { from, events_max: 1000, bytes_max: 1 << 20, include_deleted: true, captured, ..Replay::ALL };
        let page = store.read_events(&name, replay).await.unwrap();
        events.extend(page.events);
        captured = Some(page.watermarks);
        match page.next {
            Some(next) => from = next,
            None => return events,
        }
    }
}
