//! A settling barrier comes behind what a leader has taken in.

use std::time::Duration;

use futures::FutureExt;
use tokio::time::{sleep, timeout};

use super::world::{PATIENCE, World, until, write};
use crate::Group;
use crate::limits::QUESTION_MAX;
use crate::transport::peers::Behind;

/// Long enough for a round to the quorum.
const MOMENT: Duration = Duration::from_millis(200);
/// More entries than any leaders put into a log by themselves during a test.
const LOST: u64 = 20;

/// Begins a settling barrier, which waits where a read barrier finds no more than was applied before.
async fn waiting(group: &Group, before: u64) -> impl Future<Output = u64> {
    let mut settling = Box::pin(async { group.settling_barrier(PATIENCE).await.expect("it ends") });
    assert!(timeout(MOMENT, &mut settling).await.is_err(), "it waits");
    assert_eq!(group.read_barrier(PATIENCE).await, Ok(before), "and not for a round");
    settling
}

#[tokio::test(start_paused = true)]
async fn on_a_leader_and_on_a_follower_it_waits_for_what_was_taken_in_before_it_and_for_nothing_later() {
    let world = World::born_here(3, 4).await;
    let leads = world.leader().await;
    let (leader, follower) = (&world.nodes[leads], &world.nodes[(leads + 1) % 3]);
    for (number, node) in [(1, leader), (2, follower)] {
        let before = node.group().settling_barrier(PATIENCE).await.expect("nothing is under way");
        let intake = leader.group().take_in();
        let settling = waiting(node.group(), before).await;
        let _later = leader.group().take_in();
        leader.group().propose(write("a", number)).await.expect("is applied");
        drop(intake);
        assert_eq!(settling.await, before + 1);
    }
}

#[tokio::test]
async fn it_does_not_wait_for_entries_that_the_next_leader_lacks() {
    let mut world = World::born_calm(3).await;
    let old = world.leader().await;
    let (holder, away) = ((old + 1) % 3, (old + 2) % 3);
    let (leader, follower) = (world.nodes[old].group().clone(), world.nodes[holder].group().clone());
    let before = follower.settling_barrier(PATIENCE).await.expect("nothing is under way");
    until("all have all", || world.nodes.iter().all(|node| node.group().status().applied == Some(before)).then_some(())).await;
    world.network.isolate(&world.nodes[away].info.peer_address);
    world.nodes[old].hold_syncs(true);
    let _never_answered = leader.take_in();
    (1..=LOST).for_each(|number| drop(leader.propose_start(write("a", number))));
    until("one follower has them", || (follower.status().last == Some(before + LOST)).then_some(())).await;
    let settling = waiting(&follower, before).await;
    drop(leader);
    world.nodes[old].kill();
    world.nodes[old].hold_syncs(false);
    world.network.hold(&world.nodes[holder].info.peer_address);
    world.network.heal();
    world.start(old).await;
    world.write_among(&[old, away], "b", 1, "b/1".into()).await;
    world.network.release();
    assert!((before + 2..before + LOST).contains(&settling.await));
}

#[tokio::test(start_paused = true)]
async fn on_a_leader_that_is_deposed_it_goes_on_with_the_next_one() {
    let world = World::born_here(3, 4).await;
    let leader = world.nodes[world.leader().await].group();
    let before = leader.settling_barrier(PATIENCE).await.expect("nothing is under way");
    let _never_answered = leader.take_in();
    let settling = waiting(leader, before).await;
    assert!(leader.relinquish_leadership(PATIENCE).await);
    assert!(settling.await > before);
}

#[tokio::test(start_paused = true)]
async fn on_a_follower_it_ends_though_commands_keep_coming_and_each_takes_longer_than_a_small_question() {
    let world = World::born_here(3, 4).await;
    let leads = world.leader().await;
    let leader = world.nodes[leads].group().clone();
    tokio::spawn(async move {
        loop {
            let intake = leader.take_in();
            tokio::spawn(sleep(3 * QUESTION_MAX).map(|()| drop(intake)));
            sleep(MOMENT).await;
        }
    });
    sleep(MOMENT).await;
    world.nodes[(leads + 1) % 3].group().settling_barrier(PATIENCE).await.expect("it ends");
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_first_entry_is_not_committed_settles_nothing() {
    let world = World::born_here(3, 4).await;
    let old = world.leader().await;
    let (next, behind) = (&world.nodes[(old + 1) % 3], &world.nodes[(old + 2) % 3].info.peer_address);
    world.network.isolate(behind);
    for number in 1..=LOST {
        world.write("a", number).await;
    }
    world.network.heal();
    world.network.isolate(&world.nodes[old].info.peer_address);
    // A heartbeat takes one round trip, and the first entry more: the end of that log has to be found first.
    world.network.delay(behind, MOMENT / 2);
    until("the next one leads", || next.group().is_leader().then_some(())).await;
    let is_committed = async |behind| {
        let index = next.group().leader_read_index(behind).await.expect("a quorum hears it");
        next.group().status().committed >= Some(index)
    };
    assert_eq!(tokio::join!(is_committed(Behind::Acknowledged), is_committed(Behind::TakenIn)), (false, true));
}

#[tokio::test(start_paused = true)]
async fn a_read_does_not_wait_for_the_first_entry_of_a_leader_that_is_lost_with_it() {
    let world = World::born_here(5, 4).await;
    let old = world.leader().await;
    let [next, others @ ..] = [1, 2, 3, 4].map(|ahead| (old + ahead) % 5);
    let (address, group) = (|index: usize| &world.nodes[index].info.peer_address, world.nodes[next].group());
    let before = group.settling_barrier(PATIENCE).await.expect("nothing is under way");
    others.iter().for_each(|other| world.network.isolate(address(*other)));
    (1..=LOST).for_each(|number| drop(world.nodes[old].group().propose_start(write("a", number))));
    until("one follower has them", || (group.status().last == Some(before + LOST)).then_some(())).await;
    world.network.heal();
    world.network.isolate(address(old));
    (0..3).for_each(|at| world.network.part(address(others[at]), address(others[(at + 1) % 3])));
    world.network.delay(address(next), MOMENT / 2);
    until("it leads", || group.is_leader().then_some(())).await;
    let lost = async {
        assert!(group.leader_read_index(Behind::Acknowledged).await.expect("a quorum hears it") > before + LOST);
        world.network.heal();
        [old, next].iter().for_each(|lost| world.network.isolate(address(*lost)));
        world.write_among(&others, "b", 1, "b/1".into()).await;
        world.network.heal();
    };
    let (read, ()) = tokio::join!(group.read_barrier(PATIENCE), lost);
    assert!(read.as_ref().is_ok_and(|index| *index < before + LOST), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn the_leader_is_elsewhere_for_a_follower_and_not_for_itself() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    assert_eq!(world.nodes[leader].group().leader_elsewhere(), None);
    assert_eq!(world.nodes[(leader + 1) % 3].group().leader_elsewhere().as_ref(), Some(&world.nodes[leader].info));
}

#[tokio::test(start_paused = true)]
async fn what_was_taken_in_in_an_earlier_term_is_not_stored_though_the_node_leads_again() {
    let world = World::born_here(3, 4).await;
    let leads = world.leader().await;
    let (leader, other) = (&world.nodes[leads], &world.nodes[(leads + 1) % 3]);
    let term = leader.group().take_in().term();
    for (from, to) in [(leader, other), (other, leader)] {
        from.group().transfer_leader(to.info.node_id).await.expect("it takes over");
    }
    // Until its first entry is committed a leader takes nothing.
    leader.group().settling_barrier(PATIENCE).await.expect("it leads");
    let refused = leader.group().propose_in_term(term, write("a", 1)).await;
    assert_eq!(refused, Err(crate::ProposeError::NotLeader { leader: None }));
    leader.group().propose(write("a", 1)).await.expect("it leads");
}
