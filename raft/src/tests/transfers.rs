//! Checkpoints on their way: what their answer promises, and whom they do not hold up.

use std::future::pending;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_storage::log::ShardLog;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::kept_log::append_and_purge;
use super::no_room::send;
use super::world::{Node, World};
use crate::GroupSettings;
use crate::checkpoint::fetch::make_good;
use crate::entry::encode_ballot;
use crate::limits::CHECKPOINT_FRAME_MAX;
use crate::replication::rollback_check::missing;
use crate::type_config::{Ballot, log_id};

const SECOND: Duration = Duration::from_secs(1);

/// Else its leader would know that it has lost what it had promised, after a power cut, and condemn it.
#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_is_not_needed_is_answered_only_when_its_entries_are_synced() {
    let world = World::born_here(3, 1).await;
    let follower = &world.nodes[(world.leader().await + 1) % 3];
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    follower.hold_syncs(true);
    world.write("a", 2).await;
    // Until it has heard of the commit.
    sleep(SECOND / 4).await;
    let mut sent = std::pin::pin!(send(&world, follower, pending()));
    assert!(timeout(SECOND, &mut sent).await.is_err(), "it has answered");
    follower.hold_syncs(false);
    sent.await.expect("it is answered");
}

/// Two nodes with more in their tables than may be on its way in one stream, and beside them a log of the first one that begins behind empty tables.
async fn with_tables_to_fetch() -> (World, ShardLog) {
    let world = World::born_here(2, 1).await;
    let numbers: Vec<_> = (1..=24).collect();
    for number in &numbers {
        world.write_bytes("a", *number, vec![b'x'; 256 * 1024].into()).await;
    }
    world.converge("a", &numbers).await;
    let log = world.nodes[0].log().shard(ShardId(1));
    append_and_purge(&log, 1).await;
    (world, log)
}

/// A node that is no member, and whose empty tables hang.
async fn with_held_tables(world: &World, id: u64) -> Node {
    let mut node = Node::new(id, world.nodes[0].cluster_id);
    node.start_here(&world.network).await;
    node.held_tables.hold(true);
    node
}

#[tokio::test(start_paused = true)]
async fn checkpoints_that_nobody_reads_hold_up_nothing_else_that_comes_from_their_peer() {
    let (world, log) = with_tables_to_fetch().await;
    let [asking, asked] = [&world.nodes[0], &world.nodes[1]];
    let stuck = join_all((3..9).map(|id| with_held_tables(&world, id))).await;
    let fetched = join_all(stuck.iter().map(|node| make_good(&asking.settings, &log, node.group().tables(), asking.peers())));
    let mut fetched = std::pin::pin!(fetched);
    assert!(timeout(SECOND / 2, &mut fetched).await.is_err());
    asking.peers().hello(&asked.info.peer_address, &[]).await.expect("it answers");
}

/// Each takes more than [`CHECKPOINT_FRAME_MAX`] there.
#[tokio::test(start_paused = true)]
async fn more_large_rows_than_are_queued_come_over_their_shards_share_of_a_slow_link() {
    const SHARDS: u16 = 16;
    let mut world = World::founders(1, 1);
    let mut receiver = Node::new(2, world.nodes[0].cluster_id);
    for node in [&mut world.nodes[0], &mut receiver] {
        (node.log_settings.segment_bytes, node.settings.shards) = (8 << 20, SHARDS);
    }
    world.start_all_here().await;
    for number in 1..=8 {
        world.write_bytes("a", number, vec![b'x'; 4_000_000].into()).await;
    }
    receiver.start_here(&world.network).await;
    let [from, to] = [&world.nodes[0], &receiver].map(|node| &node.info.peer_address);
    world.network.throttle(from, to, Some(1_200_000 / u32::from(SHARDS)));
    send(&world, &receiver, pending()).await.expect("it is waited for");
    assert_eq!(receiver.events("a").await.len(), 8);
}

/// The disk has no room for so long. Twelve seconds later the first transfer breaks off, by an outage of a tenth of one.
async fn fetches_again(recovery_deadline: Duration, full_for: Duration) {
    let (world, log) = with_tables_to_fetch().await;
    let (asking, slow) = (&world.nodes[0], with_held_tables(&world, 3).await);
    let settings = GroupSettings { recovery_deadline, ..asking.settings.clone() };
    let trouble = async {
        if !full_for.is_zero() {
            slow.held_tables.hold(false);
            slow.disk.fill_up_after(0);
            sleep(full_for).await;
            slow.disk.fill_up_after(u64::MAX);
            slow.held_tables.hold(true);
        }
        sleep(12 * SECOND).await;
        world.network.hang_up(&asking.info.peer_address);
        slow.held_tables.hold(false);
        // A last round at once would be in vain.
        sleep(SECOND / 10).await;
        world.network.heal();
    };
    let ((), fetched) = tokio::join!(biased; trouble, make_good(&settings, &log, slow.group().tables(), asking.peers()));
    fetched.expect("it has asked again");
    assert_eq!(slow.events("a").await.len(), 24);
}

#[tokio::test(start_paused = true)]
async fn a_fetch_that_breaks_off_after_longer_than_peers_are_waited_for_is_tried_again() {
    fetches_again(SECOND, Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn a_fetch_that_breaks_off_in_the_last_round_is_tried_again() {
    fetches_again(Duration::ZERO, Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn offers_that_there_was_no_room_for_do_not_count_among_the_transfers_that_may_take_their_time() {
    fetches_again(55 * SECOND, 45 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn tables_are_fetched_from_a_peer_whose_flush_takes_longer_than_a_frame_may() {
    let (world, log) = with_tables_to_fetch().await;
    let (asking, busy, empty) = (&world.nodes[0], &world.nodes[1], with_held_tables(&world, 3).await);
    empty.held_tables.hold(false);
    busy.held_tables.hold(true);
    let settings = GroupSettings { recovery_deadline: SECOND, ..asking.settings.clone() };
    let flush = async {
        sleep(2 * CHECKPOINT_FRAME_MAX + 5 * SECOND).await;
        busy.held_tables.hold(false);
    };
    let (fetched, ()) = tokio::join!(make_good(&settings, &log, empty.group().tables(), asking.peers()), flush);
    fetched.expect("it has waited");
    assert_eq!(empty.events("a").await.len(), 24);
}

#[tokio::test(start_paused = true)]
async fn a_fetch_asks_nobody_and_does_not_give_up_while_the_disk_hangs_under_an_earlier_transfer() {
    let (world, log) = with_tables_to_fetch().await;
    let (asking, asked, empty) = (&world.nodes[0], world.nodes[1].group().tables(), with_held_tables(&world, 3).await);
    empty.held_tables.hold(false);
    let earlier = empty.group().tables().begin_install(0).await.expect("begins");
    let settings = GroupSettings { recovery_deadline: 30 * SECOND, ..asking.settings.clone() };
    let mut fetched = std::pin::pin!(make_good(&settings, &log, empty.group().tables(), asking.peers()));
    assert!(timeout(60 * SECOND, &mut fetched).await.is_err(), "it has given up");
    assert_ne!(asked.flushed(), asked.applied(), "an offer would have flushed");
    empty.disk.fill_up_after(0);
    drop(earlier);
    assert!(timeout(15 * SECOND, &mut fetched).await.is_err(), "the wait has used its time up");
    empty.disk.fill_up_after(u64::MAX);
    fetched.await.expect("it has waited");
}

#[tokio::test(start_paused = true)]
async fn a_fetch_raises_the_vote_so_that_a_deposed_leader_is_neither_followed_nor_believed() {
    let (world, log) = with_tables_to_fetch().await;
    let (asking, leader) = (&world.nodes[0], &world.nodes[world.leader().await]);
    let (term, leader) = (leader.group().term(), leader.info.node_id.0);
    let (deposed, later) = (Ballot::new_committed(term - 1, 7), Ballot::new_committed(term + 1, 7));
    for (id, before, after) in [(3, deposed, Ballot::new(term, leader)), (4, later, later)] {
        let empty = with_held_tables(&world, id).await;
        empty.held_tables.hold(false);
        log.save_vote(encode_ballot(&before)).await.expect("is saved");
        make_good(&asking.settings, &log, empty.group().tables(), asking.peers()).await.expect("they are fetched");
        assert_eq!(log.state().vote, Some(encode_ballot(&after)));
        let cut = log_id(term - 1, 7, 1_000);
        assert_eq!(missing(&log, empty.group().tables(), &deposed, &cut), None);
    }
}
