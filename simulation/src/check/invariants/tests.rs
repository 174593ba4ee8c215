//! Tests that the invariant checks reject illegal logs and leaders.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_machine::{NodeId, ShardId};
use cairn_node::LimitSettings;
use cairn_node::internals::{EntryId, GroupMembers, GroupStatus, InFlight, Replication, Role, Voted};
use cairn_raft::proto::append_reply::Outcome;
use cairn_raft::proto::{self, AppendReply, AppendRequest, LogId};
use cairn_storage::log::inspect::{Content, Frame, FrameKind, Record};
use prost::Message;

use super::applied::Applied;
use super::durable::DurableShard;
use super::progress::Progress;
use super::{
    Ballot, Held, InvariantChecker, Observed, StatusSample, r01_one_leader_per_ballot, r02_log_matching, r03_leader_completeness,
    r04_state_machine_safety, r06_committed_is_immutable, r07_order_of_indexes, r08_term_never_back, r09_vote_never_back,
    r11_applied_never_back, r13_durable_acknowledgement, r16_same_bytes, silent_loss,
};

const SHARD: ShardId = ShardId(0);
const NODE: u64 = 1;

fn id(term: u64, index: u64) -> EntryId {
    EntryId { term, leader: NODE, index }
}

fn entry(id: EntryId) -> Record {
    Record { shard: SHARD, content: Content::Entry { id, payload: Bytes::new() } }
}

/// An empty frame of this batch.
fn frame(batch: u64) -> Frame {
    Frame { kind: FrameKind::Data, segment: 1, offset: 0, bytes: 0, generation: 1, batch, records: Vec::new() }
}

/// An entry that was applied while `term` was the highest term.
fn applied(entry: EntryId, term: u64) -> Applied {
    Applied { node: 2, shard: SHARD, entry, under: Ballot { term, node: NODE }, state_hash: 0, replies_hash: 0, position: 0 }
}

/// A node with entries of term 1 at `indexes`, one per batch. Entries up to `applied_to` are applied.
fn observed(indexes: &[u64], applied_to: u64) -> Observed {
    let mut observed = Observed::default();
    let durable = observed.durable.entry((NODE, SHARD)).or_default();
    indexes.iter().for_each(|index| durable.take(&frame(index + 1), &entry(id(1, *index)).content, None));
    for index in 0..=applied_to {
        let applied = applied(id(1, index), 1);
        observed.applied.insert((SHARD, index), applied);
    }
    observed
}

/// The status of a leader in term 2 whose ballot names `elected`.
fn leads(elected: u64) -> GroupStatus {
    GroupStatus {
        shard: SHARD,
        term: 2,
        vote: Voted { term: 2, node_id: NodeId(elected), is_elected: true },
        role: Role::Leader,
        leader: None,
        last: None,
        committed: None,
        applied: None,
        flushed: None,
        purged: None,
        checkpoint: None,
        members: GroupMembers::default(),
        replication: BTreeMap::new(),
        state_hash: None,
    }
}

#[test]
fn leading_with_the_ballot_of_another_node_violates_r1() {
    let check_status = |elected| r01_one_leader_per_ballot::check_status(&Observed::default(), NODE, &leads(elected));
    assert_eq!(check_status(NODE), Ok(()));
    assert_eq!(check_status(2).map_err(|(property, _)| property), Err("R1"));
}

#[test]
fn log_gap_violates_r2() {
    let write = |index| r02_log_matching::durable(&mut observed(&[0, 1], 1), NODE, &entry(id(1, index)));
    assert_eq!(write(2), Ok(()));
    assert_eq!(write(3).map_err(|(property, _)| property), Err("R2"));
}

#[test]
fn leader_without_an_applied_entry_violates_r3() {
    let check_status = |indexes: &[u64], last| {
        let status = GroupStatus { last, ..leads(NODE) };
        r03_leader_completeness::check_status(&observed(indexes, 2), NODE, &status).map_err(|(property, _)| property)
    };
    assert_eq!(check_status(&[0, 1, 2], Some(2)), Ok(()));
    assert_eq!(check_status(&[0, 1], Some(2)), Ok(()), "the last entry may be unsynced");
    assert_eq!(check_status(&[0, 1], Some(1)), Err("R3"));
    assert_eq!(check_status(&[0, 2], Some(2)), Err("R3"));
}

#[test]
fn new_entry_at_an_applied_index_violates_r3() {
    let write = |index| r03_leader_completeness::durable(&observed(&[0, 1], 1), NODE, &entry(id(2, index)));
    assert_eq!(write(2), Ok(()));
    assert_eq!(write(1).map_err(|(property, _)| property), Err("R3"));
}

#[test]
fn leader_may_lack_an_entry_that_a_later_leader_committed() {
    let mut observed = observed(&[0, 1], 1);
    observed.applied.insert((SHARD, 2), applied(id(1, 2), 3));
    let write = |term| r03_leader_completeness::durable(&observed, NODE, &entry(id(term, 2))).map_err(|(property, _)| property);
    assert_eq!((write(2), write(4)), (Ok(()), Err("R3")));
}

#[test]
fn overwriting_an_applied_entry_violates_r6() {
    let write = |index| r06_committed_is_immutable::durable(&observed(&[0, 1, 2], 1), NODE, &entry(id(2, index)));
    assert_eq!(write(2), Ok(()));
    assert_eq!(write(1).map_err(|(property, _)| property), Err("R6"));
}

#[test]
fn silently_losing_applied_entries_before_the_last_batch_violates_r13() {
    let is_kept = |applied_to, last| {
        let kept = r13_durable_acknowledgement::kept(&observed(&[0, 1, 2, 3], applied_to), NODE);
        let held = Held { durable: BTreeMap::new(), kept, former: None };
        silent_loss(&held, &[GroupStatus { last, ..leads(NODE) }]).is_none()
    };
    assert!(is_kept(3, Some(2)), "the last batch may have been torn");
    assert!(!is_kept(3, Some(1)));
    assert!(is_kept(1, Some(1)), "another leader may have truncated it");
    assert!(!is_kept(1, None));
}

#[test]
fn stale_segment_may_silently_lack_only_entries_after_the_high_water_mark() {
    let is_kept = |noted, last| {
        let observed = observed(&[0, 1, 2, 3], 3);
        let mut held = Held { kept: r13_durable_acknowledgement::kept(&observed, NODE), durable: observed.durable, former: None };
        held.keep_up_to(noted);
        silent_loss(&held, &[GroupStatus { last, ..leads(NODE) }]).is_none()
    };
    assert!(is_kept(Some(2), Some(1)));
    assert!(!is_kept(Some(2), Some(0)));
    assert!(is_kept(None, None));
}

#[test]
fn counting_an_unsynced_entry_as_replicated_violates_r13() {
    let (observed, leader) = (observed(&[0, 1], 1), NODE + 1);
    let check_status = |matched| {
        let replication = Replication { matched: Some(matched), lag_entries: 0, since_response: None };
        let status = GroupStatus { replication: BTreeMap::from([(NodeId(NODE), replication)]), ..leads(leader) };
        r13_durable_acknowledgement::check_status(&observed, leader, &status).map_err(|(property, _)| property)
    };
    assert_eq!((check_status(1), check_status(2)), (Ok(()), Err("R13")));
}

/// Encodes one message as an HTTP/2 DATA frame.
fn sent(stream: u32, message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    let len_of = |bytes: &[u8]| u32::try_from(bytes.len()).expect("the length is small").to_be_bytes();
    let data = [&[0][..], &len_of(&message), &message].concat();
    [&len_of(&data)[1..], &[0, 0], &stream.to_be_bytes(), &data].concat()
}

/// The property violated, if any, when the node acknowledges an entry of term 1 to the leader of `term`, in chunks of
/// `piece_bytes`.
fn acknowledge(observed: Observed, term: u64, index: u64, piece_bytes: usize) -> Option<&'static str> {
    let checker = InvariantChecker::default();
    *checker.lock() = observed;
    let mut conversation = checker.peer_tap(NODE).accepted();
    let vote = Some(proto::Vote { term, node_id: NODE, committed: true });
    let append = AppendRequest { vote, ..AppendRequest::default() };
    let request = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &sent(3, &append)].concat();
    request.chunks(piece_bytes).for_each(|piece| conversation.on_request_bytes(piece));
    let log_id = Some(LogId { term: 1, leader: NODE, index });
    let stored = AppendReply { outcome: Outcome::Stored.into(), log_id, vote: None };
    sent(3, &stored).chunks(piece_bytes).for_each(|piece| conversation.on_response_bytes(piece));
    assert_eq!(checker.marks().get(r13_durable_acknowledgement::MARK), Some(&1));
    checker.take_violation().map(|(property, _)| property)
}

#[test]
fn early_acknowledgement_violates_r13_for_any_chunk_size() {
    for piece_bytes in [1, 7, 1_000] {
        let of_index = |index| acknowledge(observed(&[0, 1], 1), 1, index, piece_bytes);
        assert_eq!((of_index(1), of_index(2)), (None, Some("R13")));
    }
}

#[test]
fn early_acknowledgement_violates_r13_unless_its_leader_is_superseded() {
    let to_leader_of = |term| {
        let mut observed = observed(&[0, 1], 1);
        observed.durable.entry((NODE, SHARD)).or_default().vote = Some((Ballot { term: 3, node: NODE }, true));
        acknowledge(observed, term, 2, 1_000)
    };
    assert_eq!((to_leader_of(3), to_leader_of(2)), (Some("R13"), None));
}

#[test]
fn shorter_log_after_restart_or_released_live_entry_violates_r13() {
    let observed = observed(&[0, 1], 1);
    let progress = Progress { last: Some(1), ..Progress::default() };
    let start = |last| {
        let status = GroupStatus { last, ..leads(NODE) };
        r13_durable_acknowledgement::check_restart(&observed, NODE, &progress, &status).map_err(|(property, _)| property)
    };
    assert_eq!((start(Some(1)), start(Some(0))), (Ok(()), Err("R13")));
    let segment = frame(1).segment;
    let release =
        |segment| r13_durable_acknowledgement::segment_released(&observed, NODE, segment).map_err(|(property, _)| property);
    assert_eq!((release(segment + 1), release(segment)), (Ok(()), Err("R13")));
}

#[test]
fn membership_change_requires_a_quorum_of_some_possible_voter_set() {
    let checker = InvariantChecker::default();
    checker.lock().voters.insert(SHARD, BTreeSet::from([vec![1, 2, 3]]));
    let is_enough = |nodes: &[u64]| {
        let mut observed = checker.lock();
        observed.durable = nodes.iter().map(|node| ((*node, SHARD), DurableShard::default())).collect();
        observed.holders(SHARD, |_| true).is_some_and(|holders| holders.are_a_quorum())
    };
    assert!(is_enough(&[1, 3]) && !is_enough(&[2, 4]));
    checker.voters_change(Some(4), Some(1));
    assert!(is_enough(&[1, 3]) && is_enough(&[2, 4]));
    assert!(!is_enough(&[1, 4]) && !is_enough(&[2]));
}

#[test]
fn restoring_a_disk_does_not_undo_an_earlier_replacement() {
    let checker = InvariantChecker::default();
    let is_known_after = |held| {
        checker.remember(NODE, held);
        !checker.lock().forgotten.contains_key(&NODE)
    };
    assert!(is_known_after(checker.forget(NODE)));
    let _ = checker.forget(NODE);
    assert!(!is_known_after(checker.forget(NODE)));
}

#[test]
fn two_entries_applied_at_one_index_violate_r4() {
    let second =
        |entry| r04_state_machine_safety::applied(&applied(id(1, 3), 1), &applied(entry, 2)).map_err(|(property, _)| property);
    assert_eq!(second(id(1, 3)), Ok(()));
    assert_eq!(second(id(2, 3)), Err("R4"));
}

#[test]
fn purging_unflushed_entries_violates_r7() {
    let check_status = |purged| {
        let status =
            GroupStatus { purged, flushed: Some(3), applied: Some(4), last: Some(4), checkpoint: Some(3), ..leads(NODE) };
        r07_order_of_indexes::check_status(NODE, &status).map_err(|(property, _)| property)
    };
    assert_eq!(check_status(Some(3)), Ok(()));
    assert_eq!(check_status(Some(4)), Err("R7"));
}

#[test]
fn flushing_unsynced_entries_violates_r7() {
    let seen = StatusSample {
        node: NODE,
        incarnation: 1,
        in_flight: InFlight::default(),
        limits: LimitSettings::default(),
        shards: Vec::new(),
    };
    let flushed = |to| GroupStatus { flushed: Some(to), applied: Some(3), last: Some(3), role: Role::Follower, ..leads(2) };
    let check_status = |to| {
        let mut observed = observed(&[0, 1, 2], 3);
        observed.last.insert((NODE, SHARD), (seen.incarnation, flushed(1)));
        observed.check_shard(&seen, &flushed(to)).map_err(|(property, _)| property)
    };
    assert_eq!((check_status(2), check_status(3)), (Ok(()), Err("R7")));
}

#[test]
fn regressing_term_or_vote_violates_r8_or_r9() {
    let progress = |term, node| Progress { ballot: Ballot { term, node }, ..Progress::default() };
    let of_term =
        |term| r08_term_never_back::check_status(NODE, &progress(term, NODE), &leads(NODE)).map_err(|(property, _)| property);
    assert_eq!((of_term(2), of_term(3)), (Ok(()), Err("R8")));
    let for_node =
        |node| r09_vote_never_back::check_status(NODE, &progress(2, node), &leads(NODE)).map_err(|(property, _)| property);
    assert_eq!((for_node(NODE), for_node(NODE + 1)), (Ok(()), Err("R9")));
}

#[test]
fn decreasing_applied_index_violates_r11() {
    let applied = |applied| GroupStatus { applied, ..leads(NODE) };
    let then = |to| r11_applied_never_back::check_status(NODE, &applied(Some(5)), &applied(to)).map_err(|(property, _)| property);
    assert_eq!((then(Some(5)), then(Some(4))), (Ok(()), Err("R11")));
}

#[test]
fn differing_entry_bytes_violate_r16() {
    let mut observed = Observed::default();
    let mut write = |node, payload| {
        let record = Record { shard: SHARD, content: Content::Entry { id: id(1, 3), payload: Bytes::from_static(payload) } };
        r16_same_bytes::durable(&mut observed, node, &record).map_err(|(property, _)| property)
    };
    assert_eq!((write(1, b"one"), write(2, b"one"), write(3, b"other")), (Ok(()), Ok(()), Err("R16")));
}

#[test]
fn node_with_a_replaced_disk_counts_only_for_entries_it_has_held() {
    let checker = InvariantChecker::default();
    *checker.lock() = observed(&[0, 1], 1);
    let _ = checker.forget(NODE);
    let holds = |index| checker.lock().holds(NODE, SHARD, |durable| durable.has(index));
    assert!(holds(1) && !holds(2));
    let durable = &entry(id(1, 2)).content;
    checker.lock().durable.entry((NODE, SHARD)).or_default().take(&frame(3), durable, None);
    assert!(holds(2));
}
