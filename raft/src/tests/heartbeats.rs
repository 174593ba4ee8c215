//! Heartbeats from nodes other than the leader, and heartbeats to a follower with a stalled disk.

use std::time::Duration;

use super::harness::{Node, TestCluster, write};
use super::peer_service::caller;
use crate::identity::Party;
use crate::{MembersError, proto};

/// Sends a heartbeat as `from` in `term` and waits for the response.
async fn send(cluster: &TestCluster, from: &Node, to: &Node, term: u64, change: impl FnOnce(&mut proto::Beat)) {
    let vote = Some(proto::Vote { term, node_id: from.info.node_id.0, committed: true });
    let mut beat = proto::Beat { append: Some(proto::AppendRequest { vote, ..Default::default() }), ..proto::Beat::default() };
    change(&mut beat);
    let beats =
        futures::StreamExt::chain(futures::stream::iter([proto::Beats { beats: vec![beat] }]), futures::stream::pending());
    let peers = caller(cluster, from.identity());
    let mut client = peers.link(&to.info.peer_address).expect("valid address").client();
    let mut replies = client.beat(peers.request(beats, Some(Party::from(&to.info)))).await.expect("a stream").into_inner();
    replies.message().await.expect("the stream is open").expect("a response arrives");
}

#[tokio::test(start_paused = true)]
async fn heartbeat_with_an_implausible_term_has_no_effect() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let (from, to) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);
    send(&cluster, from, to, u64::MAX, |beat| beat.applied_beyond_index = Some(0)).await;
    let newer = proto::Entry { term: 1, leader: 1, index: 0, record: bytes::Bytes::from_static(&[2, 0]) };
    send(&cluster, from, to, u64::MAX, |beat| beat.append.as_mut().expect("the heartbeat has an append").entries.push(newer))
        .await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    to.group().check_consistent().expect("the replica is still consistent");
    assert!(to.group().failed().borrow().is_none());
}

#[tokio::test(start_paused = true)]
async fn heartbeat_of_a_deposed_leader_does_not_delay_the_successors() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    let at = cluster.leader().await;
    let (leader, other) = (&cluster.nodes[at], &cluster.nodes[(at + 1) % 3]);
    let interval = leader.settings.timing.heartbeat;
    let next_heartbeat = async || {
        let received = other.group().heartbeats_received();
        while other.group().heartbeats_received() == received {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::Instant::now()
    };
    for tenth in 0..10 {
        next_heartbeat().await;
        tokio::time::sleep(interval * tenth / 10).await;
        send(&cluster, other, leader, leader.group().term() - 1, |_| {}).await;
        let mut last = next_heartbeat().await;
        for _ in 0..3 {
            let gap = next_heartbeat().await - last;
            assert!(gap < interval * 3 / 2, "{gap:?} between heartbeats with an interval of {interval:?}");
            last += gap;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reads_ignore_follower_syncs_and_a_stalled_follower_stops_responding() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let (group, followers) = (cluster.nodes[leader].group(), [1, 2].map(|step| &cluster.nodes[(leader + step) % 3]));
    let heartbeat = cluster.nodes[leader].settings.timing.heartbeat;
    followers.iter().for_each(|follower| follower.hold_syncs(true));
    let _waits = group.propose(write("a", 2));
    tokio::time::sleep(heartbeat / 10).await;
    assert!(followers.iter().all(|follower| follower.group().status().last > follower.group().log().durable_index()));
    group.read_barrier(heartbeat / 10).await.expect("the followers respond");
    followers[0].hold_syncs(false);
    tokio::time::sleep(group.unreachable_after() + 2 * heartbeat).await;
    let refused = group.remove(followers[0].info.node_id).await;
    assert!(matches!(refused, Err(MembersError::Refused { .. })), "the other follower stores nothing: {refused:?}");
}
