//! Retention floor: entries that every member holds are purged from every log, and entries that a member lacks are not.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::harness::{Node, TestCluster, until};
use super::membership::learner;
use crate::release_log_pins;

const EVENT_BYTES: usize = 4 * 1024;
/// Poll interval of the segment GC.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Three nodes whose retention limits would keep everything that a test writes.
async fn start_cluster(memtable_events: usize) -> TestCluster {
    let mut cluster = TestCluster::with_initial_members(3, 4);
    cluster.nodes.iter_mut().for_each(|node| node.memtable_bytes_max = memtable_events * EVENT_BYTES);
    cluster.start_all().await;
    cluster.await_bootstrap().await;
    cluster
}

/// Writes, and waits until all running nodes have applied it.
async fn write(cluster: &TestCluster, numbers: RangeInclusive<u64>) {
    let all: Vec<u64> = (1..=*numbers.end()).collect();
    for number in numbers {
        cluster.write_bytes("a", number, vec![b'x'; EVENT_BYTES].into()).await;
    }
    cluster.converge("a", &all).await;
}

async fn until_all_know_of(cluster: &TestCluster, index: u64) {
    let running = || cluster.nodes.iter().filter(|node| node.is_running());
    until("all nodes know the floor", || running().all(|node| node.group().retention_floor().end() > index).then_some(())).await;
}

async fn last_index(cluster: &TestCluster) -> u64 {
    cluster.nodes[cluster.leader().await].group().status().applied.expect("something is applied")
}

async fn until_initial_members_have_purged(cluster: &TestCluster, index: u64) {
    until("all have purged", || cluster.nodes[..3].iter().all(|node| node.group().status().purged >= Some(index)).then_some(()))
        .await;
}

/// Asserts that each initial member retains what an offline member lacks, and purges it once that member has it.
async fn assert_kept_for(cluster: &mut TestCluster, offline: usize) {
    write(cluster, 1..=10).await;
    let held = last_index(cluster).await;
    until_all_know_of(cluster, held).await;
    cluster.nodes[offline].kill();
    write(cluster, 11..=400).await;
    // Allow time for a wrong floor to propagate.
    tokio::time::sleep(2 * cluster.nodes[0].settings.timing.heartbeat).await;
    for node in cluster.nodes.iter().filter(|node| node.is_running()) {
        node.group().compact_log().await.expect("it is compacted");
        assert!(node.group().status().purged <= Some(held), "{:?}", node.group().status());
    }
    cluster.start(offline).await;
    write(cluster, 401..=401).await;
    until_all_know_of(cluster, 400).await;
    until_initial_members_have_purged(cluster, 250).await;
}

#[tokio::test]
async fn entries_are_retained_for_an_offline_voter() {
    let mut cluster = start_cluster(20).await;
    let follower = (cluster.leader().await + 1) % 3;
    assert_kept_for(&mut cluster, follower).await;
}

#[tokio::test]
async fn entries_are_retained_for_an_offline_learner() {
    let mut cluster = start_cluster(20).await;
    learner(&mut cluster, 4).await;
    assert_kept_for(&mut cluster, 3).await;
}

#[tokio::test]
async fn installed_checkpoint_raises_the_floor_without_further_entries() {
    let mut cluster = TestCluster::with_initial_members(3, 4);
    cluster.nodes.iter_mut().for_each(|node| node.settings.log_keep_entries = 0);
    cluster.start_all().await;
    cluster.await_bootstrap().await;
    let offline = (cluster.leader().await + 1) % 3;
    cluster.nodes[offline].kill();
    write(&cluster, 1..=10).await;
    let last = last_index(&cluster).await;
    let leader = cluster.nodes[cluster.leader().await].group().clone();
    leader.compact_log().await.expect("it is compacted");
    until("it is purged", || (leader.status().purged == Some(last)).then_some(())).await;
    cluster.start(offline).await;
    until_all_know_of(&cluster, last).await;
}

#[tokio::test]
async fn old_leader_with_an_empty_log_rejoins_without_a_checkpoint() {
    let mut cluster = start_cluster(1_000).await;
    write(&cluster, 1..=10).await;
    let held = last_index(&cluster).await;
    until_all_know_of(&cluster, held).await;
    for node in &cluster.nodes {
        node.group().compact_log().await.expect("it is compacted");
    }
    until_initial_members_have_purged(&cluster, held).await;
    let old = cluster.leader().await;
    cluster.nodes[old].kill();
    write(&cluster, 11..=20).await;
    cluster.start(old).await;
    write(&cluster, 21..=21).await;
    let checkpoints: Vec<_> = cluster.nodes.iter().map(|node| node.group().status().checkpoint).collect();
    assert_eq!(checkpoints, [Some(held); 3], "sending a checkpoint would have caused a flush");
}

/// The other node has no quorum alone, so it applies only what its own disk records as committed.
#[tokio::test]
async fn fully_purged_node_of_two_refetches_its_store_after_a_power_cut() {
    let mut cluster = TestCluster::bootstrapped_stable(2).await;
    write(&cluster, 1..=10).await;
    until_all_know_of(&cluster, 10).await;
    // Make the power cut happen before the last commit index reaches the other node's disk.
    cluster.nodes[1].kill();
    cluster.nodes[1].log_settings.idle_close_after = Duration::from_secs(3600);
    cluster.start(1).await;
    write(&cluster, 11..=11).await;
    tokio::time::sleep(2 * cluster.nodes[0].settings.timing.heartbeat).await;
    cluster.nodes[0].group().compact_log().await.expect("it is compacted");
    cluster.nodes[0].group().log().synced().await.expect("its purge is on disk");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].lose_store();
    cluster.nodes[0].settings.recovery_peers = vec![cluster.nodes[1].info.peer_address.clone()];
    cluster.start(1).await;
    cluster.start(0).await;
    write(&cluster, 12..=12).await;
}

#[tokio::test]
async fn idle_log_is_flushed_once_and_shrinks_when_the_last_member_catches_up() {
    let mut cluster = start_cluster(1_000).await;
    let leader = cluster.leader().await;
    let offline = (leader + 1) % 3;
    cluster.nodes[offline].kill();
    // Too little to trigger a purge by itself.
    for number in 1..=15 {
        cluster.write_bytes("a", number, vec![b'x'; 25 * EVENT_BYTES].into()).await;
    }
    let node = &cluster.nodes[leader];
    let (log, group) = (node.log().clone(), node.group().clone());
    node.runtime().spawn(release_log_pins(log.clone(), node.groups().clone(), u32::MAX, POLL_INTERVAL));
    let flushed = until("it is flushed", || group.status().checkpoint).await;
    write(&cluster, 16..=16).await;
    assert_eq!(log.segment_count(), 2, "a segment holds 1 MiB");
    cluster.start(offline).await;
    write(&cluster, 17..=17).await;
    until_all_know_of(&cluster, flushed).await;
    until("the older segment is freed", || (log.segment_count() == 1).then_some(())).await;
    until("only the current segment and the spare remain", || (cluster.nodes[leader].segment_files() == 2).then_some(())).await;
    assert_eq!(group.status().flushed, Some(flushed));
}
