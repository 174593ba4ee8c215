//! Hand-overs that come to nothing.

use std::time::Duration;

use tokio::time::Instant;

use super::world::World;

#[tokio::test(start_paused = true)]
async fn a_leader_whose_only_follower_answers_and_cannot_call_leads_again_after_a_hand_over() {
    let world = World::born_here(2, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let leader = world.leader().await;
    let (old, successor) = (&world.nodes[leader], &world.nodes[1 - leader].info);
    world.network.hold_calls(&successor.peer_address, &old.info.peer_address);
    let handed_over = Instant::now();
    old.group().transfer_leader(successor.node_id).await.expect_err("its call for votes never arrives");
    world.write("a", 2).await;
    assert_eq!(world.leader().await, leader);
    assert!(handed_over.elapsed() < old.settings.timing.election_max * 10, "{:?}", handed_over.elapsed());
    world.converge("a", &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_cut_off_while_it_handed_over_deposes_nobody_when_it_is_back() {
    let world = World::born_here(3, 1).await;
    let [old, elected, successor] = [&world.nodes[0], &world.nodes[1], &world.nodes[2]];
    world.nodes[world.leader().await].group().transfer_leader(old.info.node_id).await.expect("it takes over");
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let term = old.group().status().term;
    world.network.isolate(&old.info.peer_address);
    // It votes, and finds no votes.
    world.network.hold_calls(&successor.info.peer_address, &elected.info.peer_address);
    old.group().transfer_leader(successor.info.node_id).await.expect_err("nobody hears of it");
    let terms = || world.nodes.iter().map(|node| node.group().status().term).collect::<Vec<_>>();
    assert!(elected.group().is_leader() && terms() == [term, term + 1, term + 1], "{:?}", terms());
    world.network.heal();
    world.write("a", 2).await;
    world.converge("a", &[1, 2]).await;
    assert_eq!(terms(), [term + 1; 3]);
}
