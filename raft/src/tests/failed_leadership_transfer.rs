//! Leadership transfers that fail.

use std::time::Duration;

use tokio::time::Instant;

use super::harness::TestCluster;

#[tokio::test(start_paused = true)]
async fn old_leader_is_reelected_if_its_only_successor_cannot_send_requests() {
    let cluster = TestCluster::in_virtual_time(2, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let leader = cluster.leader().await;
    let (old, successor) = (&cluster.nodes[leader], &cluster.nodes[1 - leader].info);
    cluster.network.hold_calls(&successor.peer_address, &old.info.peer_address);
    let start = Instant::now();
    old.group().transfer_leader(successor.node_id).await.expect_err("its vote request never arrives");
    cluster.write("a", 2).await;
    assert_eq!(cluster.leader().await, leader);
    assert!(start.elapsed() < old.settings.timing.election_max * 10, "{:?}", start.elapsed());
    cluster.converge("a", &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn leader_isolated_during_a_transfer_deposes_no_one_on_return() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let [old, elected, successor] = [&cluster.nodes[0], &cluster.nodes[1], &cluster.nodes[2]];
    cluster.nodes[cluster.leader().await].group().transfer_leader(old.info.node_id).await.expect("it takes over");
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let term = old.group().status().term;
    cluster.network.isolate(&old.info.peer_address);
    // The successor can vote, but cannot collect votes.
    cluster.network.hold_calls(&successor.info.peer_address, &elected.info.peer_address);
    old.group().transfer_leader(successor.info.node_id).await.expect_err("no node receives the transfer");
    let terms = || cluster.nodes.iter().map(|node| node.group().status().term).collect::<Vec<_>>();
    assert!(elected.group().is_leader() && terms() == [term, term + 1, term + 1], "{:?}", terms());
    cluster.network.heal();
    cluster.write("a", 2).await;
    cluster.converge("a", &[1, 2]).await;
    assert_eq!(terms(), [term + 1; 3]);
}
