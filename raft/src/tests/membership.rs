//! Membership changes, leadership transfer and leader balancing.

use std::time::Duration;

use cairn_machine::NodeId;
use futures::FutureExt;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use uuid::Uuid;

use super::harness::{Node, SHARD, TIMEOUT, TestCluster, assert_stored, until, write};
use crate::cluster::leader_balancer::preferred_leader;
use crate::group::{leave_joint, take_change};
use crate::{Group, MembersError, NodeInfo, proto};

/// Starts a node that belongs to no cluster yet, and returns its index.
async fn new_node(cluster: &mut TestCluster, id: u64) -> usize {
    let mut node = Node::new(id, cluster.nodes[0].cluster_id);
    node.start(&cluster.network).await.expect("it starts");
    cluster.nodes.push(node);
    cluster.nodes.len() - 1
}

/// Adds a caught-up learner. Returns the leader's index, its group, and the learner.
pub(super) async fn learner(cluster: &mut TestCluster, id: u64) -> (usize, Group, NodeInfo) {
    let added = new_node(cluster, id).await;
    let info = cluster.nodes[added].info.clone();
    let leader = cluster.leader().await;
    let group = cluster.nodes[leader].group().clone();
    group.add_learner(info.clone()).await.expect("it is added");
    until("it has caught up", || group.status().replication.get(&info.node_id).filter(|it| it.lag_entries == 0).copied()).await;
    (leader, group, info)
}

#[tokio::test]
async fn promoted_learner_counts_toward_the_quorum() {
    let mut cluster = TestCluster::bootstrapped_stable(1).await;
    for number in 1..=10 {
        cluster.write("a", number).await;
    }
    for id in [2, 3] {
        let added = new_node(&mut cluster, id).await;
        let info = cluster.nodes[added].info.clone();
        cluster.nodes[0].group().add_learner(info.clone()).await.expect("it is added");
        // Sent to the learner itself, which forwards it to the leader.
        until("the learner knows the leader", || cluster.nodes[added].group().leader()).await;
        let end = tokio::time::Instant::now() + TIMEOUT;
        while let Err(error) = cluster.nodes[added].group().promote([info.node_id]).await {
            assert!(matches!(error, MembersError::Busy { .. }), "{error}");
            assert!(tokio::time::Instant::now() < end, "{error}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let members = cluster.nodes[0].group().status().members;
    assert_eq!((members.voters.len(), members.learners.len(), members.changing), (3, 0, false));
    cluster.nodes[0].kill();
    cluster.write("a", 11).await;
    cluster.start(0).await;
    cluster.converge("a", &(1..=11).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn lagging_learner_gets_a_checkpoint_and_then_the_log() {
    let mut cluster = TestCluster::new(1);
    cluster.set_initial_members();
    cluster.nodes[0].settings.log_keep_entries = 10;
    cluster.nodes[0].settings.log_keep_bytes = 64 * 1024;
    cluster.nodes[0].memtable_bytes_max = 64 * 1024;
    cluster.start_all().await;
    cluster.leader().await;
    for number in 1..=600 {
        cluster.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("a purge", || cluster.nodes[0].group().status().purged).await;
    let added = new_node(&mut cluster, 2).await;
    let info = cluster.nodes[added].info.clone();
    cluster.nodes[0].group().add_learner(info).await.expect("it is added");
    cluster.write("a", 601).await;
    cluster.converge("a", &(1..=601).collect::<Vec<_>>()).await;
    until("its log starts after a checkpoint", || cluster.nodes[added].group().status().purged).await;
    // It still has everything after it was killed.
    cluster.nodes[added].kill();
    cluster.start(added).await;
    cluster.write("a", 602).await;
    cluster.converge("a", &(1..=602).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn lost_node_is_replaced_and_its_id_is_never_reused() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let lost_info = cluster.nodes[lost].info.clone();
    cluster.nodes[lost].kill();
    let added = new_node(&mut cluster, 4).await;
    let info = cluster.nodes[added].info.clone();
    cluster.nodes[leader].group().replace(lost_info.node_id, info).await.expect("it is replaced");
    let members = cluster.nodes[leader].group().status().members;
    assert!(members.is_voter(NodeId(4)) && members.get(lost_info.node_id).is_none(), "{members:?}");
    cluster.write("a", 2).await;
    cluster.converge("a", &[1, 2]).await;

    let mut again = lost_info;
    again.instance_id = Uuid::from_u128(99);
    let refused = cluster.nodes[cluster.leader().await].group().add_learner(again).await;
    assert!(matches!(&refused, Err(MembersError::Refused { reason }) if reason.contains("used before")), "{refused:?}");
}

#[tokio::test]
async fn replacing_a_learner_adds_a_learner_and_is_idempotent() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let (_, group, learner) = learner(&mut cluster, 4).await;
    let added = new_node(&mut cluster, 5).await;
    let new = cluster.nodes[added].info.clone();
    group.replace(learner.node_id, new.clone()).await.expect("it is replaced");
    group.replace(learner.node_id, new.clone()).await.expect("a repeat succeeds");
    let members = group.status().members;
    assert_eq!((members.voters.len(), members.learners), (3, vec![new]));
}

#[tokio::test(start_paused = true)]
async fn removed_leader_steps_down() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leader = cluster.leader().await;
    let group = cluster.nodes[leader].group();
    let responded = || group.status().replication.values().filter(|follower| follower.since_response.is_some()).count();
    until("both followers have responded", || (responded() == 2).then_some(())).await;
    group.remove(cluster.nodes[leader].info.node_id).await.expect("it is removed");
    until("another node leads", || (0..3).find(|index| *index != leader && cluster.nodes[*index].group().is_leader())).await;
    until("the removed leader steps down", || (!group.watch().borrow().is_leader).then_some(())).await;
}

#[tokio::test]
async fn existing_voter_cannot_replace_a_node() {
    let cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let (old, other) = (cluster.nodes[(leader + 1) % 3].info.clone(), cluster.nodes[(leader + 2) % 3].info.clone());
    for new in [other, cluster.nodes[leader].info.clone()] {
        let refused = cluster.nodes[leader].group().replace(old.node_id, new).await;
        assert!(matches!(refused, Err(MembersError::Refused { .. })), "{refused:?}");
    }
    assert_eq!(cluster.nodes[leader].group().status().members.voters.len(), 3);
}

#[tokio::test]
async fn unknown_node_is_rejected_but_a_completed_change_can_be_repeated() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let leader = cluster.leader().await;
    let voter = cluster.nodes[(leader + 1) % 3].info.clone();
    let group = cluster.nodes[leader].group().clone();
    for refused in [group.remove(NodeId(9)).await, group.replace(NodeId(9), voter).await] {
        let reason = refused.expect_err("there is no node 9").to_string();
        assert_eq!(reason, "node 9 was never a member");
    }
    let added = new_node(&mut cluster, 4).await;
    assert!(!cluster.nodes[added].group().was_removed(), "it never was a member");
    let (lost, new) = (cluster.nodes[(leader + 1) % 3].info.node_id, cluster.nodes[added].info.clone());
    group.replace(lost, new.clone()).await.expect("replaced");
    group.replace(lost, new).await.expect("a repeat succeeds");
    group.remove(lost).await.expect("a repeat succeeds");
}

#[tokio::test(start_paused = true)]
async fn change_that_would_lose_the_quorum_is_rejected() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leader = cluster.leader().await;
    let (down, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let alone = cluster.nodes[leader].info.clone();
    let taken = cluster.nodes[leader].group().add_learner(NodeInfo { instance_id: Uuid::from_u128(5), ..alone }).await;
    assert!(matches!(taken, Err(MembersError::Refused { .. })), "{taken:?}");
    cluster.network.isolate(&cluster.nodes[down].info.peer_address);
    let group = until_unreachable(&cluster, cluster.nodes[down].info.node_id).await;
    let removed = group.remove(cluster.nodes[other].info.node_id).await;
    assert!(matches!(removed, Err(MembersError::Refused { .. })), "{removed:?}");
    group.remove(cluster.nodes[down].info.node_id).await.expect("the dead node can be removed");
}

#[tokio::test(start_paused = true)]
async fn new_leader_does_not_count_a_late_voter_as_dead() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let old = cluster.leader().await;
    let (leaving, new, late) = (&cluster.nodes[old], &cluster.nodes[(old + 1) % 3], &cluster.nodes[(old + 2) % 3]);
    cluster.network.hold(&late.info.peer_address);
    leaving.group().transfer_leader(new.info.node_id).await.expect("it takes over");
    let responding = async {
        tokio::time::sleep(new.group().unreachable_after() / 4).await;
        cluster.network.release();
    };
    let (removed, ()) = tokio::join!(new.group().remove(leaving.info.node_id), responding);
    assert!(matches!(removed, Err(MembersError::Busy { .. })), "{removed:?}");
    new.group().remove(leaving.info.node_id).await.expect("the two remaining voters respond");
}

#[tokio::test]
async fn transfer_reaches_its_target_and_writes_continue() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    for round in 1..=6 {
        let leader = cluster.leader().await;
        let target = cluster.nodes[(leader + 1) % 3].info.node_id;
        cluster.nodes[leader].group().transfer_leader(target).await.expect("it takes over");
        let now = cluster.leader().await;
        assert_eq!(cluster.nodes[now].info.node_id, target);
        cluster.write("a", round).await;
    }
    let leader = cluster.leader().await;
    assert!(cluster.nodes[leader].group().relinquish_leadership(Duration::from_secs(5)).await, "a healthy follower takes over");
    cluster.write("a", 7).await;
    cluster.converge("a", &(1..=7).collect::<Vec<_>>()).await;
}

#[tokio::test(start_paused = true)]
async fn transfer_own_leadership_is_not_forwarded_to_the_leader() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let leader = cluster.leader().await;
    let [deposed, third] = [1, 2].map(|step| &cluster.nodes[(leader + step) % 3]);
    until("it knows the leader", || deposed.group().leader()).await;
    let refused = deposed.group().transfer_own_leadership(third.info.node_id).await;
    assert!(matches!(refused, Err(MembersError::NotLeader { leader: Some(_) })), "{refused:?}");
    assert_eq!(cluster.leader().await, leader);
}

#[test]
fn preferred_leaders_are_spread_over_the_voters() {
    let voters = [NodeId(7), NodeId(2), NodeId(5)];
    let preferred = |shard| preferred_leader(cairn_machine::ShardId(shard), &voters);
    assert_eq!((0..4).map(preferred).collect::<Vec<_>>(), [2, 5, 7, 2].map(|id| Some(NodeId(id))));
    assert_eq!(preferred_leader(SHARD, &[]), None);
}

/// The leader balancer's interval.
const BALANCE_INTERVAL: Duration = Duration::from_millis(50);

fn balance_leaders(cluster: &TestCluster) {
    let settings = crate::BalanceSettings {
        interval: BALANCE_INTERVAL,
        tenure_min: BALANCE_INTERVAL * 2,
        ..crate::BalanceSettings::default()
    };
    for node in &cluster.nodes {
        node.runtime().spawn(crate::balance_leaders(node.groups().clone(), settings));
    }
}

/// The preferred leader may spend minutes opening other shards, and clients cannot reach it until then.
#[tokio::test]
async fn balancer_waits_until_the_preferred_leader_serves() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    cluster.nodes[0].groups().set_serves(false);
    balance_leaders(&cluster);
    tokio::time::sleep(BALANCE_INTERVAL * 20).await;
    assert!(cluster.nodes[1].group().is_leader(), "node 1 is not serving");
    cluster.nodes[0].groups().set_serves(true);
    until("node 1 leads, which shard 0 prefers", || cluster.nodes[0].group().is_leader().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn transfer_prefers_a_serving_node_while_another_stops_responding() {
    let cluster = TestCluster::in_virtual_time(4, 4).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].group().transfer_leader(NodeId(1)).await.expect("it takes over");
    let group = cluster.nodes[0].group();
    let are_caught_up = || {
        let replication = group.status().replication;
        let is_caught_up = |follower: &crate::Replication| follower.lag_entries == 0 && follower.since_response.is_some();
        (replication.len() == 3 && replication.values().all(is_caught_up)).then_some(())
    };
    until("all followers are caught up", are_caught_up).await;
    cluster.nodes[3].groups().set_serves(false);
    cluster.network.hold(&cluster.nodes[2].info.peer_address);
    assert!(group.relinquish_leadership(TIMEOUT).await, "a healthy follower takes over");
    assert_eq!(cluster.leader().await, 1, "clients reach node 2");
}

/// Between two equal candidates, the higher id would win.
#[tokio::test(start_paused = true)]
async fn transfer_prefers_a_full_disk_to_a_changed_client_address() {
    let mut cluster = TestCluster::new(3);
    cluster.start_all_here().await;
    let mut members: Vec<_> = cluster.nodes.iter().map(|node| node.info.clone()).collect();
    members[2].client_address = "where-it-was:1".to_owned();
    cluster.nodes[0].group().initialize(members).await.expect("bootstrap succeeds");
    cluster.await_bootstrap().await;
    cluster.nodes[cluster.leader().await].group().transfer_leader(NodeId(1)).await.expect("it takes over");
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.nodes[1].groups().set_disk_nearly_full(true);
    assert!(cluster.nodes[0].group().relinquish_leadership(TIMEOUT).await, "a follower takes over");
    assert_eq!(cluster.leader().await, 1, "clients reach node 2");
}

/// Waits until the current leader considers `id` unreachable and all other nodes reachable. A node that never responded to it
/// counts as unreachable immediately.
async fn until_unreachable(cluster: &TestCluster, id: NodeId) -> Group {
    let knows = |group: &Group| {
        let replication = group.status().replication;
        let is_unresponsive =
            |since_response: Option<Duration>| since_response.is_none_or(|elapsed| elapsed > group.unreachable_after());
        let is_accurate = replication.iter().all(|(other, follower)| is_unresponsive(follower.since_response) == (*other == id));
        (replication.contains_key(&id) && is_accurate).then(|| group.clone())
    };
    let running = || cluster.nodes.iter().filter(|node| node.is_running());
    // Let the messages that it sent before it died arrive.
    let unreachable_after = running().next().expect("a node is running").group().unreachable_after();
    tokio::time::sleep(unreachable_after).await;
    until("the dead node is noticed", || running().find_map(|node| knows(node.group()))).await
}

#[tokio::test]
async fn dead_learner_is_not_promoted() {
    let mut cluster = TestCluster::bootstrapped_stable(1).await;
    cluster.write("a", 1).await;
    let added = new_node(&mut cluster, 2).await;
    let id = cluster.nodes[added].info.node_id;
    let group = cluster.nodes[0].group().clone();
    group.add_learner(cluster.nodes[added].info.clone()).await.expect("it is added");
    until("it has caught up", || group.status().replication.get(&id).filter(|it| it.lag_entries == 0).copied()).await;
    cluster.nodes[added].kill();
    let group = until_unreachable(&cluster, id).await;
    let outcome = tokio::time::timeout(Duration::from_secs(5), group.promote([id])).await;
    assert!(matches!(outcome, Ok(Err(MembersError::Busy { .. } | MembersError::Refused { .. }))), "{outcome:?}");
    // As a voter it would be needed for this write.
    cluster.write("a", 2).await;
}

#[tokio::test(start_paused = true)]
async fn transfer_to_an_unresponsive_node_is_rejected() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    cluster.network.isolate(&cluster.nodes[dead].info.peer_address);
    let id = cluster.nodes[dead].info.node_id;
    let group = until_unreachable(&cluster, id).await;
    let term = group.status().term;
    let outcome = group.transfer_leader(id).await;
    assert!(matches!(outcome, Err(MembersError::Busy { .. })), "{outcome:?}");
    cluster.write("a", 1).await;
    assert_eq!((group.status().term, group.is_leader()), (term, true), "it still leads");
}

#[tokio::test(start_paused = true)]
async fn started_transfer_that_fails_has_an_unknown_outcome() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let [to, other] = [1, 2].map(|next| &cluster.nodes[(leader + next) % 3].info);
    let group = cluster.nodes[leader].group();
    until("it has caught up", || group.status().replication.get(&to.node_id).filter(|it| it.lag_entries == 0).copied()).await;
    cluster.network.isolate(&to.peer_address);
    cluster.network.isolate(&other.peer_address);
    let outcome = group.transfer_leader(to.node_id).await;
    assert!(matches!(outcome, Err(MembersError::Unknown { .. })), "{outcome:?}");
}

#[tokio::test]
async fn abandoned_joint_membership_is_completed() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    learner(&mut cluster, 4).await;
    let (_, group, info) = learner(&mut cluster, 5).await;
    // The caller that would request the second step is gone.
    request_first_step(&cluster, group.raft().change_membership(ChangeMembers::AddVoterIds([4, 5].into()), false));
    until("they vote", || group.status().members.is_voter(info.node_id).then_some(())).await;
    until("the joint membership is left", || (!group.status().members.changing).then_some(())).await;
    let end = tokio::time::Instant::now() + TIMEOUT;
    while let Err(error) = group.promote([info.node_id]).await {
        assert!(matches!(error, MembersError::Busy { .. }), "only until it is committed: {error}");
        assert!(tokio::time::Instant::now() < end, "{error}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(group.status().members.voters.len(), 5);
}

#[tokio::test]
async fn half_replaced_leader_is_replaced_once() {
    let mut cluster = without_maintenance().await;
    let (leader, group, new) = learner(&mut cluster, 4).await;
    let old = cluster.nodes[leader].info.node_id;
    let add = ChangeMembers::AddVoterIds([new.node_id.0].into());
    commit_first_step(&cluster, &group, ChangeMembers::Batch(vec![add, ChangeMembers::RemoveVoters([old.0].into())])).await;
    let replaced = group.replace(old, new.clone()).await;
    assert!(!matches!(replaced, Err(MembersError::Refused { .. } | MembersError::Stopped)), "{replaced:?}");
    let running = || cluster.nodes.iter().filter(|node| node.is_running());
    let members = || {
        running()
            .map(|node| node.group().status())
            .find(|status| {
                status.role == crate::Role::Leader && status.leader.as_ref().is_some_and(|leader| leader.node_id != old)
            })
            .map(|status| status.members)
    };
    let members = until("another node leads", members).await;
    let voters: Vec<_> = members.voters.iter().map(|node| node.node_id).collect();
    assert_eq!((voters.len(), voters.contains(&old), voters.contains(&new.node_id)), (3, false, true), "{members:?}");
}

/// A stable cluster of three whose maintenance loop does not complete a joint membership.
async fn without_maintenance() -> TestCluster {
    let mut cluster = TestCluster::with_initial_members(3, 4);
    for node in &mut cluster.nodes {
        node.settings.maintenance_interval = Duration::from_secs(3600);
    }
    cluster.start_all().await;
    cluster.write("a", 1).await;
    cluster
}

async fn until_joint(group: &Group) {
    let is_committed = || {
        let metrics = group.raft().metrics().borrow_watched().clone();
        let members = metrics.membership_config;
        (members.get_joint_config().len() > 1 && *members.log_id() <= metrics.local_committed).then_some(())
    };
    until("the joint membership is committed", is_committed).await;
}

/// Polls a change once, with all fsyncs held. The nodes have their own threads, so a first step that committed during the poll
/// would be followed immediately by the second.
fn request_first_step(cluster: &TestCluster, change: impl Future) {
    cluster.nodes.iter().for_each(|node| node.hold_syncs(true));
    assert!(change.now_or_never().is_none(), "it waits for the quorum");
    cluster.nodes.iter().for_each(|node| node.hold_syncs(false));
}

/// Commits the first step of a change and never requests the second.
async fn commit_first_step(cluster: &TestCluster, group: &Group, change: ChangeMembers<u64, NodeInfo>) {
    request_first_step(cluster, group.raft().change_membership(change, false));
    until_joint(group).await;
}

#[tokio::test]
async fn leadership_is_not_transferred_to_a_departing_voter() {
    let mut cluster = without_maintenance().await;
    let (leader, ..) = learner(&mut cluster, 4).await;
    let [leaving, staying] = [1, 2].map(|step| (leader + step) % 3);
    let (group, id) = (cluster.nodes[leader].group(), cluster.nodes[leaving].info.node_id);
    let swap = vec![ChangeMembers::AddVoterIds([4].into()), ChangeMembers::RemoveVoters([id.0].into())];
    commit_first_step(&cluster, group, ChangeMembers::Batch(swap)).await;
    let refused = group.transfer_leader(id).await;
    assert!(
        matches!(&refused, Err(MembersError::Busy { reason }) if reason.contains("a membership change of voter")),
        "{refused:?}"
    );
    cluster.write("a", 2).await;
    // A serving node would rank first.
    cluster.nodes[staying].groups().set_serves(false);
    assert!(group.relinquish_leadership(TIMEOUT).await, "one voter stays");
    assert_eq!(cluster.leader().await, staying);
    cluster.write("a", 3).await;
    let promoted = cluster.nodes[staying].group().promote([id]).await;
    assert!(matches!(promoted, Err(MembersError::Refused { .. })), "it has been removed and cannot be promoted: {promoted:?}");
}

/// A majority of the joint membership is alive, but no majority of the voters that would remain.
#[tokio::test]
async fn change_after_an_unfinished_one_keeps_the_quorum() {
    let mut cluster = without_maintenance().await;
    let (leader, group, new) = learner(&mut cluster, 4).await;
    let [replaced, lost] = [1, 2].map(|step| cluster.nodes[(leader + step) % 3].info.node_id);
    let add = ChangeMembers::AddVoterIds([new.node_id.0].into());
    commit_first_step(&cluster, &group, ChangeMembers::Batch(vec![add, ChangeMembers::RemoveVoters([replaced.0].into())])).await;
    cluster.nodes[(leader + 2) % 3].kill();
    let group = until_unreachable(&cluster, lost).await;
    let removed = group.remove(new.node_id).await;
    assert!(
        matches!(&removed, Err(MembersError::Refused { reason }) if reason.ends_with(&format!("node(s) {lost}"))),
        "{removed:?}"
    );
    cluster.write("a", 2).await;
}

/// A change that has passed its checks and requests its first step on the next poll. On a multi-threaded runtime it can be
/// descheduled there while another change completes.
fn checked(group: &Group, change: proto::change_members_request::Change) -> impl Future<Output = Result<(), MembersError>> {
    let change = take_change(proto::ChangeMembersRequest { shard: 0, change: Some(change) }).expect("a change");
    let mut change = Box::pin(group.make_change(change));
    // With the task budget used up, the change stops at the core's channel.
    while tokio::task::consume_budget().now_or_never().is_some() {}
    assert!(change.as_mut().now_or_never().is_none());
    change
}

#[tokio::test]
async fn concurrent_adds_of_one_node_id_succeed_only_once() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let added = new_node(&mut cluster, 4).await;
    let (first, group) = (cluster.nodes[added].info.clone(), cluster.nodes[cluster.leader().await].group());
    let second = NodeInfo { instance_id: Uuid::from_u128(5), ..first.clone() };
    let late = checked(group, proto::change_members_request::Change::AddLearner(crate::transport::wire::put_node(&second)));
    group.add_learner(first.clone()).await.expect("it is added");
    let late = tokio::time::timeout(TIMEOUT, late).await.expect("it ends");
    assert!(matches!(late, Err(MembersError::Busy { .. })), "{late:?}");
    let again = group.add_learner(second).await;
    assert!(matches!(again, Err(MembersError::Refused { .. })), "{again:?}");
}

#[tokio::test]
async fn only_one_of_two_removals_checked_against_the_same_membership_applies() {
    let mut cluster = TestCluster::bootstrapped_stable(4).await;
    let dead = (cluster.leader().await + 1) % 4;
    cluster.nodes[dead].kill();
    let group = until_unreachable(&cluster, cluster.nodes[dead].info.node_id).await;
    let others = cluster.nodes.iter().filter(|node| node.is_running()).map(|node| node.info.node_id);
    let others = Vec::from_iter(others.filter(|id| *id != group.node_id()));
    let late = checked(&group, proto::change_members_request::Change::Remove(others[0].0));
    group.remove(others[1]).await.expect("two of the three remaining voters are alive");
    let late = tokio::time::timeout(TIMEOUT, late).await.expect("it must not start, because it could never commit");
    assert!(matches!(late, Err(MembersError::Busy { .. })), "{late:?}");
    assert!(group.status().members.is_voter(others[0]) && !group.status().members.changing);
    assert_stored(&group.propose(write("a", 1)).await.expect("the shard accepts writes"));
}

/// Returns the leader and a promotion of two learners whose first step is committed. It requests the second step on the next
/// poll. Promoting one learner would take only one step.
async fn change_between_steps(
    cluster: &mut TestCluster,
) -> (usize, Group, impl Future<Output = Result<(), MembersError>> + Unpin + use<>) {
    learner(cluster, 4).await;
    let (index, group, _) = learner(cluster, 5).await;
    until("both have caught up", || [4, 5].into_iter().try_for_each(|id| group.check_caught_up(NodeId(id))).ok()).await;
    let promote = proto::change_members_request::Change::Promote(proto::NodeIds { node_ids: vec![4, 5] });
    let change = take_change(proto::ChangeMembersRequest { shard: 0, change: Some(promote) }).expect("a change");
    let leader = group.clone();
    let mut change = Box::pin(async move { leader.make_change(change).await });
    request_first_step(cluster, &mut change);
    until_joint(&group).await;
    (index, group, change)
}

/// The maintenance loop does this if the first step takes longer than its interval.
#[tokio::test]
async fn change_completed_by_another_task_succeeds_once_committed() {
    let mut cluster = without_maintenance().await;
    let (_, group, mut change) = change_between_steps(&mut cluster).await;
    cluster.nodes.iter().for_each(|node| node.hold_syncs(true));
    let second_step = group.raft().change_membership(leave_joint(), false);
    assert!(second_step.now_or_never().is_none(), "it waits for the quorum");
    let early = tokio::time::timeout(Duration::from_millis(100), &mut change).await;
    assert!(early.is_err(), "no result before the commit: {early:?}");
    cluster.nodes.iter().for_each(|node| node.hold_syncs(false));
    tokio::time::timeout(TIMEOUT, change).await.expect("it ends").expect("it succeeds");
    assert!(group.raft().metrics().borrow_watched().membership_config.membership().voter_ids().eq(1..=5));
}

#[tokio::test]
async fn change_losing_its_leader_between_steps_has_an_unknown_outcome() {
    let mut cluster = without_maintenance().await;
    let (leader, group, change) = change_between_steps(&mut cluster).await;
    let other = cluster.nodes[(leader + 1) % 3].info.node_id;
    group.transfer_leader(other).await.expect("it takes over");
    // On a busy machine it could otherwise be re-elected and take the second step.
    cluster.network.isolate(&cluster.nodes[leader].info.peer_address);
    let outcome = change.await;
    assert!(matches!(outcome, Err(MembersError::Unknown { .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn change_without_a_quorum_never_reports_success() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    let leader = cluster.leader().await;
    let group = cluster.nodes[leader].group().clone();
    let learner = NodeInfo { node_id: NodeId(9), instance_id: Uuid::from_u128(9), ..cluster.nodes[leader].info.clone() };
    for other in [(leader + 1) % 3, (leader + 2) % 3] {
        cluster.network.isolate(&cluster.nodes[other].info.peer_address);
    }
    let first = tokio::time::timeout(Duration::from_millis(100), group.add_learner(learner.clone())).await;
    assert!(!matches!(first, Ok(Ok(()))), "{first:?}");
    // The entry is in only one log, so a repeat must not report success either.
    let again = tokio::time::timeout(Duration::from_secs(2), group.add_learner(learner)).await;
    assert!(!matches!(again, Ok(Ok(()))), "{again:?}");
}
