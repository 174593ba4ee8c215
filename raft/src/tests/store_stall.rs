//! Disk stalls in the state store. The WAL has nothing to sync, so no follower is ever ahead of the leader.

use std::time::Duration;

use cairn_machine::{NodeId, PersistenceId};
use cairn_storage::blocking::{Blocking, Job};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::harness::{Node, TestCluster, assert_stored, write};
use super::step_down::until;
use crate::group::UNAPPLIED_ENTRIES_MAX;
use crate::{BalanceSettings, Group, balance_leaders};

/// Runs the state store's blocking jobs inline, unless it is held.
#[derive(Clone, Default)]
pub struct StoreGate(watch::Sender<bool>);

impl StoreGate {
    pub(super) fn hold(&self, is_held: bool) {
        self.0.send_replace(is_held);
    }
}

#[tonic::async_trait]
impl Blocking for StoreGate {
    async fn run_boxed(&self, job: Job) {
        self.0.subscribe().wait_for(|is_held| !is_held).await.expect("the sender is alive");
        job();
    }
}

/// Three nodes with one event, and the leader's store stalled. Also returns the leader and the election timeout.
async fn leader_with_stalled_store() -> (TestCluster, usize, Duration) {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].store_gate.hold(true);
    let election_max = cluster.nodes[leader].settings.timing.election_max;
    (cluster, leader, election_max)
}

/// Reads a journal that is not cached, as a claim does first.
fn read_unknown_journal(group: &Group) {
    let (store, name) = (group.store().clone(), PersistenceId::new("b").expect("valid id"));
    tokio::spawn(async move { store.head(&name).await });
}

/// Asserts that leadership moves soon after `access` uses the stalled store, and not before.
async fn assert_transfers_after(access: impl FnOnce(&Group)) {
    let (cluster, old, election_max) = leader_with_stalled_store().await;
    sleep(election_max * 10).await;
    assert_eq!(cluster.leader().await, old, "a stall goes unnoticed while the store is unused");
    let (started, others) = (Instant::now(), [(old + 1) % 3, (old + 2) % 3]);
    access(cluster.nodes[old].group());
    until("another node leads", || others.iter().any(|index| cluster.nodes[*index].group().is_leader())).await;
    assert!(started.elapsed() < election_max * 10, "{:?}", started.elapsed());
    cluster.write_among(&others, "a", 2, "a/2".into()).await;
    cluster.nodes[old].store_gate.hold(false);
    cluster.converge("a", &[1, 2]).await;
}

/// Asserts that the leader stays while an entry waits for its stalled store, under an additional `fault`.
async fn assert_stalled_leader_stays(fault: impl FnOnce(&TestCluster, usize)) {
    let (cluster, leader, election_max) = leader_with_stalled_store().await;
    let group = cluster.nodes[leader].group();
    let term = group.status().term;
    fault(&cluster, leader);
    let waiting = group.propose(write("b", 1));
    sleep(election_max * 20).await;
    cluster.nodes.iter().for_each(|node| node.store_gate.hold(false));
    assert_stored(&waiting.await.expect("the disk recovers"));
    assert_eq!((group.is_leader(), group.status().term), (true, term));
}

#[tokio::test(start_paused = true)]
async fn leader_stalled_in_an_apply_transfers_leadership() {
    assert_transfers_after(|group| drop(group.propose(write("b", 1)))).await;
}

#[tokio::test(start_paused = true)]
async fn leader_stalled_in_a_read_transfers_leadership_without_writes() {
    assert_transfers_after(read_unknown_journal).await;
}

/// Cached journals are written continuously, so no follower is ever fully caught up, or ahead.
#[tokio::test(start_paused = true)]
async fn leader_stalled_in_a_read_transfers_leadership_under_writes() {
    let (cluster, old, election_max) = leader_with_stalled_store().await;
    let group = cluster.nodes[old].group();
    cluster.network.delay(&cluster.nodes[old].info.peer_address, Duration::from_millis(20));
    read_unknown_journal(group);
    let (started, mut number) = (Instant::now(), 1);
    while group.is_leader() {
        assert!(started.elapsed() < election_max * 10, "it is still the leader");
        number += 1;
        drop(group.propose(write("a", number)));
        sleep(Duration::from_millis(5)).await;
    }
    assert!(group.status().applied > Some(100), "{:?}", group.status());
}

/// Commits pile up behind a follower's stalled read until its core blocks.
async fn assert_survives_stalled_read(mut cluster: TestCluster, hold: impl Fn(&Node, bool)) {
    cluster.start_all_here().await;
    cluster.await_bootstrap().await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[(leader + 1) % 3];
    follower.group().store().flush().await.expect("flushes");
    hold(follower, true);
    // This journal is not cached.
    for number in 1..=1_100 {
        cluster.write_among(&[leader], "b", number, "b".into()).await;
        sleep(Duration::from_millis(15)).await;
    }
    sleep(Duration::from_secs(120)).await;
    assert!(follower.group().status().applied < Some(100), "the follower is stalled");
    assert_eq!(*follower.group().failed().borrow(), None);
    hold(follower, false);
    until("it catches up", || follower.group().status().applied > Some(1_100)).await;
}

#[tokio::test(start_paused = true)]
async fn watchdog_tolerates_a_stalled_store_read() {
    assert_survives_stalled_read(TestCluster::with_initial_members(3, 1), |node, is_held| node.store_gate.hold(is_held)).await;
}

#[tokio::test(start_paused = true)]
async fn watchdog_tolerates_a_stalled_log_read() {
    let mut cluster = TestCluster::with_initial_members(3, 1);
    cluster.nodes.iter_mut().for_each(|node| node.log_settings.cache_bytes_max = 0);
    assert_survives_stalled_read(cluster, Node::hold_reads).await;
}

/// As when all nodes wait for the same flush: every successor would transfer leadership too.
#[tokio::test(start_paused = true)]
async fn leader_stays_if_all_stores_are_stalled() {
    assert_stalled_leader_stays(|cluster, _| cluster.nodes.iter().for_each(|node| node.store_gate.hold(true))).await;
}

/// Its WAL still works, so its replication progress looks healthy.
#[tokio::test(start_paused = true)]
async fn balancer_skips_a_preferred_leader_with_a_stalled_store() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let (preferred, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    let term = second.group().status().term;
    preferred.store_gate.hold(true);
    read_unknown_journal(preferred.group());
    tokio::spawn(balance_leaders(second.groups().clone(), BalanceSettings::default()));
    sleep(Duration::from_secs(20)).await;
    assert_eq!(second.group().status().term, term);
    preferred.store_gate.hold(false);
    until("node 1 leads, which shard 0 prefers", || preferred.group().is_leader()).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_an_apply_backlog_serves_but_is_not_fit_to_lead() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[(leader + 1) % 3];
    follower.store_gate.hold(true);
    let writes = (0..=UNAPPLIED_ENTRIES_MAX).map(|number| write(&format!("new-{number}"), 1));
    for stored in join_all(writes.map(|batch| cluster.nodes[leader].group().propose(batch))).await {
        assert_stored(&stored.expect("two of three apply"));
    }
    until("it reports the backlog", || !follower.groups().probe_response().is_fit_to_lead()).await;
    assert!(follower.groups().probe_response().serves, "it may only be slow");
    follower.store_gate.hold(false);
    until("it has caught up", || follower.groups().probe_response().is_fit_to_lead()).await;
}

/// The next leader would need this disk for every entry.
#[tokio::test(start_paused = true)]
async fn stalled_leader_stays_if_the_quorum_needs_it() {
    assert_stalled_leader_stays(|cluster, leader| cluster.network.isolate(&cluster.nodes[(leader + 1) % 3].info.peer_address))
        .await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_slow_store_stays() {
    let (cluster, leader, election_max) = leader_with_stalled_store().await;
    let node = &cluster.nodes[leader];
    let term = node.group().status().term;
    // A read and an apply are always pending, and each takes two election timeouts.
    for round in 0..10 {
        node.store_gate.hold(true);
        read_unknown_journal(node.group());
        let waiting = node.group().propose(write(&format!("new-{round}"), 1));
        sleep(election_max * 2).await;
        node.store_gate.hold(false);
        assert_stored(&waiting.await.expect("the disk recovers"));
    }
    assert_eq!((node.group().is_leader(), node.group().status().term), (true, term));
}
