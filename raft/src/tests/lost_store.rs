//! A lost state store is fetched from a peer before the shard opens. A single node reports that it cannot recover.

use std::time::Duration;

use cairn_machine::ShardId;
use cairn_storage::EntryId;
use cairn_storage::log::LogEntry;

use super::harness::{TestCluster, until};
use super::log_compaction::append_and_purge;
use crate::checkpoint::fetch::restore_if_lost;
use crate::{MembersError, StartError};

/// A cluster whose nodes purge early, with 400 events.
async fn purged(count: u64) -> TestCluster {
    let mut cluster = TestCluster::new(count);
    cluster.set_initial_members();
    for node in &mut cluster.nodes {
        node.settings.log_keep_entries = 10;
        node.settings.log_keep_bytes = 32 * 1024;
        node.settings.recovery_deadline = Duration::from_secs(10);
        node.memtable_bytes_max = 32 * 1024;
    }
    cluster.start_all().await;
    cluster.leader().await;
    for number in 1..=400 {
        cluster.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("all purge", || cluster.nodes.iter().all(|node| node.group().status().purged > Some(100)).then_some(())).await;
    cluster
}

#[tokio::test]
async fn lost_store_is_fetched_from_a_peer() {
    let mut cluster = purged(3).await;
    for index in 0..3 {
        cluster.nodes[index].kill();
        cluster.nodes[index].lose_store();
        cluster.start(index).await;
        assert!(cluster.nodes[index].events("a").await.len() > 100, "it opened with a checkpoint");
    }
    cluster.write("a", 401).await;
    cluster.converge("a", &(1..=401).collect::<Vec<_>>()).await;
}

/// As with TLS, where connecting takes two round trips.
#[tokio::test]
async fn lost_store_is_fetched_when_connect_and_request_exceed_one_second() {
    let mut cluster = purged(3).await;
    cluster.nodes[0].kill();
    cluster.nodes[0].lose_store();
    cluster.network.delay_connects(Duration::from_millis(700));
    cluster.network.delay(&cluster.nodes[0].info.peer_address, Duration::from_millis(350));
    cluster.start(0).await;
    assert!(cluster.nodes[0].events("a").await.len() > 100, "it opened with a checkpoint");
}

#[tokio::test]
async fn local_disk_failure_during_a_fetch_is_reported() {
    let mut cluster = purged(3).await;
    cluster.nodes[0].kill();
    cluster.nodes[0].lose_store();
    // The first write is the pointer to the empty store.
    cluster.nodes[0].disk.crash_after(1);
    let network = cluster.network.clone();
    let refused = cluster.nodes[0].start(&network).await;
    assert!(matches!(refused, Err(StartError::Failed { .. })), "{refused:?}");
}

#[tokio::test]
async fn fetch_without_disk_space_reports_that_a_peer_has_a_checkpoint() {
    let mut cluster = purged(3).await;
    let (network, node) = (cluster.network.clone(), &mut cluster.nodes[2]);
    node.kill();
    node.lose_store();
    node.disk.fill_up_after(0);
    node.settings.recovery_deadline = Duration::from_secs(2);
    let refused = node.start(&network).await.expect_err("the store is lost").to_string();
    assert!(refused.contains("has a checkpoint, but this disk needs more free space"), "{refused}");
}

#[tokio::test]
async fn failed_fetch_reports_the_reason_for_each_peer() {
    let mut cluster = purged(3).await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    let (network, node) = (cluster.network.clone(), &mut cluster.nodes[2]);
    node.lose_store();
    node.settings.recovery_deadline = Duration::from_millis(500);
    let refused = node.start(&network).await.expect_err("the store is lost").to_string();
    let is_named = |address: &String| refused.contains(&format!("{address}: "));
    assert_eq!(node.settings.recovery_peers.iter().filter(|address| is_named(address)).count(), 2, "{refused}");
}

#[tokio::test]
async fn lost_store_without_a_peer_fails_startup() {
    let mut cluster = purged(1).await;
    cluster.nodes[0].kill();
    cluster.nodes[0].lose_store();
    let network = cluster.network.clone();
    let refused = cluster.nodes[0].start(&network).await;
    assert!(matches!(refused, Err(StartError::StoreLost { applied: None, .. })), "{refused:?}");
}

#[tokio::test]
async fn store_that_is_only_behind_is_rebuilt_from_the_log() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    for number in 1..=20 {
        cluster.write("a", number).await;
    }
    cluster.nodes[0].kill();
    cluster.nodes[0].lose_store();
    cluster.start(0).await;
    cluster.leader().await;
    cluster.converge("a", &(1..=20).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn short_or_conflicting_log_of_a_higher_term_is_aligned_with_the_store() {
    let cluster = TestCluster::bootstrapped(1).await;
    for number in 1..=20 {
        cluster.write("a", number).await;
    }
    let (node, store) = (&cluster.nodes[0], cluster.nodes[0].group().store());
    let applied = store.applied().expect("it was written to");
    for (shard, last) in [(1, applied.index - 5), (2, applied.index + 5)] {
        let log = node.log().shard(ShardId(shard));
        let entry = |index| LogEntry { id: EntryId { term: applied.term + 2, leader: 2, index }, payload: "x".into() };
        log.append((0..=last).map(entry).collect(), Box::new(|written| written.expect("it is written")));
        restore_if_lost(&node.settings, &log, store, node.peers()).await.expect("nothing is lost");
        assert_eq!((log.state().purged, log.state().last), (Some(applied), Some(applied)));
    }
}

#[tokio::test]
async fn shard_that_pins_the_wal_is_compacted() {
    let mut cluster = TestCluster::new(1);
    cluster.set_initial_members();
    cluster.nodes[0].settings.log_keep_entries = 10;
    cluster.start_all().await;
    cluster.leader().await;
    // Only flushed entries are purged, and this is too little to trigger a flush.
    for number in 1..=20 {
        cluster.write("a", number).await;
    }
    let node = &cluster.nodes[0];
    let log = node.log().clone();
    append_and_purge(&log.shard(ShardId(1)), 80).await;
    assert!(log.segment_count() > 6, "{}", log.segment_count());
    let interval = Duration::from_millis(20);
    node.runtime().spawn(crate::release_log_pins(log.clone(), node.groups().clone(), 1, interval));
    until("segments are freed", || (log.segment_count() <= 2).then_some(())).await;
    cluster.write("a", 21).await;
    cluster.converge("a", &(1..=21).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn offline_follower_catches_up_from_the_log_despite_segment_gc() {
    let mut cluster = TestCluster::with_initial_members(3, 4);
    // Followers keep only recent entries, and on a busy machine the writes take longer than the default.
    cluster.nodes.iter_mut().for_each(|node| node.settings.log_keep_time = Duration::from_secs(3600));
    cluster.start_all().await;
    cluster.await_bootstrap().await;
    let offline = (cluster.leader().await + 1) % 3;
    cluster.nodes[offline].kill();
    let before = cluster.nodes[cluster.leader().await].group().status().last;
    for node in cluster.nodes.iter().filter(|node| node.is_running()) {
        let (log, interval) = (node.log().clone(), Duration::from_millis(20));
        node.runtime().spawn(crate::release_log_pins(log, node.groups().clone(), 1, interval));
    }
    for number in 1..=1_500 {
        cluster.write_bytes("a", number, vec![b'x'; 2_000].into()).await;
    }
    for node in cluster.nodes.iter().filter(|node| node.is_running()) {
        append_and_purge(&node.log().shard(ShardId(1)), 120).await;
    }
    // The shard is too small to flush by itself, so a flush shows that the segment GC ran.
    let is_compacted = |node: &super::harness::Node| !node.is_running() || node.group().status().flushed.is_some();
    until("segments are freed", || cluster.nodes.iter().all(is_compacted).then_some(())).await;
    for node in cluster.nodes.iter().filter(|node| node.is_running()) {
        node.group().purge_log().await.expect("the log is purged");
        assert!(node.group().status().purged <= before, "{}", node.info);
    }
    cluster.start(offline).await;
    cluster.converge("a", &(1..=1_500).collect::<Vec<_>>()).await;
    assert_eq!(cluster.nodes[offline].group().status().checkpoint, None);
}

#[tokio::test]
async fn absent_or_replaced_follower_causes_no_flushes_on_the_leader() {
    for has_successor in [false, true] {
        let (mut cluster, leader, offline) = with_one_needing_a_checkpoint().await;
        if has_successor {
            cluster.nodes[offline].wipe(uuid::Uuid::from_u128(77));
            cluster.start(offline).await;
        }
        let store = cluster.nodes[leader].group().store().clone();
        let before = store.statistics().await.flushes;
        for number in 601..=640 {
            cluster.write("a", number).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let flushes = store.statistics().await.flushes - before;
        assert!(flushes <= 1, "{flushes} flushes of almost no data");
        if !has_successor {
            cluster.start(offline).await;
            cluster.converge("a", &(1..=640).collect::<Vec<_>>()).await;
        }
    }
}

/// A cluster with 600 events, its leader, and a node that is down and needs a checkpoint.
async fn with_one_needing_a_checkpoint() -> (TestCluster, usize, usize) {
    let mut cluster = purged(3).await;
    let leader = cluster.leader().await;
    let offline = (leader + 1) % 3;
    cluster.nodes[offline].kill();
    for number in 401..=600 {
        cluster.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("it needs a checkpoint", || (cluster.nodes[leader].group().status().purged > Some(450)).then_some(())).await;
    (cluster, leader, offline)
}

#[tokio::test]
async fn voter_is_not_removed_if_the_quorum_would_need_a_checkpoint_receiver() {
    let (mut cluster, _, behind) = with_one_needing_a_checkpoint().await;
    cluster.nodes[behind].disk.fill_up_after(0);
    cluster.start(behind).await;
    let leader = cluster.leader().await;
    let (group, id) = (cluster.nodes[leader].group(), |index: usize| cluster.nodes[index].info.node_id);
    let since_response = || group.status().replication.get(&id(behind))?.since_response;
    until("it responds", || since_response().filter(|elapsed| *elapsed < group.unreachable_after() / 4)).await;
    let removal = group.remove(id(3 - leader - behind)).await;
    assert!(matches!(&removal, Err(MembersError::Busy { reason }) if reason.contains("caught up")), "{removal:?}");
    cluster.write("a", 601).await;
}

/// A cluster with its leader, a follower that is slow but steady enough not to time out, and the third node.
async fn with_a_slow_follower(log_behind_bytes_max: u64) -> (TestCluster, [usize; 3]) {
    let mut cluster = TestCluster::with_initial_members(3, 4);
    for node in &mut cluster.nodes {
        node.settings.log_keep_entries = 10;
        node.settings.log_behind_bytes_max = log_behind_bytes_max;
        // A follower may always lag by twice this.
        node.settings.log_keep_bytes = log_behind_bytes_max / 2;
        node.memtable_bytes_max = 256 * 1024;
    }
    cluster.start_all_here().await;
    let leader = cluster.leader().await;
    let (slow, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.network.throttle(&cluster.nodes[leader].info.peer_address, &cluster.nodes[slow].info.peer_address, Some(2_000_000));
    (cluster, [leader, slow, other])
}

#[tokio::test(start_paused = true)]
async fn entries_behind_a_steadily_lagging_follower_are_purged() {
    let (cluster, [leader, slow, other]) = with_a_slow_follower(64 * 1024 * 1024).await;
    let group = |index: usize| cluster.nodes[index].group().status();
    for number in 1..=1_500_u64 {
        until("it is not too far behind", || (group(slow).last >= number.checked_sub(300)).then_some(())).await;
        cluster.write_among(&[leader, other], "a", number, vec![b'x'; 16 * 1024].into()).await;
    }
    assert!(group(slow).last < Some(1_400) && group(leader).purged > Some(600), "{:?}", (group(slow).last, group(leader).purged));
}

#[tokio::test(start_paused = true)]
async fn follower_slower_than_the_writes_does_not_pin_the_log() {
    let (cluster, [leader, slow, other]) = with_a_slow_follower(1024 * 1024).await;
    let group = |index: usize| cluster.nodes[index].group().status();
    let writes = async {
        for number in 1..u64::MAX {
            cluster.write_among(&[leader, other], "a", number, vec![b'x'; 16 * 1024].into()).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = until("the log is purged past the follower", || (group(leader).purged > group(slow).last).then_some(())) => {}
        () = writes => {}
    }
}
