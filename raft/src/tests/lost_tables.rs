//! Tables that are lost are fetched from a peer before the shard opens; a cluster of one says that it cannot.

use std::time::Duration;

use cairn_machine::ShardId;
use cairn_storage::EntryId;
use cairn_storage::log::LogEntry;

use super::kept_log::append_and_purge;
use super::world::{World, until};
use crate::checkpoint::fetch::make_good;
use crate::{MembersError, StartError};

/// A cluster whose nodes purge early, with 400 events.
async fn purged(count: u64) -> World {
    let mut world = World::new(count);
    world.found();
    for node in &mut world.nodes {
        node.settings.log_keep_entries = 10;
        node.settings.log_keep_bytes = 32 * 1024;
        node.settings.recovery_deadline = Duration::from_secs(10);
        node.memtable_bytes_max = 32 * 1024;
    }
    world.start_all().await;
    world.leader().await;
    for number in 1..=400 {
        world.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("all purge", || world.nodes.iter().all(|node| node.group().status().purged > Some(100)).then_some(())).await;
    world
}

#[tokio::test]
async fn lost_tables_are_fetched_from_a_peer_and_the_node_serves_again() {
    let mut world = purged(3).await;
    for index in 0..3 {
        world.nodes[index].kill();
        world.nodes[index].lose_tables();
        world.start(index).await;
        assert!(world.nodes[index].events("a").await.len() > 100, "it opened with a checkpoint");
    }
    world.write("a", 401).await;
    world.converge("a", &(1..=401).collect::<Vec<_>>()).await;
}

/// As with a secret, where a connection takes two round trips.
#[tokio::test]
async fn lost_tables_are_fetched_where_to_connect_and_to_ask_take_more_than_a_second_together() {
    let mut world = purged(3).await;
    world.nodes[0].kill();
    world.nodes[0].lose_tables();
    world.network.delay_connects(Duration::from_millis(700));
    world.network.delay(&world.nodes[0].info.peer_address, Duration::from_millis(350));
    world.start(0).await;
    assert!(world.nodes[0].events("a").await.len() > 100, "it opened with a checkpoint");
}

#[tokio::test]
async fn a_node_whose_own_disk_fails_while_it_fetches_its_tables_says_so() {
    let mut world = purged(3).await;
    world.nodes[0].kill();
    world.nodes[0].lose_tables();
    // The first one is the pointer to the empty tables.
    world.nodes[0].disk.crash_after(1);
    let network = world.network.clone();
    let refused = world.nodes[0].start(&network).await;
    assert!(matches!(refused, Err(StartError::Broken { .. })), "{refused:?}");
}

#[tokio::test]
async fn a_node_without_room_for_its_tables_says_that_a_peer_has_them() {
    let mut world = purged(3).await;
    let (network, node) = (world.network.clone(), &mut world.nodes[2]);
    node.kill();
    node.lose_tables();
    node.disk.fill_up_after(0);
    node.settings.recovery_deadline = Duration::from_secs(2);
    let refused = node.start(&network).await.expect_err("it has no tables").to_string();
    assert!(refused.contains("has them, but room must be made on this disk"), "{refused}");
}

#[tokio::test]
async fn a_node_that_gets_its_tables_from_no_peer_says_why_of_each() {
    let mut world = purged(3).await;
    for node in &mut world.nodes {
        node.kill();
    }
    let (network, node) = (world.network.clone(), &mut world.nodes[2]);
    node.lose_tables();
    node.settings.recovery_deadline = Duration::from_millis(500);
    let refused = node.start(&network).await.expect_err("it has no tables").to_string();
    let is_named = |address: &String| refused.contains(&format!("{address}: "));
    assert_eq!(node.settings.recovery_peers.iter().filter(|address| is_named(address)).count(), 2, "{refused}");
}

#[tokio::test]
async fn a_node_without_its_tables_and_without_a_peer_does_not_open() {
    let mut world = purged(1).await;
    world.nodes[0].kill();
    world.nodes[0].lose_tables();
    let network = world.network.clone();
    let refused = world.nodes[0].start(&network).await;
    assert!(matches!(refused, Err(StartError::TablesLost { applied: None, .. })), "{refused:?}");
}

#[tokio::test]
async fn tables_that_are_merely_behind_are_made_good_by_the_log() {
    let mut world = World::born(1).await;
    for number in 1..=20 {
        world.write("a", number).await;
    }
    world.nodes[0].kill();
    world.nodes[0].lose_tables();
    world.start(0).await;
    world.leader().await;
    world.converge("a", &(1..=20).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn a_log_that_ends_below_the_tables_or_beside_them_in_a_higher_term_goes_on_behind_them() {
    let world = World::born(1).await;
    for number in 1..=20 {
        world.write("a", number).await;
    }
    let (node, tables) = (&world.nodes[0], world.nodes[0].group().tables());
    let applied = tables.applied().expect("it was written to");
    for (shard, last) in [(1, applied.index - 5), (2, applied.index + 5)] {
        let log = node.log().shard(ShardId(shard));
        let entry = |index| LogEntry { id: EntryId { term: applied.term + 2, leader: 2, index }, payload: "x".into() };
        log.append((0..=last).map(entry).collect(), Box::new(|written| written.expect("it is written")));
        make_good(&node.settings, &log, tables, node.peers()).await.expect("nothing is lost");
        assert_eq!((log.state().purged, log.state().last), (Some(applied), Some(applied)));
    }
}

#[tokio::test]
async fn a_shard_that_holds_back_the_log_lets_it_go() {
    let mut world = World::new(1);
    world.found();
    world.nodes[0].settings.log_keep_entries = 10;
    world.start_all().await;
    world.leader().await;
    // Nothing leaves the log that is not flushed, and of that there is too little to be flushed by itself.
    for number in 1..=20 {
        world.write("a", number).await;
    }
    let node = &world.nodes[0];
    let log = node.log().clone();
    append_and_purge(&log.shard(ShardId(1)), 80).await;
    assert!(log.segment_count() > 6, "{}", log.segment_count());
    let interval = Duration::from_millis(20);
    node.runtime().spawn(crate::release_log_pins(log.clone(), node.groups().clone(), 1, interval));
    until("segments are given back", || (log.segment_count() <= 2).then_some(())).await;
    world.write("a", 21).await;
    world.converge("a", &(1..=21).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn a_follower_that_was_away_finds_what_it_lacks_in_the_log_although_segments_are_given_back() {
    let mut world = World::born_calm(3).await;
    let away = (world.leader().await + 1) % 3;
    world.nodes[away].kill();
    let before = world.nodes[world.leader().await].group().status().last;
    for node in world.nodes.iter().filter(|node| node.is_running()) {
        let (log, interval) = (node.log().clone(), Duration::from_millis(20));
        node.runtime().spawn(crate::release_log_pins(log, node.groups().clone(), 1, interval));
    }
    for number in 1..=1_500 {
        world.write_bytes("a", number, vec![b'x'; 2_000].into()).await;
    }
    for node in world.nodes.iter().filter(|node| node.is_running()) {
        append_and_purge(&node.log().shard(ShardId(1)), 120).await;
    }
    // What is held back is flushed then; there is too little of it to be flushed by itself.
    let is_let_go = |node: &super::world::Node| !node.is_running() || node.group().status().flushed.is_some();
    until("segments are given back", || world.nodes.iter().all(is_let_go).then_some(())).await;
    for node in world.nodes.iter().filter(|node| node.is_running()) {
        node.group().purge_log().await.expect("what may go has gone");
        assert!(node.group().status().purged <= before, "{}", node.info);
    }
    world.start(away).await;
    world.converge("a", &(1..=1_500).collect::<Vec<_>>()).await;
    assert_eq!(world.nodes[away].group().status().checkpoint, None);
}

#[tokio::test]
async fn a_follower_that_is_not_there_costs_the_leader_no_flushes_whoever_has_its_address() {
    for has_successor in [false, true] {
        let (mut world, leader, gone) = with_one_gone_for_long().await;
        if has_successor {
            world.nodes[gone].wipe(uuid::Uuid::from_u128(77));
            world.start(gone).await;
        }
        let tables = world.nodes[leader].group().tables().clone();
        let before = tables.statistics().await.flushes;
        for number in 601..=640 {
            world.write("a", number).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let flushes = tables.statistics().await.flushes - before;
        assert!(flushes <= 1, "{flushes} flushes of hardly anything");
        if !has_successor {
            world.start(gone).await;
            world.converge("a", &(1..=640).collect::<Vec<_>>()).await;
        }
    }
}

/// A cluster with 600 events, its leader, and a node that is down and needs a checkpoint.
async fn with_one_gone_for_long() -> (World, usize, usize) {
    let mut world = purged(3).await;
    let leader = world.leader().await;
    let gone = (leader + 1) % 3;
    world.nodes[gone].kill();
    for number in 401..=600 {
        world.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("it needs a checkpoint", || (world.nodes[leader].group().status().purged > Some(450)).then_some(())).await;
    (world, leader, gone)
}

#[tokio::test]
async fn a_voter_is_not_removed_while_the_quorum_would_need_one_that_waits_for_a_checkpoint() {
    let (mut world, _, behind) = with_one_gone_for_long().await;
    world.nodes[behind].disk.fill_up_after(0);
    world.start(behind).await;
    let leader = world.leader().await;
    let (group, id) = (world.nodes[leader].group(), |index: usize| world.nodes[index].info.node_id);
    let silent = || group.status().replication.get(&id(behind))?.silent;
    until("it answers", || silent().filter(|silent| *silent < group.silent_max() / 4)).await;
    let removal = group.remove(id(3 - leader - behind)).await;
    assert!(matches!(&removal, Err(MembersError::Busy { reason }) if reason.contains("caught up")), "{removal:?}");
    world.write("a", 601).await;
}

/// A cluster, its leader, a follower whose answers come slowly and steadily, so that nobody gives its stream up, and the third.
async fn with_a_slow_follower(log_behind_bytes_max: u64) -> (World, [usize; 3]) {
    let mut world = World::founders(3, 4);
    for node in &mut world.nodes {
        node.settings.log_keep_entries = 10;
        node.settings.log_behind_bytes_max = log_behind_bytes_max;
        // A follower may always lack twice this.
        node.settings.log_keep_bytes = log_behind_bytes_max / 2;
        node.memtable_bytes_max = 256 * 1024;
    }
    world.start_all_here().await;
    let leader = world.leader().await;
    let (slow, other) = ((leader + 1) % 3, (leader + 2) % 3);
    world.network.throttle(&world.nodes[leader].info.peer_address, &world.nodes[slow].info.peer_address, Some(2_000_000));
    (world, [leader, slow, other])
}

#[tokio::test(start_paused = true)]
async fn what_a_follower_that_is_steadily_behind_has_passed_leaves_the_log() {
    let (world, [leader, slow, other]) = with_a_slow_follower(64 * 1024 * 1024).await;
    let group = |index: usize| world.nodes[index].group().status();
    for number in 1..=1_500_u64 {
        until("it is not too far behind", || (group(slow).last >= number.checked_sub(300)).then_some(())).await;
        world.write_among(&[leader, other], "a", number, vec![b'x'; 16 * 1024].into()).await;
    }
    assert!(group(slow).last < Some(1_400) && group(leader).purged > Some(600), "{:?}", (group(slow).last, group(leader).purged));
}

#[tokio::test(start_paused = true)]
async fn a_follower_slower_than_the_writes_does_not_keep_the_log_for_ever() {
    let (world, [leader, slow, other]) = with_a_slow_follower(1024 * 1024).await;
    let group = |index: usize| world.nodes[index].group().status();
    let writes = async {
        for number in 1.. {
            world.write_among(&[leader, other], "a", number, vec![b'x'; 16 * 1024].into()).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = until("the log goes on without it", || (group(leader).purged > group(slow).last).then_some(())) => {}
        () = writes => {}
    }
}
