//! Machines that run the same settings on the test's runtime. Their nodes may wait inside `Node::start`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1;
use cairn_client::Cairn;
use cairn_node::{Network, Node, Settings, StartError};
use cairn_storage::fs::{OpenMode, read_file};
use cairn_testkit::{
    Cluster, Disk, Member, client_address, client_of, eventually_within, get, http_address, http_over, payloads, peer_address,
};

/// Enough journals to have some in each shard.
const JOURNALS: [&str; 4] = ["a", "b", "c", "d"];
const PAYLOAD: &str = "some payload that is easy to find";
/// The machines of one test share a thread.
const WAIT_MAX: Duration = Duration::from_secs(120);

pub struct Machines {
    cluster: Cluster,
    /// Events per journal.
    written: usize,
}

/// The settings of machine `n`, with machines 1 to `listed` as peers.
pub fn settings(n: u64, listed: u64) -> Settings {
    let mut settings = Settings { insecure: true, ..Settings::default() };
    settings.cluster.shards = Some(2);
    settings.discovery.cluster_name = "orders".to_owned();
    settings.discovery.peers = (1..=listed).map(peer_address).collect();
    settings.discovery.advertise_host = Some(format!("node-{n}"));
    settings.auth.allow_anonymous = true;
    (settings.listen.client, settings.listen.peer, settings.listen.http) = (client_address(n), peer_address(n), http_address(n));
    settings.storage.segment_bytes = 8 * 1024 * 1024;
    settings
}

impl Machines {
    /// Machines 1 to 5, not started, of which `listed` are peers.
    pub fn new(listed: u64) -> Self {
        let mut cluster = Cluster::on_test_runtime(5, 2, |_| {});
        cluster.members.iter_mut().for_each(|(n, member)| member.settings = settings(*n, listed));
        Self { cluster, written: 0 }
    }

    /// Three voters with some events.
    pub async fn three() -> Self {
        Self::new(3).bootstrapped().await
    }

    pub async fn bootstrapped(mut self) -> Self {
        self.start(&[1, 2, 3]);
        self.expect_voters(&[1, 2, 3]).await;
        self.write(1).await;
        self
    }

    pub fn machine(&mut self, n: u64) -> &mut Member {
        self.cluster.member(n)
    }

    /// The names in the data directory, the WAL and the state store.
    pub async fn files(&mut self, n: u64) -> Vec<String> {
        let (fs, dir) = (self.machine(n).disk.fs(), self.machine(n).data_dir());
        let list = async |dir: PathBuf| fs.list(&dir).await.unwrap_or_default();
        [list(dir.clone()).await, list(dir.join("log")).await, list(dir.join("tables")).await].concat()
    }

    pub async fn overwrite(&mut self, n: u64, name: &str, offset: u64, bytes: &'static [u8]) {
        let (fs, dir) = (self.machine(n).disk.fs(), self.machine(n).data_dir());
        let file = fs.open(&dir.join(name), OpenMode::Create).await.expect("opens");
        file.write_at(offset, Bytes::from_static(bytes)).await.expect("is written");
        file.sync_data().await.expect("is synced");
        fs.sync_dir(&dir).await.expect("is synced");
    }

    /// Changes a byte of the first event in the WAL.
    pub async fn corrupt_log(&mut self, n: u64) {
        let segment = self.files(n).await.into_iter().find(|name| name.ends_with(".segment")).expect("a segment");
        let (machine, name) = (self.machine(n), format!("log/{segment}"));
        let bytes = read_file(&*machine.disk.fs(), &machine.data_dir().join(&name), usize::MAX).await.expect("is read");
        let at = bytes.windows(PAYLOAD.len()).position(|window| window == PAYLOAD.as_bytes()).expect("an event");
        self.overwrite(n, &name, at as u64, b"?").await;
    }

    pub fn put_on_files(&mut self, n: u64, dir: PathBuf) {
        self.machine(n).settings.data_dir = Some(dir.clone());
        self.machine(n).disk = Disk::Files { dir };
    }

    pub fn start(&mut self, machines: &[u64]) {
        machines.iter().for_each(|n| self.cluster.begin_start(*n));
    }

    /// Waits for the start to end.
    pub async fn try_node(&mut self, n: u64) -> Result<Node, StartError> {
        let Ok(started) = tokio::time::timeout(WAIT_MAX, self.cluster.finish_start(n)).await else {
            panic!("machine {n} does not start: {:?}", self.probe(n, "/readyz").await)
        };
        started.map(|()| self.cluster.node(n).clone())
    }

    pub async fn node(&mut self, n: u64) -> Node {
        self.try_node(n).await.unwrap_or_else(|error| panic!("machine {n} starts: {error}"))
    }

    /// Stops a node, or cancels its start.
    pub async fn stop(&mut self, n: u64) {
        self.cluster.cancel_start(n).await;
        if self.cluster.running().contains(&n) {
            self.cluster.stop(n).await;
        }
        // A cancelled start is rolled back in the background.
        let (fs, dir) = (self.machine(n).disk.fs(), self.machine(n).data_dir());
        let is_free = async || self.cluster.network.connect(&peer_address(n)).await.is_err() && fs.lock_dir(&dir).await.is_ok();
        until("the machine is free", is_free).await;
    }

    pub async fn wipe(&mut self, n: u64) {
        self.stop(n).await;
        self.machine(n).disk = Disk::memory();
    }

    /// The response of the HTTP port, if it is open.
    pub async fn probe(&self, n: u64, path: &str) -> Option<String> {
        Some(http_over(self.cluster.network.connect(&http_address(n)).await.ok()?, &get(path)).await)
    }

    /// Waits until a node gives this reason, and checks that it is alive and still waiting much later.
    pub async fn expect_waiting(&self, n: u64, reason: &str) {
        let says = async || self.probe(n, "/readyz").await.is_some_and(|text| text.contains(" 503 ") && text.contains(reason));
        until(reason, &says).await;
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert!(says().await, "{:?}", self.probe(n, "/readyz").await);
        assert!(self.probe(n, "/livez").await.is_some_and(|text| text.contains(" 200 ")));
    }

    /// Waits until these machines are ready, and are the only members and all voters. Returns their node ids.
    pub async fn expect_voters(&mut self, machines: &[u64]) -> Vec<u64> {
        let mut nodes = Vec::new();
        for n in machines {
            let node = self.node(*n).await;
            let is_ready = tokio::time::timeout(WAIT_MAX, node.ready()).await.is_ok();
            assert!(is_ready, "machine {n} is not ready: {:?}", self.probe(*n, "/readyz").await);
            nodes.push(node);
        }
        let ids: Vec<_> = nodes.iter().map(|node| node.identity().node_id).collect();
        let are_members = async || {
            let mut shards = nodes.iter().flat_map(Node::status).map(|status| status.members);
            shards.all(|members| members.all().count() == ids.len() && ids.iter().all(|id| members.is_voter(*id)))
        };
        until("they are the only members", are_members).await;
        ids.iter().map(|id| id.0).collect()
    }

    async fn client(&mut self, n: u64) -> Cairn {
        client_of(&self.node(n).await).await
    }

    /// Appends an event to each journal.
    pub async fn write(&mut self, n: u64) {
        let cairn = self.client(n).await;
        for id in JOURNALS {
            cairn.journal(id).expect("is valid").claim().await.expect("claims").append(PAYLOAD).await.expect("is stored");
        }
        self.written += 1;
    }

    pub async fn expect_all_events(&mut self, n: u64) {
        let cairn = self.client(n).await;
        for id in JOURNALS {
            assert_eq!(payloads(&cairn, id).await, vec![PAYLOAD.as_bytes(); self.written], "{id}");
        }
    }

    /// Exchanges the state stores of machine `n` in two clusters.
    pub fn swap_stores(&mut self, other: &mut Self, n: u64) {
        let (Disk::Memory { store: ours, .. }, Disk::Memory { store: theirs, .. }) =
            (&mut self.machine(n).disk, &mut other.machine(n).disk)
        else {
            panic!("the disks are not in memory")
        };
        std::mem::swap(ours, theirs);
    }

    pub async fn add(&self, at: u64, n: u64) -> Result<(), tonic::Status> {
        self.cluster.admin(at).add(v1::AddRequest { peer_address: peer_address(n) }).await.map(drop)
    }

    pub async fn replace(&self, at: u64, node_id: u64, n: u64) {
        let request = v1::ReplaceRequest { node_id, peer_address: peer_address(n) };
        self.cluster.admin(at).replace(request).await.expect("is replaced");
    }

    pub async fn remove(&self, at: u64, node_id: u64) {
        self.cluster.admin(at).remove(v1::RemoveRequest { node_id }).await.expect("is removed");
    }
}

pub async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    eventually_within(WAIT_MAX, what, async || holds().await.then_some(())).await;
}
