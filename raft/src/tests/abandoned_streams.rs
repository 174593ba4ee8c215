//! Append streams that a leader abandons and reopens.

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::NodeId;
use futures::{FutureExt, StreamExt};
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::harness::{Node, SHARD, TestCluster, until};
use crate::identity::Party;
use crate::limits::{APPEND_BYTES_TARGET, PEER_CONNECTION_WINDOW_BYTES, PEER_STREAM_WINDOW_BYTES, STREAM_STALL_MAX};
use crate::proto;
use crate::store::log_store::raft_log_id;
use crate::transport::append_timeout::{self, RESPONSE_TIMEOUT};
use crate::transport::wire::put_append;
use crate::type_config::Vote;

#[tokio::test]
async fn abandoned_stream_takes_no_request_of_the_next_one() {
    let cluster = TestCluster::bootstrapped(1).await;
    let mut follower = Node::new(2, cluster.nodes[0].cluster_id);
    follower.start(&cluster.network).await.expect("it starts");
    let mut network = cluster.nodes[0].network_to(&follower.info).await;
    let vote = Vote::new_committed(cluster.nodes[0].group().status().term, 1);
    let (requests, taken) = mpsc::channel(1);
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    requests.send(request).await.expect("it is taken");
    let responses = network.stream_append(ReceiverStream::new(taken), RPCOption::new(Duration::from_secs(1))).await;
    let mut responses = responses.expect("it opens");
    assert!(matches!(responses.next().await, Some(Ok(Ok(_)))), "the follower follows");
    drop(responses);
    assert!(requests.is_closed());
}

#[tokio::test(start_paused = true)]
async fn unread_streams_to_a_stalled_follower_do_not_block_other_rpcs() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let index = cluster.leader().await;
    let (leader, follower) = (&cluster.nodes[index], &cluster.nodes[(index + 1) % 3]);
    follower.hold_syncs(true);
    let (group, to) = (leader.group(), Party::from(&follower.info));
    let vote = Vote::new_committed(group.status().term, leader.info.node_id.0);
    cluster.write_among(&[index], "a", 2, Bytes::new()).await;
    let unsynced =
        until("it has the entry", || follower.group().log().state().last.filter(|last| Some(*last) == group.log().state().last))
            .await;
    // The response to each of these waits for that entry's fsync.
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: Some(raft_log_id(unsynced)), entries: Vec::new(), leader_commit: None };
    let heartbeat = put_append(SHARD, heartbeat, None);
    let link = leader.peers().link(&follower.info.peer_address).expect("valid address");
    for _ in 0..=PEER_CONNECTION_WINDOW_BYTES / PEER_STREAM_WINDOW_BYTES {
        // The follower never reads past the first requests.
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
    assert!(!is_reached().await, "the streams fill the connection window");
    tokio::time::sleep(2 * RESPONSE_TIMEOUT).await;
    assert!(is_reached().await);
    follower.hold_syncs(false);
    cluster.converge("a", &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn slow_or_idle_stream_does_not_time_out() {
    let after = |time| async move { tokio::time::sleep(time).await };
    // The second request arrives just before a check.
    let requests = futures::stream::iter([Duration::ZERO, RESPONSE_TIMEOUT * 99 / 10]).then(after);
    let slow = move |()| async move {
        after(RESPONSE_TIMEOUT * 19 / 20).await;
        Ok(())
    };
    let responses = append_timeout::bounded(requests, |requests| requests.then(slow));
    assert_eq!(responses.map(|response| response.is_ok()).collect::<Vec<_>>().await, [true; 2]);
}

/// Asserts that the leader's stream to a frozen follower ends soon after `action`, which gets the leader and the follower's id.
async fn check_closed_by(action: impl AsyncFnOnce(&TestCluster, &Node, NodeId)) {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    tokio::time::sleep(STREAM_STALL_MAX).await;
    let index = cluster.leader().await;
    let (leader, frozen) = (&cluster.nodes[index], &cluster.nodes[(index + 1) % 3]);
    let mut network = leader.network_to(&frozen.info).await;
    let vote = Vote::new_committed(leader.group().status().term, leader.info.node_id.0);
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut responses = network.stream_append(requests, RPCOption::new(STREAM_STALL_MAX)).await.expect("it opens");
    assert!(matches!(responses.next().await, Some(Ok(Ok(_)))), "the follower follows");
    cluster.network.isolate(&frozen.info.peer_address);
    assert!(responses.next().now_or_never().is_none(), "it is open");
    action(&cluster, leader, frozen.info.node_id).await;
    assert!(matches!(tokio::time::timeout(STREAM_STALL_MAX / 10, responses.next()).await, Ok(None)));
}

#[tokio::test(start_paused = true)]
async fn stream_to_a_frozen_follower_ends_on_removal_transfer_or_shutdown() {
    check_closed_by(async |_, leader, frozen| leader.group().remove(frozen).await.expect("it is removed")).await;
    check_closed_by(async |cluster, leader, frozen| {
        let third = cluster.nodes.iter().map(|node| node.info.node_id).find(|id| ![frozen, leader.info.node_id].contains(id));
        leader.group().transfer_leader(third.expect("there are three")).await.expect("it takes over");
    })
    .await;
    check_closed_by(async |_, leader, _| leader.group().shutdown().await).await;
}
