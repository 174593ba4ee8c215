//! Early election after a leader's connections close, with or without its process.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::harness::{TIMEOUT, TestCluster};
use super::step_down::until;
use crate::Timing;

/// A cluster whose followers have just received a heartbeat, with its leader and the followers.
async fn with_fresh_lease(nodes: u64) -> (TestCluster, usize, Vec<usize>) {
    let cluster = TestCluster::in_virtual_time(nodes, 1).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].group().read_barrier(TIMEOUT).await.expect("it leads");
    (cluster, leader, (0..nodes as usize).filter(|index| *index != leader).collect())
}

/// Waits until one of `among` leads. Returns the time and the number of terms that took.
async fn replaced(cluster: &TestCluster, among: &[usize]) -> (Duration, u64) {
    let term = || among.iter().map(|index| cluster.nodes[*index].group().status().term).max().unwrap_or(0);
    let (started, before) = (Instant::now(), term());
    until("an election", || among.iter().any(|index| cluster.nodes[*index].group().is_leader())).await;
    (started.elapsed(), term() - before)
}

#[tokio::test(start_paused = true)]
async fn disconnected_leader_is_replaced_right_after_its_lease_in_one_term() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    for (nodes, round_trip_ms) in [(3, 0), (3, 4), (3, 20), (5, 0), (5, 4), (5, 20)] {
        let (cluster, leader, others) = with_fresh_lease(nodes).await;
        let round_trip = Duration::from_millis(round_trip_ms);
        others.iter().for_each(|index| cluster.network.delay(&cluster.nodes[*index].info.peer_address, round_trip));
        cluster.network.disconnect(&cluster.nodes[leader].info.peer_address);
        let (time, terms) = replaced(&cluster, &others).await;
        assert!((election_max..election_max + heartbeat / 4 + 4 * round_trip).contains(&time), "{nodes} nodes: {time:?}");
        assert_eq!(terms, 1, "{nodes} nodes, {round_trip:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn second_candidate_wins_if_the_first_lacks_entries() {
    let (cluster, leader, others) = with_fresh_lease(3).await;
    let address = |index: usize| &cluster.nodes[index].info.peer_address;
    cluster.network.hold_calls(address(leader), address(others[1]));
    cluster.write("a", 2).await;
    cluster.network.disconnect(address(leader));
    let (time, _) = replaced(&cluster, &others).await;
    assert!(time < Timing::default().election_max + Timing::default().heartbeat / 4, "{time:?}");
    assert!(cluster.nodes[others[0]].group().is_leader());
}

#[tokio::test(start_paused = true)]
async fn restarted_or_unresponsive_old_leader_does_not_delay_the_election() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    for responds in [true, false] {
        let (cluster, leader, others) = with_fresh_lease(3).await;
        let node = &cluster.nodes[leader];
        cluster.network.disconnect(&node.info.peer_address);
        node.group().shutdown().await;
        sleep(heartbeat).await;
        cluster.network.heal();
        if !responds {
            cluster.network.hold(&node.info.peer_address);
        }
        let (time, _) = replaced(&cluster, &others).await;
        assert!(heartbeat + time < election_max + heartbeat / 2, "{time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn pre_vote_is_retried_if_the_last_message_is_processed_after_the_disconnect() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    for lateness in [heartbeat / 2, heartbeat] {
        let (cluster, leader, others) = with_fresh_lease(3).await;
        let node = &cluster.nodes[leader];
        others.iter().for_each(|index| cluster.nodes[*index].group().peer_disconnected(node.info.node_id));
        sleep(lateness).await;
        node.group().read_barrier(TIMEOUT).await.expect("it leads");
        cluster.network.hold(&node.info.peer_address);
        let (time, terms) = replaced(&cluster, &others).await;
        assert!(time < election_max + lateness && terms == 1, "{time:?}, {terms} terms");
    }
}

#[tokio::test(start_paused = true)]
async fn node_syncing_its_vote_does_not_campaign() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    let (cluster, leader, others) = with_fresh_lease(3).await;
    let (voter, candidate) = (&cluster.nodes[others[0]], &cluster.nodes[others[1]]);
    let term = cluster.nodes[leader].group().status().term;
    cluster.network.delay(&voter.info.peer_address, Duration::from_millis(2));
    voter.hold_syncs(true);
    cluster.network.disconnect(&cluster.nodes[leader].info.peer_address);
    sleep(election_max + heartbeat / 4).await;
    voter.hold_syncs(false);
    sleep(10 * heartbeat).await;
    assert!(candidate.group().is_leader());
    assert_eq!(voter.group().status().term, term + 1);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_leader_without_a_disconnect_gets_the_full_timeout() {
    let Timing { election_min, election_max, .. } = Timing::default();
    let (cluster, leader, others) = with_fresh_lease(3).await;
    cluster.network.hold(&cluster.nodes[leader].info.peer_address);
    let (time, _) = replaced(&cluster, &others).await;
    assert!(time >= election_max + election_min, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn disconnects_from_a_live_leader_cause_no_election() {
    let (cluster, leader, others) = with_fresh_lease(3).await;
    let (group, address) = (cluster.nodes[leader].group(), &cluster.nodes[leader].info.peer_address);
    let term = group.status().term;
    // Some of these drop a heartbeat, so that the lease expires before the next one.
    for broken_ms in [1, 150].repeat(10) {
        cluster.network.disconnect(address);
        sleep(Duration::from_millis(broken_ms)).await;
        cluster.network.heal();
        sleep(Duration::from_millis(1_017)).await;
    }
    // Cut the link to one follower permanently.
    cluster.network.partition(address, &cluster.nodes[others[1]].info.peer_address);
    sleep(Duration::from_secs(5)).await;
    assert!(group.is_leader() && cluster.nodes.iter().all(|node| node.group().status().term == term));
}

#[tokio::test]
async fn members_at_the_same_address_have_separate_heartbeat_streams() {
    let cluster = TestCluster::bootstrapped(3).await;
    let (peers, old) = (cluster.nodes[0].peers(), &cluster.nodes[1].info);
    let new = crate::NodeInfo { node_id: cairn_machine::NodeId(4), ..old.clone() };
    let [before, _, after] = [&new, old, &new].map(|node| peers.heartbeat_stream(node).expect("valid address"));
    assert!(before.is(&after));
}
