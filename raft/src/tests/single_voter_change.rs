//! Single-voter changes, which take one log entry and can be rolled back until it commits.

use cairn_machine::NodeId;
use futures::FutureExt;

use super::harness::{TestCluster, until};
use super::membership::learner;
use crate::MembersError;

#[tokio::test]
async fn voter_whose_removal_is_truncated_is_never_reported_as_removed() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let (group, leaving) = (cluster.nodes[leader].group(), cluster.nodes[(leader + 1) % 3].info.node_id);
    until("all voters have responded", || (1..=3).try_for_each(|id| group.check_caught_up(NodeId(id))).ok()).await;
    let before = group.status();
    cluster.network.isolate(&cluster.nodes[leader].info.peer_address);
    assert!(group.remove(leaving).now_or_never().is_none());
    // `before` may lack the write, so a longer log does not show that the change is in it.
    let reported = until("it is in the log", || Some(group.status().members).filter(|now| now.changing)).await;
    assert_eq!(reported.voters, before.members.voters);
    let again = group.remove(leaving).await;
    assert!(matches!(again, Err(MembersError::Busy { .. })), "{again:?}");
    cluster.write_among(&[(leader + 1) % 3, (leader + 2) % 3], "a", 2, "2".into()).await;
    cluster.network.heal();
    until("the membership is restored", || (group.watch().borrow().members == before.members).then_some(())).await;
}

#[tokio::test]
async fn promotion_is_reported_as_changing_until_committed() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let (_, group, new) = learner(&mut cluster, 4).await;
    let reported = |is_changing| Some(group.watch().borrow().members.clone()).filter(|members| members.changing == is_changing);
    cluster.nodes.iter().for_each(|node| node.hold_syncs(true));
    assert!(group.promote([new.node_id]).now_or_never().is_none());
    assert_eq!(until("it is in the log", || reported(true)).await.voters.len(), 4);
    let refused = group.transfer_leader(new.node_id).await;
    assert!(matches!(refused, Err(MembersError::Busy { .. })), "{refused:?}");
    cluster.nodes.iter().for_each(|node| node.hold_syncs(false));
    assert_eq!(until("it is committed", || reported(false)).await.voters.len(), 4);
}
