//! Peer probes (`Hello`): how a node's reported state decides where leadership goes and whether writes are accepted.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::{NodeId, PersistenceId, ShardId, Slice};
use cairn_node::{Components, DuplexNetwork, Io, Listener, Network, Node, Settings};
use cairn_raft::Role;
use cairn_storage::blocking::{Blocking, Job};
use cairn_storage::fs::MemoryFs;
use cairn_testkit::{
    Cluster, channel, client_address, client_of, eventually, is_transient, member_settings, peer_address, reason, slow_elections,
    timed, write_request,
};
use tokio::sync::Semaphore;

const SHARDS: u16 = 2;
/// Node 1 is its preferred leader.
const SHARD: ShardId = ShardId(0);

/// Runs state store jobs inline, one per semaphore permit.
struct Gated(Arc<Semaphore>);

#[async_trait::async_trait]
impl Blocking for Gated {
    async fn run_boxed(&self, job: Job) {
        self.0.acquire().await.expect("semaphore is never closed").forget();
        job();
    }
}

/// Components for node `id` on the test's runtime, whose paused clock auto-advances.
fn components(id: u64, network: impl Network) -> Components {
    Components { network: Arc::new(network), seed: [id as u8; 32], ..Components::memory().expect("randomness") }
}

async fn start(id: u64, components: Components) -> Node {
    let settings = Settings { shutdown_deadline_ms: 30_000, ..member_settings(id, 3, SHARDS) };
    Node::start(settings, components).await.expect("starts")
}

/// Three nodes, with node 1 leading its preferred shard, and node 1's components. `jobs` can stall its state store.
async fn three_nodes(network: &DuplexNetwork, jobs: &Arc<Semaphore>) -> ([Node; 3], Components) {
    let first = Components { blocking: Arc::new(Gated(Arc::clone(jobs))), ..components(1, network.clone()) };
    let nodes = [
        start(1, first.clone()).await,
        start(2, components(2, network.clone())).await,
        start(3, components(3, network.clone())).await,
    ];
    eventually("node 1 leads", async || nodes[0].leads().contains(&SHARD).then_some(())).await;
    (nodes, first)
}

/// A journal in `SHARD`.
fn journal_here() -> String {
    let is_here = |name: &String| Slice::of(&PersistenceId::new(name.clone()).expect("a name")).shard(SHARDS) == SHARD;
    (1..).map(|number| format!("account-{number}")).find(is_here).expect("there is one")
}

/// Writes an event through node 2 or 3, whichever leads the shard.
async fn write(network: &DuplexNetwork, number: i64) {
    let request = write_request(&journal_here(), number, b"x");
    let written = eventually("it is stored", async || {
        for id in [2, 3] {
            match JournalClient::new(channel(network, &client_address(id))).write(timed(request.clone())).await {
                Ok(_) => return Some(()),
                Err(status) if is_transient(&status) => {}
                Err(status) => panic!("{status}"),
            }
        }
        None
    });
    tokio::time::timeout(Duration::from_secs(2), written).await.expect("the shard is served");
}

/// It votes and replicates in the open shard, but serves no clients until both are open.
#[tokio::test(start_paused = true)]
async fn starting_node_is_not_made_leader_of_its_open_shard() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let ([one, _two, _three], components) = three_nodes(&network, &jobs).await;
    one.shutdown().await;
    drop(one);
    // Lets the engine and the first shard's store open. The second shard's waits.
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    jobs.add_permits(2);
    let starting = tokio::spawn(start(1, components));
    for number in 1..=20 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        write(&network, number).await;
    }
    assert!(!starting.is_finished(), "a shard waits");
    jobs.add_permits(Semaphore::MAX_PERMITS / 2);
    let one = starting.await.expect("no panic");
    eventually("it leads again", async || one.leads().contains(&SHARD).then_some(())).await;
}

/// Nodes 2 and 3, node 1's components, and its start task, which opened the first shard and is stuck on the second.
async fn with_a_starting_node(network: &DuplexNetwork) -> ([Node; 2], Components, tokio::task::JoinHandle<Node>) {
    let jobs = Arc::new(Semaphore::new(Semaphore::MAX_PERMITS));
    let ([one, two, three], components) = three_nodes(network, &jobs).await;
    one.shutdown().await;
    drop(one);
    // Lets the engine and the first shard's store open.
    let components = Components { blocking: Arc::new(StallsOnce { jobs_before: 2.into() }), ..components };
    let mut settings = member_settings(1, 3, SHARDS);
    (settings.raft.log_keep_bytes, settings.storage.segment_bytes, settings.storage.memtable_bytes) = (1 << 20, 8 << 20, 1 << 20);
    let starting = Node::start(settings, components.clone());
    let starting = tokio::spawn(async { starting.await.expect("starts") });
    tokio::time::sleep(Duration::from_secs(2)).await;
    ([two, three], components, starting)
}

/// Runs state store jobs inline, except for one that never runs.
struct StallsOnce {
    jobs_before: AtomicI64,
}

#[async_trait::async_trait]
impl Blocking for StallsOnce {
    async fn run_boxed(&self, job: Job) {
        if self.jobs_before.fetch_sub(1, Ordering::Relaxed) == 0 {
            std::future::pending::<()>().await;
        }
        job();
    }
}

#[tokio::test(start_paused = true)]
async fn starting_node_transfers_leadership_that_it_gains() {
    let network = DuplexNetwork::new();
    let ([two, _three], _, starting) = with_a_starting_node(&network).await;
    client_of(&two).await.cluster().transfer_leader(Some(SHARD), Some(NodeId(1))).await.expect("it takes over");
    write(&network, 1).await;
    assert!(!starting.is_finished(), "a shard waits");
}

#[tokio::test(start_paused = true)]
async fn unopened_shard_does_not_pin_wal_segments() {
    let network = DuplexNetwork::new();
    let ([two, _three], components, starting) = with_a_starting_node(&network).await;
    let mut writer = client_of(&two).await.journal(journal_here()).expect("a name").claim().await.expect("is claimed");
    for _ in 0..30 {
        writer.append(vec![7; 3_000_000]).await.expect("is stored");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    let dir = member_settings(1, 3, SHARDS).data_dir.unwrap_or_else(|| "memory".into());
    let files = components.log_fs.list(&dir.join("log")).await.expect("lists");
    assert!(files.len() < 12 && !starting.is_finished(), "{files:?}");
}

/// It votes and replicates until its store is flushed, but no longer serves clients.
#[tokio::test(start_paused = true)]
async fn stopping_node_is_not_made_leader_again() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let ([one, _two, _three], _) = three_nodes(&network, &jobs).await;
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    let stopping = tokio::spawn(async move { one.shutdown().await });
    for number in 1..=15 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        write(&network, number).await;
    }
    assert!(!stopping.is_finished(), "it waits for its flush");
    jobs.add_permits(Semaphore::MAX_PERMITS / 2);
    stopping.await.expect("no panic");
}

#[tokio::test(start_paused = true)]
async fn stopping_node_transfers_leadership_that_it_gains() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let ([one, two, _three], _) = three_nodes(&network, &jobs).await;
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    let stopping = tokio::spawn(async move { one.shutdown().await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    client_of(&two).await.cluster().transfer_leader(Some(SHARD), Some(NodeId(1))).await.expect("it takes over");
    write(&network, 1).await;
    assert!(!stopping.is_finished(), "it waits for its flush");
}

/// Such a node accepts no writes either, and does not transfer leadership back while a disk is nearly full.
#[tokio::test(start_paused = true)]
async fn full_leader_does_not_transfer_to_a_starting_node() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let (one, disk) = start_on_a_disk(1, network.clone()).await;
    let two = start(2, components(2, network.clone())).await;
    let held_up = Components { blocking: Arc::new(Gated(Arc::clone(&jobs))), ..components(3, network.clone()) };
    let three = start(3, held_up.clone()).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    three.shutdown().await;
    drop(three);
    let lacks = || one.status()[usize::from(SHARD.0)].replication.get(&NodeId(3)).map(|follower| follower.lag_entries);
    let request = timed(write_request(&journal_here(), 1, b"x"));
    JournalClient::new(channel(&network, &client_address(1))).write(request).await.expect("is stored");
    eventually("node 3 lacks it", async || lacks().filter(|entries| *entries > 0)).await;
    // Lets the engine and the first shard's store open. The second shard's waits.
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    jobs.add_permits(2);
    let starting = tokio::spawn(start(3, held_up));
    eventually("node 3 has all of the shard", async || (lacks() == Some(0)).then_some(())).await;
    disk.limit_growth(Some(100 << 20));
    eventually("node 2 leads", async || two.leads().contains(&SHARD).then_some(())).await;
    assert!(!starting.is_finished(), "a shard waits");
}

/// Restarts a node with a client address that differs from the membership.
async fn move_elsewhere(node: Node, components: Components) -> Node {
    let mut settings = member_settings(node.identity().node_id.0, 3, SHARDS);
    settings.advertise.client = Some("elsewhere:1".to_owned());
    node.shutdown().await;
    drop(node);
    Node::start(settings, components).await.expect("starts")
}

#[tokio::test(start_paused = true)]
async fn moved_node_does_not_get_its_preferred_shard_back() {
    let network = DuplexNetwork::new();
    let ([one, _two, _three], components) = three_nodes(&network, &Arc::new(Semaphore::new(Semaphore::MAX_PERMITS))).await;
    let one = move_elsewhere(one, components).await;
    for number in 1..=20 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        write(&network, number).await;
    }
    assert_eq!(one.leads(), []);
    let to_any_voter = v1::TransferLeaderRequest { shard: Some(SHARD.0.into()), node_id: 0 };
    ClusterClient::new(channel(&network, &client_address(1))).transfer_leader(to_any_voter).await.expect("is transferred");
    assert_eq!(one.leads(), [], "it does not pick itself as the successor either");
}

/// It campaigns like any voter, and is the shard's preferred leader.
#[tokio::test(start_paused = true)]
async fn moved_node_transfers_leadership_that_it_gains() {
    let network = DuplexNetwork::new();
    let ([one, two, _three], components) = three_nodes(&network, &Arc::new(Semaphore::new(Semaphore::MAX_PERMITS))).await;
    let one = move_elsewhere(one, components).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let done = client_of(&two).await.cluster().transfer_leader(Some(SHARD), Some(NodeId(1))).await.expect("it takes over");
    assert_eq!(done, ["shard 0 is led by node 1"]);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(one.leads(), []);
    write(&network, 1).await;
}

/// A node, and its disk.
async fn start_on_a_disk(id: u64, network: impl Network) -> (Node, Arc<MemoryFs>) {
    let disk = Arc::new(MemoryFs::new());
    (start(id, Components { fs: disk.clone(), log_fs: disk.clone(), ..components(id, network) }).await, disk)
}

/// Between two up-to-date nodes, the higher id would win.
#[tokio::test(start_paused = true)]
async fn full_leader_transfers_to_a_healthy_node() {
    let network = DuplexNetwork::new();
    let (one, disk) = start_on_a_disk(1, network.clone()).await;
    let of_three = components(3, network.clone());
    let (two, three) = (start(2, components(2, network.clone())).await, start(3, of_three.clone()).await);
    three.ready().await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    let _three = move_elsewhere(three, of_three).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    disk.limit_growth(Some(100 << 20));
    eventually("node 2 leads", async || two.leads().contains(&SHARD).then_some(())).await;
}

/// Node 1 leads, node 2 has moved, and the disk of node 3 is nearly full.
async fn with_a_moved_node_and_a_full_disk() -> [Node; 3] {
    let network = DuplexNetwork::new();
    let of_two = components(2, network.clone());
    let (one, two) = (start(1, components(1, network.clone())).await, start(2, of_two.clone()).await);
    let (three, disk) = start_on_a_disk(3, network.clone()).await;
    two.ready().await;
    let two = move_elsewhere(two, of_two).await;
    disk.limit_growth(Some(100 << 20));
    tokio::time::sleep(Duration::from_secs(5)).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    [one, two, three]
}

/// Between two equal nodes, the lower id would win.
#[tokio::test(start_paused = true)]
async fn operator_transfer_prefers_a_full_disk_to_a_moved_node() {
    let [one, _two, _three] = with_a_moved_node_and_a_full_disk().await;
    let done = client_of(&one).await.cluster().transfer_leader(Some(SHARD), None).await.expect("is transferred");
    assert_eq!(done, ["shard 0 is led by node 3"]);
}

#[tokio::test(start_paused = true)]
async fn full_leader_does_not_transfer_to_a_moved_node_without_a_writable_quorum() {
    let [one, _two, three] = with_a_moved_node_and_a_full_disk().await;
    one.shutdown().await;
    drop(one);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(three.leads().contains(&SHARD));
}

/// The full node would transfer it back, because the moved node has free space.
#[tokio::test(start_paused = true)]
async fn moved_leader_does_not_transfer_to_a_full_disk() {
    let [one, two, three] = with_a_moved_node_and_a_full_disk().await;
    one.shutdown().await;
    drop(one);
    eventually("node 3 leads", async || three.leads().contains(&SHARD).then_some(())).await;
    client_of(&three).await.cluster().transfer_leader(Some(SHARD), Some(NodeId(2))).await.expect("it takes over");
    let term = || two.status()[0].term;
    let first_term = term();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((two.leads().contains(&SHARD), term()), (true, first_term));
}

/// A network that refuses connections to some addresses.
struct Firewall {
    network: DuplexNetwork,
    closed: Vec<String>,
    /// If set, it takes effect once this disk has an identity, because a bootstrap needs every link.
    disk: Option<Arc<dyn cairn_storage::fs::Fs>>,
}

/// Components of a node that cannot call these addresses after its bootstrap.
fn firewalled(id: u64, network: &DuplexNetwork, closed: Vec<String>) -> Components {
    let open = components(id, network.clone());
    Components { network: Arc::new(Firewall { network: network.clone(), closed, disk: Some(open.fs.clone()) }), ..open }
}

#[async_trait::async_trait]
impl Network for Firewall {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.network.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        let is_up = match &self.disk {
            Some(disk) => disk.exists("memory/identity".as_ref()).await?,
            None => true,
        };
        if is_up && self.closed.iter().any(|closed| closed == address) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.network.connect(address).await
    }
}

#[tokio::test(start_paused = true)]
async fn leader_learns_of_full_disks_without_access_to_client_ports() {
    let network = DuplexNetwork::new();
    let (mut nodes, mut disks) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let peers_alone = Firewall { network: network.clone(), closed: (1..=3).map(client_address).collect(), disk: None };
        let (node, disk) = start_on_a_disk(id, peers_alone).await;
        nodes.push(node);
        disks.push(disk);
    }
    eventually("node 1 leads", async || nodes[0].leads().contains(&SHARD).then_some(())).await;
    disks[1..].iter().for_each(|fs| fs.limit_growth(Some(100 << 20)));
    wait_until_read_only(&network).await;
}

/// No leader could accept writes. Only deletions help, and another leader may be slower at them, for example behind slow links.
#[tokio::test(start_paused = true)]
async fn full_leader_transfers_only_once_a_majority_has_space() {
    let network = DuplexNetwork::new();
    let ((one, of_one), (_two, of_two)) = (start_on_a_disk(1, network.clone()).await, start_on_a_disk(2, network.clone()).await);
    let _three = start(3, components(3, network.clone())).await;
    eventually("node 1 leads", async || (one.leads() == [SHARD]).then_some(())).await;
    of_two.limit_growth(Some(100 << 20));
    tokio::time::sleep(Duration::from_secs(10)).await;
    let term = || one.status()[0].term;
    let at_first = term();
    of_one.limit_growth(Some(100 << 20));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((one.leads(), term()), (vec![SHARD], at_first));
    of_two.limit_growth(None);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(one.leads(), []);
}

/// The unreachable node was full but may have space by now. As far as the leader knows no other could accept writes, and each
/// attempt ends a term.
#[tokio::test(start_paused = true)]
async fn full_leader_backs_off_after_failed_transfers() {
    let network = DuplexNetwork::new();
    let ((one, of_one), (two, of_two)) = (start_on_a_disk(1, network.clone()).await, start_on_a_disk(2, network.clone()).await);
    let _three = start(3, firewalled(3, &network, vec![peer_address(1), peer_address(2)])).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    of_two.limit_growth(Some(100 << 20));
    tokio::time::sleep(Duration::from_secs(10)).await;
    two.shutdown().await;
    drop(two);
    tokio::time::sleep(Duration::from_secs(10)).await;
    of_one.limit_growth(Some(100 << 20));
    let terms = terms_in_a_later_minute(&one).await;
    assert!(terms <= 30, "{terms} terms in a minute; retrying at every poll gives over 100");
}

/// Counts the terms that end in one minute, after 30 s of transfer attempts.
async fn terms_in_a_later_minute(node: &Node) -> u64 {
    let terms = || node.status().iter().map(|status| status.term).sum::<u64>();
    let at_first = terms();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let tried = terms();
    assert!(tried > at_first, "a transfer was attempted");
    tokio::time::sleep(Duration::from_secs(60)).await;
    terms() - tried
}

/// Its old address may still reach it, and each attempt ends a term.
#[tokio::test(start_paused = true)]
async fn moved_leader_backs_off_after_failed_transfers() {
    let network = DuplexNetwork::new();
    let of_one = components(1, network.clone());
    let (one, two) = (start(1, of_one.clone()).await, start(2, components(2, network.clone())).await);
    let _three = start(3, firewalled(3, &network, vec![peer_address(1), peer_address(2)])).await;
    two.ready().await;
    two.shutdown().await;
    drop(two);
    let one = move_elsewhere(one, of_one).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    let terms = terms_in_a_later_minute(&one).await;
    assert!(terms <= 10, "{terms} terms in a minute");
}

/// Writes to node 1 until it reports `ReadOnly`.
async fn wait_until_read_only(network: &DuplexNetwork) {
    let mut number = 0;
    eventually("writes are rejected", async || {
        let request = write_request(&journal_here(), number + 1, b"x");
        match JournalClient::new(channel(network, &client_address(1))).write(timed(request)).await {
            Ok(_) => {
                number += 1;
                None
            }
            Err(status) => (Failure::from_status(&status)?.reason() == Reason::ReadOnly).then_some(()),
        }
    })
    .await;
}

/// Node 1 leads the first shard. Node 2 leads the second and cannot reach node 3.
async fn with_a_partitioned_follower(network: &DuplexNetwork) -> [Node; 3] {
    let one = start(1, components(1, network.clone())).await;
    let two = start(2, firewalled(2, network, vec![peer_address(3)])).await;
    let three = start(3, components(3, network.clone())).await;
    eventually("each leads one", async || (one.leads() == [SHARD] && two.leads() == [ShardId(1)]).then_some(())).await;
    [one, two, three]
}

#[tokio::test(start_paused = true)]
async fn listing_fails_unless_every_shard_is_fresh() {
    let network = DuplexNetwork::new();
    let _nodes = with_a_partitioned_follower(&network).await;
    let mut journal = JournalClient::new(channel(&network, &client_address(3)));
    let here = v1::HighestRequest { persistence_id: journal_here(), ..Default::default() };
    eventually("it reads the first shard", async || journal.highest(here.clone()).await.ok()).await;
    let listed = journal.list(v1::ListRequest { limit: 1, ..Default::default() }).await;
    assert!(reason(listed).is_not_applied());
}

#[tokio::test(start_paused = true)]
async fn untargeted_transfer_is_partial_if_a_later_shard_fails() {
    let network = DuplexNetwork::new();
    let _nodes = with_a_partitioned_follower(&network).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut admin = ClusterClient::new(channel(&network, &client_address(3)));
    let status = admin.transfer_leader(v1::TransferLeaderRequest::default()).await.expect_err("it knows no leader of the second");
    let partial = Failure::from_status(&status).expect("has failure details");
    assert_eq!(partial.reason(), Reason::Unknown, "{partial:?}");
    assert!(partial.message.starts_with("partially applied: shard 1 was not transferred"), "{partial:?}");
}

/// A transfer of all shards handles them in order.
#[tokio::test(start_paused = true)]
async fn transfer_is_partial_only_if_some_shard_moved() {
    let network = DuplexNetwork::new();
    let _nodes = with_a_partitioned_follower(&network).await;
    let request = v1::TransferLeaderRequest { shard: None, node_id: 3 };
    let ask = async || {
        let outcome = ClusterClient::new(channel(&network, &client_address(1))).transfer_leader(request).await;
        Failure::from_status(&outcome.expect_err("node 3 does not get the other one"))
    };
    let partial = eventually("one shard is transferred", async || {
        ask().await.filter(|failure| failure.message.starts_with("partially applied"))
    })
    .await;
    assert_eq!(partial.reason(), Reason::Unknown, "{partial:?}");
    assert!(partial.message.contains("shard 0 is led by node 3"), "{partial:?}");
    let again = ask().await.expect("has failure details");
    assert_ne!(again.reason(), Reason::Unknown, "nothing has moved: {again:?}");
}

/// Each failed attempt leaves a shard without a leader until the next election.
#[tokio::test(start_paused = true)]
async fn voter_that_lost_a_transfer_is_not_tried_for_the_next_shard() {
    let network = DuplexNetwork::new();
    let [mut slow, second, third] = [1, 2, 3].map(|id| {
        let mut settings = member_settings(id, 3, SHARDS);
        settings.raft.spread_leaders = false;
        settings
    });
    // Makes node 3 campaign before node 1.
    slow_elections(&mut slow);
    let one = Node::start(slow, components(1, network.clone())).await.expect("starts");
    let two = Node::start(second, firewalled(2, &network, vec![peer_address(1), peer_address(3)])).await.expect("starts");
    let _three = Node::start(third, components(3, network.clone())).await.expect("starts");
    let mut admin = ClusterClient::new(channel(&network, &client_address(1)));
    let to_one = v1::TransferLeaderRequest { shard: None, node_id: 1 };
    eventually("node 1 takes all shards", async || admin.transfer_leader(to_one).await.ok()).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(one.leads().len(), usize::from(SHARDS));
    let asking = tokio::spawn(async move { admin.transfer_leader(v1::TransferLeaderRequest::default()).await });
    let mut campaigned_in = BTreeSet::new();
    eventually("the transfer returns", async || {
        campaigned_in.extend(two.status().into_iter().filter(|status| status.role == Role::Candidate).map(|status| status.shard));
        asking.is_finished().then_some(())
    })
    .await;
    let done = asking.await.expect("no panic").expect("they are transferred").into_inner();
    assert_eq!(done.steps, ["shard 0 is led by node 3", "shard 1 is led by node 3"]);
    assert_eq!(campaigned_in, BTreeSet::from([SHARD]));
}

/// The unreachable node may have free space, but cannot help this writer.
#[tokio::test(start_paused = true)]
async fn write_with_a_full_disk_and_a_lost_node_fails_as_read_only() {
    let (network, disk) = (DuplexNetwork::new(), Arc::new(MemoryFs::new()));
    let one = start(1, components(1, network.clone())).await;
    let _two = start(2, Components { fs: disk.clone(), log_fs: disk.clone(), ..components(2, network.clone()) }).await;
    let three = start(3, components(3, network.clone())).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    three.shutdown().await;
    drop(three);
    disk.limit_growth(Some(100 << 20));
    wait_until_read_only(&network).await;
}

/// Otherwise a rolling upgrade would stop the next node and lose the quorum, and a replacement requested there would wait for its
/// whole deadline.
#[tokio::test]
async fn node_unreachable_from_its_leader_is_not_ready_and_rejects_callers() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    cluster.write("account-1", 1, b"x").await;
    let (leader, moved) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.wait_until_replicated(moved, 0).await;
    cluster.stop(moved).await;
    let settings = &mut cluster.member(moved).settings;
    (settings.advertise.peer, settings.listen.peer) = (Some(peer_address(moved)), "elsewhere:2".to_owned());
    cluster.start(moved).await;
    let is_reported = || cluster.node(moved).not_ready().iter().any(|reason| reason.starts_with("unreached"));
    eventually("it reports unreached", async || is_reported().then_some(())).await;
    assert_eq!(cluster.leader(0).await, leader);
    cluster.write("account-1", 2, b"x").await;
    let listed = cluster.journal(moved).list(v1::ListRequest { limit: 1, ..Default::default() }).await.map(drop);
    let removed = cluster.admin(moved).remove(v1::RemoveRequest { node_id: moved }).await.map(drop);
    for refused in [listed, removed] {
        assert!(refused.as_ref().is_err_and(|status| status.message().contains("making no progress")), "{refused:?}");
        assert_eq!(reason(refused), Reason::Unavailable);
    }
}
