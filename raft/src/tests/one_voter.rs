//! Changes of one voter, which take one entry: until that is committed it may come to nothing.

use cairn_machine::NodeId;
use futures::FutureExt;

use super::members::learner;
use super::world::{World, until};
use crate::MembersError;

#[tokio::test]
async fn a_voter_whose_removal_is_cut_off_was_never_told_to_be_gone() {
    let world = World::born_calm(3).await;
    world.write("a", 1).await;
    let leader = world.leader().await;
    let (group, leaving) = (world.nodes[leader].group(), world.nodes[(leader + 1) % 3].info.node_id);
    until("all have answered", || (1..=3).try_for_each(|id| group.check_caught_up(NodeId(id))).ok()).await;
    let before = group.status();
    world.network.isolate(&world.nodes[leader].info.peer_address);
    assert!(group.remove(leaving).now_or_never().is_none());
    let told = until("it is in the log", || Some(group.status()).filter(|now| now.last > before.last)).await.members;
    assert!(told.changing && told.voters == before.members.voters, "{told:?}");
    let again = group.remove(leaving).await;
    assert!(matches!(again, Err(MembersError::Busy { .. })), "{again:?}");
    world.write_among(&[(leader + 1) % 3, (leader + 2) % 3], "a", 2, "2".into()).await;
    world.network.heal();
    until("all is as it was", || (group.watch().borrow().members == before.members).then_some(())).await;
}

#[tokio::test]
async fn a_promotion_is_a_change_on_its_way_until_it_is_committed() {
    let mut world = World::born_calm(3).await;
    let (_, group, new) = learner(&mut world, 4).await;
    let told = |is_changing| Some(group.watch().borrow().members.clone()).filter(|members| members.changing == is_changing);
    world.nodes.iter().for_each(|node| node.hold_syncs(true));
    assert!(group.promote([new.node_id]).now_or_never().is_none());
    assert_eq!(until("it is in the log", || told(true)).await.voters.len(), 4);
    let refused = group.transfer_leader(new.node_id).await;
    assert!(matches!(refused, Err(MembersError::Busy { .. })), "{refused:?}");
    world.nodes.iter().for_each(|node| node.hold_syncs(false));
    assert_eq!(until("it is committed", || told(false)).await.voters.len(), 4);
}
