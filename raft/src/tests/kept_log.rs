//! What the log keeps for followers that are behind, and what it lets go all the same.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::ShardId;
use cairn_storage::EntryId;
use cairn_storage::log::{LogEntry, ShardLog};

use crate::{Group, release_log_pins};

use super::world::{PATIENCE, World, until};

const KILOBYTE: usize = 1024;
/// More entries than the shard of any test has here.
const ENTRIES_MAX: usize = 2_000;
/// Between two looks at the segments.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster that does not run yet, whose shard holds at most two megabytes while a follower is behind.
fn bounded(count: u64, memtable_bytes_max: usize) -> World {
    let mut world = World::new(count);
    world.found();
    for node in &mut world.nodes {
        node.settings.log_keep_bytes = 1024 * 1024;
        node.settings.log_behind_bytes_max = 2 * 1024 * 1024;
        node.memtable_bytes_max = memtable_bytes_max;
    }
    world
}

/// One that runs, with 60 entries of six megabytes.
async fn full(count: u64, memtable_bytes_max: usize) -> World {
    let mut world = bounded(count, memtable_bytes_max);
    world.start_all().await;
    for number in 1..=60 {
        world.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
    }
    world
}

/// It looks for where its followers stand, and begins in the middle of what it has.
#[tokio::test]
async fn a_new_leader_commits_although_the_log_holds_more_than_it_may_and_cannot_let_go() {
    // Nothing is flushed, so that nothing may leave the log.
    let mut world = full(3, 64 * 1024 * KILOBYTE).await;
    world.converge("a", &(1..=60).collect::<Vec<_>>()).await;
    let old = world.leader().await;
    world.nodes[old].kill();
    tokio::time::timeout(PATIENCE, world.write("a", 61)).await.expect("a new leader commits");
    world.start(old).await;
    world.converge("a", &(1..=61).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn few_entries_that_are_large_leave_the_log_too() {
    let world = full(1, 256 * KILOBYTE).await;
    until("most of them left", || (world.nodes[0].group().status().purged > Some(30)).then_some(())).await;
}

#[tokio::test]
async fn a_log_that_grows_fast_is_purged_between_two_looks() {
    let mut world = bounded(1, 256 * KILOBYTE);
    world.nodes[0].settings.upkeep_interval = Duration::from_secs(3600);
    world.nodes[0].settings.upkeep_bytes = 256 * 1024;
    world.start_all().await;
    for number in 1..ENTRIES_MAX as u64 {
        world.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        if world.nodes[0].group().status().purged > Some(30) {
            return;
        }
    }
    panic!("the log holds all that was written");
}

/// Among so many shards its entries are waited for a long time: on a stream that is open, and on one that they open.
#[tokio::test(start_paused = true)]
async fn a_follower_that_answers_nothing_holds_no_more_of_the_log_than_a_slow_one() {
    for is_open in [true, false] {
        let mut world = bounded(3, 256 * KILOBYTE);
        world.nodes.iter_mut().for_each(|node| node.settings.shards = 64);
        world.start_all_here().await;
        let leader = world.leader().await;
        let behind = (leader + 1) % 3;
        let write = async |number| world.write_among(&[leader], "a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        write(1).await;
        if is_open {
            world.nodes[behind].hold_syncs(true);
        } else {
            world.network.isolate(&world.nodes[behind].info.peer_address);
            world.write_among(&[leader], "b", 1, vec![b'x'; 500 * KILOBYTE].into()).await;
            throttle(&world, leader, behind, Some(20_000));
            world.network.heal();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for number in 2..=60 {
            write(number).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert!(world.nodes[leader].group().status().purged > Some(30), "{is_open}");
    }
}

/// None of the lives writes as much as the log may hold.
#[tokio::test]
async fn what_earlier_lives_wrote_leaves_the_log_too() {
    let mut world = bounded(1, 256 * KILOBYTE);
    for life in 0..10 {
        world.start(0).await;
        for number in life * 8 + 1..=life * 8 + 8 {
            world.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        }
        world.nodes[0].kill();
    }
    world.start(0).await;
    // A segment has a megabyte.
    until("the log is near its bound", || (world.nodes[0].log().segments_filled() <= 3).then_some(())).await;
}

/// A cluster with 600 entries, whose leader sends a follower a checkpoint that takes long; with who they are, and who is the third.
async fn sending_a_checkpoint(log_segments_max: usize) -> (World, [usize; 3]) {
    let mut world = World::new(3);
    world.found();
    for node in &mut world.nodes {
        node.settings.timing = node.settings.timing.slower(4);
        node.settings.log_keep_entries = 10;
        node.settings.log_keep_bytes = 1024 * 1024;
        node.settings.log_behind_bytes_max = 1024 * 1024;
        node.settings.log_segments_max = log_segments_max;
        node.settings.log_entries_max = ENTRIES_MAX;
        node.memtable_bytes_max = 32 * KILOBYTE;
    }
    world.start_all().await;
    let leader = world.leader().await;
    let behind = (leader + 1) % 3;
    world.nodes[behind].kill();
    for number in 1..=600 {
        world.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("it needs a checkpoint", || (world.nodes[leader].group().status().purged > Some(200)).then_some(())).await;
    throttle(&world, leader, behind, Some(20_000));
    // It purges nothing by itself: its log begins where its last checkpoint ends.
    world.nodes[behind].settings.upkeep_interval = Duration::from_secs(3600);
    world.nodes[behind].settings.upkeep_bytes = u64::MAX;
    world.start(behind).await;
    until("the checkpoint is on its way", || world.nodes[leader].group().is_sending_checkpoint().then_some(())).await;
    (world, [leader, behind, (leader + 2) % 3])
}

/// Slows the link from one node to another, or frees it.
pub fn throttle(world: &World, from: usize, to: usize, bytes_per_second: Option<u32>) {
    let address = |index: usize| &world.nodes[index].info.peer_address;
    world.network.throttle(address(from), address(to), bytes_per_second);
}

/// Waits until a leader keeps no log for the follower that is sent a checkpoint.
async fn wait_until_given_up(leader: &Group) {
    until("the log goes on without it", || (leader.status().purged > Some(650)).then_some(())).await;
}

/// Meanwhile several times as much is written as the log keeps for anybody else.
#[tokio::test]
async fn a_follower_of_a_large_shard_comes_back_with_one_checkpoint_under_steady_writes() {
    let (world, [leader, behind, other]) = sending_a_checkpoint(usize::MAX).await;
    for number in 601..=900 {
        world.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    assert!(world.nodes[leader].group().is_sending_checkpoint(), "the checkpoint is still on its way");
    throttle(&world, leader, behind, None);
    world.converge("a", &(1..=900).collect::<Vec<_>>()).await;
    let purged = world.nodes[behind].group().status().purged;
    assert!(purged < Some(700), "it got another checkpoint, which ends at {purged:?}");
}

/// Each segment takes open files, and a process has only so many.
#[tokio::test]
async fn a_log_of_many_segments_is_not_kept_for_a_follower_that_is_sent_a_checkpoint() {
    let (world, [leader, _, other]) = sending_a_checkpoint(3).await;
    for number in 601..=900 {
        world.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    let group = world.nodes[leader].group();
    wait_until_given_up(group).await;
}

/// Each entry takes memory, whichever shard it is of.
#[tokio::test]
async fn a_node_with_a_log_of_many_entries_keeps_none_for_a_follower_that_is_sent_a_checkpoint() {
    let (world, [leader, _, other]) = sending_a_checkpoint(usize::MAX).await;
    for number in 601..=800 {
        world.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    let group = world.nodes[leader].group();
    assert!(group.status().purged < Some(650), "{:?}", group.status().purged);
    let id = |index| EntryId { term: 1, leader: 1, index };
    let entries = (0..=ENTRIES_MAX as u64).map(|index| LogEntry { id: id(index), payload: Bytes::from_static(b"x") }).collect();
    let another = world.nodes[leader].log().shard(ShardId(1));
    another.append(entries, Box::new(|written| written.expect("it is written")));
    wait_until_given_up(group).await;
}

#[tokio::test]
async fn a_leader_short_of_room_keeps_no_log_for_a_follower_that_is_sent_a_checkpoint() {
    let (world, [leader, behind, other]) = sending_a_checkpoint(usize::MAX).await;
    for number in 601..=800 {
        world.write_among(&[leader, other], "a", number, vec![b'x'; 16 * KILOBYTE].into()).await;
    }
    let group = world.nodes[leader].group();
    assert!(group.status().purged < Some(650), "{:?}", group.status().purged);
    group.set_room_short(true);
    wait_until_given_up(group).await;
    group.set_room_short(false);
    throttle(&world, leader, behind, None);
    world.converge("a", &(1..=800).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn a_leader_hands_over_to_a_full_disk_where_the_roomy_one_waits_for_a_checkpoint() {
    let (world, [leader, behind, full]) = sending_a_checkpoint(usize::MAX).await;
    let (group, behind) = (world.nodes[leader].group(), &world.nodes[behind]);
    world.nodes[full].groups().set_disk_nearly_full(true);
    let is_heard = || group.status().replication[&behind.info.node_id].silent.filter(|silent| *silent < group.silent_max() / 4);
    until("it answers heartbeats", is_heard).await;
    assert!(behind.groups().hello().is_fit_to_lead(), "for all that it knows");
    assert_eq!(
        group.try_relinquish_leadership(crate::Fitness::Moved, |_| true).await,
        Some((world.nodes[full].info.node_id, Ok(())))
    );
}

/// Another shard is busy meanwhile, and its segments lie behind what the follower will need.
#[tokio::test]
async fn a_checkpoint_that_takes_long_does_not_hold_the_log_of_other_shards() {
    let (world, [leader, behind, _]) = sending_a_checkpoint(usize::MAX).await;
    let node = &world.nodes[leader];
    let log = node.log();
    append_and_purge(&log.shard(ShardId(1)), 80).await;
    assert!(log.segment_count() > 6, "{}", log.segment_count());
    node.runtime().spawn(release_log_pins(log.clone(), node.groups().clone(), 1, LOOK_INTERVAL));
    until("segments are given back", || (log.segment_count() <= 3).then_some(())).await;
    assert!(node.group().is_sending_checkpoint(), "the checkpoint is still on its way");
    throttle(&world, leader, behind, None);
    world.write("a", 601).await;
    world.converge("a", &(1..=601).collect::<Vec<_>>()).await;
}

/// After one look the log is not at rest.
#[tokio::test(start_paused = true)]
async fn a_busy_log_that_is_short_of_room_is_not_held_by_an_idle_shard() {
    let interval = Duration::from_secs(10);
    for is_short in [false, true] {
        let mut world = World::founders(1, 1);
        world.start_all_here().await;
        world.write("a", 1).await;
        let (node, log) = (&world.nodes[0], world.nodes[0].log());
        append_and_purge(&log.shard(ShardId(1)), 80).await;
        node.group().set_room_short(is_short);
        tokio::spawn(release_log_pins(log.clone(), node.groups().clone(), u32::MAX, interval));
        tokio::time::sleep(interval + interval / 2).await;
        assert_eq!(log.segment_count() <= 3, is_short, "{}", log.segment_count());
    }
}

/// What it keeps for followers takes more segments than a shard may hold behind the current one, and fills them.
#[tokio::test]
async fn a_shard_that_fills_the_segments_that_it_holds_is_not_copied() {
    let world = World::born(1).await;
    for number in 1..=60 {
        world.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
    }
    let node = &world.nodes[0];
    let log = node.log();
    let written = log.current_segment();
    node.runtime().spawn(release_log_pins(log.clone(), node.groups().clone(), 1, LOOK_INTERVAL));
    tokio::time::sleep(LOOK_INTERVAL * 100).await;
    assert_eq!(log.current_segment(), written);
}

/// Whoever lacks it is better served with a checkpoint, which has no more than is left.
#[tokio::test]
async fn of_what_was_not_written_lately_the_log_keeps_no_more_than_the_tables_weigh() {
    let mut world = World::new(1);
    world.found();
    let node = &mut world.nodes[0];
    node.settings.log_keep_time = LOOK_INTERVAL;
    node.memtable_bytes_max = 100 * KILOBYTE;
    world.start_all().await;
    world.nodes[0].group().note_tables_bytes(10_000_000);
    world.leader().await;
    for number in 1..=600 {
        world.write_bytes("a", number, vec![b'x'; 10 * KILOBYTE].into()).await;
    }
    let status = |world: &World| world.nodes[0].group().status();
    until("it is flushed", || (status(&world).checkpoint > Some(500)).then_some(())).await;
    assert_eq!(status(&world).purged, None, "it is little");
    // What was written before a start counts as well.
    world.nodes[0].kill();
    world.start(0).await;
    world.leader().await;
    world.nodes[0].group().note_tables_bytes(100_000);
    until("the log is shorter", || (status(&world).purged > Some(500)).then_some(())).await;
}

#[tokio::test]
async fn beside_large_tables_the_log_keeps_more_for_a_member_that_is_away_also_after_a_start_but_not_where_room_is_short() {
    const STEP_BYTES: u64 = 1024 * 1024;
    let mut world = bounded(3, 256 * KILOBYTE);
    world.nodes.iter_mut().for_each(|node| node.settings.tables_step_bytes = STEP_BYTES);
    world.start_all().await;
    let keeper = world.leader().await;
    world.nodes.iter().for_each(|node| node.group().note_tables_bytes(STEP_BYTES));
    world.nodes[(keeper + 1) % 3].kill();
    for numbers in [1..=75, 76..=150] {
        world.nodes[keeper].kill();
        world.start(keeper).await;
        let group = world.nodes[keeper].group();
        // The first time its tables are empty: they are said to be large. The second time it has to see that by itself.
        if *numbers.start() == 1 {
            group.note_tables_bytes(STEP_BYTES);
        }
        for number in numbers.clone() {
            world.write_bytes("a", number, vec![b'x'; 100 * KILOBYTE].into()).await;
        }
        until("it is flushed", || (group.status().checkpoint > Some(numbers.end() - 10)).then_some(())).await;
        assert!(group.status().purged < Some(10), "{:?}", group.status().purged);
    }
    let group = world.nodes[keeper].group();
    group.set_room_short(true);
    until("the log is as short as it was told", || (group.status().purged > Some(100)).then_some(())).await;
}

/// What a shard does that is flushed all the time: nothing of it stays.
pub async fn append_and_purge(shard: &ShardLog, count: u64) {
    let id = |index| EntryId { term: 1, leader: 1, index };
    for index in 0..count {
        let payload = Bytes::from(vec![b'x'; 100 * KILOBYTE]);
        shard.append(vec![LogEntry { id: id(index), payload }], Box::new(|written| written.expect("it is written")));
    }
    shard.purge(id(count - 1)).await.expect("it is purged");
}

#[tokio::test(start_paused = true)]
async fn a_purge_that_a_leader_has_put_off_is_made_when_it_follows() {
    let mut world = World::founders(3, 4);
    world.nodes.iter_mut().for_each(|node| node.settings.log_keep_entries = 0);
    world.start_all_here().await;
    world.birth().await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let old = world.leader().await;
    let (next, behind) = ((old + 1) % 3, (old + 2) % 3);
    world.nodes[behind].hold_syncs(true);
    world.write_among(&[old], "a", 2, Bytes::new()).await;
    let group = world.nodes[old].group();
    tokio::time::timeout(Duration::from_millis(200), group.compact_log()).await.expect_err("a follower reads it");
    let told = group.status().checkpoint;
    group.transfer_leader(world.nodes[next].info.node_id).await.expect("two of three elect it");
    until("it follows", || (group.status().applied > told).then_some(())).await;
    assert!(group.status().purged < told, "it is put off");
    group.purge_log().await.expect("nobody reads it any more");
    assert!(group.status().purged >= told);
}
