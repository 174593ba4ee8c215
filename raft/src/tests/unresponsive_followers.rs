//! Temporarily unresponsive followers: their cost to the others, and how soon they are used again.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::harness::{TestCluster, assert_stored, write};
use super::step_down::until;

#[tokio::test(start_paused = true)]
async fn heartbeat_response_resets_the_replication_backoff() {
    for phase in 0..8 {
        let cluster = TestCluster::in_virtual_time(2, 1).await;
        cluster.write("a", 1).await;
        let leader = cluster.leader().await;
        let (group, follower) = (cluster.nodes[leader].group(), &cluster.nodes[1 - leader].info);
        cluster.network.isolate(&follower.peer_address);
        let waiting = group.propose(write("a", 2));
        sleep(Duration::from_millis(800 + 50 * phase)).await;
        cluster.network.heal();
        let since_response = || group.status().replication.get(&follower.node_id).and_then(|follower| follower.since_response);
        until("it responds", || since_response().is_some_and(|elapsed| elapsed < Duration::from_millis(100))).await;
        let responded = Instant::now();
        assert_stored(&waiting.await.expect("the follower is back"));
        assert_stored(&group.propose(write("a", 3)).await.expect("the follower stays reachable"));
        assert!(responded.elapsed() < Duration::from_millis(50), "phase {phase}: {:?}", responded.elapsed());
    }
}

/// Its heartbeats time out one after another, and are sent at other times than those to the other follower.
#[tokio::test(start_paused = true)]
async fn slow_follower_does_not_cost_the_leader_its_lease() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let (group, near) = (cluster.nodes[leader].group(), cluster.nodes[(leader + 1) % 3].info.node_id);
    let lease = cluster.nodes[leader].settings.timing.election_max;
    cluster.network.delay(&cluster.nodes[(leader + 2) % 3].info.peer_address, Duration::from_millis(200));
    cluster.write("a", 2).await;
    sleep(Duration::from_millis(300)).await;
    group.lag(lease).await.expect("it leads");
    for _ in 0..3_000 {
        let since_response = group.status().replication[&near].since_response;
        assert!(since_response.is_some_and(|elapsed| elapsed < lease), "{since_response:?}");
        sleep(Duration::from_millis(4)).await;
    }
}

/// Nothing is appended while its core waits for the vote, so no entry is waiting for an fsync.
#[tokio::test(start_paused = true)]
async fn follower_stalled_in_saving_a_vote_reports_not_serving() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    sleep(Duration::from_secs(1)).await;
    let leader = cluster.leader().await;
    let (successor, stalled) = (&cluster.nodes[(leader + 1) % 3], &cluster.nodes[(leader + 2) % 3]);
    stalled.hold_syncs(true);
    cluster.nodes[leader].group().transfer_leader(successor.info.node_id).await.expect("two of three elect it");
    until("it reports not serving", || !stalled.groups().probe_response().serves).await;
    stalled.hold_syncs(false);
    until("it serves again", || stalled.groups().probe_response().serves).await;
}
