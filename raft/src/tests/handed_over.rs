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
    assert_eq!(world.leader().await, leader, "after {:?}", handed_over.elapsed());
    world.converge("a", &[1, 2]).await;
}
