//! Heartbeats that are not the leader's, and those to a follower whose disk stands still.

use std::time::Duration;

use super::strangers::caller;
use super::world::{Node, World, write};
use crate::identity::Party;
use crate::{MembersError, proto};

/// Sends one in the name of a node and of a term, and waits for what is said to it.
async fn send(world: &World, from: &Node, to: &Node, term: u64, change: impl FnOnce(&mut proto::Beat)) {
    let ballot = Some(proto::Ballot { term, node_id: from.info.node_id.0, committed: true });
    let mut beat = proto::Beat { append: Some(proto::AppendRequest { ballot, ..Default::default() }), ..proto::Beat::default() };
    change(&mut beat);
    let beats =
        futures::StreamExt::chain(futures::stream::iter([proto::Beats { beats: vec![beat] }]), futures::stream::pending());
    let peers = caller(world, from.identity());
    let mut client = peers.link(&to.info.peer_address).expect("it is an address").client();
    let mut replies = client.beat(peers.request(beats, Some(Party::from(&to.info)))).await.expect("a stream").into_inner();
    replies.message().await.expect("the stream goes on").expect("it is answered");
}

#[tokio::test(start_paused = true)]
async fn one_of_an_absurd_term_is_believed_in_nothing() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let (from, to) = (&world.nodes[leader], &world.nodes[(leader + 1) % 3]);
    send(&world, from, to, u64::MAX, |beat| beat.applied_beyond_index = Some(0)).await;
    let newer = proto::Entry { term: 1, leader: 1, index: 0, record: bytes::Bytes::from_static(&[2, 0]) };
    send(&world, from, to, u64::MAX, |beat| beat.append.as_mut().expect("it has one").entries.push(newer)).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    to.group().check_sound().expect("it takes part as before");
    assert!(to.group().failed().borrow().is_none());
}

#[tokio::test(start_paused = true)]
async fn one_of_a_deposed_leader_does_not_put_off_those_of_its_successor() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    let at = world.leader().await;
    let (leader, other) = (&world.nodes[at], &world.nodes[(at + 1) % 3]);
    let interval = leader.settings.timing.heartbeat;
    let next_heartbeat = async || {
        let heard = other.group().heartbeats_heard();
        while other.group().heartbeats_heard() == heard {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::Instant::now()
    };
    for tenth in 0..10 {
        next_heartbeat().await;
        tokio::time::sleep(interval * tenth / 10).await;
        send(&world, other, leader, leader.group().term() - 1, |_| {}).await;
        let mut last = next_heartbeat().await;
        for _ in 0..3 {
            let gap = next_heartbeat().await - last;
            assert!(gap < interval * 3 / 2, "{gap:?} between two, of {interval:?}");
            last += gap;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_no_followers_sync_and_a_follower_whose_sync_is_overdue_falls_silent() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let leader = world.leader().await;
    let (group, followers) = (world.nodes[leader].group(), [1, 2].map(|step| &world.nodes[(leader + step) % 3]));
    let heartbeat = world.nodes[leader].settings.timing.heartbeat;
    followers.iter().for_each(|follower| follower.hold_syncs(true));
    let _waits = group.propose_start(write("a", 2));
    tokio::time::sleep(heartbeat / 10).await;
    assert!(followers.iter().all(|follower| follower.group().status().last > follower.group().log().durable_index()));
    group.read_barrier(heartbeat / 10).await.expect("they answer");
    followers[0].hold_syncs(false);
    tokio::time::sleep(group.silent_max() + 2 * heartbeat).await;
    let refused = group.remove(followers[0].info.node_id).await;
    assert!(matches!(refused, Err(MembersError::Refused { .. })), "the other one stores nothing: {refused:?}");
}
