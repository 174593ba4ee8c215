//! Links that bring everything, and later than a heartbeat is waited for.

use std::time::Duration;

use cairn_machine::NodeId;
use tokio::time::{Instant, sleep};

use super::silence;
use super::world::{World, batch, until, write};
use crate::{BalanceSettings, balance_leaders};

/// More than a lease, and less than a question may take.
const ROUND_TRIP: Duration = Duration::from_millis(400);

/// Three nodes that have stored one event, led by the first one, which the shard prefers.
async fn led_by_the_first() -> World {
    let world = World::born_here(3, 1).await;
    let leader = world.leader().await;
    world.nodes[leader].group().transfer_leader(NodeId(1)).await.expect("it takes over");
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    world
}

fn delay(world: &World, index: usize, round_trip: Duration) {
    world.network.delay(&world.nodes[index].info.peer_address, round_trip);
}

#[tokio::test(start_paused = true)]
async fn a_leader_behind_slow_links_makes_way() {
    let world = led_by_the_first().await;
    delay(&world, 0, ROUND_TRIP);
    sleep(Duration::from_secs(6)).await;
    assert!(!world.nodes[0].group().is_leader(), "it takes no writes, and lets nobody else");
    world.write("a", 2).await;
    world.converge("a", &[1, 2]).await;
}

/// Whether the leader stays for eight seconds in which its lease comes and goes, and events of this size are proposed all the time.
async fn leads_on_under_writes(event_bytes: usize) -> bool {
    let world = led_by_the_first().await;
    let group = world.nodes[0].group();
    for number in 2..322 {
        delay(&world, 0, if number % 28 < 14 { ROUND_TRIP } else { ROUND_TRIP / 5 });
        drop(group.propose_start(batch("a", number, vec![7; event_bytes].into())));
        sleep(Duration::from_millis(25)).await;
    }
    group.is_leader()
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_lease_comes_and_goes_makes_way_unless_its_own_writes_may_fill_the_links() {
    assert!(!leads_on_under_writes(100).await);
    // As few as ten are taken between two looks, as lease and delays fall: those must be enough.
    assert!(leads_on_under_writes(320 * 1024).await);
}

#[tokio::test(start_paused = true)]
async fn neither_a_follower_behind_slow_links_nor_a_slow_second_of_the_leader_costs_an_election() {
    let world = led_by_the_first().await;
    let group = world.nodes[0].group();
    let term = group.status().term;
    for (index, seconds) in [(1, 20), (0, 1)] {
        delay(&world, index, ROUND_TRIP);
        sleep(Duration::from_secs(seconds)).await;
        delay(&world, index, Duration::ZERO);
        sleep(Duration::from_secs(5)).await;
        assert_eq!((group.is_leader(), group.status().term), (true, term));
    }
}

#[tokio::test(start_paused = true)]
async fn where_all_links_are_slow_the_leader_is_seldom_silent_and_serves_once_they_are_fast() {
    let world = led_by_the_first().await;
    let group = world.nodes[0].group();
    (0..3).for_each(|index| delay(&world, index, ROUND_TRIP));
    sleep(Duration::from_secs(60)).await;
    let mut silent_seconds = 0;
    for _ in 0..120 {
        sleep(Duration::from_secs(1)).await;
        silent_seconds += u32::from(group.is_silent());
    }
    assert!((1..30).contains(&silent_seconds), "{silent_seconds} of 120");
    for is_silent in [false, true] {
        silence::until("another silence", || group.is_silent() == is_silent).await;
    }
    (0..3).for_each(|index| delay(&world, index, Duration::ZERO));
    let healed = Instant::now();
    until("it speaks", || (!group.is_silent()).then_some(())).await;
    world.write("a", 2).await;
    assert!(healed.elapsed() < Duration::from_secs(2), "{:?}", healed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_leader_behind_slow_links_without_whom_there_is_no_quorum_is_never_silent() {
    let world = led_by_the_first().await;
    world.network.isolate(&world.nodes[2].info.peer_address);
    delay(&world, 0, ROUND_TRIP);
    for _ in 0..200 {
        sleep(Duration::from_millis(100)).await;
        assert!(!world.nodes[0].group().is_silent());
    }
}

/// The second node leads and would hand over to the first, while it is written to for ten seconds and one node is too slow for heartbeats.
/// Answers to entries still come within each lease. Gives the term in which that began.
async fn balanced_under_writes(world: &World, slow: usize) -> u64 {
    world.nodes[0].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    world.write("a", 2).await;
    let second = &world.nodes[1];
    let term = second.group().status().term;
    delay(world, slow, second.settings.timing.heartbeat + Duration::from_millis(10));
    tokio::spawn(balance_leaders(second.groups().clone(), BalanceSettings::default()));
    for number in 3..400 {
        drop(second.group().propose_start(write("a", number)));
        sleep(Duration::from_millis(25)).await;
    }
    term
}

#[tokio::test(start_paused = true)]
async fn a_shard_waits_elsewhere_while_its_preferred_leader_is_behind_slow_links() {
    let world = led_by_the_first().await;
    let term = balanced_under_writes(&world, 0).await;
    assert_eq!(world.nodes[1].group().status().term, term);
    delay(&world, 0, Duration::ZERO);
    until("node 1 leads, which shard 0 prefers", || world.nodes[0].group().is_leader().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_to_whom_everybody_seems_slow_hands_over_to_the_preferred_one() {
    let world = led_by_the_first().await;
    balanced_under_writes(&world, 1).await;
    assert!(world.nodes[0].group().is_leader());
}

#[tokio::test(start_paused = true)]
async fn a_preferred_leader_whose_syncs_take_longer_than_an_election_costs_few_terms() {
    let world = led_by_the_first().await;
    let (slow, second) = (&world.nodes[0], &world.nodes[1]);
    slow.group().transfer_leader(NodeId(2)).await.expect("it takes over");
    let term = second.group().status().term;
    let settings = BalanceSettings { interval: Duration::from_millis(250), settle: Duration::ZERO, ..BalanceSettings::default() };
    for node in &world.nodes {
        tokio::spawn(balance_leaders(node.groups().clone(), settings));
    }
    let mut terms = Vec::new();
    for _half in 0..2 {
        for _ in 0..100 {
            slow.hold_syncs(true);
            let vote = slow.group().log().state().vote;
            sleep(2 * ROUND_TRIP).await;
            // A vote that has come just now would be synced at once.
            slow.hold_syncs(slow.group().log().state().vote != vote);
            sleep(Duration::from_millis(1)).await;
        }
        terms.push(second.group().status().term - term);
    }
    assert!(terms[0] >= 4 && terms[1] - terms[0] <= 6, "{terms:?}");
}

#[tokio::test(start_paused = true)]
async fn a_shard_waits_elsewhere_while_its_preferred_leader_has_another_timing() {
    let mut world = World::founders(3, 1);
    world.nodes[0].settings.timing = world.nodes[0].settings.timing.slower(4);
    world.start_all_here().await;
    world.birth().await;
    world.write("a", 1).await;
    world.nodes[world.leader().await].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    let second = &world.nodes[1];
    let term = second.group().status().term;
    tokio::spawn(balance_leaders(second.groups().clone(), BalanceSettings::default()));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(second.group().status().term, term);
}
