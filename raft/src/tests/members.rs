//! Members come and go: through the leader, checked there, and a node id only once.

use std::time::Duration;

use cairn_machine::NodeId;
use futures::FutureExt;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use uuid::Uuid;

use super::world::{Node, PATIENCE, SHARD, World, assert_stored, until, write};
use crate::group::{leave_joint, take_change};
use crate::{Group, MembersError, NodeInfo, preferred_leader, proto};

/// Adds a node that runs and is in no cluster.
async fn stranger(world: &mut World, id: u64) -> usize {
    let mut node = Node::new(id, world.nodes[0].cluster_id);
    node.start(&world.network).await.expect("it starts");
    world.nodes.push(node);
    world.nodes.len() - 1
}

/// Adds a node that follows and has caught up; with who leads, and the group there.
pub(super) async fn learner(world: &mut World, id: u64) -> (usize, Group, NodeInfo) {
    let added = stranger(world, id).await;
    let info = world.nodes[added].info.clone();
    let leader = world.leader().await;
    let group = world.nodes[leader].group().clone();
    group.add_learner(info.clone()).await.expect("it is added");
    until("it has caught up", || group.status().replication.get(&info.node_id).filter(|it| it.lag_entries == 0).copied()).await;
    (leader, group, info)
}

#[tokio::test]
async fn a_learner_catches_up_is_promoted_and_counts() {
    let mut world = World::born_calm(1).await;
    for number in 1..=10 {
        world.write("a", number).await;
    }
    for id in [2, 3] {
        let added = stranger(&mut world, id).await;
        let info = world.nodes[added].info.clone();
        world.nodes[0].group().add_learner(info.clone()).await.expect("it is added");
        // Asked of the learner itself, which forwards to the leader.
        until("the learner knows the leader", || world.nodes[added].group().leader()).await;
        let end = tokio::time::Instant::now() + PATIENCE;
        while let Err(error) = world.nodes[added].group().promote([info.node_id]).await {
            assert!(matches!(error, MembersError::Busy { .. }), "{error}");
            assert!(tokio::time::Instant::now() < end, "{error}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let members = world.nodes[0].group().status().members;
    assert_eq!((members.voters.len(), members.learners.len(), members.changing), (3, 0, false));
    world.nodes[0].kill();
    world.write("a", 11).await;
    world.start(0).await;
    world.converge("a", &(1..=11).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn a_learner_far_behind_gets_a_checkpoint_and_then_the_log() {
    let mut world = World::new(1);
    world.found();
    world.nodes[0].settings.log_keep_entries = 10;
    world.nodes[0].settings.log_keep_bytes = 64 * 1024;
    world.nodes[0].memtable_bytes_max = 64 * 1024;
    world.start_all().await;
    world.leader().await;
    for number in 1..=600 {
        world.write_bytes("a", number, vec![b'x'; 1000].into()).await;
    }
    until("a purge", || world.nodes[0].group().status().purged).await;
    let added = stranger(&mut world, 2).await;
    let info = world.nodes[added].info.clone();
    world.nodes[0].group().add_learner(info).await.expect("it is added");
    world.write("a", 601).await;
    world.converge("a", &(1..=601).collect::<Vec<_>>()).await;
    until("it says that it began with a checkpoint", || world.nodes[added].group().status().purged).await;
    // It still has everything after it was killed.
    world.nodes[added].kill();
    world.start(added).await;
    world.write("a", 602).await;
    world.converge("a", &(1..=602).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn a_lost_node_is_replaced_and_its_id_is_never_given_again() {
    let mut world = World::born_calm(3).await;
    world.write("a", 1).await;
    let leader = world.leader().await;
    let lost = (leader + 1) % 3;
    let lost_info = world.nodes[lost].info.clone();
    world.nodes[lost].kill();
    let added = stranger(&mut world, 4).await;
    let info = world.nodes[added].info.clone();
    world.nodes[leader].group().replace(lost_info.node_id, info).await.expect("it is replaced");
    let members = world.nodes[leader].group().status().members;
    assert!(members.is_voter(NodeId(4)) && members.get(lost_info.node_id).is_none(), "{members:?}");
    world.write("a", 2).await;
    world.converge("a", &[1, 2]).await;

    let mut again = lost_info;
    again.birth_id = Uuid::from_u128(99);
    let refused = world.nodes[world.leader().await].group().add_learner(again).await;
    assert!(matches!(&refused, Err(MembersError::Refused { reason }) if reason.contains("used before")), "{refused:?}");
}

#[tokio::test]
async fn whoever_replaces_a_learner_becomes_one_and_asking_again_changes_nothing() {
    let mut world = World::born_calm(3).await;
    let (_, group, learner) = learner(&mut world, 4).await;
    let added = stranger(&mut world, 5).await;
    let new = world.nodes[added].info.clone();
    group.replace(learner.node_id, new.clone()).await.expect("it is replaced");
    group.replace(learner.node_id, new.clone()).await.expect("it is so already");
    let members = group.status().members;
    assert_eq!((members.voters.len(), members.learners), (3, vec![new]));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_removed_does_not_think_that_it_leads() {
    let world = World::born_here(3, 4).await;
    let leader = world.leader().await;
    let group = world.nodes[leader].group();
    let answered = || group.status().replication.values().filter(|follower| follower.silent.is_some()).count();
    until("both followers have answered", || (answered() == 2).then_some(())).await;
    group.remove(world.nodes[leader].info.node_id).await.expect("it is removed");
    until("another one leads", || (0..3).find(|index| *index != leader && world.nodes[*index].group().is_leader())).await;
    until("it knows that it does not", || (!group.watch().borrow().is_leader).then_some(())).await;
}

#[tokio::test]
async fn a_voter_takes_nobodys_place() {
    let world = World::born(3).await;
    let leader = world.leader().await;
    let (old, other) = (world.nodes[(leader + 1) % 3].info.clone(), world.nodes[(leader + 2) % 3].info.clone());
    for new in [other, world.nodes[leader].info.clone()] {
        let refused = world.nodes[leader].group().replace(old.node_id, new).await;
        assert!(matches!(refused, Err(MembersError::Refused { .. })), "{refused:?}");
    }
    assert_eq!(world.nodes[leader].group().status().members.voters.len(), 3);
}

#[tokio::test]
async fn a_node_that_never_was_is_neither_removed_nor_replaced_and_one_that_is_gone_may_be_again() {
    let mut world = World::born_calm(3).await;
    let leader = world.leader().await;
    let voter = world.nodes[(leader + 1) % 3].info.clone();
    let group = world.nodes[leader].group().clone();
    for refused in [group.remove(NodeId(9)).await, group.replace(NodeId(9), voter).await] {
        let reason = refused.expect_err("there is no node 9").to_string();
        assert_eq!(reason, "node 9 was never a member");
    }
    let added = stranger(&mut world, 4).await;
    assert!(!world.nodes[added].group().was_removed(), "it never was a member");
    let (lost, new) = (world.nodes[(leader + 1) % 3].info.node_id, world.nodes[added].info.clone());
    group.replace(lost, new.clone()).await.expect("replaced");
    group.replace(lost, new).await.expect("it is so already");
    group.remove(lost).await.expect("it is so already");
}

#[tokio::test(start_paused = true)]
async fn a_change_that_would_stop_the_shard_is_refused() {
    let world = World::born_here(3, 4).await;
    let leader = world.leader().await;
    let (down, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let alone = world.nodes[leader].info.clone();
    let taken = world.nodes[leader].group().add_learner(NodeInfo { birth_id: Uuid::from_u128(5), ..alone }).await;
    assert!(matches!(taken, Err(MembersError::Refused { .. })), "{taken:?}");
    world.network.isolate(&world.nodes[down].info.peer_address);
    let group = until_silent(&world, world.nodes[down].info.node_id).await;
    let removed = group.remove(world.nodes[other].info.node_id).await;
    assert!(matches!(removed, Err(MembersError::Refused { .. })), "{removed:?}");
    group.remove(world.nodes[down].info.node_id).await.expect("the dead one may go");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_yet_to_hear_of_a_voter_does_not_take_it_for_dead() {
    let world = World::born_here(3, 4).await;
    let old = world.leader().await;
    let (leaving, new, late) = (&world.nodes[old], &world.nodes[(old + 1) % 3], &world.nodes[(old + 2) % 3]);
    world.network.hold(&late.info.peer_address);
    leaving.group().transfer_leader(new.info.node_id).await.expect("it takes over");
    let answering = async {
        tokio::time::sleep(new.group().silent_max() / 4).await;
        world.network.release();
    };
    let (removed, ()) = tokio::join!(new.group().remove(leaving.info.node_id), answering);
    assert!(matches!(removed, Err(MembersError::Busy { .. })), "{removed:?}");
    new.group().remove(leaving.info.node_id).await.expect("the two that are left answer");
}

#[tokio::test]
async fn leadership_goes_where_it_is_sent_and_writes_go_on() {
    let world = World::born_calm(3).await;
    for round in 1..=6 {
        let leader = world.leader().await;
        let target = world.nodes[(leader + 1) % 3].info.node_id;
        world.nodes[leader].group().transfer_leader(target).await.expect("it takes over");
        let now = world.leader().await;
        assert_eq!(world.nodes[now].info.node_id, target);
        world.write("a", round).await;
    }
    let leader = world.leader().await;
    assert!(world.nodes[leader].group().hand_over(Duration::from_secs(5)).await, "a healthy follower takes over");
    world.write("a", 7).await;
    world.converge("a", &(1..=7).collect::<Vec<_>>()).await;
}

#[tokio::test(start_paused = true)]
async fn who_does_not_lead_any_more_takes_nothing_from_its_successor_by_giving_way() {
    let world = World::born_here(3, 1).await;
    let leader = world.leader().await;
    let [deposed, third] = [1, 2].map(|step| &world.nodes[(leader + step) % 3]);
    until("it knows who leads", || deposed.group().leader()).await;
    let refused = deposed.group().transfer_own_leadership(third.info.node_id).await;
    assert!(matches!(refused, Err(MembersError::NotLeader { leader: Some(_) })), "{refused:?}");
    assert_eq!(world.leader().await, leader);
}

#[test]
fn preferred_leaders_are_spread_over_the_voters() {
    let voters = [NodeId(7), NodeId(2), NodeId(5)];
    let preferred = |shard| preferred_leader(cairn_machine::ShardId(shard), &voters);
    assert_eq!((0..4).map(preferred).collect::<Vec<_>>(), [2, 5, 7, 2].map(|id| Some(NodeId(id))));
    assert_eq!(preferred_leader(SHARD, &[]), None);
}

/// Between two looks who should lead.
const BALANCE_INTERVAL: Duration = Duration::from_millis(50);

fn balance_leaders(world: &World) {
    let settings =
        crate::BalanceSettings { interval: BALANCE_INTERVAL, settle: BALANCE_INTERVAL * 2, ..crate::BalanceSettings::default() };
    for node in &world.nodes {
        node.runtime().spawn(crate::balance_leaders(node.groups().clone(), settings));
    }
}

/// It may have other shards to open for minutes, and its clients reach it only then.
#[tokio::test]
async fn a_shard_waits_elsewhere_until_its_preferred_leader_serves_clients() {
    let world = World::born_calm(3).await;
    let leader = world.leader().await;
    world.nodes[leader].group().transfer_leader(NodeId(2)).await.expect("it takes over");
    world.nodes[0].groups().set_serves(false);
    balance_leaders(&world);
    tokio::time::sleep(BALANCE_INTERVAL * 20).await;
    assert!(world.nodes[1].group().is_leader(), "nobody reaches node 1");
    world.nodes[0].groups().set_serves(true);
    until("node 1 leads, which shard 0 prefers", || world.nodes[0].group().is_leader().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn who_hands_over_prefers_a_node_that_serves_clients_also_while_another_one_falls_silent() {
    let world = World::born_here(4, 4).await;
    let leader = world.leader().await;
    world.nodes[leader].group().transfer_leader(NodeId(1)).await.expect("it takes over");
    let group = world.nodes[0].group();
    let are_level = || {
        let replication = group.status().replication;
        let is_level = |follower: &crate::Replication| follower.lag_entries == 0 && follower.silent.is_some();
        (replication.len() == 3 && replication.values().all(is_level)).then_some(())
    };
    until("all others have everything", are_level).await;
    world.nodes[3].groups().set_serves(false);
    world.network.hold(&world.nodes[2].info.peer_address);
    assert!(group.relinquish_leadership(PATIENCE).await, "a healthy follower takes over");
    assert_eq!(world.leader().await, 1, "clients reach node 2");
}

/// Of two that have the whole log it would take the greater id.
#[tokio::test(start_paused = true)]
async fn who_hands_over_prefers_a_full_disk_to_a_node_that_clients_would_not_find() {
    let mut world = World::new(3);
    world.start_all_here().await;
    let mut members: Vec<_> = world.nodes.iter().map(|node| node.info.clone()).collect();
    members[2].client_address = "where-it-was:1".to_owned();
    world.nodes[0].group().initialize(members).await.expect("it is born");
    world.birth().await;
    world.nodes[world.leader().await].group().transfer_leader(NodeId(1)).await.expect("it takes over");
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.nodes[1].groups().set_disk_nearly_full(true);
    assert!(world.nodes[0].group().hand_over(PATIENCE).await, "a follower takes over");
    assert_eq!(world.leader().await, 1, "clients reach node 2");
}

/// Waits until the leader, whoever it is by then, has not heard of a node for so long that it counts as dead; one that never
/// answered it does at once. It has heard of all others.
async fn until_silent(world: &World, id: NodeId) -> Group {
    let knows = |group: &Group| {
        let replication = group.status().replication;
        let is_silent = |silent: Option<Duration>| silent.is_none_or(|silent| silent > group.silent_max());
        let as_it_is = replication.iter().all(|(other, follower)| is_silent(follower.silent) == (*other == id));
        (replication.contains_key(&id) && as_it_is).then(|| group.clone())
    };
    let running = || world.nodes.iter().filter(|node| node.is_running());
    // What it sent before it died has come by then.
    let silent_max = running().next().expect("somebody runs").group().silent_max();
    tokio::time::sleep(silent_max).await;
    until("the dead node is noticed", || running().find_map(|node| knows(node.group()))).await
}

#[tokio::test]
async fn a_learner_that_caught_up_and_died_gets_no_vote() {
    let mut world = World::born_calm(1).await;
    world.write("a", 1).await;
    let added = stranger(&mut world, 2).await;
    let id = world.nodes[added].info.node_id;
    let group = world.nodes[0].group().clone();
    group.add_learner(world.nodes[added].info.clone()).await.expect("it is added");
    until("it has caught up", || group.status().replication.get(&id).filter(|it| it.lag_entries == 0).copied()).await;
    world.nodes[added].kill();
    let group = until_silent(&world, id).await;
    let outcome = tokio::time::timeout(Duration::from_secs(5), group.promote([id])).await;
    assert!(matches!(outcome, Ok(Err(MembersError::Busy { .. } | MembersError::Refused { .. }))), "{outcome:?}");
    // With its vote the shard would need it.
    world.write("a", 2).await;
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_sent_to_a_node_that_does_not_answer() {
    let world = World::born_here(3, 4).await;
    let leader = world.leader().await;
    let dead = (leader + 1) % 3;
    world.network.isolate(&world.nodes[dead].info.peer_address);
    let id = world.nodes[dead].info.node_id;
    let group = until_silent(&world, id).await;
    let term = group.status().term;
    let outcome = group.transfer_leader(id).await;
    assert!(matches!(outcome, Err(MembersError::Busy { .. })), "{outcome:?}");
    world.write("a", 1).await;
    assert_eq!((group.status().term, group.is_leader()), (term, true), "it still leads");
}

#[tokio::test(start_paused = true)]
async fn a_hand_over_that_has_begun_is_not_said_to_have_changed_nothing() {
    let world = World::born_here(3, 4).await;
    world.write("a", 1).await;
    let leader = world.leader().await;
    let [to, other] = [1, 2].map(|next| &world.nodes[(leader + next) % 3].info);
    let group = world.nodes[leader].group();
    until("it has caught up", || group.status().replication.get(&to.node_id).filter(|it| it.lag_entries == 0).copied()).await;
    world.network.isolate(&to.peer_address);
    world.network.isolate(&other.peer_address);
    let outcome = group.transfer_leader(to.node_id).await;
    assert!(matches!(outcome, Err(MembersError::Unknown { .. })), "{outcome:?}");
}

#[tokio::test]
async fn a_change_that_was_left_half_done_is_brought_to_its_end() {
    let mut world = World::born_calm(3).await;
    learner(&mut world, 4).await;
    let (_, group, info) = learner(&mut world, 5).await;
    // Whoever would ask for the second step is gone.
    ask_for_first_step(&world, group.raft().change_membership(ChangeMembers::AddVoterIds([4, 5].into()), false));
    until("they vote", || group.status().members.is_voter(info.node_id).then_some(())).await;
    until("the joint membership is left", || (!group.status().members.changing).then_some(())).await;
    let end = tokio::time::Instant::now() + PATIENCE;
    while let Err(error) = group.promote([info.node_id]).await {
        assert!(matches!(error, MembersError::Busy { .. }), "only until it is committed: {error}");
        assert!(tokio::time::Instant::now() < end, "{error}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(group.status().members.voters.len(), 5);
}

#[tokio::test]
async fn a_leader_that_is_replaced_by_half_is_replaced_once() {
    let mut world = without_upkeep().await;
    let (leader, group, new) = learner(&mut world, 4).await;
    let old = world.nodes[leader].info.node_id;
    let add = ChangeMembers::AddVoterIds([new.node_id.0].into());
    half_make(&world, &group, ChangeMembers::Batch(vec![add, ChangeMembers::RemoveVoters([old.0].into())])).await;
    let replaced = group.replace(old, new.clone()).await;
    assert!(!matches!(replaced, Err(MembersError::Refused { .. } | MembersError::Stopped)), "{replaced:?}");
    let running = || world.nodes.iter().filter(|node| node.is_running());
    let members = || {
        running()
            .map(|node| node.group().status())
            .find(|status| {
                status.role == crate::Role::Leader && status.leader.as_ref().is_some_and(|leader| leader.node_id != old)
            })
            .map(|status| status.members)
    };
    let members = until("another one leads", members).await;
    let voters: Vec<_> = members.voters.iter().map(|node| node.node_id).collect();
    assert_eq!((voters.len(), voters.contains(&old), voters.contains(&new.node_id)), (3, false, true), "{members:?}");
}

/// A calm cluster of three in which nobody brings a half made change to its end by himself.
async fn without_upkeep() -> World {
    let mut world = World::founders(3, 4);
    for node in &mut world.nodes {
        node.settings.upkeep_interval = Duration::from_secs(3600);
    }
    world.start_all().await;
    world.write("a", 1).await;
    world
}

async fn until_joint(group: &Group) {
    let is_committed = || {
        let metrics = group.raft().metrics().borrow_watched().clone();
        let members = metrics.membership_config;
        (members.get_joint_config().len() > 1 && *members.log_id() <= metrics.local_committed).then_some(())
    };
    until("the joint membership is committed", is_committed).await;
}

/// Polls a change once. No disk syncs meanwhile: the nodes have threads of their own, and what they commit before this one looks for the answer
/// would be followed by the second step at once.
fn ask_for_first_step(world: &World, change: impl Future) {
    world.nodes.iter().for_each(|node| node.hold_syncs(true));
    assert!(change.now_or_never().is_none(), "it waits for the quorum");
    world.nodes.iter().for_each(|node| node.hold_syncs(false));
}

/// Makes the first of two steps, and nobody is there to ask for the second one.
async fn half_make(world: &World, group: &Group, change: ChangeMembers<u64, NodeInfo>) {
    ask_for_first_step(world, group.raft().change_membership(change, false));
    until_joint(group).await;
}

#[tokio::test]
async fn leadership_is_not_handed_to_a_voter_that_is_leaving() {
    let mut world = without_upkeep().await;
    let (leader, ..) = learner(&mut world, 4).await;
    let [leaving, staying] = [1, 2].map(|step| (leader + step) % 3);
    let (group, id) = (world.nodes[leader].group(), world.nodes[leaving].info.node_id);
    let swap = vec![ChangeMembers::AddVoterIds([4].into()), ChangeMembers::RemoveVoters([id.0].into())];
    half_make(&world, group, ChangeMembers::Batch(swap)).await;
    let refused = group.transfer_leader(id).await;
    assert!(matches!(&refused, Err(MembersError::Busy { reason }) if reason.contains("just changing")), "{refused:?}");
    world.write("a", 2).await;
    // Who serves its clients would come first.
    world.nodes[staying].groups().set_serves(false);
    assert!(group.relinquish_leadership(PATIENCE).await, "there is one that stays");
    assert_eq!(world.leader().await, staying);
    world.write("a", 3).await;
    let promoted = world.nodes[staying].group().promote([id]).await;
    assert!(matches!(promoted, Err(MembersError::Refused { .. })), "it has left, and does not vote as before: {promoted:?}");
}

/// Of those who vote as long as the one before is not at its end a majority lives, and of those who would vote then none.
#[tokio::test]
async fn a_change_behind_one_that_was_left_half_done_does_not_stop_the_shard() {
    let mut world = without_upkeep().await;
    let (leader, group, new) = learner(&mut world, 4).await;
    let [replaced, lost] = [1, 2].map(|step| world.nodes[(leader + step) % 3].info.node_id);
    let add = ChangeMembers::AddVoterIds([new.node_id.0].into());
    half_make(&world, &group, ChangeMembers::Batch(vec![add, ChangeMembers::RemoveVoters([replaced.0].into())])).await;
    world.nodes[(leader + 2) % 3].kill();
    let group = until_silent(&world, lost).await;
    let removed = group.remove(new.node_id).await;
    assert!(
        matches!(&removed, Err(MembersError::Refused { reason }) if reason.ends_with(&format!("node(s) {lost}"))),
        "{removed:?}"
    );
    world.write("a", 2).await;
}

/// A change that has made its checks, and asks for its first step when it is polled again. On several threads it can stand still there
/// for as long as another one takes.
fn checked(group: &Group, change: proto::change_members_request::Change) -> impl Future<Output = Result<(), MembersError>> {
    let change = take_change(proto::ChangeMembersRequest { shard: 0, change: Some(change) }).expect("a change");
    let mut change = Box::pin(group.make_change(change));
    // A task that has used its budget up gets as far as the core's channel.
    while tokio::task::consume_budget().now_or_never().is_some() {}
    assert!(change.as_mut().now_or_never().is_none());
    change
}

#[tokio::test]
async fn of_two_nodes_that_ask_for_one_node_id_at_once_one_is_told_that_it_was_added() {
    let mut world = World::born_calm(3).await;
    let added = stranger(&mut world, 4).await;
    let (first, group) = (world.nodes[added].info.clone(), world.nodes[world.leader().await].group());
    let second = NodeInfo { birth_id: Uuid::from_u128(5), ..first.clone() };
    let late = checked(group, proto::change_members_request::Change::AddLearner(crate::transport::wire::put_node(&second)));
    group.add_learner(first.clone()).await.expect("it is added");
    let late = tokio::time::timeout(PATIENCE, late).await.expect("it ends");
    assert!(matches!(late, Err(MembersError::Busy { .. })), "{late:?}");
    let again = group.add_learner(second).await;
    assert!(matches!(again, Err(MembersError::Refused { .. })), "{again:?}");
}

#[tokio::test]
async fn of_two_removals_that_were_checked_against_the_same_members_one_is_made() {
    let mut world = World::born_calm(4).await;
    let dead = (world.leader().await + 1) % 4;
    world.nodes[dead].kill();
    let group = until_silent(&world, world.nodes[dead].info.node_id).await;
    let others = world.nodes.iter().filter(|node| node.is_running()).map(|node| node.info.node_id);
    let others = Vec::from_iter(others.filter(|id| *id != group.node_id()));
    let late = checked(&group, proto::change_members_request::Change::Remove(others[0].0));
    group.remove(others[1]).await.expect("two of the three that are left live");
    let late = tokio::time::timeout(PATIENCE, late).await.expect("it is not begun: it could never be committed");
    assert!(matches!(late, Err(MembersError::Busy { .. })), "{late:?}");
    assert!(group.status().members.is_voter(others[0]) && !group.status().members.changing);
    assert_stored(&group.propose(write("a", 1)).await.expect("the shard goes on"));
}

/// The leader, and its promotion of two whose first step is committed; that of one has no second. It asks for that when it is polled again.
async fn between_its_steps(world: &mut World) -> (usize, Group, impl Future<Output = Result<(), MembersError>> + Unpin + use<>) {
    learner(world, 4).await;
    let (index, group, _) = learner(world, 5).await;
    until("both have caught up", || [4, 5].into_iter().try_for_each(|id| group.check_caught_up(NodeId(id))).ok()).await;
    let promote = proto::change_members_request::Change::Promote(proto::NodeIds { node_ids: vec![4, 5] });
    let change = take_change(proto::ChangeMembersRequest { shard: 0, change: Some(promote) }).expect("a change");
    let leader = group.clone();
    let mut change = Box::pin(async move { leader.make_change(change).await });
    ask_for_first_step(world, &mut change);
    until_joint(&group).await;
    (index, group, change)
}

/// As the upkeep does where the first step takes longer than its interval.
#[tokio::test]
async fn a_change_whose_second_step_another_one_takes_is_made_once_that_is_committed() {
    let mut world = without_upkeep().await;
    let (_, group, mut change) = between_its_steps(&mut world).await;
    world.nodes.iter().for_each(|node| node.hold_syncs(true));
    let second_step = group.raft().change_membership(leave_joint(), false);
    assert!(second_step.now_or_never().is_none(), "it waits for the quorum");
    let early = tokio::time::timeout(Duration::from_millis(100), &mut change).await;
    assert!(early.is_err(), "nothing is said of what is not committed: {early:?}");
    world.nodes.iter().for_each(|node| node.hold_syncs(false));
    tokio::time::timeout(PATIENCE, change).await.expect("it ends").expect("it is made");
    assert!(group.raft().metrics().borrow_watched().membership_config.membership().voter_ids().eq(1..=5));
}

#[tokio::test]
async fn a_change_whose_leader_is_lost_between_its_steps_is_unknown() {
    let mut world = without_upkeep().await;
    let (leader, group, change) = between_its_steps(&mut world).await;
    let other = world.nodes[(leader + 1) % 3].info.node_id;
    group.transfer_leader(other).await.expect("it takes over");
    // On a busy machine it could lead again by now, and make the second step after all.
    world.network.isolate(&world.nodes[leader].info.peer_address);
    let outcome = change.await;
    assert!(matches!(outcome, Err(MembersError::Unknown { .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_change_without_a_quorum_is_not_said_to_be_made_or_not_made() {
    let world = World::born_here(3, 4).await;
    let leader = world.leader().await;
    let group = world.nodes[leader].group().clone();
    let learner = NodeInfo { node_id: NodeId(9), birth_id: Uuid::from_u128(9), ..world.nodes[leader].info.clone() };
    for other in [(leader + 1) % 3, (leader + 2) % 3] {
        world.network.isolate(&world.nodes[other].info.peer_address);
    }
    let first = tokio::time::timeout(Duration::from_millis(100), group.add_learner(learner.clone())).await;
    assert!(!matches!(first, Ok(Ok(()))), "{first:?}");
    // It is in the log of one node, and no answer says that this is enough.
    let again = tokio::time::timeout(Duration::from_secs(2), group.add_learner(learner)).await;
    assert!(!matches!(again, Ok(Ok(()))), "{again:?}");
}
