//! What a node says of itself to its peers, and what comes of it: who is handed leadership, and who takes writes.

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
use tokio::sync::Semaphore;

use crate::common::{
    self, Cluster, channel, client_address, client_of, eventually, founder_settings, is_passing, peer_address, timed,
    write_request,
};

const SHARDS: u16 = 2;
/// Node 1 is its preferred leader.
const SHARD: ShardId = ShardId(0);

/// Work on tables runs in place, as many jobs as are allowed.
struct Allowed(Arc<Semaphore>);

#[async_trait::async_trait]
impl Blocking for Allowed {
    async fn run_boxed(&self, job: Job) {
        self.0.acquire().await.expect("it is never closed").forget();
        job();
    }
}

/// What node `id` works with, on the test's own runtime, whose clock jumps when all wait.
fn parts(id: u64, network: impl Network) -> Components {
    Components { network: Arc::new(network), seed: [id as u8; 32], ..Components::memory().expect("randomness") }
}

async fn start(id: u64, parts: Components) -> Node {
    let settings = Settings { shutdown_deadline_ms: 30_000, ..founder_settings(id, 3, SHARDS) };
    Node::start(settings, parts).await.expect("starts")
}

/// Three nodes of which the first one leads where it is preferred, and its parts: work on its tables can be held up.
async fn three_nodes(network: &DuplexNetwork, jobs: &Arc<Semaphore>) -> ([Node; 3], Components) {
    let first = Components { blocking: Arc::new(Allowed(Arc::clone(jobs))), ..parts(1, network.clone()) };
    let nodes =
        [start(1, first.clone()).await, start(2, parts(2, network.clone())).await, start(3, parts(3, network.clone())).await];
    eventually("node 1 leads", async || nodes[0].leads().contains(&SHARD).then_some(())).await;
    (nodes, first)
}

/// A journal that the shard keeps.
fn journal_here() -> String {
    let is_here = |name: &String| Slice::of(&PersistenceId::new(name.clone()).expect("a name")).shard(SHARDS) == SHARD;
    (1..).map(|number| format!("account-{number}")).find(is_here).expect("there is one")
}

/// Writes an event, at whichever of the nodes 2 and 3 leads the shard.
async fn write(network: &DuplexNetwork, number: i64) {
    let request = write_request(&journal_here(), number, b"x");
    let written = eventually("it is stored", async || {
        for id in [2, 3] {
            match JournalClient::new(channel(network, &client_address(id))).write(timed(request.clone())).await {
                Ok(_) => return Some(()),
                Err(status) if is_passing(&status) => {}
                Err(status) => panic!("{status}"),
            }
        }
        None
    });
    tokio::time::timeout(Duration::from_secs(2), written).await.expect("the shard is served");
}

/// It votes and follows in the one that is open, and answers no client before both are.
#[tokio::test(start_paused = true)]
async fn a_node_that_opens_a_shard_yet_is_not_made_leader_of_another_one() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let ([one, _two, _three], parts) = three_nodes(&network, &jobs).await;
    one.shutdown().await;
    drop(one);
    // The engine opens, and the first shard's tables; the second shard's wait.
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    jobs.add_permits(2);
    let starting = tokio::spawn(start(1, parts));
    for number in 1..=20 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        write(&network, number).await;
    }
    assert!(!starting.is_finished(), "a shard waits");
    jobs.add_permits(Semaphore::MAX_PERMITS / 2);
    let one = starting.await.expect("no panic");
    eventually("it leads again", async || one.leads().contains(&SHARD).then_some(())).await;
}

/// Nodes 2 and 3, the files of node 1, and its start, which has opened the first shard and waits for the second for ever.
async fn beside_one_that_opens(network: &DuplexNetwork) -> ([Node; 2], Components, tokio::task::JoinHandle<Node>) {
    let jobs = Arc::new(Semaphore::new(Semaphore::MAX_PERMITS));
    let ([one, two, three], parts) = three_nodes(network, &jobs).await;
    one.shutdown().await;
    drop(one);
    // The engine opens, and the first shard's tables.
    let parts = Components { blocking: Arc::new(HangsOnce { jobs_before: 2.into() }), ..parts };
    let mut settings = founder_settings(1, 3, SHARDS);
    (settings.raft.log_keep_bytes, settings.storage.segment_bytes, settings.storage.memtable_bytes) = (1 << 20, 8 << 20, 1 << 20);
    let starting = Node::start(settings, parts.clone());
    let starting = tokio::spawn(async { starting.await.expect("starts") });
    tokio::time::sleep(Duration::from_secs(2)).await;
    ([two, three], parts, starting)
}

/// Work on tables runs in place, but for one job, which never does.
struct HangsOnce {
    jobs_before: AtomicI64,
}

#[async_trait::async_trait]
impl Blocking for HangsOnce {
    async fn run_boxed(&self, job: Job) {
        if self.jobs_before.fetch_sub(1, Ordering::Relaxed) == 0 {
            std::future::pending::<()>().await;
        }
        job();
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_comes_to_lead_while_it_opens_another_shard_makes_way() {
    let network = DuplexNetwork::new();
    let ([two, _three], _, starting) = beside_one_that_opens(&network).await;
    client_of(&two).await.cluster().transfer_leader(Some(SHARD), Some(NodeId(1))).await.expect("it takes over");
    write(&network, 1).await;
    assert!(!starting.is_finished(), "a shard waits");
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_is_not_open_yet_does_not_hold_the_log_that_the_others_write() {
    let network = DuplexNetwork::new();
    let ([two, _three], parts, starting) = beside_one_that_opens(&network).await;
    let mut writer = client_of(&two).await.journal(journal_here()).expect("a name").claim().await.expect("is claimed");
    for _ in 0..30 {
        writer.append(vec![7; 3_000_000]).await.expect("is stored");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    let dir = founder_settings(1, 3, SHARDS).data_dir.unwrap_or_else(|| "memory".into());
    let files = parts.log_fs.list(&dir.join("log")).await.expect("lists");
    assert!(files.len() < 12 && !starting.is_finished(), "{files:?}");
}

/// It votes and follows until its tables are flushed, and answers no client any more.
#[tokio::test(start_paused = true)]
async fn a_node_that_stops_is_not_made_leader_again() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let ([one, _two, _three], _) = three_nodes(&network, &jobs).await;
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    let stopping = tokio::spawn(async move { one.shutdown().await });
    for number in 1..=15 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        write(&network, number).await;
    }
    assert!(!stopping.is_finished(), "it waits for its tables");
    jobs.add_permits(Semaphore::MAX_PERMITS / 2);
    stopping.await.expect("no panic");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_comes_to_lead_while_it_stops_makes_way() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let ([one, two, _three], _) = three_nodes(&network, &jobs).await;
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    let stopping = tokio::spawn(async move { one.shutdown().await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    client_of(&two).await.cluster().transfer_leader(Some(SHARD), Some(NodeId(1))).await.expect("it takes over");
    write(&network, 1).await;
    assert!(!stopping.is_finished(), "it waits for its tables");
}

/// It takes no writes either, and gives nothing back while a disk is nearly full.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_fills_does_not_hand_over_to_a_node_that_opens_a_shard_yet() {
    let (network, jobs) = (DuplexNetwork::new(), Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)));
    let (one, disk) = start_on_a_disk(1, network.clone()).await;
    let two = start(2, parts(2, network.clone())).await;
    let held_up = Components { blocking: Arc::new(Allowed(Arc::clone(&jobs))), ..parts(3, network.clone()) };
    let three = start(3, held_up.clone()).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    three.shutdown().await;
    drop(three);
    let lacks = || one.status()[usize::from(SHARD.0)].replication.get(&NodeId(3)).map(|follower| follower.lag_entries);
    let request = timed(write_request(&journal_here(), 1, b"x"));
    JournalClient::new(channel(&network, &client_address(1))).write(request).await.expect("is stored");
    eventually("node 3 lacks it", async || lacks().filter(|entries| *entries > 0)).await;
    // The engine opens, and the first shard's tables; the second shard's wait.
    jobs.forget_permits(Semaphore::MAX_PERMITS);
    jobs.add_permits(2);
    let starting = tokio::spawn(start(3, held_up));
    eventually("node 3 has all of the shard", async || (lacks() == Some(0)).then_some(())).await;
    disk.limit_growth(Some(100 << 20));
    eventually("node 2 leads", async || two.leads().contains(&SHARD).then_some(())).await;
    assert!(!starting.is_finished(), "a shard waits");
}

/// Stops a node, and starts it again so that the members do not know where clients find it.
async fn move_elsewhere(node: Node, parts: Components) -> Node {
    let mut settings = founder_settings(node.identity().node_id.0, 3, SHARDS);
    settings.advertise.client = Some("elsewhere:1".to_owned());
    node.shutdown().await;
    drop(node);
    Node::start(settings, parts).await.expect("starts")
}

#[tokio::test(start_paused = true)]
async fn a_node_that_clients_would_not_find_is_not_given_its_shard_back() {
    let network = DuplexNetwork::new();
    let ([one, _two, _three], parts) = three_nodes(&network, &Arc::new(Semaphore::new(Semaphore::MAX_PERMITS))).await;
    let one = move_elsewhere(one, parts).await;
    for number in 1..=20 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        write(&network, number).await;
    }
    assert_eq!(one.leads(), []);
    let to_whoever_will_do = v1::TransferLeaderRequest { shard: Some(SHARD.0.into()), node_id: 0 };
    ClusterClient::new(channel(&network, &client_address(1))).transfer_leader(to_whoever_will_do).await.expect("is handed over");
    assert_eq!(one.leads(), [], "nor does it take the shard where it is asked for a successor");
}

/// It stands in elections as any voter does, and is the shard's preferred leader.
#[tokio::test(start_paused = true)]
async fn a_node_that_clients_would_not_find_hands_over_what_it_comes_to_lead() {
    let network = DuplexNetwork::new();
    let ([one, two, _three], parts) = three_nodes(&network, &Arc::new(Semaphore::new(Semaphore::MAX_PERMITS))).await;
    let one = move_elsewhere(one, parts).await;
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
    (start(id, Components { fs: disk.clone(), log_fs: disk.clone(), ..parts(id, network) }).await, disk)
}

/// Of two that have the whole log it would take the greater id.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_fills_hands_over_to_a_node_that_is_fit_to_lead() {
    let network = DuplexNetwork::new();
    let (one, disk) = start_on_a_disk(1, network.clone()).await;
    let of_three = parts(3, network.clone());
    let (two, three) = (start(2, parts(2, network.clone())).await, start(3, of_three.clone()).await);
    three.ready().await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    let _three = move_elsewhere(three, of_three).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    disk.limit_growth(Some(100 << 20));
    eventually("node 2 leads", async || two.leads().contains(&SHARD).then_some(())).await;
}

/// Node 1 leads, node 2 has moved, and the disk of node 3 is nearly full.
async fn beside_a_moved_node_and_a_full_disk() -> [Node; 3] {
    let network = DuplexNetwork::new();
    let of_two = parts(2, network.clone());
    let (one, two) = (start(1, parts(1, network.clone())).await, start(2, of_two.clone()).await);
    let (three, disk) = start_on_a_disk(3, network.clone()).await;
    two.ready().await;
    let two = move_elsewhere(two, of_two).await;
    disk.limit_growth(Some(100 << 20));
    tokio::time::sleep(Duration::from_secs(5)).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    [one, two, three]
}

/// Of two that are alike it would take the lower id.
#[tokio::test(start_paused = true)]
async fn an_operator_hands_over_to_a_full_disk_rather_than_to_a_node_that_clients_would_not_find() {
    let [one, _two, _three] = beside_a_moved_node_and_a_full_disk().await;
    let done = client_of(&one).await.cluster().transfer_leader(Some(SHARD), None).await.expect("is handed over");
    assert_eq!(done, ["shard 0 is led by node 3"]);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_does_not_make_way_for_a_node_that_has_moved_and_could_take_no_write_either() {
    let [one, _two, three] = beside_a_moved_node_and_a_full_disk().await;
    one.shutdown().await;
    drop(one);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(three.leads().contains(&SHARD));
}

/// That one would hand it back where the moved node has room.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_moved_does_not_make_way_for_a_full_disk() {
    let [one, two, three] = beside_a_moved_node_and_a_full_disk().await;
    one.shutdown().await;
    drop(one);
    eventually("node 3 leads", async || three.leads().contains(&SHARD).then_some(())).await;
    client_of(&three).await.cluster().transfer_leader(Some(SHARD), Some(NodeId(2))).await.expect("it takes over");
    let term = || two.status()[0].term;
    let taken_in = term();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((two.leads().contains(&SHARD), term()), (true, taken_in));
}

/// A network on which some addresses are not reached, as behind a firewall.
struct Firewall {
    network: DuplexNetwork,
    closed: Vec<String>,
}

#[async_trait::async_trait]
impl Network for Firewall {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.network.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        if self.closed.iter().any(|closed| closed == address) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.network.connect(address).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_learns_of_full_disks_where_nodes_do_not_reach_each_other_as_clients() {
    let network = DuplexNetwork::new();
    let (mut nodes, mut disks) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let peers_alone = Firewall { network: network.clone(), closed: (1..=3).map(client_address).collect() };
        let (node, disk) = start_on_a_disk(id, peers_alone).await;
        nodes.push(node);
        disks.push(disk);
    }
    eventually("node 1 leads", async || nodes[0].leads().contains(&SHARD).then_some(())).await;
    disks[1..].iter().for_each(|fs| fs.limit_growth(Some(100 << 20)));
    wait_until_read_only(&network).await;
}

/// No leader could take writes. Deletions are the way out, and another one may be worse at them, as behind slow links.
#[tokio::test(start_paused = true)]
async fn a_full_disk_is_not_left_for_the_only_one_with_room_but_as_soon_as_there_are_two() {
    let network = DuplexNetwork::new();
    let ((one, of_one), (_two, of_two)) = (start_on_a_disk(1, network.clone()).await, start_on_a_disk(2, network.clone()).await);
    let _three = start(3, parts(3, network.clone())).await;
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

/// The silent one was full, and may have room by now. As far as the leader knows no other could take writes, and each try ends a term.
#[tokio::test(start_paused = true)]
async fn the_only_node_that_answers_is_asked_more_and_more_seldom_while_it_does_not_take_over() {
    let network = DuplexNetwork::new();
    let ((one, of_one), (two, of_two)) = (start_on_a_disk(1, network.clone()).await, start_on_a_disk(2, network.clone()).await);
    let _three = start(3, parts(3, Firewall { network: network.clone(), closed: vec![peer_address(1), peer_address(2)] })).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    of_two.limit_growth(Some(100 << 20));
    tokio::time::sleep(Duration::from_secs(10)).await;
    two.shutdown().await;
    drop(two);
    tokio::time::sleep(Duration::from_secs(10)).await;
    of_one.limit_growth(Some(100 << 20));
    let terms = terms_in_a_later_minute(&one).await;
    assert!(terms <= 30, "{terms} terms in a minute; at each look it is more than a hundred");
}

/// How many terms end in a minute, where a node has tried to hand over for half a minute before.
async fn terms_in_a_later_minute(node: &Node) -> u64 {
    let terms = || node.status().iter().map(|status| status.term).sum::<u64>();
    let at_first = terms();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let tried = terms();
    assert!(tried > at_first, "it is asked");
    tokio::time::sleep(Duration::from_secs(60)).await;
    terms() - tried
}

/// The address that the members know may still lead to it, and each try ends a term.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_moved_asks_a_successor_more_and_more_seldom_while_that_does_not_take_over() {
    let network = DuplexNetwork::new();
    let of_one = parts(1, network.clone());
    let (one, two) = (start(1, of_one.clone()).await, start(2, parts(2, network.clone())).await);
    let _three = start(3, parts(3, Firewall { network: network.clone(), closed: vec![peer_address(1), peer_address(2)] })).await;
    two.ready().await;
    two.shutdown().await;
    drop(two);
    let one = move_elsewhere(one, of_one).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    let terms = terms_in_a_later_minute(&one).await;
    assert!(terms <= 10, "{terms} terms in a minute");
}

/// Writes at node 1 until it says that the disks are full.
async fn wait_until_read_only(network: &DuplexNetwork) {
    let mut number = 0;
    eventually("writes are refused", async || {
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

/// Node 1 leads the first shard and node 2 the second, of which node 3 does not hear.
async fn with_a_shard_that_one_does_not_hear_of(network: &DuplexNetwork) -> [Node; 3] {
    let one = start(1, parts(1, network.clone())).await;
    let two = start(2, parts(2, Firewall { network: network.clone(), closed: vec![peer_address(3)] })).await;
    let three = start(3, parts(3, network.clone())).await;
    eventually("each leads one", async || (one.leads() == [SHARD] && two.leads() == [ShardId(1)]).then_some(())).await;
    [one, two, three]
}

#[tokio::test(start_paused = true)]
async fn a_listing_is_refused_where_any_shard_is_not_known_to_be_fresh() {
    let network = DuplexNetwork::new();
    let _nodes = with_a_shard_that_one_does_not_hear_of(&network).await;
    let mut journal = JournalClient::new(channel(&network, &client_address(3)));
    let here = v1::HighestRequest { persistence_id: journal_here(), ..Default::default() };
    eventually("it reads the first shard", async || journal.highest(here.clone()).await.ok()).await;
    let listed = journal.list(v1::ListRequest { limit: 1, ..Default::default() }).await;
    assert!(common::reason(listed).is_not_applied());
}

#[tokio::test(start_paused = true)]
async fn a_hand_over_to_whoever_will_do_is_half_done_where_a_later_shard_stays() {
    let network = DuplexNetwork::new();
    let _nodes = with_a_shard_that_one_does_not_hear_of(&network).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut admin = ClusterClient::new(channel(&network, &client_address(3)));
    let status = admin.transfer_leader(v1::TransferLeaderRequest::default()).await.expect_err("it knows no leader of the second");
    let half_done = Failure::from_status(&status).expect("a failure of ours");
    assert_eq!(half_done.reason(), Reason::Unknown, "{half_done:?}");
    assert!(half_done.message.starts_with("half done: shard 1 was not handed over"), "{half_done:?}");
}

/// Asked of all shards, it goes from one to the next.
#[tokio::test(start_paused = true)]
async fn handing_leadership_over_is_half_done_only_where_some_of_it_has_moved() {
    let network = DuplexNetwork::new();
    let _nodes = with_a_shard_that_one_does_not_hear_of(&network).await;
    let request = v1::TransferLeaderRequest { shard: None, node_id: 3 };
    let ask = async || {
        let outcome = ClusterClient::new(channel(&network, &client_address(1))).transfer_leader(request).await;
        Failure::from_status(&outcome.expect_err("node 3 does not get the other one"))
    };
    let half_done =
        eventually("one is handed over", async || ask().await.filter(|failure| failure.message.starts_with("half done"))).await;
    assert_eq!(half_done.reason(), Reason::Unknown, "{half_done:?}");
    assert!(half_done.message.contains("shard 0 is led by node 3"), "{half_done:?}");
    let again = ask().await.expect("a failure of ours");
    assert_ne!(again.reason(), Reason::Unknown, "nothing has moved: {again:?}");
}

/// Each try leaves a shard without a leader until another one is elected.
#[tokio::test(start_paused = true)]
async fn a_voter_in_whose_place_another_was_elected_is_not_asked_for_the_next_shard() {
    let network = DuplexNetwork::new();
    let [mut slow, second, third] = [1, 2, 3].map(|id| {
        let mut settings = founder_settings(id, 3, SHARDS);
        settings.raft.spread_leaders = false;
        settings
    });
    // So that node 3 stands before it does.
    common::calm(&mut slow);
    let cannot_call = Firewall { network: network.clone(), closed: vec![peer_address(1), peer_address(3)] };
    let one = Node::start(slow, parts(1, network.clone())).await.expect("starts");
    let two = Node::start(second, parts(2, cannot_call)).await.expect("starts");
    let _three = Node::start(third, parts(3, network.clone())).await.expect("starts");
    eventually("the first founder leads all", async || (one.leads().len() == usize::from(SHARDS)).then_some(())).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut admin = ClusterClient::new(channel(&network, &client_address(1)));
    let asking = tokio::spawn(async move { admin.transfer_leader(v1::TransferLeaderRequest::default()).await });
    let mut stood_in = BTreeSet::new();
    eventually("it is answered", async || {
        stood_in.extend(two.status().into_iter().filter(|status| status.role == Role::Candidate).map(|status| status.shard));
        asking.is_finished().then_some(())
    })
    .await;
    let done = asking.await.expect("no panic").expect("they are handed over").into_inner();
    assert_eq!(done.steps, ["shard 0 is led by node 3", "shard 1 is led by node 3"]);
    assert_eq!(stood_in, BTreeSet::from([SHARD]));
}

/// Those that are silent may have room, but not for this writer.
#[tokio::test(start_paused = true)]
async fn who_writes_beside_a_full_disk_and_a_lost_node_is_told_so_and_not_left_to_try_again() {
    let (network, disk) = (DuplexNetwork::new(), Arc::new(MemoryFs::new()));
    let one = start(1, parts(1, network.clone())).await;
    let _two = start(2, Components { fs: disk.clone(), log_fs: disk.clone(), ..parts(2, network.clone()) }).await;
    let three = start(3, parts(3, network.clone())).await;
    eventually("node 1 leads", async || one.leads().contains(&SHARD).then_some(())).await;
    three.shutdown().await;
    drop(three);
    disk.limit_growth(Some(100 << 20));
    wait_until_read_only(&network).await;
}

/// Whoever upgrades would stop the next one, and with it the quorum; and whoever replaces it would wait there for a whole deadline.
#[tokio::test]
async fn a_node_that_reaches_its_leader_and_is_not_reached_is_not_ready_and_sends_callers_elsewhere() {
    let mut cluster = Cluster::of_calm_founders(3, 1).await;
    cluster.write("account-1", 1, b"x").await;
    let (leader, moved) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.until_known_to_have_all(moved, 0).await;
    cluster.stop(moved).await;
    let settings = &mut cluster.members.get_mut(&moved).expect("is enlisted").settings;
    (settings.advertise.peer, settings.listen.peer) = (Some(peer_address(moved)), "elsewhere:2".to_owned());
    cluster.start(moved).await;
    let is_said = || cluster.node(moved).not_ready().iter().any(|reason| reason.starts_with("unreached"));
    eventually("it says so", async || is_said().then_some(())).await;
    assert_eq!(cluster.leader(0).await, leader);
    cluster.write("account-1", 2, b"x").await;
    let listed = cluster.journal(moved).list(v1::ListRequest { limit: 1, ..Default::default() }).await.map(drop);
    let removed = cluster.admin(moved).remove(v1::RemoveRequest { node_id: moved }).await.map(drop);
    for refused in [listed, removed] {
        assert!(refused.as_ref().is_err_and(|status| status.message().contains("stands still")), "{refused:?}");
        assert_eq!(common::reason(refused), Reason::Unavailable);
    }
}
