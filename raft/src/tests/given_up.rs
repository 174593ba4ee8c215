//! Append streams that a leader gives up, and begins anew.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::NodeId;
use futures::{FutureExt, StreamExt};
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::world::{Node, SHARD, World, until};
use crate::identity::Party;
use crate::limits::{APPEND_BYTES_TARGET, PEER_CONNECTION_WINDOW_BYTES, PEER_STREAM_WINDOW_BYTES, STREAM_STALL_MAX};
use crate::proto;
use crate::store::log_store::raft_log_id;
use crate::transport::append_timeout::{self, UNANSWERED_MAX};
use crate::transport::wire::put_append;
use crate::type_config::Ballot;

#[tokio::test]
async fn a_stream_that_is_given_up_takes_no_request_of_the_next_one() {
    let world = World::born(1).await;
    let mut follower = Node::new(2, world.nodes[0].cluster_id);
    follower.start(&world.network).await.expect("it starts");
    let mut network = world.nodes[0].network_to(&follower.info).await;
    let vote = Ballot::new_committed(world.nodes[0].group().status().term, 1);
    let (requests, taken) = mpsc::channel(1);
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    requests.send(request).await.expect("it is taken");
    let answers = network.stream_append(ReceiverStream::new(taken), RPCOption::new(Duration::from_secs(1))).await;
    let mut answers = answers.expect("it opens");
    assert!(matches!(answers.next().await, Some(Ok(Ok(_)))), "the follower follows");
    drop(answers);
    assert!(requests.is_closed());
}

#[tokio::test(start_paused = true)]
async fn streams_that_a_follower_with_a_hung_disk_does_not_read_leave_room_for_other_calls() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let index = world.leader().await;
    let (leader, follower) = (&world.nodes[index], &world.nodes[(index + 1) % 3]);
    follower.hold_syncs(true);
    let (group, to) = (leader.group(), Party::from(&follower.info));
    let ballot = Ballot::new_committed(group.status().term, leader.info.node_id.0);
    world.write_among(&[index], "a", 2, Bytes::new()).await;
    let unsynced =
        until("it has the entry", || follower.group().log().state().last.filter(|last| Some(*last) == group.log().state().last))
            .await;
    // The answer to each waits for that entry's sync.
    let heartbeat =
        AppendEntriesRequest { vote: ballot, prev_log_id: Some(raft_log_id(unsynced)), entries: Vec::new(), leader_commit: None };
    let heartbeat = put_append(SHARD, heartbeat, None);
    let link = leader.peers().link(&follower.info.peer_address).expect("is an address");
    for _ in 0..=PEER_CONNECTION_WINDOW_BYTES / PEER_STREAM_WINDOW_BYTES {
        // What stands behind those that are taken in is never looked at.
        let entry = proto::Entry { record: vec![0; APPEND_BYTES_TARGET].into(), ..Default::default() };
        let unread = proto::AppendRequest { entries: vec![entry], ..heartbeat.clone() };
        let requests = futures::stream::repeat(heartbeat.clone()).take(100).chain(futures::stream::repeat(unread));
        link.client().append(leader.peers().request(requests, Some(to))).await.expect("it opens");
    }
    let is_reached = async || {
        let was_removed = leader.peers().request(proto::WasRemovedRequest { shard: 1 }, Some(to));
        tokio::time::timeout(STREAM_STALL_MAX, link.client().was_removed(was_removed)).await.is_ok()
    };
    tokio::time::sleep(STREAM_STALL_MAX).await;
    assert!(!is_reached().await, "they take the whole window");
    tokio::time::sleep(2 * UNANSWERED_MAX).await;
    assert!(is_reached().await);
    follower.hold_syncs(false);
    world.converge("a", &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_on_which_answers_are_slow_or_nothing_is_asked_goes_on() {
    let after = |time| async move { tokio::time::sleep(time).await };
    // The second one comes just before a look.
    let requests = futures::stream::iter([Duration::ZERO, UNANSWERED_MAX * 99 / 10]).then(after);
    let slow = move |()| async move {
        after(UNANSWERED_MAX * 19 / 20).await;
        Ok(())
    };
    let answers = append_timeout::bounded(requests, |requests| requests.then(slow));
    assert_eq!(answers.map(|answer| answer.is_ok()).collect::<Vec<_>>().await, [true; 2]);
}

/// The leader's stream to a follower that has frozen ends soon after a deed, which is told the two.
async fn check_closed_by(deed: impl AsyncFnOnce(&World, &Node, NodeId)) {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    tokio::time::sleep(STREAM_STALL_MAX).await;
    let index = world.leader().await;
    let (leader, frozen) = (&world.nodes[index], &world.nodes[(index + 1) % 3]);
    let mut network = leader.network_to(&frozen.info).await;
    let vote = Ballot::new_committed(leader.group().status().term, leader.info.node_id.0);
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut answers = network.stream_append(requests, RPCOption::new(STREAM_STALL_MAX)).await.expect("it opens");
    assert!(matches!(answers.next().await, Some(Ok(Ok(_)))), "the follower follows");
    world.network.isolate(&frozen.info.peer_address);
    assert!(answers.next().now_or_never().is_none(), "it is open");
    deed(&world, leader, frozen.info.node_id).await;
    assert!(matches!(tokio::time::timeout(STREAM_STALL_MAX / 10, answers.next()).await, Ok(None)));
}

#[tokio::test(start_paused = true)]
async fn a_stream_to_a_frozen_follower_ends_when_that_is_removed_when_its_leader_is_deposed_and_when_that_stops() {
    check_closed_by(async |_, leader, frozen| leader.group().remove(frozen).await.expect("it is removed")).await;
    check_closed_by(async |world, leader, frozen| {
        let third = world.nodes.iter().map(|node| node.info.node_id).find(|id| ![frozen, leader.info.node_id].contains(id));
        leader.group().transfer_leader(third.expect("there are three")).await.expect("it takes over");
    })
    .await;
    check_closed_by(async |_, leader, _| leader.group().shutdown().await).await;
}
