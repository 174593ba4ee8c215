//! Resolving barriers wait for the proposals that a leader has admitted.

use std::time::Duration;

use futures::FutureExt;
use tokio::time::{sleep, timeout};

use super::harness::{TIMEOUT, TestCluster, until, write};
use crate::Group;
use crate::limits::REQUEST_TIMEOUT;
use crate::transport::peers::ReadKind;

/// Long enough for a round trip to the quorum.
const MOMENT: Duration = Duration::from_millis(200);
/// More entries than leaders append by themselves during a test.
const LOST: u64 = 20;

/// Starts a resolving barrier, and asserts that it waits while a read barrier returns `before`.
async fn waiting(group: &Group, before: u64) -> impl Future<Output = u64> {
    let mut resolving = Box::pin(async { group.resolving_barrier(TIMEOUT).await.expect("it ends") });
    assert!(timeout(MOMENT, &mut resolving).await.is_err(), "it waits");
    assert_eq!(group.read_barrier(TIMEOUT).await, Ok(before), "a read barrier does not wait");
    resolving
}

#[tokio::test(start_paused = true)]
async fn waits_for_earlier_proposals_only_on_leader_and_follower() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leads = cluster.leader().await;
    let (leader, follower) = (&cluster.nodes[leads], &cluster.nodes[(leads + 1) % 3]);
    for (number, node) in [(1, leader), (2, follower)] {
        let before = node.group().resolving_barrier(TIMEOUT).await.expect("nothing is pending");
        let proposal = leader.group().register_proposal();
        let resolving = waiting(node.group(), before).await;
        let _later = leader.group().register_proposal();
        leader.group().propose(write("a", number)).await.expect("is applied");
        drop(proposal);
        assert_eq!(resolving.await, before + 1);
    }
}

#[tokio::test]
async fn does_not_wait_for_entries_that_the_next_leader_lacks() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let old = cluster.leader().await;
    let (holder, offline) = ((old + 1) % 3, (old + 2) % 3);
    let (leader, follower) = (cluster.nodes[old].group().clone(), cluster.nodes[holder].group().clone());
    let before = follower.resolving_barrier(TIMEOUT).await.expect("nothing is pending");
    until("all nodes have applied everything", || {
        cluster.nodes.iter().all(|node| node.group().status().applied == Some(before)).then_some(())
    })
    .await;
    cluster.network.isolate(&cluster.nodes[offline].info.peer_address);
    cluster.nodes[old].hold_syncs(true);
    let _never_resolved = leader.register_proposal();
    (1..=LOST).for_each(|number| drop(leader.propose(write("a", number))));
    until("one follower has them", || (follower.status().last == Some(before + LOST)).then_some(())).await;
    let resolving = waiting(&follower, before).await;
    drop(leader);
    cluster.nodes[old].kill();
    cluster.nodes[old].hold_syncs(false);
    cluster.network.hold(&cluster.nodes[holder].info.peer_address);
    cluster.network.heal();
    cluster.start(old).await;
    cluster.write_among(&[old, offline], "b", 1, "b/1".into()).await;
    cluster.network.release();
    assert!((before + 2..before + LOST).contains(&resolving.await));
}

#[tokio::test(start_paused = true)]
async fn continues_with_the_next_leader_when_deposed() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leader = cluster.nodes[cluster.leader().await].group();
    let before = leader.resolving_barrier(TIMEOUT).await.expect("nothing is pending");
    let _never_resolved = leader.register_proposal();
    let resolving = waiting(leader, before).await;
    assert!(leader.relinquish_leadership(TIMEOUT).await);
    assert!(resolving.await > before);
}

#[tokio::test(start_paused = true)]
async fn completes_on_a_follower_under_a_stream_of_slow_proposals() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leads = cluster.leader().await;
    let leader = cluster.nodes[leads].group().clone();
    tokio::spawn(async move {
        loop {
            let proposal = leader.register_proposal();
            tokio::spawn(sleep(3 * REQUEST_TIMEOUT).map(|()| drop(proposal)));
            sleep(MOMENT).await;
        }
    });
    sleep(MOMENT).await;
    cluster.nodes[(leads + 1) % 3].group().resolving_barrier(TIMEOUT).await.expect("it ends");
}

#[tokio::test(start_paused = true)]
async fn waits_until_the_leaders_first_entry_is_committed() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let old = cluster.leader().await;
    let (next, behind) = (&cluster.nodes[(old + 1) % 3], &cluster.nodes[(old + 2) % 3].info.peer_address);
    cluster.network.isolate(behind);
    for number in 1..=LOST {
        cluster.write("a", number).await;
    }
    cluster.network.heal();
    cluster.network.isolate(&cluster.nodes[old].info.peer_address);
    // A heartbeat takes one round trip. The first entry takes more, because the end of the follower's log must be found first.
    cluster.network.delay(behind, MOMENT / 2);
    until("the next one leads", || next.group().is_leader().then_some(())).await;
    let is_committed = async |kind| {
        let index = next.group().leader_read_index(kind).await.expect("a quorum responds");
        next.group().status().committed >= Some(index)
    };
    assert_eq!(tokio::join!(is_committed(ReadKind::Acknowledged), is_committed(ReadKind::Resolving)), (false, true));
}

#[tokio::test(start_paused = true)]
async fn read_does_not_wait_for_the_lost_first_entry_of_a_failed_leader() {
    let cluster = TestCluster::in_virtual_time(5, 4).await;
    let old = cluster.leader().await;
    let [next, others @ ..] = [1, 2, 3, 4].map(|ahead| (old + ahead) % 5);
    let (address, group) = (|index: usize| &cluster.nodes[index].info.peer_address, cluster.nodes[next].group());
    let before = group.resolving_barrier(TIMEOUT).await.expect("nothing is pending");
    others.iter().for_each(|other| cluster.network.isolate(address(*other)));
    (1..=LOST).for_each(|number| drop(cluster.nodes[old].group().propose(write("a", number))));
    until("one follower has them", || (group.status().last == Some(before + LOST)).then_some(())).await;
    cluster.network.heal();
    cluster.network.isolate(address(old));
    (0..3).for_each(|at| cluster.network.partition(address(others[at]), address(others[(at + 1) % 3])));
    cluster.network.delay(address(next), MOMENT / 2);
    until("it leads", || group.is_leader().then_some(())).await;
    let lost = async {
        assert!(group.leader_read_index(ReadKind::Acknowledged).await.expect("a quorum responds") > before + LOST);
        cluster.network.heal();
        [old, next].iter().for_each(|lost| cluster.network.isolate(address(*lost)));
        cluster.write_among(&others, "b", 1, "b/1".into()).await;
        cluster.network.heal();
    };
    let (read, ()) = tokio::join!(group.read_barrier(TIMEOUT), lost);
    assert!(read.as_ref().is_ok_and(|index| *index < before + LOST), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn leader_elsewhere_is_none_on_the_leader() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    assert_eq!(cluster.nodes[leader].group().leader_elsewhere(), None);
    assert_eq!(cluster.nodes[(leader + 1) % 3].group().leader_elsewhere().as_ref(), Some(&cluster.nodes[leader].info));
}

#[tokio::test(start_paused = true)]
async fn proposal_admitted_in_an_earlier_term_is_rejected_after_reelection() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leads = cluster.leader().await;
    let (leader, other) = (&cluster.nodes[leads], &cluster.nodes[(leads + 1) % 3]);
    let term = leader.group().register_proposal().term();
    for (from, to) in [(leader, other), (other, leader)] {
        from.group().transfer_leader(to.info.node_id).await.expect("it takes over");
    }
    // A leader accepts no proposal until its first entry is committed.
    leader.group().resolving_barrier(TIMEOUT).await.expect("it leads");
    let refused = leader.group().propose_in_term(term, write("a", 1)).await;
    assert_eq!(refused, Err(crate::ProposeError::NotLeader { leader: None }));
    leader.group().propose(write("a", 1)).await.expect("it leads");
}
