//! A settling barrier comes behind the entries that a leader has in its log.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::world::{PATIENCE, World, until, write};
use crate::Group;

/// Long enough for a round to the quorum.
const MOMENT: Duration = Duration::from_millis(200);
/// More entries than any leaders put into a log by themselves during a test.
const LOST: u64 = 20;

/// Begins a settling barrier, which waits where a read barrier finds no more than was applied before.
async fn waiting(group: &Group, before: u64) -> impl Future<Output = u64> {
    let mut settling = Box::pin(async { group.settling_barrier(PATIENCE).await.expect("it ends") });
    assert!(timeout(MOMENT, &mut settling).await.is_err(), "it waits");
    assert_eq!(group.read_barrier(PATIENCE).await, Ok(before), "and not for a round");
    settling
}

#[tokio::test(start_paused = true)]
async fn on_a_leader_and_on_a_follower_it_waits_for_an_entry_that_is_not_committed_yet() {
    let world = World::born_here(3, 4).await;
    let leads = world.leader().await;
    let (leader, follower) = (&world.nodes[leads], &world.nodes[(leads + 1) % 3]);
    world.network.isolate(&world.nodes[(leads + 2) % 3].info.peer_address);
    for (number, node) in [(1, leader), (2, follower)] {
        let before = node.group().settling_barrier(PATIENCE).await.expect("nothing is under way");
        leader.hold_syncs(true);
        drop(leader.group().propose_start(write("a", number)));
        sleep(Duration::from_millis(1)).await;
        let settling = waiting(node.group(), before).await;
        leader.hold_syncs(false);
        assert_eq!(settling.await, before + 1);
    }
}

#[tokio::test]
async fn it_does_not_wait_for_entries_that_the_next_leader_lacks() {
    let mut world = World::born_calm(3).await;
    let old = world.leader().await;
    let (holder, away) = ((old + 1) % 3, (old + 2) % 3);
    let (leader, follower) = (world.nodes[old].group().clone(), world.nodes[holder].group().clone());
    let before = follower.settling_barrier(PATIENCE).await.expect("nothing is under way");
    until("all have all", || world.nodes.iter().all(|node| node.group().status().applied == Some(before)).then_some(())).await;
    world.network.isolate(&world.nodes[away].info.peer_address);
    world.nodes[old].hold_syncs(true);
    (1..=LOST).for_each(|number| drop(leader.propose_start(write("a", number))));
    until("one follower has them", || (follower.status().last == Some(before + LOST)).then_some(())).await;
    let settling = waiting(&follower, before).await;
    drop(leader);
    world.nodes[old].kill();
    world.nodes[old].hold_syncs(false);
    world.network.hold(&world.nodes[holder].info.peer_address);
    world.network.heal();
    world.start(old).await;
    world.write_among(&[old, away], "b", 1, "b/1".into()).await;
    world.network.release();
    assert!((before + 2..before + LOST).contains(&settling.await));
}
