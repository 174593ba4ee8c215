//! Replicas that differ are found, and no others.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::{Command, Decision, NodeId, Timestamp};
use cairn_storage::store::{Applying, CairnStateMachine, StateMachine};
use cairn_storage::{EntryId, StoreError};

use super::world::{Node, PATIENCE, World, until, write};
use crate::entry::encode_ballot;
use crate::proto::AppliedState;
use crate::replication::divergence_check::Divergence;
use crate::type_config::{Ballot, log_id};

/// Decides everything a moment later than the others.
struct Late;

impl StateMachine for Late {
    fn decide(&self, view: &Applying<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        CairnStateMachine.decide(view, command, Timestamp(moment.0 + 1))
    }
}

#[tokio::test]
async fn a_leader_finds_the_follower_that_holds_another_state_and_not_one_that_is_behind() {
    let mut world = World::born_calm(3).await;
    let leader = world.leader().await;
    let (differs, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes[differs].kill();
    world.nodes[differs].rules = Arc::new(Late);
    world.start(differs).await;
    world.nodes[behind].held_tables.hold(true);
    world.write_bytes("a", 1, "event".into()).await;
    let found = || world.nodes[leader].group().replicas_that_differ();
    until("it is found", || (!found().is_empty()).then_some(())).await;
    tokio::time::sleep(3 * world.nodes[leader].settings.timing.heartbeat).await;
    assert_eq!(found(), [world.nodes[differs].peers().identity().node_id]);
    world.nodes[behind].held_tables.hold(false);
}

/// As after going back to copies of three disks that were not made at the same moment: the two older ones have written since. The newest
/// one has twenty events, and is not started yet.
async fn with_two_older_copies() -> World {
    let mut world = World::born_calm(3).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let copies = [0, 1].map(|older| world.nodes[older].copy_log());
    for number in 2..=20 {
        world.write("a", number).await;
    }
    world.converge("a", &Vec::from_iter(1..=20)).await;
    world.nodes[2].group().tables().flush().await.expect("flushes");
    world.nodes.iter_mut().for_each(Node::kill);
    for (older, copy) in copies.into_iter().enumerate() {
        world.nodes[older].put_log_back(copy);
        world.nodes[older].lose_tables();
        world.start(older).await;
    }
    world.write("b", 1).await;
    world
}

#[tokio::test]
async fn a_replica_that_has_applied_what_its_leader_lacks_says_so_and_acknowledges_nothing() {
    let mut world = with_two_older_copies().await;
    world.start(2).await;
    let ahead = &world.nodes[2];
    until("it is found", || (ahead.group().replicas_that_differ() == [ahead.info.node_id]).then_some(())).await;
    let refused = ahead.group().check_sound().expect_err("it answers no peer");
    assert!(refused.message().contains("replicas differ"), "{refused}");
    assert_eq!(ahead.events("a").await.len(), 20, "what it alone has can be read");

    let leader = world.leader().await;
    world.nodes[1 - leader].kill();
    let proposed = tokio::time::timeout(Duration::from_secs(1), world.nodes[leader].group().propose(write("b", 2))).await;
    assert!(!matches!(proposed, Ok(Ok(_))), "it is on one disk alone");
    assert!(world.nodes[2].group().failed().borrow().is_none());
}

/// A leader that has purged its log sends a checkpoint before any entry.
#[tokio::test]
async fn a_replica_that_is_found_ahead_by_a_checkpoint_refuses_it_and_goes_on() {
    let mut world = with_two_older_copies().await;
    let leader = world.nodes[world.leader().await].group().clone();
    // So that no heartbeat comes first.
    let end = tokio::time::Instant::now() + PATIENCE;
    while let Err(error) = leader.remove(world.nodes[2].info.node_id).await {
        assert!(tokio::time::Instant::now() < end, "{error}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    world.start(2).await;
    let ahead = &world.nodes[2];
    // As openraft does: the first try may not reach a node that has only just started.
    while ahead.group().replicas_that_differ() != [ahead.info.node_id] {
        let refused = super::no_room::send(&world, ahead, std::future::pending()).await.expect_err("it takes none");
        assert!(tokio::time::Instant::now() < end, "{refused}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((ahead.events("a").await.len(), ahead.group().failed().borrow().clone()), (20, None));
}

/// As where the same ballot was elected twice: no id tells.
#[tokio::test]
async fn one_that_has_applied_more_than_its_leaders_log_holds_is_told_so_and_neither_reads_nor_leads() {
    let mut world = World::born_calm(3).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let (ahead, id) = (world.nodes[(leader + 1) % 3].group().clone(), world.nodes[(leader + 1) % 3].info.node_id);
    ahead.lag(Duration::from_secs(10)).await.expect("it reads");
    let applied = ahead.tables().applied().expect("something was written");
    ahead.tables().apply(EntryId { index: applied.index + 1, ..applied }, None, None).await.expect("applies");
    for group in [world.nodes[leader].group(), &ahead] {
        until("it is found", || (group.replicas_that_differ() == [id]).then_some(())).await;
    }
    let refused = ahead.lag(Duration::from_secs(60)).await;
    assert!(matches!(refused, Err(crate::ReadError::Unsound { .. })), "what it has is not what its leader has: {refused:?}");
    world.nodes[leader].kill();
    tokio::time::sleep(3 * world.nodes[leader].settings.timing.election_max).await;
    assert!(world.nodes.iter().filter(|node| node.is_running()).all(|node| !node.group().is_leader()));
}

#[tokio::test(start_paused = true)]
async fn a_read_that_waits_while_its_replica_is_found_ahead_is_refused() {
    let world = World::born_here(3, 4).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let (intake, follower) = (world.nodes[leader].group().take_in(), world.nodes[(leader + 1) % 3].group());
    let mut read = std::pin::pin!(follower.settling_barrier(PATIENCE));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut read).await.is_err(), "it waits");
    follower.divergence().hear_beyond(1);
    drop(intake);
    let refused = read.await;
    assert!(matches!(refused, Err(crate::ReadError::Unsound { .. })), "{refused:?}");
}

/// Each try that it refused would count as one that broke off, and those wait for minutes in the end: also when it has been restarted.
#[tokio::test]
async fn no_checkpoint_is_begun_for_an_unsound_follower() {
    let world = World::born_calm(3).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let (tables, unsound) = (world.nodes[leader].group().tables(), &world.nodes[(leader + 1) % 3]);
    unsound.group().divergence().hear_beyond(1);
    let flushed = tables.flushed();
    assert_ne!(flushed, tables.applied(), "a checkpoint would flush");
    super::no_room::send(&world, unsound, std::future::pending()).await.expect_err("it takes none");
    assert_eq!(tables.flushed(), flushed);
}

#[tokio::test]
async fn an_id_out_of_order_with_what_is_applied_is_a_difference_unless_a_deposed_leader_sends_it() {
    let world = World::born_calm(1).await;
    world.write("a", 1).await;
    let group = world.nodes[0].group();
    let EntryId { term, leader, index } = group.tables().applied().expect("something was written");
    group.log().save_vote(encode_ballot(&Ballot::new_committed(term + 2, 3))).await.expect("is saved");
    let differs = |elected_in, sent| {
        let (vote, divergence) =
            (Ballot::new_committed(elected_in, 2), Divergence::new(group.log().clone(), group.tables().clone()));
        divergence.compare_with_leader(&vote, [sent]);
        divergence.check_not_ahead().is_err()
    };
    for fitting in [log_id(term - 1, 2, index - 1), log_id(term, leader, index), log_id(term + 1, 2, index + 1)] {
        assert!(!differs(term + 3, fitting), "{fitting}");
    }
    for (other_term, at) in [(term + 1, index - 1), (term + 1, index), (term - 1, index), (term - 1, index + 1)] {
        assert_eq!([term + 1, term + 3].map(|elected_in| differs(elected_in, log_id(other_term, 2, at))), [false, true]);
    }
}

#[tokio::test]
async fn an_index_beyond_the_log_counts_under_the_ballot_that_leads_and_also_when_both_have_gone_on() {
    let world = World::born_calm(1).await;
    world.write("a", 1).await;
    let (group, follower) = (world.nodes[0].group(), NodeId(2));
    let EntryId { term, leader, index } = group.tables().applied().expect("something was written");
    let divergence = Divergence::new(group.log().clone(), group.tables().clone());
    let (deposed, leading) = (Ballot::new_committed(term - 1, leader), Ballot::new_committed(term, leader));
    let answer = |ballot, index| divergence.compare(follower, ballot, AppliedState { index, ..AppliedState::default() });
    answer(&deposed, index + 5);
    assert_eq!((divergence.beyond(follower, &deposed), divergence.found()), (None, Vec::new()));
    answer(&leading, index + 5);
    answer(&leading, index - 1);
    assert_eq!([&deposed, &leading].map(|ballot| divergence.beyond(follower, ballot)), [None, Some(index + 5)]);

    divergence.hear_beyond(index + 1);
    divergence.check_not_ahead().expect("that was said by another copy");
    divergence.hear_beyond(index - 1);
    divergence.check_not_ahead().expect_err("it has gone on from there");
}
