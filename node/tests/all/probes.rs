//! Peer probes (`Hello`): how a node's reported state decides where leadership goes and whether writes are accepted.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::{NodeId, PersistenceId, ShardId, Slice};
use cairn_node::{Io, Listener, Network, Node};
use cairn_raft::Role;
use cairn_storage::blocking::{Blocking, Job};
use cairn_storage::fs::Fs;
use cairn_testkit::{
    Cluster, client_address, client_of, eventually, is_transient, peer_address, reason, slow_elections, timed, write_request,
};
use tokio::sync::Semaphore;
use tokio::time::sleep;

const SHARDS: u16 = 2;
/// Node 1 is its preferred leader.
const SHARD: ShardId = ShardId(0);

/// Three nodes with fixed seeds, not started.
fn unstarted() -> Cluster {
    let mut cluster = Cluster::on_test_runtime(3, SHARDS, |settings| settings.shutdown_deadline_ms = 30_000);
    (1..=3).for_each(|id| cluster.member(id).customize(move |components| components.seed = [id as u8; 32]));
    cluster
}

/// Starts all nodes. Unlike [`Cluster::start_all`], it does not wait until they are ready.
async fn started(mut cluster: Cluster) -> Cluster {
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster
}

async fn wait_until_leads(cluster: &Cluster, id: u64) {
    eventually(&format!("node {id} leads"), async || cluster.node(id).leads().contains(&SHARD).then_some(())).await;
}

/// Three nodes, with node 1 leading its preferred shard.
async fn three_nodes() -> Cluster {
    let cluster = started(unstarted()).await;
    wait_until_leads(&cluster, 1).await;
    cluster
}

/// Stalls a node's state store after `count` more jobs.
fn allow_jobs(cluster: &Cluster, id: u64, count: usize) {
    cluster.members[&id].jobs_allowed.forget_permits(Semaphore::MAX_PERMITS);
    cluster.members[&id].jobs_allowed.add_permits(count);
}

/// Leaves a node's disk nearly full.
fn fill_disk(cluster: &Cluster, id: u64) {
    cluster.members[&id].memory_fs().limit_growth(Some(100 << 20));
}

async fn transfer(cluster: &Cluster, through: u64, to: Option<u64>) -> Vec<String> {
    let client = client_of(cluster.node(through)).await;
    client.cluster().transfer_leader(Some(SHARD), to.map(NodeId)).await.expect("is transferred")
}

/// A journal in `SHARD`.
fn journal_here() -> String {
    let is_here = |name: &String| Slice::of(&PersistenceId::new(name.clone()).expect("a name")).shard(SHARDS) == SHARD;
    (1..).map(|number| format!("account-{number}")).find(is_here).expect("there is one")
}

/// Writes an event through node 2 or 3, whichever leads the shard.
async fn write(cluster: &Cluster, number: i64) {
    let request = write_request(&journal_here(), number, b"x");
    let written = eventually("it is stored", async || {
        for id in [2, 3] {
            match cluster.journal(id).write(timed(request.clone())).await {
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
    let mut cluster = three_nodes().await;
    cluster.stop(1).await;
    // Lets the engine and the first shard's store open. The second shard's waits.
    allow_jobs(&cluster, 1, 2);
    cluster.begin_start(1);
    for number in 1..=20 {
        sleep(Duration::from_secs(1)).await;
        write(&cluster, number).await;
    }
    assert!(cluster.is_starting(1), "a shard waits");
    allow_jobs(&cluster, 1, Semaphore::MAX_PERMITS / 2);
    cluster.finish_start(1).await.expect("starts");
    wait_until_leads(&cluster, 1).await;
}

/// Node 1 has opened the first shard and is stuck on the second.
async fn with_a_starting_node() -> Cluster {
    let mut cluster = three_nodes().await;
    cluster.stop(1).await;
    // Lets the engine and the first shard's store open.
    cluster.member(1).customize(|components| components.blocking = Arc::new(StallsOnce { jobs_before: 2.into() }));
    let settings = &mut cluster.member(1).settings;
    (settings.raft.log_keep_bytes, settings.storage.segment_bytes, settings.storage.memtable_bytes) =
        (1 << 20, 8 << 20, Some(1 << 20));
    cluster.begin_start(1);
    sleep(Duration::from_secs(2)).await;
    cluster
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
    let cluster = with_a_starting_node().await;
    transfer(&cluster, 2, Some(1)).await;
    write(&cluster, 1).await;
    assert!(cluster.is_starting(1), "a shard waits");
}

#[tokio::test(start_paused = true)]
async fn unopened_shard_does_not_pin_wal_segments() {
    let cluster = with_a_starting_node().await;
    let mut writer = client_of(cluster.node(2)).await.journal(journal_here()).expect("a name").claim().await.expect("is claimed");
    for _ in 0..30 {
        writer.append(vec![7; 3_000_000]).await.expect("is stored");
        sleep(Duration::from_millis(200)).await;
    }
    sleep(Duration::from_secs(60)).await;
    let files = cluster.members[&1].disk.fs().list("memory/log".as_ref()).await.expect("lists");
    assert!(files.len() < 12 && cluster.is_starting(1), "{files:?}");
}

/// It votes and replicates until its store is flushed, but no longer serves clients.
#[tokio::test(start_paused = true)]
async fn stopping_node_is_not_made_leader_again() {
    let cluster = three_nodes().await;
    allow_jobs(&cluster, 1, 0);
    let one = cluster.node(1).clone();
    let stopping = tokio::spawn(async move { one.shutdown().await });
    for number in 1..=15 {
        sleep(Duration::from_secs(1)).await;
        write(&cluster, number).await;
    }
    assert!(!stopping.is_finished(), "it waits for its flush");
    allow_jobs(&cluster, 1, Semaphore::MAX_PERMITS / 2);
    stopping.await.expect("no panic");
}

#[tokio::test(start_paused = true)]
async fn stopping_node_transfers_leadership_that_it_gains() {
    let cluster = three_nodes().await;
    allow_jobs(&cluster, 1, 0);
    let one = cluster.node(1).clone();
    let stopping = tokio::spawn(async move { one.shutdown().await });
    sleep(Duration::from_secs(1)).await;
    transfer(&cluster, 2, Some(1)).await;
    write(&cluster, 1).await;
    assert!(!stopping.is_finished(), "it waits for its flush");
}

/// Such a node accepts no writes either, and does not transfer leadership back while a disk is nearly full.
#[tokio::test(start_paused = true)]
async fn full_leader_does_not_transfer_to_a_starting_node() {
    let mut cluster = three_nodes().await;
    cluster.stop(3).await;
    let one = cluster.node(1).clone();
    let lag = || one.status()[usize::from(SHARD.0)].replication.get(&NodeId(3)).map(|follower| follower.lag_entries);
    cluster.journal(1).write(timed(write_request(&journal_here(), 1, b"x"))).await.expect("is stored");
    eventually("node 3 lacks it", async || lag().filter(|entries| *entries > 0)).await;
    // Lets the engine and the first shard's store open. The second shard's waits.
    allow_jobs(&cluster, 3, 2);
    cluster.begin_start(3);
    eventually("node 3 has all of the shard", async || (lag() == Some(0)).then_some(())).await;
    fill_disk(&cluster, 1);
    wait_until_leads(&cluster, 2).await;
    assert!(cluster.is_starting(3), "a shard waits");
}

/// Restarts a node with a client address that differs from the membership.
async fn move_elsewhere(cluster: &mut Cluster, id: u64) {
    cluster.stop(id).await;
    cluster.member(id).settings.advertise.client = Some("elsewhere:1".to_owned());
    cluster.start(id).await;
}

#[tokio::test(start_paused = true)]
async fn moved_node_does_not_get_its_preferred_shard_back() {
    let mut cluster = three_nodes().await;
    move_elsewhere(&mut cluster, 1).await;
    for number in 1..=20 {
        sleep(Duration::from_secs(1)).await;
        write(&cluster, number).await;
    }
    assert_eq!(cluster.node(1).leads(), []);
    let to_any_voter = v1::TransferLeaderRequest { shard: Some(SHARD.0.into()), node_id: 0 };
    cluster.admin(1).transfer_leader(to_any_voter).await.expect("is transferred");
    assert_eq!(cluster.node(1).leads(), [], "it does not pick itself as the successor either");
}

/// It campaigns like any voter, and is the shard's preferred leader.
#[tokio::test(start_paused = true)]
async fn moved_node_transfers_leadership_that_it_gains() {
    let mut cluster = three_nodes().await;
    move_elsewhere(&mut cluster, 1).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(transfer(&cluster, 2, Some(1)).await, ["shard 0 is led by node 1"]);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.node(1).leads(), []);
    write(&cluster, 1).await;
}

/// Between two up-to-date nodes, the higher id would win.
#[tokio::test(start_paused = true)]
async fn full_leader_transfers_to_a_healthy_node() {
    let mut cluster = three_nodes().await;
    cluster.node(3).ready().await;
    move_elsewhere(&mut cluster, 3).await;
    sleep(Duration::from_secs(5)).await;
    fill_disk(&cluster, 1);
    wait_until_leads(&cluster, 2).await;
}

/// Node 1 leads, node 2 has moved, and the disk of node 3 is nearly full.
async fn with_a_moved_node_and_a_full_disk() -> Cluster {
    let mut cluster = started(unstarted()).await;
    cluster.node(2).ready().await;
    move_elsewhere(&mut cluster, 2).await;
    fill_disk(&cluster, 3);
    sleep(Duration::from_secs(5)).await;
    wait_until_leads(&cluster, 1).await;
    cluster
}

/// Between two equal nodes, the lower id would win.
#[tokio::test(start_paused = true)]
async fn operator_transfer_prefers_a_full_disk_to_a_moved_node() {
    let cluster = with_a_moved_node_and_a_full_disk().await;
    assert_eq!(transfer(&cluster, 1, None).await, ["shard 0 is led by node 3"]);
}

#[tokio::test(start_paused = true)]
async fn full_leader_does_not_transfer_to_a_moved_node_without_a_writable_quorum() {
    let mut cluster = with_a_moved_node_and_a_full_disk().await;
    cluster.stop(1).await;
    sleep(Duration::from_secs(10)).await;
    assert!(cluster.node(3).leads().contains(&SHARD));
}

/// The full node would transfer it back, because the moved node has free space.
#[tokio::test(start_paused = true)]
async fn moved_leader_does_not_transfer_to_a_full_disk() {
    let mut cluster = with_a_moved_node_and_a_full_disk().await;
    cluster.stop(1).await;
    wait_until_leads(&cluster, 3).await;
    transfer(&cluster, 3, Some(2)).await;
    let term = || cluster.node(2).status()[0].term;
    let first_term = term();
    sleep(Duration::from_secs(10)).await;
    assert_eq!((cluster.node(2).leads().contains(&SHARD), term()), (true, first_term));
}

/// A network that refuses connections to some addresses.
struct Firewall {
    network: Arc<dyn Network>,
    closed: Vec<String>,
    /// If set, it takes effect once this disk has an identity, because a bootstrap needs every link.
    disk: Option<Arc<dyn Fs>>,
}

/// Three nodes, not started, of which `id` cannot connect to these peers after its bootstrap.
fn firewalled(id: u64, peers: &[u64]) -> Cluster {
    let (mut cluster, closed) = (unstarted(), peers.iter().copied().map(peer_address).collect());
    let member = cluster.member(id);
    member.network = Arc::new(Firewall { network: Arc::clone(&member.network), closed, disk: Some(member.disk.fs()) });
    cluster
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
    let mut cluster = unstarted();
    for member in cluster.members.values_mut() {
        let closed = (1..=3).map(client_address).collect();
        member.network = Arc::new(Firewall { network: Arc::clone(&member.network), closed, disk: None });
    }
    let cluster = started(cluster).await;
    wait_until_leads(&cluster, 1).await;
    (2..=3).for_each(|id| fill_disk(&cluster, id));
    wait_until_read_only(&cluster).await;
}

/// No leader could accept writes. Only deletions help, and another leader may be slower at them, for example behind slow links.
#[tokio::test(start_paused = true)]
async fn full_leader_transfers_only_once_a_majority_has_space() {
    let cluster = started(unstarted()).await;
    eventually("node 1 leads", async || (cluster.node(1).leads() == [SHARD]).then_some(())).await;
    fill_disk(&cluster, 2);
    sleep(Duration::from_secs(10)).await;
    let term = || cluster.node(1).status()[0].term;
    let at_first = term();
    fill_disk(&cluster, 1);
    sleep(Duration::from_secs(60)).await;
    assert_eq!((cluster.node(1).leads(), term()), (vec![SHARD], at_first));
    cluster.members[&2].memory_fs().limit_growth(None);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.node(1).leads(), []);
}

/// The unreachable node was full but may have space by now. As far as the leader knows no other could accept writes, and each
/// attempt ends a term.
#[tokio::test(start_paused = true)]
async fn full_leader_backs_off_after_failed_transfers() {
    let mut cluster = started(firewalled(3, &[1, 2])).await;
    wait_until_leads(&cluster, 1).await;
    fill_disk(&cluster, 2);
    sleep(Duration::from_secs(10)).await;
    cluster.stop(2).await;
    sleep(Duration::from_secs(10)).await;
    fill_disk(&cluster, 1);
    let terms = terms_in_a_later_minute(cluster.node(1)).await;
    assert!(terms <= 30, "{terms} terms in a minute; retrying at every poll gives over 100");
}

/// Counts the terms that end in one minute, after 30 s of transfer attempts.
async fn terms_in_a_later_minute(node: &Node) -> u64 {
    let terms = || node.status().iter().map(|status| status.term).sum::<u64>();
    let at_first = terms();
    sleep(Duration::from_secs(30)).await;
    let tried = terms();
    assert!(tried > at_first, "a transfer was attempted");
    sleep(Duration::from_secs(60)).await;
    terms() - tried
}

/// Its old address may still reach it, and each attempt ends a term.
#[tokio::test(start_paused = true)]
async fn moved_leader_backs_off_after_failed_transfers() {
    let mut cluster = started(firewalled(3, &[1, 2])).await;
    cluster.node(2).ready().await;
    cluster.stop(2).await;
    move_elsewhere(&mut cluster, 1).await;
    wait_until_leads(&cluster, 1).await;
    let terms = terms_in_a_later_minute(cluster.node(1)).await;
    assert!(terms <= 10, "{terms} terms in a minute");
}

/// Writes to node 1 until it reports `ReadOnly`.
async fn wait_until_read_only(cluster: &Cluster) {
    let mut number = 0;
    eventually("writes are rejected", async || {
        let request = write_request(&journal_here(), number + 1, b"x");
        match cluster.journal(1).write(timed(request)).await {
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
async fn with_a_partitioned_follower() -> Cluster {
    let cluster = started(firewalled(2, &[3])).await;
    let leads = |id| cluster.node(id).leads();
    eventually("each leads one", async || (leads(1) == [SHARD] && leads(2) == [ShardId(1)]).then_some(())).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn listing_fails_unless_every_shard_is_fresh() {
    let cluster = with_a_partitioned_follower().await;
    let mut journal = cluster.journal(3);
    let here = v1::HighestRequest { persistence_id: journal_here(), ..Default::default() };
    eventually("it reads the first shard", async || journal.highest(here.clone()).await.ok()).await;
    let listed = journal.list(v1::ListRequest { limit: 1, ..Default::default() }).await;
    assert!(reason(listed).is_not_applied());
}

#[tokio::test(start_paused = true)]
async fn untargeted_transfer_is_partial_if_a_later_shard_fails() {
    let cluster = with_a_partitioned_follower().await;
    sleep(Duration::from_secs(2)).await;
    let mut admin = cluster.admin(3);
    let status = admin.transfer_leader(v1::TransferLeaderRequest::default()).await.expect_err("it knows no leader of the second");
    let partial = Failure::from_status(&status).expect("has failure details");
    assert_eq!(partial.reason(), Reason::Unknown, "{partial:?}");
    assert!(partial.message.starts_with("partially applied: shard 1 was not transferred"), "{partial:?}");
}

/// A transfer of all shards handles them in order.
#[tokio::test(start_paused = true)]
async fn transfer_is_partial_only_if_some_shard_moved() {
    let cluster = with_a_partitioned_follower().await;
    let request = v1::TransferLeaderRequest { shard: None, node_id: 3 };
    let ask = async || {
        let outcome = cluster.admin(1).transfer_leader(request).await;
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
    let mut cluster = firewalled(2, &[1, 3]);
    cluster.members.values_mut().for_each(|member| member.settings.raft.spread_leaders = false);
    // Makes node 3 campaign before node 1.
    slow_elections(&mut cluster.member(1).settings);
    let cluster = started(cluster).await;
    let mut admin = cluster.admin(1);
    let to_one = v1::TransferLeaderRequest { shard: None, node_id: 1 };
    eventually("node 1 takes all shards", async || admin.transfer_leader(to_one).await.ok()).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.node(1).leads().len(), usize::from(SHARDS));
    let asking = tokio::spawn(async move { admin.transfer_leader(v1::TransferLeaderRequest::default()).await });
    let mut campaigned_in = BTreeSet::new();
    eventually("the transfer returns", async || {
        campaigned_in.extend(
            cluster.node(2).status().into_iter().filter(|status| status.role == Role::Candidate).map(|status| status.shard),
        );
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
    let mut cluster = three_nodes().await;
    cluster.stop(3).await;
    fill_disk(&cluster, 2);
    wait_until_read_only(&cluster).await;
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
