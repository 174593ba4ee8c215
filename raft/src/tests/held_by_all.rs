//! What every member holds leaves every log, and nothing that one of them lacks.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::members::learner;
use super::world::{Node, World, until};
use crate::release_log_pins;

const EVENT_BYTES: usize = 4 * 1024;
/// Between two looks at the segments.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Three nodes, whose bounds would keep all that a test writes.
async fn cluster(memtable_events: usize) -> World {
    let mut world = World::founders(3, 4);
    world.nodes.iter_mut().for_each(|node| node.memtable_bytes_max = memtable_events * EVENT_BYTES);
    world.start_all().await;
    world.birth().await;
    world
}

/// Writes, and waits until all that run have it.
async fn write(world: &World, numbers: RangeInclusive<u64>) {
    let all: Vec<u64> = (1..=*numbers.end()).collect();
    for number in numbers {
        world.write_bytes("a", number, vec![b'x'; EVENT_BYTES].into()).await;
    }
    world.converge("a", &all).await;
}

async fn until_all_know_of(world: &World, index: u64) {
    let running = || world.nodes.iter().filter(|node| node.is_running());
    until("all have heard", || running().all(|node| node.group().held_by_all().end() > index).then_some(())).await;
}

async fn last_index(world: &World) -> u64 {
    world.nodes[world.leader().await].group().status().applied.expect("something is applied")
}

async fn until_founders_have_purged(world: &World, index: u64) {
    until("all have purged", || world.nodes[..3].iter().all(|node| node.group().status().purged >= Some(index)).then_some(()))
        .await;
}

/// Each founder keeps what a member lacks that is away, and lets it go when that one has it.
async fn assert_kept_for(world: &mut World, away: usize) {
    write(world, 1..=10).await;
    let held = last_index(world).await;
    until_all_know_of(world, held).await;
    world.nodes[away].kill();
    write(world, 11..=400).await;
    // Time for a wrong word to get round.
    tokio::time::sleep(2 * world.nodes[0].settings.timing.heartbeat).await;
    for node in world.nodes.iter().filter(|node| node.is_running()) {
        node.group().compact_log().await.expect("it is compacted");
        assert!(node.group().status().purged <= Some(held), "{:?}", node.group().status());
    }
    world.start(away).await;
    write(world, 401..=401).await;
    until_all_know_of(world, 400).await;
    until_founders_have_purged(world, 250).await;
}

#[tokio::test]
async fn what_a_voter_lacks_stays_in_every_log_until_it_has_it() {
    let mut world = cluster(20).await;
    let follower = (world.leader().await + 1) % 3;
    assert_kept_for(&mut world, follower).await;
}

#[tokio::test]
async fn what_a_learner_lacks_stays_in_every_log_until_it_has_it() {
    let mut world = cluster(20).await;
    learner(&mut world, 4).await;
    assert_kept_for(&mut world, 3).await;
}

#[tokio::test]
async fn a_member_holds_what_a_checkpoint_has_brought_though_no_entry_follows() {
    let mut world = World::founders(3, 4);
    world.nodes.iter_mut().for_each(|node| node.settings.log_keep_entries = 0);
    world.start_all().await;
    world.birth().await;
    let away = (world.leader().await + 1) % 3;
    world.nodes[away].kill();
    write(&world, 1..=10).await;
    let last = last_index(&world).await;
    let leader = world.nodes[world.leader().await].group().clone();
    leader.compact_log().await.expect("it is compacted");
    until("it is purged", || (leader.status().purged == Some(last)).then_some(())).await;
    world.start(away).await;
    until_all_know_of(&world, last).await;
}

#[tokio::test]
async fn a_leader_whose_log_was_empty_comes_back_to_its_successor_without_a_checkpoint() {
    let mut world = cluster(1_000).await;
    write(&world, 1..=10).await;
    let held = last_index(&world).await;
    until_all_know_of(&world, held).await;
    for node in &world.nodes {
        node.group().compact_log().await.expect("it is compacted");
    }
    until_founders_have_purged(&world, held).await;
    let old = world.leader().await;
    world.nodes[old].kill();
    write(&world, 11..=20).await;
    world.start(old).await;
    write(&world, 21..=21).await;
    let checkpoints: Vec<_> = world.nodes.iter().map(|node| node.group().status().checkpoint).collect();
    assert_eq!(checkpoints, [Some(held); 3], "to send one begins with a flush");
}

/// Without it the other one has no quorum, and applies no more than its own disk calls committed.
#[tokio::test]
async fn one_of_two_that_has_purged_all_it_may_and_lost_its_tables_is_served_after_a_power_cut() {
    let mut world = World::born_calm(2).await;
    write(&world, 1..=10).await;
    until_all_know_of(&world, 10).await;
    // So that the power is cut before the last commit reaches the other one's disk.
    world.nodes[1].kill();
    world.nodes[1].log_settings.idle_close_after = Duration::from_secs(3600);
    world.start(1).await;
    write(&world, 11..=11).await;
    tokio::time::sleep(2 * world.nodes[0].settings.timing.heartbeat).await;
    world.nodes[0].group().compact_log().await.expect("it is compacted");
    world.nodes[0].group().log().synced().await.expect("its purge is on disk");
    world.nodes.iter_mut().for_each(Node::kill);
    world.nodes[0].lose_tables();
    world.nodes[0].settings.recovery_peers = vec![world.nodes[1].info.peer_address.clone()];
    world.start(1).await;
    world.start(0).await;
    write(&world, 12..=12).await;
}

#[tokio::test]
async fn an_idle_log_is_flushed_once_and_shrinks_to_one_segment_when_the_last_member_has_it() {
    let mut world = cluster(1_000).await;
    let leader = world.leader().await;
    let away = (leader + 1) % 3;
    world.nodes[away].kill();
    // Too little for a purge to be worth it by itself.
    for number in 1..=15 {
        world.write_bytes("a", number, vec![b'x'; 25 * EVENT_BYTES].into()).await;
    }
    let node = &world.nodes[leader];
    let (log, group) = (node.log().clone(), node.group().clone());
    node.runtime().spawn(release_log_pins(log.clone(), node.groups().clone(), u32::MAX, LOOK_INTERVAL));
    let flushed = until("it is flushed", || group.status().checkpoint).await;
    write(&world, 16..=16).await;
    assert_eq!(log.segment_count(), 2, "a segment has a megabyte");
    world.start(away).await;
    write(&world, 17..=17).await;
    until_all_know_of(&world, flushed).await;
    until("the older segment is given back", || (log.segment_count() == 1).then_some(())).await;
    until("the current one and the spare are left", || (world.nodes[leader].segment_files() == 2).then_some(())).await;
    assert_eq!(group.status().flushed, Some(flushed));
}
