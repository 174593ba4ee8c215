//! Followers that do not answer for a while: what they cost the others meanwhile, and how soon they are of use again.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::silence::until;
use super::world::{World, assert_stored, write};

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_no_back_off_once_the_follower_that_it_needs_answers_heartbeats() {
    for phase in 0..8 {
        let world = World::born_here(2, 1).await;
        world.write("a", 1).await;
        let leader = world.leader().await;
        let (group, follower) = (world.nodes[leader].group(), &world.nodes[1 - leader].info);
        world.network.isolate(&follower.peer_address);
        let waiting = group.propose_start(write("a", 2));
        sleep(Duration::from_millis(800 + 50 * phase)).await;
        world.network.heal();
        let silent = || group.status().replication.get(&follower.node_id).and_then(|follower| follower.silent);
        until("it answers", || silent().is_some_and(|silent| silent < Duration::from_millis(100))).await;
        let answered = Instant::now();
        assert_stored(&waiting.await.expect("the follower is back"));
        assert_stored(&group.propose(write("a", 3)).await.expect("and stays"));
        assert!(answered.elapsed() < Duration::from_millis(50), "phase {phase}: {:?}", answered.elapsed());
    }
}

/// Its heartbeats are given up one after the other, and leave at other moments than those of the others.
#[tokio::test(start_paused = true)]
async fn a_follower_behind_a_slow_link_does_not_cost_the_leader_its_lease() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    let leader = world.leader().await;
    let (group, near) = (world.nodes[leader].group(), world.nodes[(leader + 1) % 3].info.node_id);
    let lease = world.nodes[leader].settings.timing.election_max;
    world.network.delay(&world.nodes[(leader + 2) % 3].info.peer_address, Duration::from_millis(200));
    world.write("a", 2).await;
    sleep(Duration::from_millis(300)).await;
    group.lag(lease).await.expect("it leads");
    for _ in 0..3_000 {
        let silent = group.status().replication[&near].silent;
        assert!(silent.is_some_and(|silent| silent < lease), "{silent:?}");
        sleep(Duration::from_millis(4)).await;
    }
}

/// Nothing is appended while its core waits for the vote, so that no entry waits for a sync.
#[tokio::test(start_paused = true)]
async fn a_follower_whose_disk_hangs_in_a_vote_does_not_say_that_it_serves() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    sleep(Duration::from_secs(1)).await;
    let leader = world.leader().await;
    let (successor, hung) = (&world.nodes[(leader + 1) % 3], &world.nodes[(leader + 2) % 3]);
    hung.hold_syncs(true);
    world.nodes[leader].group().transfer_leader(successor.info.node_id).await.expect("two of three elect it");
    until("it says so", || !hung.groups().hello().serves).await;
    hung.hold_syncs(false);
    until("it serves again", || hung.groups().hello().serves).await;
}
