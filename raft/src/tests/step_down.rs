//! Leader step-down on a disk stall or a lost quorum, and the watchdog.

use std::time::Duration;

use cairn_machine::ShardId;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use uuid::Uuid;

use super::harness::{Node, SHARD, TestCluster, assert_stored, write};
use super::network::Network;
use crate::limits::CAUGHT_UP_ENTRIES;
use crate::{Group, MembersError, Timing};

/// A single node on the test's own runtime, which runs in virtual time.
async fn alone() -> (Node, Group) {
    let mut node = Node::new(1, Uuid::from_u128(0xca1));
    node.settings.maintenance_interval = Duration::from_secs(1);
    let group = node.start_here(&Network::default()).await;
    (node, group)
}

/// A single node with a stalled disk, and its bootstrap, which waits for the vote's fsync.
async fn stalled_in_its_vote() -> (Node, Group, JoinHandle<Result<(), MembersError>>) {
    let (node, group) = alone().await;
    node.hold_syncs(true);
    let (handle, info) = (group.clone(), node.info.clone());
    let bootstrap = tokio::spawn(async move { handle.initialize(vec![info]).await });
    (node, group, bootstrap)
}

/// Polls until `condition` holds, in virtual time.
pub(super) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn voter_stalled_in_a_vote_for_hours_recovers() {
    let (node, group, bootstrap) = stalled_in_its_vote().await;
    tokio::time::sleep(Duration::from_secs(10 * 3600)).await;
    assert!(!group.is_leader(), "its vote is not synced");
    assert_eq!(*group.failed().borrow(), None, "a core that waits for the disk is not dead");
    node.hold_syncs(false);
    until("the election", || group.is_leader()).await;
    bootstrap.await.expect("no panic").expect("bootstrap succeeds");
    assert_stored(&group.propose(write("a", 1)).await.expect("it is stored"));
    // Its timers still run: without them there would be no lease.
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_stored(&group.propose(write("a", 2)).await.expect("it is stored"));
    assert_eq!(*group.failed().borrow(), None);
}

#[tokio::test(start_paused = true)]
async fn timed_out_shutdown_completes_when_the_disk_recovers() {
    let (node, group, bootstrap) = stalled_in_its_vote().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let in_time = tokio::time::timeout(Duration::from_secs(10), group.shutdown()).await;
    assert!(in_time.is_err(), "it waits for its vote to be synced");
    node.hold_syncs(false);
    group.shutdown().await;
    let _ = bootstrap.await.expect("no panic");
    assert!(group.propose(write("a", 1)).await.is_err(), "proposals fail after shutdown");
}

#[tokio::test(start_paused = true)]
async fn unresponsive_core_with_a_working_disk_is_fatal() {
    let (node, group) = alone().await;
    group.initialize(vec![node.info.clone()]).await.expect("bootstrap succeeds");
    until("the election", || group.is_leader()).await;
    // Block apply. Committed entries pile up until the core blocks on the full apply queue.
    let stuck = group.clone();
    let _stuck = tokio::spawn(async move {
        let stalled = stuck.raft().with_state_machine(|_| Box::pin(std::future::pending::<()>()));
        let _ = stalled.await;
    });
    let mut proposals = Vec::new();
    for number in 1..=1100 {
        proposals.push(group.propose(write("a", number)));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let stuck_since = Instant::now();
    let mut failed = group.failed();
    let reported = tokio::time::timeout(Duration::from_secs(120), failed.wait_for(Option::is_some)).await;
    let fatal = reported.expect("in time").expect("a failure is reported").clone().expect("a reason");
    assert!(fatal.reason.contains("has not responded for") && !fatal.is_permanent, "{fatal}");
    assert!(stuck_since.elapsed() >= Duration::from_secs(60), "{:?}", stuck_since.elapsed());
}

/// The followers are a quorum, so without a transfer the leader would keep leading and hold everything in memory.
#[tokio::test(start_paused = true)]
async fn stalled_leader_transfers_leadership_and_recovers_as_a_follower() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let old = cluster.leader().await;
    let others = [(old + 1) % 3, (old + 2) % 3];
    let election_max = cluster.nodes[old].settings.timing.election_max;
    cluster.nodes[old].hold_syncs(true);
    // A stall goes unnoticed while there is nothing to sync.
    tokio::time::sleep(election_max * 6).await;
    assert_eq!(cluster.leader().await, old);
    let held = Instant::now();
    let _uncertain = cluster.nodes[old].group().propose(write("a", 2));
    super::harness::until("another node leads", || others.iter().find(|index| cluster.nodes[**index].group().is_leader())).await;
    assert!(held.elapsed() < election_max * 10, "{:?}", held.elapsed());
    cluster.write_among(&others, "a", 2, "a/2".into()).await;
    cluster.write_among(&others, "a", 3, "a/3".into()).await;
    cluster.nodes[old].hold_syncs(false);
    cluster.converge("a", &[1, 2, 3]).await;
    assert!(!cluster.nodes[old].group().is_leader());
}

/// Commits that succeed without the leader's disk must not hide its stall.
#[tokio::test(start_paused = true)]
async fn stalled_leader_transfers_leadership_under_continuous_writes() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    cluster.write("a", 1).await;
    let old = cluster.leader().await;
    let (group, election_max) = (cluster.nodes[old].group(), cluster.nodes[old].settings.timing.election_max);
    let others = [(old + 1) % 3, (old + 2) % 3];
    cluster.nodes[old].hold_syncs(true);
    let held = Instant::now();
    let mut uncertain = Vec::new();
    while !others.iter().any(|index| cluster.nodes[*index].group().is_leader()) {
        assert!(held.elapsed() < election_max * 20, "it is still the leader");
        uncertain.push(group.propose(write("a", 2 + uncertain.len() as u64)));
        tokio::time::sleep(election_max / 20).await;
    }
    cluster.nodes[old].hold_syncs(false);
}

/// Restarts killed nodes in virtual time. Until now each node needed its own runtime, so that it could be killed.
async fn restart(cluster: &mut TestCluster, indexes: &[usize]) {
    tokio::time::pause();
    for index in indexes {
        cluster.nodes[*index].start_here(&cluster.network).await;
    }
}

#[tokio::test]
async fn stalled_leader_transfers_leadership_while_a_follower_needs_its_disk() {
    assert_transfers_with_a_lagging_follower(20, true).await;
}

/// The lagging follower could catch up only from the stalled disk.
#[tokio::test]
async fn stalled_leader_prefers_a_non_serving_node_to_one_far_behind() {
    assert_transfers_with_a_lagging_follower(CAUGHT_UP_ENTRIES + 100, false).await;
}

/// The leader's disk stalls after a restart, so the entries that a follower lacks are not cached. The third node has all of them.
async fn assert_transfers_with_a_lagging_follower(entries: u64, third_serves: bool) {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let behind = (cluster.leader().await + 1) % 3;
    cluster.nodes[behind].kill();
    let others = [(behind + 1) % 3, (behind + 2) % 3];
    for number in 1..=entries {
        cluster.write("a", number).await;
    }
    for index in others {
        cluster.nodes[index].kill();
    }
    restart(&mut cluster, &others).await;
    let old = cluster.leader().await;
    cluster.converge_on(&others, "a", &(1..=entries).collect::<Vec<_>>()).await;
    cluster.nodes[3 - old - behind].groups().set_serves(third_serves);
    cluster.nodes[old].hold_reads(true);
    cluster.nodes[old].hold_syncs(true);
    cluster.nodes[behind].start_here(&cluster.network).await;
    let _uncertain = cluster.nodes[old].group().propose(write("a", entries + 1));
    let rest: Vec<usize> = (0..3).filter(|index| *index != old).collect();
    super::harness::until("another node leads", || rest.iter().find(|index| cluster.nodes[**index].group().is_leader())).await;
    cluster.write_among(&rest, "a", entries + 1, format!("a/{}", entries + 1).into()).await;
    cluster.nodes[old].hold_reads(false);
    cluster.nodes[old].hold_syncs(false);
    cluster.converge("a", &(1..=entries + 1).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn leader_stalled_before_replicating_anything_steps_down() {
    assert_leader_stalled_since_election_steps_down(true).await;
}

/// A leader serves no read until its first entry commits, so callers that start with a read write nothing that could wait for the
/// disk.
#[tokio::test]
async fn leader_stalled_before_its_first_commit_steps_down_without_writes() {
    assert_leader_stalled_since_election_steps_down(false).await;
}

/// The leader was elected after a restart, so the entries that the others lack are only on its disk.
async fn assert_leader_stalled_since_election_steps_down(has_writes: bool) {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let numbers: Vec<u64> = (1..=20).collect();
    for number in &numbers {
        cluster.write("a", *number).await;
    }
    cluster.converge("a", &numbers).await;
    let next = cluster.leader().await;
    let rest = [1, 2].map(|step| (next + step) % 3);
    rest.iter().for_each(|index| cluster.nodes[*index].kill());
    let (group, log) = (cluster.nodes[next].group(), cluster.nodes[next].group().log());
    let (common_index, _never_committed) = (log.state().last.map(|id| id.index), group.propose(write("b", 1)));
    super::harness::until("only the leader has the entry", || (log.durable_index() > common_index).then_some(())).await;
    cluster.nodes[next].kill();
    restart(&mut cluster, &[next]).await;
    cluster.nodes[next].hold_reads(true);
    // Of two nodes the longer log wins, and an election needs no log reads.
    cluster.nodes[rest[0]].start_here(&cluster.network).await;
    assert_eq!(cluster.leader().await, next);
    cluster.nodes[rest[1]].start_here(&cluster.network).await;
    let _uncertain = has_writes.then(|| {
        cluster.nodes[next].hold_syncs(true);
        cluster.nodes[next].group().propose(write("a", 21))
    });
    super::harness::until("another node leads", || rest.iter().find(|index| cluster.nodes[**index].group().is_leader())).await;
    cluster.write_among(&rest, "a", 21, "a/21".into()).await;
    cluster.nodes[next].hold_reads(false);
    cluster.nodes[next].hold_syncs(false);
    cluster.converge("a", &(1..=21).collect::<Vec<_>>()).await;
}

/// An election would need this disk too. Reads continue only if there is none.
#[tokio::test(start_paused = true)]
async fn stalled_leader_stays_if_the_quorum_needs_it() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let (term, election_max) = (cluster.nodes[leader].group().status().term, cluster.nodes[leader].settings.timing.election_max);
    cluster.network.isolate(&cluster.nodes[(leader + 1) % 3].info.peer_address);
    cluster.nodes[leader].hold_syncs(true);
    let waiting = cluster.nodes[leader].group().propose(write("a", 2));
    tokio::time::sleep(election_max * 10).await;
    let group = cluster.nodes[leader].group();
    group.read_barrier(election_max).await.expect("reads need no disk");
    cluster.nodes[leader].hold_syncs(false);
    assert_stored(&waiting.await.expect("the disk recovers"));
    assert_eq!((group.is_leader(), group.status().term), (true, term));
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_slow_disk_stays() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let (node, term) = (&cluster.nodes[leader], cluster.nodes[leader].group().status().term);
    let election_max = node.settings.timing.election_max;
    let started = Instant::now();
    let mut number = 1;
    // An fsync is always pending, and each takes two election timeouts.
    while started.elapsed() < election_max * 12 {
        node.hold_syncs(true);
        for _ in 0..2 {
            number += 1;
            cluster.write("a", number).await;
            tokio::time::sleep(election_max).await;
        }
        node.hold_syncs(false);
        let all = node.group().status().last;
        super::harness::until("a sync", || (node.log().shard(SHARD).durable_index() >= all).then_some(())).await;
    }
    assert_eq!((node.group().is_leader(), node.group().status().term), (true, term));
}

/// Followers respond only after their fsync. An election would wait for the same disks.
#[tokio::test(start_paused = true)]
async fn leader_stays_while_its_followers_disks_are_stalled() {
    let cluster = TestCluster::in_virtual_time(3, 2).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let (group, election_max) = (cluster.nodes[leader].group(), cluster.nodes[leader].settings.timing.election_max);
    let (term, others) = (group.status().term, [(leader + 1) % 3, (leader + 2) % 3]);
    others.iter().for_each(|index| cluster.nodes[*index].hold_syncs(true));
    let waiting = group.propose(write("a", 2));
    tokio::time::sleep(election_max * 14).await;
    others.iter().for_each(|index| cluster.nodes[*index].hold_syncs(false));
    assert_stored(&waiting.await.expect("the disks recover"));
    assert_eq!((group.is_leader(), group.status().term), (true, term));
}

/// Two of five nodes reach the leader, and one of them cannot store anything. The other forms a quorum with the two that do not
/// reach it.
#[tokio::test(start_paused = true)]
async fn quorum_that_responds_but_stores_nothing_loses_trust() {
    replace_a_leader_whose_quorum_does_not_store(true, Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn quorum_that_stores_nothing_loses_trust_without_a_pending_write() {
    // With some timings a probe fails by chance, which also ends the trust.
    for later_ms in [170, 510] {
        replace_a_leader_whose_quorum_does_not_store(false, Duration::from_millis(later_ms)).await;
    }
}

async fn replace_a_leader_whose_quorum_does_not_store(has_pending_write: bool, after: Duration) {
    let cluster = TestCluster::in_virtual_time(5, 1).await;
    tokio::time::sleep(after).await;
    cluster.write("a", 1).await;
    let old = cluster.leader().await;
    let stalled = &cluster.nodes[(old + 1) % 5];
    stalled.hold_syncs(true);
    cluster.write("b", 1).await;
    assert_failover_in_a_partial_partition(&cluster, old, has_pending_write).await;
    stalled.hold_syncs(false);
    cluster.network.heal();
    cluster.converge("a", &[1, 2]).await;
}

/// Its node responds to probes and serves its other shards.
#[tokio::test(start_paused = true)]
async fn inconsistent_replica_counts_toward_no_quorum() {
    let cluster = TestCluster::in_virtual_time(5, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let old = cluster.leader().await;
    let ahead = &cluster.nodes[(old + 1) % 5];
    ahead.group().divergence().note_beyond(1);
    let response = &cluster.nodes[old].peers().probe_all(vec![ahead.info.clone()]).await[&ahead.info.node_id];
    assert_eq!(
        (response.serves, response.is_consistent_in(SHARD), response.is_consistent_in(ShardId(SHARD.0 + 1))),
        (true, false, true)
    );
    assert_failover_in_a_partial_partition(&cluster, old, false).await;
}

/// Numbers five nodes from the leader, cuts the last two off from it, and asserts that the last three elect a leader.
async fn assert_failover_in_a_partial_partition(cluster: &TestCluster, old: usize, has_pending_write: bool) {
    let others = [2, 3, 4].map(|step| (old + step) % 5);
    let address = |index: usize| &cluster.nodes[index].info.peer_address;
    for offline in &others[1..] {
        cluster.network.partition(address(old), address(*offline));
    }
    let _uncertain = has_pending_write.then(|| cluster.nodes[old].group().propose(write("a", 2)));
    super::harness::until("another node leads", || others.iter().find(|index| cluster.nodes[**index].group().is_leader())).await;
    cluster.write_among(&others, "a", 2, "a/2".into()).await;
}

/// No other node can be elected here. Lost trust shows as a suspension that does not end when the quorum returns.
#[tokio::test(start_paused = true)]
async fn flapping_quorum_that_stores_nothing_loses_trust() {
    let mut cluster = TestCluster::new(3);
    cluster.set_initial_members();
    let mut groups = Vec::new();
    for node in &mut cluster.nodes {
        groups.push(node.start_here(&cluster.network).await);
    }
    let leads = |group: &Group| group.is_leader() && group.status().committed > Some(0);
    until("a leader", || groups.iter().any(leads)).await;
    let leader = groups.iter().position(leads).expect("a leader was just found");
    let (group, stalled) = (&groups[leader], &cluster.nodes[(leader + 1) % 3]);
    let address = |index: usize| cluster.nodes[index % 3].info.peer_address.as_str();
    cluster.network.isolate(address(leader + 2));
    stalled.hold_syncs(true);
    let _uncertain = group.propose(write("a", 1));
    let election_max = Timing::default().election_max;
    let flapping = async {
        for _ in 0..5 {
            // The follower responds to several probes in a row, and then misses one.
            tokio::time::sleep(election_max * 20).await;
            cluster.network.partition(address(leader), address(leader + 1));
            until("the leader suspends", || group.is_suspended_for_lost_quorum()).await;
            cluster.network.heal();
            cluster.network.isolate(address(leader + 2));
        }
    };
    let mut last_active = Instant::now();
    let long_suspension = until("a suspension of several election timeouts", || {
        if !group.is_suspended() {
            last_active = Instant::now();
        }
        last_active.elapsed() > election_max * 5
    });
    tokio::select! {
        biased;
        () = long_suspension => {}
        () = flapping => panic!("the quorum is trusted indefinitely"),
    }
}

/// No other node has its proposal, and by then each suspension lasts six seconds.
#[tokio::test(start_paused = true)]
async fn suspended_leader_resumes_as_soon_as_a_quorum_is_back() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let others = [1, 2].map(|step| cluster.nodes[(leader + step) % 3].info.peer_address.as_str());
    others.iter().for_each(|address| cluster.network.isolate(address));
    let group = cluster.nodes[leader].group().clone();
    let waiting = group.propose(write("a", 2));
    for _ in 0..3 {
        until("it suspends", || group.is_suspended()).await;
        until("it resumes", || !group.is_suspended()).await;
    }
    until("it suspends", || group.is_suspended()).await;
    let started = Instant::now();
    cluster.network.heal();
    cluster.network.isolate(others[1]);
    assert_stored(&waiting.await.expect("a quorum has it"));
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_raft_task_is_fatal() {
    let (_node, group) = alone().await;
    drop(group.runtime().spawn(async { panic!("simulated panic of a replication task") }));
    until("the failure", || group.failed().borrow().is_some()).await;
    assert!(group.failed().borrow().as_ref().is_some_and(|fatal| fatal.reason.contains("panicked")));
}
