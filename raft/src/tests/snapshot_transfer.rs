//! Snapshot transfer: durability of its acknowledgement, isolation from other traffic, and retries of a fetch.

use std::future::pending;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_storage::log::ShardLog;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::checkpoint_backoff::send;
use super::harness::{Node, TestCluster};
use super::log_compaction::append_and_purge;
use crate::GroupSettings;
use crate::checkpoint::fetch::restore_if_lost;
use crate::entry::encode_vote;
use crate::limits::CHECKPOINT_FRAME_MAX;
use crate::replication::rollback_check::missing;
use crate::type_config::{Vote, log_id};

const SECOND: Duration = Duration::from_secs(1);

/// Otherwise a power cut would lose acknowledged entries, and the leader would have the node quarantined.
#[tokio::test(start_paused = true)]
async fn redundant_checkpoint_is_acknowledged_only_after_its_entries_are_synced() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    follower.hold_syncs(true);
    cluster.write("a", 2).await;
    // Wait until it knows of the commit.
    sleep(SECOND / 4).await;
    let mut sent = std::pin::pin!(send(&cluster, follower, pending()));
    assert!(timeout(SECOND, &mut sent).await.is_err(), "it responded before the sync");
    follower.hold_syncs(false);
    sent.await.expect("it responds after the sync");
}

/// Two nodes whose stores exceed one stream's window, plus a spare log on the first that is purged beyond an empty store.
async fn with_store_to_fetch() -> (TestCluster, ShardLog) {
    let cluster = TestCluster::in_virtual_time(2, 1).await;
    let numbers: Vec<_> = (1..=24).collect();
    for number in &numbers {
        cluster.write_bytes("a", *number, vec![b'x'; 256 * 1024].into()).await;
    }
    cluster.converge("a", &numbers).await;
    let log = cluster.nodes[0].log().shard(ShardId(1));
    append_and_purge(&log, 1).await;
    (cluster, log)
}

/// A non-member node with an empty, stalled store.
async fn with_stalled_store(cluster: &TestCluster, id: u64) -> Node {
    let mut node = Node::new(id, cluster.nodes[0].cluster_id);
    node.start_here(&cluster.network).await;
    node.store_gate.hold(true);
    node
}

#[tokio::test(start_paused = true)]
async fn unread_checkpoints_do_not_block_other_rpcs_to_their_peer() {
    let (cluster, log) = with_store_to_fetch().await;
    let [fetcher, source] = [&cluster.nodes[0], &cluster.nodes[1]];
    let stuck = join_all((3..9).map(|id| with_stalled_store(&cluster, id))).await;
    let fetched =
        join_all(stuck.iter().map(|node| restore_if_lost(&fetcher.settings, &log, node.group().store(), fetcher.peers())));
    let mut fetched = std::pin::pin!(fetched);
    assert!(timeout(SECOND / 2, &mut fetched).await.is_err());
    fetcher.peers().probe(&source.info.peer_address).await.expect("it responds");
}

/// Each row takes longer than [`CHECKPOINT_FRAME_MAX`] on that link.
#[tokio::test(start_paused = true)]
async fn checkpoint_with_large_rows_completes_on_its_share_of_a_slow_link() {
    const SHARDS: u16 = 16;
    let mut cluster = TestCluster::with_initial_members(1, 1);
    let mut receiver = Node::new(2, cluster.nodes[0].cluster_id);
    for node in [&mut cluster.nodes[0], &mut receiver] {
        (node.log_settings.segment_bytes, node.settings.shards) = (8 << 20, SHARDS);
    }
    cluster.start_all_here().await;
    for number in 1..=8 {
        cluster.write_bytes("a", number, vec![b'x'; 4_000_000].into()).await;
    }
    receiver.start_here(&cluster.network).await;
    let [from, to] = [&cluster.nodes[0], &receiver].map(|node| &node.info.peer_address);
    cluster.network.throttle(from, to, Some(1_200_000 / u32::from(SHARDS)));
    send(&cluster, &receiver, pending()).await.expect("the transfer does not time out");
    assert_eq!(receiver.events("a").await.len(), 8);
}

/// The disk is full for `full_for`. Twelve seconds later a 100 ms outage interrupts the first transfer.
async fn assert_fetch_is_retried(recovery_deadline: Duration, full_for: Duration) {
    let (cluster, log) = with_store_to_fetch().await;
    let (fetcher, slow) = (&cluster.nodes[0], with_stalled_store(&cluster, 3).await);
    let settings = GroupSettings { recovery_deadline, ..fetcher.settings.clone() };
    let faults = async {
        if !full_for.is_zero() {
            slow.store_gate.hold(false);
            slow.disk.fill_up_after(0);
            sleep(full_for).await;
            slow.disk.fill_up_after(u64::MAX);
            slow.store_gate.hold(true);
        }
        sleep(12 * SECOND).await;
        cluster.network.disconnect(&fetcher.info.peer_address);
        slow.store_gate.hold(false);
        // An immediate final round would fail.
        sleep(SECOND / 10).await;
        cluster.network.heal();
    };
    let ((), fetched) = tokio::join!(biased; faults, restore_if_lost(&settings, &log, slow.group().store(), fetcher.peers()));
    fetched.expect("the fetch is retried");
    assert_eq!(slow.events("a").await.len(), 24);
}

#[tokio::test(start_paused = true)]
async fn fetch_interrupted_after_the_deadline_is_retried() {
    assert_fetch_is_retried(SECOND, Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn fetch_interrupted_in_the_final_round_is_retried() {
    assert_fetch_is_retried(Duration::ZERO, Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn offers_rejected_for_space_do_not_count_as_untimed_transfers() {
    assert_fetch_is_retried(55 * SECOND, 45 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn fetch_waits_for_a_peer_whose_flush_exceeds_the_frame_timeout() {
    let (cluster, log) = with_store_to_fetch().await;
    let (fetcher, busy, empty) = (&cluster.nodes[0], &cluster.nodes[1], with_stalled_store(&cluster, 3).await);
    empty.store_gate.hold(false);
    busy.store_gate.hold(true);
    let settings = GroupSettings { recovery_deadline: SECOND, ..fetcher.settings.clone() };
    let flush = async {
        sleep(2 * CHECKPOINT_FRAME_MAX + 5 * SECOND).await;
        busy.store_gate.hold(false);
    };
    let (fetched, ()) = tokio::join!(restore_if_lost(&settings, &log, empty.group().store(), fetcher.peers()), flush);
    fetched.expect("the fetch waits for the flush");
    assert_eq!(empty.events("a").await.len(), 24);
}

#[tokio::test(start_paused = true)]
async fn fetch_waits_without_requests_while_an_earlier_install_is_stalled() {
    let (cluster, log) = with_store_to_fetch().await;
    let (fetcher, source, empty) = (&cluster.nodes[0], cluster.nodes[1].group().store(), with_stalled_store(&cluster, 3).await);
    empty.store_gate.hold(false);
    let earlier = empty.group().store().begin_install(0).await.expect("begins");
    let settings = GroupSettings { recovery_deadline: 30 * SECOND, ..fetcher.settings.clone() };
    let mut fetched = std::pin::pin!(restore_if_lost(&settings, &log, empty.group().store(), fetcher.peers()));
    assert!(timeout(60 * SECOND, &mut fetched).await.is_err(), "the fetch ended early");
    assert_ne!(source.flushed(), source.applied(), "an offer would have flushed");
    empty.disk.fill_up_after(0);
    drop(earlier);
    assert!(timeout(15 * SECOND, &mut fetched).await.is_err(), "the stall counted against the deadline");
    empty.disk.fill_up_after(u64::MAX);
    fetched.await.expect("the fetch succeeds");
}

#[tokio::test(start_paused = true)]
async fn fetch_raises_the_vote_above_a_deposed_leader() {
    let (cluster, log) = with_store_to_fetch().await;
    let (fetcher, leader) = (&cluster.nodes[0], &cluster.nodes[cluster.leader().await]);
    let (term, leader) = (leader.group().term(), leader.info.node_id.0);
    let (deposed, later) = (Vote::new_committed(term - 1, 7), Vote::new_committed(term + 1, 7));
    for (id, before, after) in [(3, deposed, Vote::new(term, leader)), (4, later, later)] {
        let empty = with_stalled_store(&cluster, id).await;
        empty.store_gate.hold(false);
        log.save_vote(encode_vote(&before)).await.expect("is saved");
        restore_if_lost(&fetcher.settings, &log, empty.group().store(), fetcher.peers()).await.expect("the store is fetched");
        assert_eq!(log.state().vote, Some(encode_vote(&after)));
        let cut = log_id(term - 1, 7, 1_000);
        assert_eq!(missing(&log, empty.group().store(), &deposed, &cut), None);
    }
}
