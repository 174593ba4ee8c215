//! Leader step-down and balancing on links whose latency exceeds the heartbeat timeout.

use std::time::Duration;

use cairn_machine::NodeId;
use tokio::time::{Instant, sleep};

use super::harness::{TestCluster, batch, until, write};
use super::step_down;
use crate::{BalanceSettings, balance_leaders};

/// Longer than a lease, shorter than the probe timeout.
const ROUND_TRIP: Duration = Duration::from_millis(400);

/// Three nodes with one event, led by the first, which is the shard's preferred leader.
async fn led_by_the_first() -> TestCluster {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].group().transfer_leader(NodeId(1)).await.expect("it takes over");
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    cluster
}

fn delay(cluster: &TestCluster, index: usize, round_trip: Duration) {
    cluster.network.delay(&cluster.nodes[index].info.peer_address, round_trip);
}

#[tokio::test(start_paused = true)]
async fn leader_behind_slow_links_steps_down() {
    let cluster = led_by_the_first().await;
    delay(&cluster, 0, ROUND_TRIP);
    sleep(Duration::from_secs(6)).await;
    assert!(!cluster.nodes[0].group().is_leader(), "it accepts no writes and blocks an election");
    cluster.write("a", 2).await;
    cluster.converge("a", &[1, 2]).await;
}

/// Whether the leader stays for eight seconds while its lease keeps lapsing and events of this size are proposed continuously.
async fn stays_under_writes(event_bytes: usize) -> bool {
    let cluster = led_by_the_first().await;
    let group = cluster.nodes[0].group();
    for number in 2..322 {
        delay(&cluster, 0, if number % 28 < 14 { ROUND_TRIP } else { ROUND_TRIP / 5 });
        drop(group.propose(batch("a", number, vec![7; event_bytes].into())));
        sleep(Duration::from_millis(25)).await;
    }
    group.is_leader()
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_lapsing_lease_steps_down_unless_its_writes_saturate_the_links() {
    assert!(!stays_under_writes(100).await);
    // Depending on timing, as few as ten are accepted between two samples. Those must be enough.
    assert!(stays_under_writes(320 * 1024).await);
}

#[tokio::test(start_paused = true)]
async fn slow_follower_or_brief_leader_latency_causes_no_election() {
    let cluster = led_by_the_first().await;
    let group = cluster.nodes[0].group();
    let term = group.status().term;
    for (index, seconds) in [(1, 20), (0, 1)] {
        delay(&cluster, index, ROUND_TRIP);
        sleep(Duration::from_secs(seconds)).await;
        delay(&cluster, index, Duration::ZERO);
        sleep(Duration::from_secs(5)).await;
        assert_eq!((group.is_leader(), group.status().term), (true, term));
    }
}

#[tokio::test(start_paused = true)]
async fn with_all_links_slow_suspensions_are_rare_and_end_when_links_recover() {
    let cluster = led_by_the_first().await;
    let group = cluster.nodes[0].group();
    (0..3).for_each(|index| delay(&cluster, index, ROUND_TRIP));
    sleep(Duration::from_secs(60)).await;
    let mut suspended_seconds = 0;
    for _ in 0..120 {
        sleep(Duration::from_secs(1)).await;
        suspended_seconds += u32::from(group.is_suspended());
    }
    assert!((1..30).contains(&suspended_seconds), "{suspended_seconds} of 120");
    for is_suspended in [false, true] {
        step_down::until("another suspension", || group.is_suspended() == is_suspended).await;
    }
    (0..3).for_each(|index| delay(&cluster, index, Duration::ZERO));
    let healed = Instant::now();
    until("it resumes", || (!group.is_suspended()).then_some(())).await;
    cluster.write("a", 2).await;
    assert!(healed.elapsed() < Duration::from_secs(2), "{:?}", healed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn leader_behind_slow_links_never_suspends_if_the_quorum_needs_it() {
    let cluster = led_by_the_first().await;
    cluster.network.isolate(&cluster.nodes[2].info.peer_address);
    delay(&cluster, 0, ROUND_TRIP);
    for _ in 0..200 {
        sleep(Duration::from_millis(100)).await;
        assert!(!cluster.nodes[0].group().is_suspended());
    }
}

/// The second node leads and runs the balancer under ten seconds of writes, while one node is too slow for heartbeats. Append
/// responses still arrive within each lease. Returns the initial term.
async fn balanced_under_writes(cluster: &TestCluster, slow: usize) -> u64 {
    cluster.nodes[0].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    cluster.write("a", 2).await;
    let second = &cluster.nodes[1];
    let term = second.group().status().term;
    delay(cluster, slow, second.settings.timing.heartbeat + Duration::from_millis(10));
    tokio::spawn(balance_leaders(second.groups().clone(), BalanceSettings::default()));
    for number in 3..400 {
        drop(second.group().propose(write("a", number)));
        sleep(Duration::from_millis(25)).await;
    }
    term
}

#[tokio::test(start_paused = true)]
async fn balancer_skips_a_preferred_leader_behind_slow_links() {
    let cluster = led_by_the_first().await;
    let term = balanced_under_writes(&cluster, 0).await;
    assert_eq!(cluster.nodes[1].group().status().term, term);
    delay(&cluster, 0, Duration::ZERO);
    until("node 1 leads, which shard 0 prefers", || cluster.nodes[0].group().is_leader().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn balancer_transfers_if_all_peers_look_slow() {
    let cluster = led_by_the_first().await;
    balanced_under_writes(&cluster, 1).await;
    assert!(cluster.nodes[0].group().is_leader());
}

#[tokio::test(start_paused = true)]
async fn preferred_leader_with_slow_fsync_costs_few_terms() {
    let cluster = led_by_the_first().await;
    let (slow, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    slow.group().transfer_leader(NodeId(2)).await.expect("it takes over");
    let term = second.group().status().term;
    let settings =
        BalanceSettings { interval: Duration::from_millis(250), tenure_min: Duration::ZERO, ..BalanceSettings::default() };
    for node in &cluster.nodes {
        tokio::spawn(balance_leaders(node.groups().clone(), settings));
    }
    let mut terms = Vec::new();
    for _half in 0..2 {
        for _ in 0..100 {
            slow.hold_syncs(true);
            let vote = slow.group().log().state().vote;
            sleep(2 * ROUND_TRIP).await;
            // Keep holding if a vote has just arrived, or it would be synced immediately.
            slow.hold_syncs(slow.group().log().state().vote != vote);
            sleep(Duration::from_millis(1)).await;
        }
        terms.push(second.group().status().term - term);
    }
    assert!(terms[0] >= 4 && terms[1] - terms[0] <= 6, "{terms:?}");
}

#[tokio::test(start_paused = true)]
async fn balancer_skips_a_preferred_leader_with_different_timing() {
    let mut cluster = TestCluster::with_initial_members(3, 1);
    cluster.nodes[0].settings.timing = cluster.nodes[0].settings.timing.slower(4);
    cluster.start_all_here().await;
    cluster.await_bootstrap().await;
    cluster.write("a", 1).await;
    cluster.nodes[cluster.leader().await].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    let second = &cluster.nodes[1];
    let term = second.group().status().term;
    tokio::spawn(balance_leaders(second.groups().clone(), BalanceSettings::default()));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(second.group().status().term, term);
}
