//! What comes to the peer port from somebody who has no business there changes nothing.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_machine::NodeId;
use tonic::{Code, Request};
use uuid::Uuid;

use super::network::Connector;
use super::world::{Node, SHARD, World, until};
use crate::cluster::bootstrap::left_out;
use crate::identity::{Identity, Party};
use crate::limits::{BEATS_IN_FLIGHT_MAX, RECONNECT_INTERVAL_MIN, STREAM_STALL_MAX};
use crate::transport::peers::{Behind, NOT_NOW, PeerConnector, Peers};
use crate::{Birth, BirthError, Groups, NodeCard, PeerService, Timing, form, proto};

/// A caller with an identity of its choice.
pub(super) fn caller(world: &World, identity: Identity) -> Arc<Peers> {
    let connector = Connector { network: world.network.clone(), from: "stranger".to_owned() };
    Peers::new(identity, Arc::new(connector))
}

fn vote_request(term: u64, node_id: u64) -> proto::VoteRequest {
    let ballot = proto::Ballot { term, node_id, committed: false };
    let last = proto::LogId { term, leader: node_id, index: 1 << 40 };
    proto::VoteRequest { shard: u32::from(SHARD.0), ballot: Some(ballot), last: Some(last), handed_over_by: None }
}

async fn vote(
    world: &World,
    identity: Identity,
    to: Party,
    request: proto::VoteRequest,
) -> Result<proto::VoteReply, tonic::Status> {
    let peers = caller(world, identity);
    // As if it had been handed the shard: no lease stands in its way.
    let voted = world.nodes[0].group().status().vote;
    let handed_over_by = Some(proto::Ballot { term: voted.term, node_id: voted.node_id.0, committed: voted.is_elected });
    let request: Request<_> = peers.request(proto::VoteRequest { handed_over_by, ..request }, Some(to));
    let link = peers.link("peer-1:1").unwrap();
    let mut client = link.client();
    client.vote(request).await.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn a_call_of_a_foreign_cluster_node_or_birth_is_refused_and_moves_no_term() {
    let world = World::born(3).await;
    let term = world.nodes[0].group().status().term;
    let target = Party::from(&world.nodes[0].info);
    let honest = world.nodes[1].identity();
    let cases = [
        ("another cluster", Identity { cluster_id: Uuid::from_u128(7), ..honest }, target, vote_request(term + 1, 2)),
        ("another birth", Identity { birth_id: Uuid::from_u128(7), ..honest }, target, vote_request(term + 1, 2)),
        ("another target", honest, Party { node_id: NodeId(3), ..target }, vote_request(term + 1, 2)),
        ("another birth of the target", honest, Party { birth_id: Uuid::from_u128(7), ..target }, vote_request(term + 1, 2)),
        ("a ballot of another node", honest, target, vote_request(term + 1, 3)),
        ("an absurd term", honest, target, vote_request(u64::MAX, 2)),
        ("a term that leaps", honest, target, vote_request(term + (1 << 41), 2)),
    ];
    for (what, identity, to, request) in cases {
        let answer = vote(&world, identity, to, request).await;
        let status = answer.expect_err(what);
        assert_eq!(status.code(), Code::PermissionDenied, "{what}: {status}");
    }
    assert_eq!(world.nodes[0].group().status().term, term);
    world.write("a", 1).await;
}

#[tokio::test]
async fn a_node_that_has_lost_what_it_acknowledged_gives_no_vote_while_it_ends() {
    let world = World::born(3).await;
    let (lost, candidate) = (&world.nodes[0], world.nodes[1].identity());
    let request = vote_request(lost.group().status().term + 1, 2);
    lost.group().note_lost("on purpose".to_owned());
    let refused = vote(&world, candidate, Party::from(&lost.info), request).await.expect_err("it does not vote");
    assert_eq!(refused.code(), Code::DataLoss, "{refused}");
}

/// The first connection leads to this address, whichever is asked for.
struct Misled(Connector, Mutex<Option<String>>);

impl PeerConnector for Misled {
    fn channel(&self, address: &str) -> Result<tonic::transport::Channel, String> {
        self.0.channel(self.1.lock().unwrap().take().as_deref().unwrap_or(address))
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_that_has_led_to_another_node_is_looked_up_again() {
    let world = World::born_here(3, 1).await;
    let leader = world.leader().await;
    let [meant, other, asking] = [0, 1, 2].map(|step| &world.nodes[(leader + step) % 3]);
    let connector = Connector { network: world.network.clone(), from: asking.info.peer_address.clone() };
    let peers = Peers::new(asking.identity(), Arc::new(Misled(connector, Mutex::new(Some(other.info.peer_address.clone())))));
    let ask = async || {
        peers.read_index(&meant.info, SHARD, Behind::Acknowledged, STREAM_STALL_MAX).await.map_err(|status| status.code())
    };
    assert_eq!(ask().await, Err(Code::PermissionDenied));
    tokio::time::sleep(RECONNECT_INTERVAL_MIN).await;
    assert_eq!(ask().await, Err(Code::PermissionDenied));
    assert!(ask().await.is_ok());
}

/// As when a removed node runs on, and its name is given to the one that is added in its place.
#[tokio::test(start_paused = true)]
async fn who_is_at_an_address_is_not_asked_of_whoever_a_kept_link_leads_to() {
    let world = World::born_here(3, 1).await;
    let [now, before, asking] = [0, 1, 2].map(|index| &world.nodes[index]);
    let connector = Connector { network: world.network.clone(), from: asking.info.peer_address.clone() };
    let misled = Arc::new(Misled(connector, Mutex::default()));
    let with_a_kept_link = || {
        *misled.1.lock().unwrap() = Some(before.info.peer_address.clone());
        let peers = Peers::new(asking.identity(), misled.clone());
        peers.link(&now.info.peer_address).expect("it is an address");
        peers
    };
    let peers = with_a_kept_link();
    assert_eq!(peers.hello_anew(&now.info.peer_address).await.expect("it answers").node, now.info);
    assert_eq!(peers.greet(vec![now.info.clone()]).await.len(), 1, "and so from then on");
    with_a_kept_link().check_advertised(&now.info, "10.0.0.4:1").await.expect("it is where it advertises");
}

#[tokio::test]
async fn a_malformed_call_is_an_error_and_the_shard_goes_on() {
    let world = World::born(1).await;
    let target = Party::from(&world.nodes[0].info);
    let identity = Identity { node_id: NodeId(2), birth_id: Uuid::from_u128(2), ..world.nodes[0].identity() };
    let peers = caller(&world, identity);
    let link = peers.link("peer-1:1").unwrap();

    let no_ballot = proto::VoteRequest { shard: 0, ..Default::default() };
    let answer = vote(&world, identity, target, no_ballot).await;
    assert_eq!(answer.unwrap_err().code(), Code::InvalidArgument);

    let append = |shard: u32, index: u64, record: &'static [u8]| proto::AppendRequest {
        shard,
        ballot: Some(proto::Ballot { term: 1 << 20, node_id: 2, committed: true }),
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
        let answer = client.append(request).await;
        assert_eq!(answer.map(|_| ()).expect_err(what).code(), code, "{what}");
    }

    let parts = [proto::CheckpointPart { part: Some(proto::checkpoint_part::Part::Frame(bytes::Bytes::new())) }];
    let request = peers.request(tokio_stream::iter(parts), Some(target));
    let mut client = link.client();
    assert_eq!(client.checkpoint(request).await.unwrap_err().code(), Code::InvalidArgument);
    world.write("a", 1).await;
}

#[tokio::test]
async fn an_entry_of_a_newer_version_stops_the_shard_and_condemns_nothing() {
    let world = World::born(3).await;
    let (peers, target) = (caller(&world, world.nodes[1].identity()), Party::from(&world.nodes[0].info));
    let entry = proto::Entry { term: 1, leader: 2, index: 0, record: bytes::Bytes::from_static(&[2, 0]) };
    let ballot = Some(proto::Ballot { term: 1, node_id: 2, committed: true });
    let message = proto::AppendRequest { ballot, entries: vec![entry], ..Default::default() };
    let mut client = peers.link("peer-1:1").unwrap().client();
    client.append(peers.request(tokio_stream::iter([message]), Some(target))).await.expect_err("it is refused");
    let mut failed = world.nodes[0].group().failed();
    let stopped = tokio::time::timeout(STREAM_STALL_MAX * 20, failed.wait_for(Option::is_some)).await;
    let fatal = stopped.expect("it stops").unwrap().clone().unwrap();
    assert!(
        fatal.reason.ends_with("version 2 is not known to this build, which knows up to 1") && !fatal.is_lasting,
        "{fatal:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_append_stream_is_declined_while_the_core_waits_for_its_disk_and_leaves_nothing_in_its_queue() {
    let world = World::born_here(3, 1).await;
    world.write("a", 1).await;
    let (node, sender) = (&world.nodes[0], world.nodes[1].identity());
    let (term, target) = (node.group().status().term, Party::from(&node.info));
    node.hold_syncs(true);
    let voting = tokio::time::timeout(STREAM_STALL_MAX, vote(&world, sender, target, vote_request(term + 1, 2))).await;
    assert!(voting.is_err(), "it waits for its vote to be synced");
    // Its term would show that it was taken.
    let ballot = Some(proto::Ballot { term: term + 1_000, node_id: 2, committed: true });
    let (peers, message) = (caller(&world, sender), proto::AppendRequest { ballot, ..Default::default() });
    let mut client = peers.link("peer-1:1").unwrap().client();
    let refused =
        client.append(peers.request(tokio_stream::iter([message]), Some(target))).await.expect_err("none stays open unread");
    assert_eq!(refused.code(), NOT_NOW, "{refused}");
    node.hold_syncs(false);
    world.write("a", 2).await;
    world.converge("a", &[1, 2]).await;
    assert!(node.group().status().term < term + 1_000);
}

#[tokio::test]
async fn a_wiped_founder_does_not_form_a_second_cluster() {
    let mut world = World::born(3).await;
    world.write("a", 1).await;
    world.nodes[0].kill();
    world.nodes[0].wipe(Uuid::from_u128(0xdead));
    world.start(0).await;
    let refused = form(world.nodes[0].groups(), world.nodes[0].peers(), false).await;
    assert!(matches!(refused, Err(BirthError::BornAlready { .. })), "{refused:?}");
    assert!(!world.nodes[0].group().is_initialized());
    // The others go on without it, and it takes part in nothing under its old node id.
    world.write("a", 2).await;
    assert_eq!(world.nodes[0].events("a").await.len(), 0);
}

/// A cluster that was founded by one node and has two, without its founder, which has lost everything.
async fn without_its_only_founder() -> World {
    let mut world = World::born_calm(1).await;
    let (_, group, second) = super::members::learner(&mut world, 2).await;
    group.promote([second.node_id]).await.expect("it has caught up");
    world.nodes[0].kill();
    world.nodes[0].wipe(Uuid::from_u128(0xdead));
    world
}

/// It knows nobody to ask.
#[tokio::test]
async fn an_only_founder_that_was_wiped_is_called_by_the_others_and_forms_no_second_cluster() {
    let mut world = without_its_only_founder().await;
    world.nodes[0].may_be_known = true;
    world.start(0).await;
    let fatal = until("it stops", || world.nodes[0].group().failed().borrow().clone()).await;
    assert!(fatal.is_lasting && fatal.reason.contains("another birth"), "{fatal}");
    assert_eq!(form(world.nodes[0].groups(), world.nodes[0].peers(), false).await, Ok(Birth::NotOurs));
    assert!(!world.nodes[0].group().is_initialized());
}

/// What it has acknowledged may be nowhere else.
#[tokio::test]
async fn a_second_cluster_that_was_written_to_refuses_a_member_of_the_first_one_and_goes_on() {
    let mut world = without_its_only_founder().await;
    world.network.isolate(&world.nodes[0].info.peer_address);
    world.start(0).await;
    world.write_among(&[0], "a", 1, "a/1".into()).await;
    world.network.heal();
    let first_life = world.nodes[1].group().status().members.get(NodeId(1)).map(Party::from).expect("the first cluster knows it");
    let refused = vote(&world, world.nodes[1].identity(), first_life, vote_request(9, 2)).await;
    assert_eq!(refused.expect_err("another birth is meant").code(), Code::PermissionDenied);
    world.nodes[0].group().check_sound().expect("nothing is held against it");
    world.write_among(&[0], "a", 2, "a/2".into()).await;
}

#[tokio::test(start_paused = true)]
async fn an_only_founder_whom_nobody_calls_forms_its_cluster_within_two_seconds() {
    let mut world = World::new(1);
    world.found();
    world.nodes[0].may_be_known = true;
    let begun = tokio::time::Instant::now();
    let group = world.nodes[0].start_here(&world.network).await;
    until("it leads", || group.is_leader().then_some(())).await;
    assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
}

#[tokio::test]
async fn a_founder_that_waits_in_vain_learns_why() {
    let look = Duration::from_millis(20);
    let mut world = World::born(3).await;
    let (groups, peers) = (world.nodes[1].groups().clone(), world.nodes[1].peers().clone());
    assert_eq!(left_out(&groups, &peers, look).await, None);

    world.nodes[1].kill();
    world.nodes[1].wipe(Uuid::from_u128(0xdead));
    world.start(1).await;
    let wiped = left_out(world.nodes[1].groups(), world.nodes[1].peers(), look).await;
    assert!(matches!(wiped, Some(BirthError::BornAlready { .. })), "{wiped:?}");

    world.nodes[2].kill();
    world.nodes[2].wipe(Uuid::from_u128(0xbeef));
    world.nodes[2].cluster_id = Uuid::from_u128(7);
    world.start(2).await;
    let foreign = left_out(world.nodes[2].groups(), world.nodes[2].peers(), look).await;
    assert!(matches!(foreign, Some(BirthError::Disagreement { .. })), "{foreign:?}");
}

#[tokio::test]
async fn founders_that_disagree_form_nothing() {
    let mut world = World::new(2);
    world.found();
    world.nodes[1].founders.0.insert(NodeId(3), "peer-3:1".to_owned());
    world.start_all().await;
    let refused = form(world.nodes[0].groups(), world.nodes[0].peers(), false).await;
    assert!(matches!(refused, Err(BirthError::Disagreement { .. })), "{refused:?}");
    assert!(world.nodes.iter().all(|node| !node.group().is_initialized()));
}

fn serve(world: &World, groups: &Arc<Groups>, address: &str) {
    let incoming = world.network.listen(address);
    tokio::spawn(PeerService::new(groups.clone()).serve(incoming, std::future::pending()));
}

/// Two founders without a shard, of which one advertises another address than the founders have.
fn founders(elsewhere: usize, advertised: &str) -> (World, [Arc<Groups>; 2]) {
    founders_with(elsewhere, |card| card.node.peer_address = advertised.to_owned())
}

fn founders_with(changed: usize, change: impl Fn(&mut NodeCard)) -> (World, [Arc<Groups>; 2]) {
    let mut world = World::new(2);
    world.found();
    let groups = [0, 1].map(|index| {
        let Node { info, cluster_id, founders, .. } = &world.nodes[index];
        let mut card = NodeCard { cluster_id: *cluster_id, node: info.clone(), shards: 1, founders: founders.clone() };
        if index == changed {
            change(&mut card);
        }
        let groups = Arc::new(Groups::new(card, &[]));
        serve(&world, &groups, &info.peer_address);
        groups
    });
    (world, groups)
}

/// Its address would be in every shard's membership, and never change.
#[tokio::test]
async fn a_founder_that_advertises_the_address_of_another_node_keeps_the_cluster_from_being_born() {
    for (mistyped, advertised) in [(0, "peer-2:1"), (1, "peer-1:1")] {
        let (world, groups) = founders(mistyped, advertised);
        let refused = form(&groups[0], &caller(&world, world.nodes[0].identity()), false).await;
        assert!(matches!(&refused, Err(BirthError::Disagreement { reason, .. }) if reason.contains(advertised)), "{refused:?}");
    }
}

#[tokio::test]
async fn founders_that_tell_clients_the_same_address_keep_the_cluster_from_being_born() {
    let (world, groups) = founders_with(1, |card| card.node.client_address = "client-1:1".to_owned());
    let refused = form(&groups[0], &caller(&world, world.nodes[0].identity()), false).await;
    assert!(matches!(&refused, Err(BirthError::Disagreement { reason, .. }) if reason.contains("client-1:1")), "{refused:?}");
}

#[tokio::test]
async fn founders_with_different_numbers_of_shards_keep_the_cluster_from_being_born() {
    let (world, groups) = founders_with(1, |card| card.shards = 2);
    let refused = form(&groups[0], &caller(&world, world.nodes[0].identity()), false).await;
    assert!(matches!(&refused, Err(BirthError::Disagreement { reason, .. }) if reason.contains("2 shards")), "{refused:?}");
}

/// It may have been started a moment later, or anew.
#[tokio::test(start_paused = true)]
async fn a_founder_that_does_not_answer_yet_where_it_advertises_is_waited_for() {
    for late in [0, 1] {
        let (world, groups) = founders(late, "late:1");
        let peers = caller(&world, world.nodes[0].identity());
        let mut forming = std::pin::pin!(form(&groups[0], &peers, false));
        let formed = tokio::time::timeout(Duration::from_secs(60), &mut forming).await;
        assert!(formed.is_err(), "nobody is there: {formed:?}");
        serve(&world, &groups[late], "late:1");
        assert_eq!(forming.await, Ok(Birth::Formed));
    }
}

#[tokio::test]
async fn a_second_initialisation_is_refused() {
    let world = World::born(1).await;
    let refused = world.nodes[0].group().initialize(vec![world.nodes[0].info.clone()]).await;
    assert!(refused.is_err());
}

#[tokio::test]
async fn an_unreachable_peer_is_not_called_in_a_hot_loop() {
    let mut world = World::born(3).await;
    let leader = world.leader().await;
    let dead = (leader + 1) % 3;
    world.nodes[dead].kill();
    let (from, to) = (world.nodes[leader].info.peer_address.clone(), world.nodes[dead].info.peer_address.clone());
    // Refused at once, which is what tempts a loop: replication has something to send all the time.
    world.network.isolate(&to);
    let before = world.network.connects(&from, &to);
    let begun = tokio::time::Instant::now();
    let mut number = 0;
    while begun.elapsed() < Duration::from_secs(1) {
        number += 1;
        world.write("a", number).await;
    }
    let tried = world.network.connects(&from, &to) - before;
    assert!(tried <= 60, "{tried} connections were tried in a second");
    assert!(tried >= 1, "it was not tried at all");
}

#[tokio::test]
async fn a_node_that_was_never_told_waits_and_disturbs_nobody() {
    let world = World::born(1).await;
    let mut lone = Node::new(9, world.nodes[0].cluster_id);
    lone.start(&world.network).await.expect("it starts");
    world.write("a", 1).await;
    let status = until("a status", || Some(lone.group().status())).await;
    assert_eq!((status.term, status.leader, status.last), (0, None, None));
}

/// The frames of a node's checkpoint, and its head as a leader would send it.
async fn checkpoint_of(node: &Node, ballot: proto::Ballot) -> (proto::CheckpointHead, Vec<bytes::Bytes>) {
    let checkpoint = node.group().tables().checkpoint().await.expect("a checkpoint");
    let applied = checkpoint.applied().expect("something is applied");
    let applied = proto::LogId { term: applied.term, leader: applied.leader, index: applied.index };
    let mut frames = Vec::new();
    let mut cursor = Some(cairn_storage::CheckpointCursor::default());
    while let Some(at) = cursor {
        let (frame, next) = checkpoint.read(at).await.expect("a frame");
        frames.push(frame);
        cursor = next;
    }
    (proto::CheckpointHead { shard: u32::from(SHARD.0), ballot: Some(ballot), applied: Some(applied), disk_bytes: 0 }, frames)
}

#[tokio::test]
async fn a_checkpoint_out_of_order_or_other_than_its_head_says_is_refused_and_the_shard_goes_on() {
    use proto::checkpoint_part::Part;
    let mut world = World::born_calm(3).await;
    for number in 1..=30 {
        world.write("a", number).await;
    }
    // The one that is meant to swallow it lags, so that every checkpoint would be news to it.
    let leader = world.leader().await;
    let (source, target) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes[target].kill();
    world.start(target).await;
    let term = world.nodes[leader].group().status().term;
    let from = world.nodes[source].identity();
    let ballot = proto::Ballot { term: term + 1, node_id: from.node_id.0, committed: true };
    let (head, frames) = checkpoint_of(&world.nodes[source], ballot).await;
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
        ("frames the other way round", [Part::Head(head)].into_iter().chain(all().rev()).chain([Part::End(count)]).collect()),
        ("a frame twice", vec![Part::Head(head), frame(0), frame(0), Part::End(2)]),
        ("a frame too few", vec![Part::Head(head), frame(0), Part::End(1)]),
        ("another count", [Part::Head(head)].into_iter().chain(all()).chain([Part::End(count + 1)]).collect()),
        ("two heads", vec![Part::Head(head), Part::Head(head)]),
        ("an end at once", vec![Part::Head(head), Part::End(0)]),
        ("it breaks off", vec![Part::Head(head), frame(0)]),
        ("a head that promises more", [Part::Head(head_beyond)].into_iter().chain(all()).chain([Part::End(count)]).collect()),
    ];
    let peers = caller(&world, from);
    let target_party = Party::from(&world.nodes[target].info);
    for (what, parts) in cases {
        let parts = parts.into_iter().map(|part| proto::CheckpointPart { part: Some(part) });
        let request = peers.request(tokio_stream::iter(parts.collect::<Vec<_>>()), Some(target_party));
        let mut client = peers.link(&world.nodes[target].info.peer_address).unwrap().client();
        let status = client.checkpoint(request).await.map(|_| ()).expect_err(what);
        assert!(matches!(status.code(), Code::Internal | Code::DataLoss | Code::InvalidArgument), "{what}: {status}");
    }
    assert_eq!(*world.nodes[target].group().failed().borrow(), None, "nothing broke");
    world.write("a", 31).await;
    world.converge("a", &(1..=31).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn neither_a_checkpoint_under_the_ballot_of_another_node_nor_a_change_from_another_cluster_is_taken() {
    let world = World::born_calm(3).await;
    world.write("a", 1).await;
    world.converge("a", &[1]).await;
    let (honest, target) = (world.nodes[1].identity(), Some(Party::from(&world.nodes[0].info)));
    let ballot = proto::Ballot { term: world.nodes[0].group().status().term + 1, node_id: 3, committed: true };
    let (head, _) = checkpoint_of(&world.nodes[1], ballot).await;
    let (member, foreign) = (caller(&world, honest), caller(&world, Identity { cluster_id: Uuid::from_u128(7), ..honest }));
    let parts = tokio_stream::iter([proto::CheckpointPart { part: Some(proto::checkpoint_part::Part::Head(head)) }]);
    let installed = member.link("peer-1:1").unwrap().client().checkpoint(member.request(parts, target)).await.map(drop);
    let change = foreign.request(proto::ChangeMembersRequest::default(), target);
    let changed = foreign.link("peer-1:1").unwrap().client().change_members(change).await.map(drop);
    assert_eq!([installed, changed].map(|answer| answer.map_err(|status| status.code())), [Err(Code::PermissionDenied); 2]);
}

/// A cluster whose voters were all wiped but one: the empty ones do not make a leader of it by voting for it.
#[tokio::test]
async fn a_wiped_node_neither_votes_nor_counts_under_its_old_id() {
    let mut world = World::born(3).await;
    world.write("a", 1).await;
    let leader = world.leader().await;
    let (wiped, down) = ((leader + 1) % 3, (leader + 2) % 3);
    world.nodes[down].kill();
    world.nodes[wiped].kill();
    world.nodes[wiped].wipe(Uuid::from_u128(0xdead));
    world.nodes[wiped].founders = crate::Founders::default();
    world.start(wiped).await;
    let outcome =
        tokio::time::timeout(Duration::from_secs(2), world.nodes[leader].group().propose(super::world::write("a", 2))).await;
    assert!(!matches!(outcome, Ok(Ok(_))), "the wiped node must not help to commit: {outcome:?}");
    assert_eq!(world.nodes[wiped].group().status().last, None, "nothing reached it");
    world.start(down).await;
    world.write("a", 2).await;
    world.converge_on(&[leader, down], "a", &[1, 2]).await;
}

#[tokio::test]
async fn asking_who_is_at_an_address_keeps_no_link_to_it() {
    let world = World::born(1).await;
    let peers = caller(&world, world.nodes[0].identity());
    for port in 0..50 {
        peers.hello(&format!("nobody:{port}"), &[]).await.expect_err("nobody is there");
    }
    peers.hello("peer-1:1", &[]).await.expect("it answers");
    assert_eq!(peers.links_kept(), 0);
}

#[tokio::test]
async fn a_peer_that_answers_is_asked_on_and_one_that_cannot_be_reached_is_left_alone() {
    let world = World::born(1).await;
    let peers = caller(&world, Identity { node_id: NodeId(2), birth_id: Uuid::from_u128(2), ..world.nodes[0].identity() });
    let target = Party::from(&world.nodes[0].info);
    let link = peers.link("peer-1:1").unwrap();
    let ask = || {
        let request = peers.request(proto::ReadIndexRequest { shard: 9, settles: false }, Some(target));
        link.unary(crate::limits::QUESTION_MAX, |mut client| async move { client.read_index(request).await })
    };
    let said = ask().await.expect_err("there is no such shard");
    assert!(said.message().contains("not open"), "{said}");
    assert!(link.check_open().is_ok(), "other shards are asked at once");
    world.network.isolate("stranger");
    ask().await.expect_err("the connection breaks");
    ask().await.expect_err("it cannot be reached");
    assert!(link.check_open().is_err(), "it is left alone for a moment");
}

/// All shards' heartbeats from one peer come over one stream.
#[tokio::test(start_paused = true)]
async fn a_shard_whose_core_is_stuck_does_not_keep_other_heartbeats_unanswered() {
    answer_behind_stuck_beats(2 * BEATS_IN_FLIGHT_MAX as u64, 6 * STREAM_STALL_MAX).await;
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_heard_at_once_behind_those_that_all_shards_send_while_a_disk_stalls() {
    let heartbeat = Timing::default().heartbeat;
    let rounds = STREAM_STALL_MAX.div_duration_f32(heartbeat).ceil() as u64;
    answer_behind_stuck_beats(rounds * u64::from(cairn_machine::limits::SHARDS_MAX), heartbeat).await;
}

/// Sends so many heartbeats that wait for a disk, and one more, which is to be answered in time.
async fn answer_behind_stuck_beats(last: u64, patience: Duration) {
    let world = World::born_here(3, 1).await;
    let (target, honest) = (Party::from(&world.nodes[0].info), world.nodes[1].identity());
    world.network.isolate("peer-1:1");
    // Its core waits in a vote for a disk that hangs, one of its own or this one.
    world.nodes[0].hold_syncs(true);
    let term = world.nodes[0].group().term();
    let stuck = tokio::time::timeout(Duration::from_secs(2), vote(&world, honest, target, vote_request(term + 9, 2))).await;
    assert!(!matches!(stuck, Ok(Ok(_))), "its vote is not synced: {stuck:?}");

    let peers = caller(&world, honest);
    let link = peers.link("peer-1:1").unwrap();
    let beat = move |ticket: u64, shard: u32| {
        let ballot = proto::Ballot { term: term + 9, node_id: 2, committed: true };
        let append = proto::AppendRequest { shard, ballot: Some(ballot), ..Default::default() };
        proto::Beats { beats: vec![proto::Beat { ticket, append: Some(append), ..proto::Beat::default() }] }
    };
    let (beats, stream) = tokio::sync::mpsc::channel(64);
    let request = peers.request(tokio_stream::wrappers::ReceiverStream::new(stream), Some(target));
    let mut client = link.client();
    let mut replies = client.beat(request).await.expect("a stream").into_inner();
    tokio::spawn(async move {
        for ticket in 0..last {
            beats.send(beat(ticket, u32::from(SHARD.0))).await.expect("the stream goes on");
        }
        // A shard that is not here is answered at once.
        beats.send(beat(last, 9)).await.expect("the stream goes on");
        std::future::pending::<()>().await;
    });
    let answered = async {
        loop {
            let message = replies.message().await.expect("the stream goes on").expect("it has no end");
            if message.replies.iter().any(|reply| reply.ticket == last) {
                return;
            }
        }
    };
    tokio::time::timeout(patience, answered).await.expect("the other shard's heartbeat is answered");
}
