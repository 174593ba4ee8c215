//! Log compaction: what is retained for lagging followers, and what is purged anyway.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::ShardId;
use cairn_storage::EntryId;
use cairn_storage::log::{LogEntry, ShardLog};

use crate::{Group, release_log_pins};

use super::harness::{TIMEOUT, TestCluster, until};

const KILOBYTE: usize = 1024;
/// More entries than any of these tests writes to its shard.
const ENTRIES_MAX: usize = 2_000;
/// Poll interval of the segment GC.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An unstarted cluster whose shard retains at most 2 MiB for a lagging follower.
fn bounded(count: u64, memtable_bytes_max: usize) -> TestCluster {
    let mut cluster = TestCluster::new(count);
    cluster.set_initial_members();
    for node in &mut cluster.nodes {
        node.settings.log_keep_bytes = 1024 * 1024;
        node.settings.log_behind_bytes_max = 2 * 1024 * 1024;
        node.memtable_bytes_max = memtable_bytes_max;
    }
    cluster
}

/// A running cluster with 60 entries, 6 MB in total.
async fn full(count: u64, memtable_bytes_max: usize) -> TestCluster {
    let mut cluster = bounded(count, memtable_bytes_max);
    cluster.start_all().await;
    for number in 1..=60 {
        cluster.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
    }
    cluster
}

/// A new leader probes its followers' logs starting from the middle of its own.
#[tokio::test]
async fn new_leader_commits_with_an_oversized_unflushed_log() {
    // Nothing is flushed, so nothing can be purged.
    let mut cluster = full(3, 64 * 1024 * KILOBYTE).await;
    cluster.converge("a", &(1..=60).collect::<Vec<_>>()).await;
    let old = cluster.leader().await;
    cluster.nodes[old].kill();
    tokio::time::timeout(TIMEOUT, cluster.write("a", 61)).await.expect("a new leader commits");
    cluster.start(old).await;
    cluster.converge("a", &(1..=61).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn few_large_entries_are_purged() {
    let cluster = full(1, 256 * KILOBYTE).await;
    until("most entries are purged", || (cluster.nodes[0].group().status().purged > Some(30)).then_some(())).await;
}

#[tokio::test]
async fn fast_growing_log_is_purged_between_maintenance_rounds() {
    let mut cluster = bounded(1, 256 * KILOBYTE);
    cluster.nodes[0].settings.maintenance_interval = Duration::from_secs(3600);
    cluster.nodes[0].settings.maintenance_bytes = 256 * 1024;
    cluster.start_all().await;
    for number in 1..ENTRIES_MAX as u64 {
        cluster.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        if cluster.nodes[0].group().status().purged > Some(30) {
            return;
        }
    }
    panic!("the log holds all that was written");
}

/// With 64 shards the append timeouts are long, both on an open stream and on one that is being opened.
#[tokio::test(start_paused = true)]
async fn unresponsive_follower_pins_no_more_log_than_a_slow_one() {
    for is_open in [true, false] {
        let mut cluster = bounded(3, 256 * KILOBYTE);
        cluster.nodes.iter_mut().for_each(|node| node.settings.shards = 64);
        cluster.start_all_here().await;
        let leader = cluster.leader().await;
        let behind = (leader + 1) % 3;
        let write = async |number| cluster.write_among(&[leader], "a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        write(1).await;
        if is_open {
            cluster.nodes[behind].hold_syncs(true);
        } else {
            cluster.network.isolate(&cluster.nodes[behind].info.peer_address);
            cluster.write_among(&[leader], "b", 1, vec![b'x'; 500 * KILOBYTE].into()).await;
            throttle(&cluster, leader, behind, Some(20_000));
            cluster.network.heal();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for number in 2..=60 {
            write(number).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert!(cluster.nodes[leader].group().status().purged > Some(30), "{is_open}");
    }
}

/// No single run writes as much as the log may retain.
#[tokio::test]
async fn entries_from_before_a_restart_count_toward_retention() {
    let mut cluster = bounded(1, 256 * KILOBYTE);
    for run in 0..10 {
        cluster.start(0).await;
        for number in run * 8 + 1..=run * 8 + 8 {
            cluster.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        }
        cluster.nodes[0].kill();
    }
    cluster.start(0).await;
    // A segment holds 1 MiB.
    until("the log is near its bound", || (cluster.nodes[0].log().segments_filled() <= 3).then_some(())).await;
}

/// A cluster with 600 entries whose leader is slowly sending a checkpoint. Also returns the leader, the receiver and the third
/// node.
async fn sending_a_checkpoint(log_segments_max: usize) -> (TestCluster, [usize; 3]) {
    let mut cluster = TestCluster::new(3);
    cluster.set_initial_members();
    for node in &mut cluster.nodes {
        node.settings.timing = node.settings.timing.slower(4);
        node.settings.log_keep_entries = 10;
        node.settings.log_keep_bytes = 1024 * 1024;
        node.settings.log_behind_bytes_max = 1024 * 1024;
        node.settings.log_segments_max = log_segments_max;
        node.settings.log_entries_max = ENTRIES_MAX;
        node.memtable_bytes_max = 32 * KILOBYTE;
    }
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.nodes[behind].kill();
    for number in 1..=600 {
        cluster.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("it needs a checkpoint", || (cluster.nodes[leader].group().status().purged > Some(200)).then_some(())).await;
    throttle(&cluster, leader, behind, Some(20_000));
    // The receiver purges nothing by itself, so its log starts where its last checkpoint ends.
    cluster.nodes[behind].settings.maintenance_interval = Duration::from_secs(3600);
    cluster.nodes[behind].settings.maintenance_bytes = u64::MAX;
    cluster.start(behind).await;
    until("the checkpoint transfer has started", || cluster.nodes[leader].group().is_sending_checkpoint().then_some(())).await;
    (cluster, [leader, behind, (leader + 2) % 3])
}

/// Throttles the link from one node to another, or removes the limit.
pub fn throttle(cluster: &TestCluster, from: usize, to: usize, bytes_per_second: Option<u32>) {
    let address = |index: usize| &cluster.nodes[index].info.peer_address;
    cluster.network.throttle(address(from), address(to), bytes_per_second);
}

/// Waits until the leader stops retaining the log for the checkpoint receiver.
async fn wait_until_released(leader: &Group) {
    until("the log is purged past the receiver", || (leader.status().purged > Some(650)).then_some(())).await;
}

/// During the transfer, several times the ordinary retention is written.
#[tokio::test]
async fn follower_catches_up_with_one_checkpoint_under_steady_writes() {
    let (cluster, [leader, behind, other]) = sending_a_checkpoint(usize::MAX).await;
    for number in 601..=900 {
        cluster.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    assert!(cluster.nodes[leader].group().is_sending_checkpoint(), "the transfer is still in progress");
    throttle(&cluster, leader, behind, None);
    cluster.converge("a", &(1..=900).collect::<Vec<_>>()).await;
    let purged = cluster.nodes[behind].group().status().purged;
    assert!(purged < Some(700), "it got another checkpoint, which ends at {purged:?}");
}

/// Each segment takes file descriptors.
#[tokio::test]
async fn too_many_segments_end_retention_for_a_receiver() {
    let (cluster, [leader, _, other]) = sending_a_checkpoint(3).await;
    for number in 601..=900 {
        cluster.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    let group = cluster.nodes[leader].group();
    wait_until_released(group).await;
}

/// Each entry takes memory, whichever shard it belongs to.
#[tokio::test]
async fn too_many_entries_end_retention_for_a_receiver() {
    let (cluster, [leader, _, other]) = sending_a_checkpoint(usize::MAX).await;
    for number in 601..=800 {
        cluster.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    let group = cluster.nodes[leader].group();
    assert!(group.status().purged < Some(650), "{:?}", group.status().purged);
    let id = |index| EntryId { term: 1, leader: 1, index };
    let entries = (0..=ENTRIES_MAX as u64).map(|index| LogEntry { id: id(index), payload: Bytes::from_static(b"x") }).collect();
    let another = cluster.nodes[leader].log().shard(ShardId(1));
    another.append(entries, Box::new(|written| written.expect("it is written")));
    wait_until_released(group).await;
}

#[tokio::test]
async fn low_disk_space_ends_retention_for_a_receiver() {
    let (cluster, [leader, behind, other]) = sending_a_checkpoint(usize::MAX).await;
    for number in 601..=800 {
        cluster.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    let group = cluster.nodes[leader].group();
    assert!(group.status().purged < Some(650), "{:?}", group.status().purged);
    group.set_low_on_space(true);
    wait_until_released(group).await;
    group.set_low_on_space(false);
    throttle(&cluster, leader, behind, None);
    cluster.converge("a", &(1..=800).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn transfer_prefers_a_full_disk_to_a_node_waiting_for_a_checkpoint() {
    let (cluster, [leader, behind, full]) = sending_a_checkpoint(usize::MAX).await;
    let (group, behind) = (cluster.nodes[leader].group(), &cluster.nodes[behind]);
    cluster.nodes[full].groups().set_disk_nearly_full(true);
    let has_responded = || {
        group.status().replication[&behind.info.node_id].since_response.filter(|elapsed| *elapsed < group.unreachable_after() / 4)
    };
    until("it responds to heartbeats", has_responded).await;
    assert!(behind.groups().probe_response().is_fit_to_lead(), "it reports itself as fit");
    assert_eq!(
        group.try_relinquish_leadership(crate::Fitness::Moved, |_| true).await,
        Some((cluster.nodes[full].info.node_id, Ok(())))
    );
}

/// Another shard is busy meanwhile, and its segments follow the entries that the receiver needs.
#[tokio::test]
async fn slow_checkpoint_does_not_pin_the_segments_of_other_shards() {
    let (cluster, [leader, behind, _]) = sending_a_checkpoint(usize::MAX).await;
    let node = &cluster.nodes[leader];
    let log = node.log();
    append_and_purge(&log.shard(ShardId(1)), 80).await;
    assert!(log.segment_count() > 6, "{}", log.segment_count());
    node.runtime().spawn(release_log_pins(log.clone(), node.groups().clone(), 1, POLL_INTERVAL));
    until("segments are freed", || (log.segment_count() <= 3).then_some(())).await;
    assert!(node.group().is_sending_checkpoint(), "the transfer is still in progress");
    throttle(&cluster, leader, behind, None);
    cluster.write("a", 601).await;
    cluster.converge("a", &(1..=601).collect::<Vec<_>>()).await;
}

/// After a single poll the WAL does not count as at rest.
#[tokio::test(start_paused = true)]
async fn idle_shard_does_not_pin_a_busy_wal_that_is_low_on_space() {
    let interval = Duration::from_secs(10);
    for is_short in [false, true] {
        let mut cluster = TestCluster::with_initial_members(1, 1);
        cluster.start_all_here().await;
        cluster.write("a", 1).await;
        let (node, log) = (&cluster.nodes[0], cluster.nodes[0].log());
        append_and_purge(&log.shard(ShardId(1)), 80).await;
        node.group().set_low_on_space(is_short);
        tokio::spawn(release_log_pins(log.clone(), node.groups().clone(), u32::MAX, interval));
        tokio::time::sleep(interval + interval / 2).await;
        assert_eq!(log.segment_count() <= 3, is_short, "{}", log.segment_count());
    }
}

/// Its retained entries span more segments than a shard may pin, but fill them.
#[tokio::test]
async fn shard_that_fills_its_segments_is_not_copied_forward() {
    let cluster = TestCluster::bootstrapped(1).await;
    for number in 1..=60 {
        cluster.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
    }
    let node = &cluster.nodes[0];
    let log = node.log();
    let written = log.current_segment();
    node.runtime().spawn(release_log_pins(log.clone(), node.groups().clone(), 1, POLL_INTERVAL));
    tokio::time::sleep(POLL_INTERVAL * 100).await;
    assert_eq!(log.current_segment(), written);
}

/// A follower that lacks more is better served by a checkpoint, which holds only the remaining data.
#[tokio::test]
async fn old_entries_are_retained_only_up_to_the_store_size() {
    let mut cluster = TestCluster::new(1);
    cluster.set_initial_members();
    let node = &mut cluster.nodes[0];
    node.settings.log_keep_time = POLL_INTERVAL;
    node.memtable_bytes_max = 100 * KILOBYTE;
    cluster.start_all().await;
    cluster.nodes[0].group().set_store_bytes(10_000_000);
    cluster.leader().await;
    for number in 1..=600 {
        cluster.write_bytes("a", number, vec![b'x'; 10 * KILOBYTE].into()).await;
    }
    let status = |cluster: &TestCluster| cluster.nodes[0].group().status();
    until("it is flushed", || (status(&cluster).checkpoint > Some(500)).then_some(())).await;
    assert_eq!(status(&cluster).purged, None, "the log is smaller than the store");
    // Entries written before a restart count too.
    cluster.nodes[0].kill();
    cluster.start(0).await;
    cluster.leader().await;
    cluster.nodes[0].group().set_store_bytes(100_000);
    until("the log is shorter", || (status(&cluster).purged > Some(500)).then_some(())).await;
}

#[tokio::test]
async fn large_store_raises_retention_across_restarts_unless_space_is_low() {
    const STEP_BYTES: u64 = 1024 * 1024;
    let mut cluster = bounded(3, 256 * KILOBYTE);
    cluster.nodes.iter_mut().for_each(|node| node.settings.store_step_bytes = STEP_BYTES);
    cluster.start_all().await;
    let retaining = cluster.leader().await;
    cluster.nodes.iter().for_each(|node| node.group().set_store_bytes(STEP_BYTES));
    cluster.nodes[(retaining + 1) % 3].kill();
    for numbers in [1..=75, 76..=150] {
        cluster.nodes[retaining].kill();
        cluster.start(retaining).await;
        let group = cluster.nodes[retaining].group();
        // In the first round the store is empty, so its size is faked. In the second the group must measure it at startup.
        if *numbers.start() == 1 {
            group.set_store_bytes(STEP_BYTES);
        }
        for number in numbers.clone() {
            cluster.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        }
        until("it is flushed", || (group.status().checkpoint > Some(numbers.end() - 10)).then_some(())).await;
        assert!(group.status().purged < Some(10), "{:?}", group.status().purged);
    }
    let group = cluster.nodes[retaining].group();
    group.set_low_on_space(true);
    until("the log shrinks to the configured limit", || (group.status().purged > Some(100)).then_some(())).await;
}

/// Simulates a shard that is flushed constantly: all its entries are purged.
pub async fn append_and_purge(shard: &ShardLog, count: u64) {
    let id = |index| EntryId { term: 1, leader: 1, index };
    for index in 0..count {
        let payload = Bytes::from(vec![b'x'; 100 * KILOBYTE]);
        shard.append(vec![LogEntry { id: id(index), payload }], Box::new(|written| written.expect("it is written")));
    }
    shard.purge(id(count - 1)).await.expect("it is purged");
}

#[tokio::test(start_paused = true)]
async fn purge_deferred_by_a_leader_completes_when_it_is_a_follower() {
    let mut cluster = TestCluster::with_initial_members(3, 4);
    cluster.nodes.iter_mut().for_each(|node| node.settings.log_keep_entries = 0);
    cluster.start_all_here().await;
    cluster.await_bootstrap().await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let old = cluster.leader().await;
    let (next, behind) = ((old + 1) % 3, (old + 2) % 3);
    cluster.nodes[behind].hold_syncs(true);
    cluster.write_among(&[old], "a", 2, Bytes::new()).await;
    let group = cluster.nodes[old].group();
    tokio::time::timeout(Duration::from_millis(200), group.compact_log()).await.expect_err("a follower reads it");
    let requested = group.status().checkpoint;
    group.transfer_leader(cluster.nodes[next].info.node_id).await.expect("two of three elect it");
    until("it follows", || (group.status().applied > requested).then_some(())).await;
    assert!(group.status().purged < requested, "the purge is deferred");
    group.purge_log().await.expect("no follower reads it now");
    assert!(group.status().purged >= requested);
}
