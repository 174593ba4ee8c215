//! Leaders whose connections end, with their process or by themselves.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::silence::until;
use super::world::{PATIENCE, World};
use crate::Timing;

/// A cluster whose followers have just heard a heartbeat, its leader, and the others.
async fn led(nodes: u64) -> (World, usize, Vec<usize>) {
    let world = World::born_here(nodes, 1).await;
    world.write("a", 1).await;
    let leader = world.leader().await;
    world.nodes[leader].group().read_barrier(PATIENCE).await.expect("it leads");
    (world, leader, (0..nodes as usize).filter(|index| *index != leader).collect())
}

/// How long it takes until one of these leads, and in how many terms.
async fn replaced(world: &World, among: &[usize]) -> (Duration, u64) {
    let term = || among.iter().map(|index| world.nodes[*index].group().status().term).max().unwrap_or(0);
    let (begun, before) = (Instant::now(), term());
    until("an election", || among.iter().any(|index| world.nodes[*index].group().is_leader())).await;
    (begun.elapsed(), term() - before)
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_hung_up_is_replaced_right_after_its_lease_and_in_one_term() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    for (nodes, round_trip_ms) in [(3, 0), (3, 4), (3, 20), (5, 0), (5, 4), (5, 20)] {
        let (world, leader, others) = led(nodes).await;
        let round_trip = Duration::from_millis(round_trip_ms);
        others.iter().for_each(|index| world.network.delay(&world.nodes[*index].info.peer_address, round_trip));
        world.network.hang_up(&world.nodes[leader].info.peer_address);
        let (time, terms) = replaced(&world, &others).await;
        assert!((election_max..election_max + heartbeat / 4 + 4 * round_trip).contains(&time), "{nodes} nodes: {time:?}");
        assert_eq!(terms, 1, "{nodes} nodes, {round_trip:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn where_the_first_to_stand_lacks_entries_the_next_one_is_elected() {
    let (world, leader, others) = led(3).await;
    let address = |index: usize| &world.nodes[index].info.peer_address;
    world.network.hold_calls(address(leader), address(others[1]));
    world.write("a", 2).await;
    world.network.hang_up(address(leader));
    let (time, _) = replaced(&world, &others).await;
    assert!(time < Timing::default().election_max + Timing::default().heartbeat / 4, "{time:?}");
    assert!(world.nodes[others[0]].group().is_leader());
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_there_again_and_leads_nothing_or_does_not_answer_yet_is_not_waited_for() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    for answers in [true, false] {
        let (world, leader, others) = led(3).await;
        let node = &world.nodes[leader];
        world.network.hang_up(&node.info.peer_address);
        node.group().shutdown().await;
        sleep(heartbeat).await;
        world.network.heal();
        if !answers {
            world.network.hold(&node.info.peer_address);
        }
        let (time, _) = replaced(&world, &others).await;
        assert!(heartbeat + time < election_max + heartbeat / 2, "{time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn followers_that_deal_with_the_last_message_after_the_hang_up_stand_again_when_its_lease_is_over() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    for lateness in [heartbeat / 2, heartbeat] {
        let (world, leader, others) = led(3).await;
        let node = &world.nodes[leader];
        others.iter().for_each(|index| world.nodes[*index].group().peer_has_hung_up(node.info.node_id));
        sleep(lateness).await;
        node.group().read_barrier(PATIENCE).await.expect("it leads");
        world.network.hold(&node.info.peer_address);
        let (time, terms) = replaced(&world, &others).await;
        assert!(time < election_max + lateness && terms == 1, "{time:?}, {terms} terms");
    }
}

#[tokio::test(start_paused = true)]
async fn who_is_syncing_its_vote_when_its_turn_comes_does_not_stand() {
    let Timing { heartbeat, election_max, .. } = Timing::default();
    let (world, leader, others) = led(3).await;
    let (voter, candidate) = (&world.nodes[others[0]], &world.nodes[others[1]]);
    let term = world.nodes[leader].group().status().term;
    world.network.delay(&voter.info.peer_address, Duration::from_millis(2));
    voter.hold_syncs(true);
    world.network.hang_up(&world.nodes[leader].info.peer_address);
    sleep(election_max + heartbeat / 4).await;
    voter.hold_syncs(false);
    sleep(10 * heartbeat).await;
    assert!(candidate.group().is_leader());
    assert_eq!(voter.group().status().term, term + 1);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_only_says_nothing_is_waited_for_beyond_its_lease() {
    let Timing { election_min, election_max, .. } = Timing::default();
    let (world, leader, others) = led(3).await;
    world.network.hold(&world.nodes[leader].info.peer_address);
    let (time, _) = replaced(&world, &others).await;
    assert!(time >= election_max + election_min, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn connections_that_end_beside_a_leader_that_lives_cost_no_term() {
    let (world, leader, others) = led(3).await;
    let (group, address) = (world.nodes[leader].group(), &world.nodes[leader].info.peer_address);
    let term = group.status().term;
    // Some of these swallow a heartbeat, so that the lease runs out before the next one.
    for broken_ms in [1, 150].repeat(10) {
        world.network.hang_up(address);
        sleep(Duration::from_millis(broken_ms)).await;
        world.network.heal();
        sleep(Duration::from_millis(1_017)).await;
    }
    // To one follower alone, for good.
    world.network.part(address, &world.nodes[others[1]].info.peer_address);
    sleep(Duration::from_secs(5)).await;
    assert!(group.is_leader() && world.nodes.iter().all(|node| node.group().status().term == term));
}

#[tokio::test]
async fn heartbeats_to_a_member_do_not_end_the_stream_to_another_one_at_its_address() {
    let world = World::born(3).await;
    let (peers, old) = (world.nodes[0].peers(), &world.nodes[1].info);
    let new = crate::NodeInfo { node_id: cairn_machine::NodeId(4), ..old.clone() };
    let [before, _, after] = [&new, old, &new].map(|node| peers.beat_line(node).expect("the address is one"));
    assert!(before.is(&after));
}
