//! The peer service rejects foreign and malformed RPCs without side effects. Also tests peer links.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_machine::NodeId;
use tonic::{Code, Request};
use uuid::Uuid;

use super::harness::{Node, SHARD, TestCluster, until};
use super::network::Connector;
use crate::identity::{Identity, Party};
use crate::limits::{HEARTBEATS_IN_FLIGHT_MAX, RECONNECT_INTERVAL_MIN, STREAM_STALL_MAX};
use crate::transport::peers::{PeerConnector, Peers, RETRY_LATER, ReadKind};
use crate::{Timing, proto};

/// A peer client with an arbitrary identity.
pub(super) fn caller(cluster: &TestCluster, identity: Identity) -> Arc<Peers> {
    let connector = Connector { network: cluster.network.clone(), from: "outsider".to_owned() };
    Peers::new(identity, 1, Arc::new(connector), None)
}

fn vote_request(term: u64, node_id: u64) -> proto::VoteRequest {
    let vote = proto::Vote { term, node_id, committed: false };
    let last = proto::LogId { term, leader: node_id, index: 1 << 40 };
    proto::VoteRequest { shard: u32::from(SHARD.0), vote: Some(vote), last: Some(last), transferred_by: None }
}

async fn request_vote(
    cluster: &TestCluster,
    identity: Identity,
    to: Party,
    request: proto::VoteRequest,
) -> Result<proto::VoteReply, tonic::Status> {
    let peers = caller(cluster, identity);
    // Pose as a transfer target, so that no lease blocks the vote.
    let voted = cluster.nodes[0].group().status().vote;
    let transferred_by = Some(proto::Vote { term: voted.term, node_id: voted.node_id.0, committed: voted.is_elected });
    let request: Request<_> = peers.request(proto::VoteRequest { transferred_by, ..request }, Some(to));
    let link = peers.link("peer-1:1").unwrap();
    let mut client = link.client();
    client.vote(request).await.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn rpc_with_a_wrong_cluster_node_or_instance_is_rejected() {
    let cluster = TestCluster::bootstrapped(3).await;
    let term = cluster.nodes[0].group().status().term;
    let target = Party::from(&cluster.nodes[0].info);
    let honest = cluster.nodes[1].identity();
    let cases = [
        ("another cluster", Identity { cluster_id: Uuid::from_u128(7), ..honest }, target, vote_request(term + 1, 2)),
        ("another instance", Identity { instance_id: Uuid::from_u128(7), ..honest }, target, vote_request(term + 1, 2)),
        ("another target", honest, Party { node_id: NodeId(3), ..target }, vote_request(term + 1, 2)),
        (
            "another instance of the target",
            honest,
            Party { instance_id: Uuid::from_u128(7), ..target },
            vote_request(term + 1, 2),
        ),
        ("a vote of another node", honest, target, vote_request(term + 1, 3)),
        ("the maximum term", honest, target, vote_request(u64::MAX, 2)),
        ("an implausible term", honest, target, vote_request(term + (1 << 41), 2)),
    ];
    for (what, identity, to, request) in cases {
        let response = request_vote(&cluster, identity, to, request).await;
        let status = response.expect_err(what);
        assert_eq!(status.code(), Code::PermissionDenied, "{what}: {status}");
    }
    assert_eq!(cluster.nodes[0].group().status().term, term);
    cluster.write("a", 1).await;
}

#[tokio::test]
async fn node_that_lost_entries_grants_no_vote_while_stopping() {
    let cluster = TestCluster::bootstrapped(3).await;
    let (lost, candidate) = (&cluster.nodes[0], cluster.nodes[1].identity());
    let request = vote_request(lost.group().status().term + 1, 2);
    lost.group().note_lost("on purpose".to_owned());
    let refused = request_vote(&cluster, candidate, Party::from(&lost.info), request).await.expect_err("it does not vote");
    assert_eq!(refused.code(), Code::DataLoss, "{refused}");
}

/// A connector whose next connection goes to the stored address, whichever was requested.
struct Misrouted(Connector, Mutex<Option<String>>);

impl PeerConnector for Misrouted {
    fn channel(&self, address: &str) -> Result<tonic::transport::Channel, String> {
        self.0.channel(self.1.lock().unwrap().take().as_deref().unwrap_or(address))
    }
}

#[tokio::test(start_paused = true)]
async fn name_that_resolved_to_another_node_is_resolved_again() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let leader = cluster.leader().await;
    let [intended, other, client_node] = [0, 1, 2].map(|step| &cluster.nodes[(leader + step) % 3]);
    let connector = Connector { network: cluster.network.clone(), from: client_node.info.peer_address.clone() };
    let peers = Peers::new(
        client_node.identity(),
        1,
        Arc::new(Misrouted(connector, Mutex::new(Some(other.info.peer_address.clone())))),
        None,
    );
    let ask = async || {
        peers.read_index(&intended.info, SHARD, ReadKind::Acknowledged, STREAM_STALL_MAX).await.map_err(|status| status.code())
    };
    assert_eq!(ask().await, Err(Code::PermissionDenied));
    tokio::time::sleep(RECONNECT_INTERVAL_MIN).await;
    assert_eq!(ask().await, Err(Code::PermissionDenied));
    assert!(ask().await.is_ok());
}

/// Models a removed node that keeps running while its name is reassigned to its replacement.
#[tokio::test(start_paused = true)]
async fn fresh_probe_bypasses_a_cached_link() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let [now, before, client_node] = [0, 1, 2].map(|index| &cluster.nodes[index]);
    let connector = Connector { network: cluster.network.clone(), from: client_node.info.peer_address.clone() };
    let misrouted = Arc::new(Misrouted(connector, Mutex::default()));
    let with_a_cached_link = || {
        *misrouted.1.lock().unwrap() = Some(before.info.peer_address.clone());
        let peers = Peers::new(client_node.identity(), 1, misrouted.clone(), None);
        peers.link(&now.info.peer_address).expect("valid address");
        peers
    };
    let peers = with_a_cached_link();
    assert_eq!(peers.probe_uncached(&now.info.peer_address).await.expect("it responds").node, now.info);
    assert_eq!(peers.probe_all(vec![now.info.clone()]).await.len(), 1, "the cached link is replaced");
    with_a_cached_link().check_advertised(&now.info, "10.0.0.4:1").await.expect("it is reachable at its advertised address");
}

#[tokio::test]
async fn malformed_rpc_fails_and_the_shard_continues() {
    let cluster = TestCluster::bootstrapped(1).await;
    let target = Party::from(&cluster.nodes[0].info);
    let identity = Identity { node_id: NodeId(2), instance_id: Uuid::from_u128(2), ..cluster.nodes[0].identity() };
    let peers = caller(&cluster, identity);
    let link = peers.link("peer-1:1").unwrap();

    let no_vote = proto::VoteRequest { shard: 0, ..Default::default() };
    let response = request_vote(&cluster, identity, target, no_vote).await;
    assert_eq!(response.unwrap_err().code(), Code::InvalidArgument);

    let append = |shard: u32, index: u64, record: &'static [u8]| proto::AppendRequest {
        shard,
        vote: Some(proto::Vote { term: 1 << 20, node_id: 2, committed: true }),
        previous: None,
        committed: None,
        entries: vec![proto::Entry { term: 1, leader: 2, index, record: bytes::Bytes::from_static(record) }],
        acknowledged: None,
    };
    let cases = [
        ("no such shard", append(9, 0, &[1, 0]), Code::Aborted),
        ("a shard out of range", append(70_000, 0, &[1, 0]), Code::InvalidArgument),
        ("a hole", append(0, 7, &[1, 0]), Code::InvalidArgument),
        ("an unknown record", append(0, 0, &[1, 9]), Code::InvalidArgument),
        ("an empty record", append(0, 0, &[]), Code::InvalidArgument),
    ];
    for (what, message, code) in cases {
        let request = peers.request(tokio_stream::iter([message]), Some(target));
        let mut client = link.client();
        let response = client.append(request).await;
        assert_eq!(response.map(|_| ()).expect_err(what).code(), code, "{what}");
    }

    let parts = [proto::CheckpointPart { part: Some(proto::checkpoint_part::Part::Frame(bytes::Bytes::new())) }];
    let request = peers.request(tokio_stream::iter(parts), Some(target));
    let mut client = link.client();
    assert_eq!(client.checkpoint(request).await.unwrap_err().code(), Code::InvalidArgument);
    cluster.write("a", 1).await;
}

#[tokio::test]
async fn entry_of_a_newer_version_stops_the_shard_without_quarantine() {
    let cluster = TestCluster::bootstrapped(3).await;
    let (peers, target) = (caller(&cluster, cluster.nodes[1].identity()), Party::from(&cluster.nodes[0].info));
    let entry = proto::Entry { term: 1, leader: 2, index: 0, record: bytes::Bytes::from_static(&[2, 0]) };
    let vote = Some(proto::Vote { term: 1, node_id: 2, committed: true });
    let message = proto::AppendRequest { vote, entries: vec![entry], ..Default::default() };
    let mut client = peers.link("peer-1:1").unwrap().client();
    client.append(peers.request(tokio_stream::iter([message]), Some(target))).await.expect_err("it is rejected");
    let mut failed = cluster.nodes[0].group().failed();
    let stopped = tokio::time::timeout(STREAM_STALL_MAX * 20, failed.wait_for(Option::is_some)).await;
    let fatal = stopped.expect("it stops").unwrap().clone().unwrap();
    assert!(
        fatal.reason.ends_with("version 2 is not known to this build, which knows up to 1") && !fatal.is_permanent,
        "{fatal:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn append_stream_is_declined_and_not_queued_while_the_core_waits_for_disk() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    let (node, sender) = (&cluster.nodes[0], cluster.nodes[1].identity());
    let (term, target) = (node.group().status().term, Party::from(&node.info));
    node.hold_syncs(true);
    let voting = tokio::time::timeout(STREAM_STALL_MAX, request_vote(&cluster, sender, target, vote_request(term + 1, 2))).await;
    assert!(voting.is_err(), "it waits for its vote to be synced");
    // If it were processed, the node's term would show it.
    let vote = Some(proto::Vote { term: term + 1_000, node_id: 2, committed: true });
    let (peers, message) = (caller(&cluster, sender), proto::AppendRequest { vote, ..Default::default() });
    let mut client = peers.link("peer-1:1").unwrap().client();
    let refused =
        client.append(peers.request(tokio_stream::iter([message]), Some(target))).await.expect_err("no stream stays open unread");
    assert_eq!(refused.code(), RETRY_LATER, "{refused}");
    node.hold_syncs(false);
    cluster.write("a", 2).await;
    cluster.converge("a", &[1, 2]).await;
    assert!(node.group().status().term < term + 1_000);
}

#[tokio::test]
async fn second_initialization_is_rejected() {
    let cluster = TestCluster::bootstrapped(1).await;
    let refused = cluster.nodes[0].group().initialize(vec![cluster.nodes[0].info.clone()]).await;
    assert!(refused.is_err());
}

#[tokio::test]
async fn unreachable_peer_is_not_retried_in_a_hot_loop() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    cluster.nodes[dead].kill();
    let (from, to) = (cluster.nodes[leader].info.peer_address.clone(), cluster.nodes[dead].info.peer_address.clone());
    // Connections are refused immediately and replication always has data, which invites a busy loop.
    cluster.network.isolate(&to);
    let before = cluster.network.connects(&from, &to);
    let started = tokio::time::Instant::now();
    let mut number = 0;
    while started.elapsed() < Duration::from_secs(1) {
        number += 1;
        cluster.write("a", number).await;
    }
    let tried = cluster.network.connects(&from, &to) - before;
    assert!(tried <= 60, "{tried} connections were tried in a second");
    assert!(tried >= 1, "it was not tried at all");
}

#[tokio::test]
async fn uninitialized_node_stays_idle() {
    let cluster = TestCluster::bootstrapped(1).await;
    let mut lone = Node::new(9, cluster.nodes[0].cluster_id);
    lone.start(&cluster.network).await.expect("it starts");
    cluster.write("a", 1).await;
    let status = until("a status", || Some(lone.group().status())).await;
    assert_eq!((status.term, status.leader, status.last), (0, None, None));
}

/// A node's checkpoint: its header as a leader would send it, and its frames.
async fn checkpoint_of(node: &Node, vote: proto::Vote) -> (proto::CheckpointHead, Vec<bytes::Bytes>) {
    let checkpoint = node.group().store().checkpoint().await.expect("a checkpoint");
    let applied = checkpoint.applied().expect("something is applied");
    let applied = proto::LogId { term: applied.term, leader: applied.leader, index: applied.index };
    let mut frames = Vec::new();
    let mut cursor = Some(cairn_storage::CheckpointCursor::default());
    while let Some(at) = cursor {
        let (frame, next) = checkpoint.read(at).await.expect("a frame");
        frames.push(frame);
        cursor = next;
    }
    (proto::CheckpointHead { shard: u32::from(SHARD.0), vote: Some(vote), applied: Some(applied), disk_bytes: 0 }, frames)
}

#[tokio::test]
async fn malformed_checkpoint_is_rejected_and_the_shard_continues() {
    use proto::checkpoint_part::Part;
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    for number in 1..=30 {
        cluster.write("a", number).await;
    }
    // Make the target lag, so that every checkpoint would be new to it.
    let leader = cluster.leader().await;
    let (source, target) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[target].kill();
    cluster.start(target).await;
    let term = cluster.nodes[leader].group().status().term;
    let from = cluster.nodes[source].identity();
    let vote = proto::Vote { term: term + 1, node_id: from.node_id.0, committed: true };
    let (head, frames) = checkpoint_of(&cluster.nodes[source], vote).await;
    let head_beyond = {
        let mut beyond = head;
        beyond.applied.as_mut().expect("it is there").index += 1_000;
        beyond
    };
    let frame = |index: usize| Part::Frame(frames[index].clone());
    let all = || (0..frames.len()).map(frame);
    let count = frames.len() as u64;
    assert!(count >= 2, "records and an end");
    let cases: Vec<(&str, Vec<Part>)> = vec![
        ("frames in reverse order", [Part::Head(head)].into_iter().chain(all().rev()).chain([Part::End(count)]).collect()),
        ("a frame twice", vec![Part::Head(head), frame(0), frame(0), Part::End(2)]),
        ("a frame too few", vec![Part::Head(head), frame(0), Part::End(1)]),
        ("another count", [Part::Head(head)].into_iter().chain(all()).chain([Part::End(count + 1)]).collect()),
        ("two heads", vec![Part::Head(head), Part::Head(head)]),
        ("an immediate end", vec![Part::Head(head), Part::End(0)]),
        ("a truncated stream", vec![Part::Head(head), frame(0)]),
        ("a header with a later index", [Part::Head(head_beyond)].into_iter().chain(all()).chain([Part::End(count)]).collect()),
    ];
    let peers = caller(&cluster, from);
    let target_party = Party::from(&cluster.nodes[target].info);
    for (what, parts) in cases {
        let parts = parts.into_iter().map(|part| proto::CheckpointPart { part: Some(part) });
        let request = peers.request(tokio_stream::iter(parts.collect::<Vec<_>>()), Some(target_party));
        let mut client = peers.link(&cluster.nodes[target].info.peer_address).unwrap().client();
        let status = client.checkpoint(request).await.map(|_| ()).expect_err(what);
        assert!(matches!(status.code(), Code::Internal | Code::DataLoss | Code::InvalidArgument), "{what}: {status}");
    }
    assert_eq!(*cluster.nodes[target].group().failed().borrow(), None, "nothing broke");
    cluster.write("a", 31).await;
    cluster.converge("a", &(1..=31).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn checkpoint_with_another_nodes_vote_and_foreign_change_are_rejected() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let (honest, target) = (cluster.nodes[1].identity(), Some(Party::from(&cluster.nodes[0].info)));
    let vote = proto::Vote { term: cluster.nodes[0].group().status().term + 1, node_id: 3, committed: true };
    let (head, _) = checkpoint_of(&cluster.nodes[1], vote).await;
    let (member, foreign) = (caller(&cluster, honest), caller(&cluster, Identity { cluster_id: Uuid::from_u128(7), ..honest }));
    let parts = tokio_stream::iter([proto::CheckpointPart { part: Some(proto::checkpoint_part::Part::Head(head)) }]);
    let installed = member.link("peer-1:1").unwrap().client().checkpoint(member.request(parts, target)).await.map(drop);
    let change = foreign.request(proto::ChangeMembersRequest::default(), target);
    let changed = foreign.link("peer-1:1").unwrap().client().change_members(change).await.map(drop);
    assert_eq!([installed, changed].map(|response| response.map_err(|status| status.code())), [Err(Code::PermissionDenied); 2]);
}

/// With one voter down and one wiped, the empty node must not give the remaining one a quorum.
#[tokio::test]
async fn wiped_node_neither_votes_nor_counts_under_its_old_id() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let (wiped, down) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[down].kill();
    cluster.nodes[wiped].kill();
    cluster.nodes[wiped].wipe(Uuid::from_u128(0xdead));
    cluster.start(wiped).await;
    let outcome =
        tokio::time::timeout(Duration::from_secs(2), cluster.nodes[leader].group().propose(super::harness::write("a", 2))).await;
    assert!(!matches!(outcome, Ok(Ok(_))), "the wiped node must not help to commit: {outcome:?}");
    assert_eq!(cluster.nodes[wiped].group().status().last, None, "nothing reached it");
    cluster.start(down).await;
    cluster.write("a", 2).await;
    cluster.converge_on(&[leader, down], "a", &[1, 2]).await;
}

#[tokio::test]
async fn probing_an_address_caches_no_link() {
    let cluster = TestCluster::bootstrapped(1).await;
    let peers = caller(&cluster, cluster.nodes[0].identity());
    for port in 0..50 {
        peers.probe(&format!("nobody:{port}")).await.expect_err("nothing listens there");
    }
    peers.probe("peer-1:1").await.expect("it responds");
    assert_eq!(peers.cached_links(), 0);
}

#[tokio::test]
async fn only_transport_failures_back_off_a_link() {
    let cluster = TestCluster::bootstrapped(1).await;
    let peers = caller(&cluster, Identity { node_id: NodeId(2), instance_id: Uuid::from_u128(2), ..cluster.nodes[0].identity() });
    let target = Party::from(&cluster.nodes[0].info);
    let link = peers.link("peer-1:1").unwrap();
    let ask = || {
        let request = peers.request(proto::ReadIndexRequest { shard: 9, waits_for_pending: false }, Some(target));
        link.unary(crate::limits::REQUEST_TIMEOUT, |mut client| async move { client.read_index(request).await })
    };
    let error = ask().await.expect_err("there is no such shard");
    assert!(error.message().contains("not open"), "{error}");
    assert!(link.check_open().is_ok(), "the link stays usable for other shards");
    cluster.network.isolate("outsider");
    ask().await.expect_err("the connection breaks");
    ask().await.expect_err("it cannot be reached");
    assert!(link.check_open().is_err(), "the link is backed off");
}

/// All shards' heartbeats from one peer come over one stream.
#[tokio::test(start_paused = true)]
async fn stuck_shard_does_not_block_other_heartbeats() {
    assert_responds_after_stuck_heartbeats(2 * HEARTBEATS_IN_FLIGHT_MAX as u64, 6 * STREAM_STALL_MAX).await;
}

#[tokio::test(start_paused = true)]
async fn heartbeat_limit_covers_all_shards_during_a_disk_stall() {
    let heartbeat = Timing::default().heartbeat;
    let rounds = STREAM_STALL_MAX.div_duration_f32(heartbeat).ceil() as u64;
    assert_responds_after_stuck_heartbeats(rounds * u64::from(cairn_machine::limits::SHARDS_MAX), heartbeat).await;
}

/// Sends `last` heartbeats that wait for a stalled disk, then one for another shard, which must get a response in time.
async fn assert_responds_after_stuck_heartbeats(last: u64, time_max: Duration) {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    let (target, honest) = (Party::from(&cluster.nodes[0].info), cluster.nodes[1].identity());
    cluster.network.isolate("peer-1:1");
    // Block its core on a vote's fsync, either for its own campaign or for this request.
    cluster.nodes[0].hold_syncs(true);
    let term = cluster.nodes[0].group().term();
    let stuck =
        tokio::time::timeout(Duration::from_secs(2), request_vote(&cluster, honest, target, vote_request(term + 9, 2))).await;
    assert!(!matches!(stuck, Ok(Ok(_))), "its vote is not synced: {stuck:?}");

    let peers = caller(&cluster, honest);
    let link = peers.link("peer-1:1").unwrap();
    let beat = move |ticket: u64, shard: u32| {
        let vote = proto::Vote { term: term + 9, node_id: 2, committed: true };
        let append = proto::AppendRequest { shard, vote: Some(vote), ..Default::default() };
        proto::Beats { beats: vec![proto::Beat { ticket, append: Some(append), ..proto::Beat::default() }] }
    };
    let (beats, stream) = tokio::sync::mpsc::channel(64);
    let request = peers.request(tokio_stream::wrappers::ReceiverStream::new(stream), Some(target));
    let mut client = link.client();
    let mut replies = client.beat(request).await.expect("a stream").into_inner();
    tokio::spawn(async move {
        for ticket in 0..last {
            beats.send(beat(ticket, u32::from(SHARD.0))).await.expect("the stream is open");
        }
        // A heartbeat for a shard that is not open gets an immediate response.
        beats.send(beat(last, 9)).await.expect("the stream is open");
        std::future::pending::<()>().await;
    });
    let responded = async {
        loop {
            let message = replies.message().await.expect("the stream is open").expect("the stream does not end");
            if message.replies.iter().any(|reply| reply.ticket == last) {
                return;
            }
        }
    };
    tokio::time::timeout(time_max, responded).await.expect("the other shard's heartbeat gets a response");
}
