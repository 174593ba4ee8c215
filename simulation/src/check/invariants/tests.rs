//! Logs and leaders that no world should show.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_machine::{NodeId, ShardId};
use cairn_node::{EntryId, GroupMembers, GroupStatus, InFlight, LimitSettings, Replication, Role, Voted};
use cairn_raft::proto::append_reply::Outcome;
use cairn_raft::proto::{self, AppendReply, AppendRequest, LogId};
use cairn_storage::log::inspect::{Content, Frame, FrameKind, Record};
use prost::Message;

use super::applied::Applied;
use super::durable::DurableShard;
use super::past::Past;
use super::{
    Ballot, Held, Known, Seen, Watch, lost_in_silence, r01_one_leader_a_ballot, r02_log_matching, r03_leader_completeness,
    r04_state_machine_safety, r06_committed_is_immutable, r07_order_of_indexes, r08_term_never_back, r09_vote_never_back,
    r11_applied_never_back, r13_durable_acknowledgement, r16_same_bytes,
};

const SHARD: ShardId = ShardId(0);
const NODE: u64 = 1;

fn id(term: u64, index: u64) -> EntryId {
    EntryId { term, leader: NODE, index }
}

fn entry(id: EntryId) -> Record {
    Record { shard: SHARD, content: Content::Entry { id, payload: Bytes::new() } }
}

/// A batch that was written as one.
fn frame(batch: u64) -> Frame {
    Frame { kind: FrameKind::Data, segment: 1, offset: 0, bytes: 0, generation: 1, batch, records: Vec::new() }
}

/// An entry that was applied when nobody led in a greater term than this.
fn applied(entry: EntryId, term: u64) -> Applied {
    Applied { node: 2, shard: SHARD, entry, under: Ballot { term, node: NODE }, state_hash: 0, replies_hash: 0 }
}

/// A node that holds the entries of term 1 at these indexes, each in a batch of its own, where everything up to `applied_to` was applied.
fn known(indexes: &[u64], applied_to: u64) -> Known {
    let mut known = Known::default();
    let durable = known.durable.entry((NODE, SHARD)).or_default();
    indexes.iter().for_each(|index| durable.take(&frame(index + 1), &entry(id(1, *index)).content, None));
    for index in 0..=applied_to {
        let applied = applied(id(1, index), 1);
        known.applied.insert((SHARD, index), applied);
    }
    known
}

/// The node leads in term 2, by a ballot that names `elected`.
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
fn who_leads_by_the_ballot_of_another_one_breaks_r1() {
    let look = |elected| r01_one_leader_a_ballot::look(&Known::default(), NODE, &leads(elected));
    assert_eq!(look(NODE), Ok(()));
    assert_eq!(look(2).map_err(|(property, _)| property), Err("R1"));
}

#[test]
fn a_log_with_a_gap_breaks_r2() {
    let write = |index| r02_log_matching::durable(&mut known(&[0, 1], 1), NODE, &entry(id(1, index)));
    assert_eq!(write(2), Ok(()));
    assert_eq!(write(3).map_err(|(property, _)| property), Err("R2"));
}

#[test]
fn a_leader_that_lacks_any_entry_that_was_applied_breaks_r3() {
    let look = |indexes: &[u64], last| {
        let status = GroupStatus { last, ..leads(NODE) };
        r03_leader_completeness::look(&known(indexes, 2), NODE, &status).map_err(|(property, _)| property)
    };
    assert_eq!(look(&[0, 1, 2], Some(2)), Ok(()));
    assert_eq!(look(&[0, 1], Some(2)), Ok(()), "the last one may be on its way to the disk");
    assert_eq!(look(&[0, 1], Some(1)), Err("R3"));
    assert_eq!(look(&[0, 2], Some(2)), Err("R3"));
}

#[test]
fn an_entry_of_a_leader_that_lacked_what_was_applied_there_breaks_r3() {
    let write = |index| r03_leader_completeness::durable(&known(&[0, 1], 1), NODE, &entry(id(2, index)));
    assert_eq!(write(2), Ok(()));
    assert_eq!(write(1).map_err(|(property, _)| property), Err("R3"));
}

#[test]
fn a_leader_need_not_have_had_what_only_a_later_one_committed() {
    let mut known = known(&[0, 1], 1);
    known.applied.insert((SHARD, 2), applied(id(1, 2), 3));
    let write = |term| r03_leader_completeness::durable(&known, NODE, &entry(id(term, 2))).map_err(|(property, _)| property);
    assert_eq!((write(2), write(4)), (Ok(()), Err("R3")));
}

#[test]
fn an_entry_in_the_place_of_one_that_was_applied_breaks_r6() {
    let write = |index| r06_committed_is_immutable::durable(&known(&[0, 1, 2], 1), NODE, &entry(id(2, index)));
    assert_eq!(write(2), Ok(()));
    assert_eq!(write(1).map_err(|(property, _)| property), Err("R6"));
}

#[test]
fn a_log_that_damage_has_cut_by_more_than_its_last_batch_breaks_r13_unless_nobody_had_applied_that() {
    let is_kept = |applied_to, last| {
        let kept = r13_durable_acknowledgement::kept(&known(&[0, 1, 2, 3], applied_to), NODE);
        let held = Held { durable: BTreeMap::new(), kept, former: None };
        lost_in_silence(&held, &[GroupStatus { last, ..leads(NODE) }]).is_none()
    };
    assert!(is_kept(3, Some(2)), "the last batch may have been torn");
    assert!(!is_kept(3, Some(1)));
    assert!(is_kept(1, Some(1)), "another leader may have cut it off");
    assert!(!is_kept(1, None));
}

#[test]
fn an_older_segment_may_lack_in_silence_only_what_the_log_had_not_noted() {
    let is_kept = |noted, last| {
        let known = known(&[0, 1, 2, 3], 3);
        let mut held = Held { kept: r13_durable_acknowledgement::kept(&known, NODE), durable: known.durable, former: None };
        held.keep_up_to(noted);
        lost_in_silence(&held, &[GroupStatus { last, ..leads(NODE) }]).is_none()
    };
    assert!(is_kept(Some(2), Some(1)));
    assert!(!is_kept(Some(2), Some(0)));
    assert!(is_kept(None, None));
}

#[test]
fn an_entry_that_a_leader_counts_where_it_is_not_durable_breaks_r13() {
    let (known, leader) = (known(&[0, 1], 1), NODE + 1);
    let look = |matched| {
        let replication = Replication { matched: Some(matched), lag_entries: 0, silent: None };
        let status = GroupStatus { replication: BTreeMap::from([(NodeId(NODE), replication)]), ..leads(leader) };
        r13_durable_acknowledgement::look(&known, leader, &status).map_err(|(property, _)| property)
    };
    assert_eq!((look(1), look(2)), (Ok(()), Err("R13")));
}

/// A frame with one message on a stream, as it travels.
fn sent(stream: u32, message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    let len_of = |bytes: &[u8]| u32::try_from(bytes.len()).expect("is small").to_be_bytes();
    let data = [&[0][..], &len_of(&message), &message].concat();
    [&len_of(&data)[1..], &[0, 0], &stream.to_be_bytes(), &data].concat()
}

/// What breaks when the node tells the leader of a term that it has stored an entry of term 1, in pieces of so many bytes.
fn acknowledge(known: Known, term: u64, index: u64, piece_bytes: usize) -> Option<&'static str> {
    let watch = Watch::default();
    *watch.lock() = known;
    let mut conversation = watch.peer_tap(NODE).accepted();
    let ballot = Some(proto::Ballot { term, node_id: NODE, committed: true });
    let append = AppendRequest { ballot, ..AppendRequest::default() };
    let asked = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &sent(3, &append)].concat();
    asked.chunks(piece_bytes).for_each(|piece| conversation.asks(piece));
    let log_id = Some(LogId { term: 1, leader: NODE, index });
    let stored = AppendReply { outcome: Outcome::Stored.into(), log_id, ballot: None };
    sent(3, &stored).chunks(piece_bytes).for_each(|piece| conversation.answers(piece));
    assert_eq!(watch.marks().get(r13_durable_acknowledgement::MARK), Some(&1));
    watch.take_broken().map(|(property, _)| property)
}

#[test]
fn an_acknowledgement_that_leaves_before_its_entry_is_durable_breaks_r13_however_it_is_cut_up() {
    for piece_bytes in [1, 7, 1_000] {
        let of_index = |index| acknowledge(known(&[0, 1], 1), 1, index, piece_bytes);
        assert_eq!((of_index(1), of_index(2)), (None, Some("R13")));
    }
}

#[test]
fn an_early_acknowledgement_of_an_old_entry_breaks_r13_unless_it_goes_to_a_leader_that_the_node_has_left() {
    let to_leader_of = |term| {
        let mut known = known(&[0, 1], 1);
        known.durable.entry((NODE, SHARD)).or_default().vote = Some((Ballot { term: 3, node: NODE }, true));
        acknowledge(known, term, 2, 1_000)
    };
    assert_eq!((to_leader_of(3), to_leader_of(2)), (Some("R13"), None));
}

#[test]
fn a_log_that_is_shorter_after_a_restart_or_gives_a_live_entry_back_breaks_r13() {
    let known = known(&[0, 1], 1);
    let past = Past { last: Some(1), ..Past::default() };
    let start = |last| {
        let status = GroupStatus { last, ..leads(NODE) };
        r13_durable_acknowledgement::look_at_start(&known, NODE, &past, &status).map_err(|(property, _)| property)
    };
    assert_eq!((start(Some(1)), start(Some(0))), (Ok(()), Err("R13")));
    let segment = frame(1).segment;
    let give_back = |segment| r13_durable_acknowledgement::given_back(&known, NODE, segment).map_err(|(property, _)| property);
    assert_eq!((give_back(segment + 1), give_back(segment)), (Ok(()), Err("R13")));
}

#[test]
fn while_voters_change_a_quorum_of_any_set_that_may_vote_will_do_and_nothing_less() {
    let watch = Watch::default();
    watch.lock().voters.insert(SHARD, BTreeSet::from([vec![1, 2, 3]]));
    let is_enough = |nodes: &[u64]| {
        let mut known = watch.lock();
        known.durable = nodes.iter().map(|node| ((*node, SHARD), DurableShard::default())).collect();
        known.holders(SHARD, |_| true).is_some_and(|holders| holders.are_a_quorum())
    };
    assert!(is_enough(&[1, 3]) && !is_enough(&[2, 4]));
    watch.voters_change(Some(4), Some(1));
    assert!(is_enough(&[1, 3]) && is_enough(&[2, 4]));
    assert!(!is_enough(&[1, 4]) && !is_enough(&[2]));
}

#[test]
fn a_node_that_was_forgotten_before_its_files_went_is_not_known_when_they_are_back() {
    let watch = Watch::default();
    let is_known_after = |held| {
        watch.remember(NODE, held);
        !watch.lock().forgotten.contains_key(&NODE)
    };
    assert!(is_known_after(watch.forget(NODE)));
    let _ = watch.forget(NODE);
    assert!(!is_known_after(watch.forget(NODE)));
}

#[test]
fn two_entries_applied_at_one_index_break_r4() {
    let second =
        |entry| r04_state_machine_safety::applied(&applied(id(1, 3), 1), &applied(entry, 2)).map_err(|(property, _)| property);
    assert_eq!(second(id(1, 3)), Ok(()));
    assert_eq!(second(id(2, 3)), Err("R4"));
}

#[test]
fn what_has_left_the_log_and_is_not_flushed_breaks_r7() {
    let look = |purged| {
        let status =
            GroupStatus { purged, flushed: Some(3), applied: Some(4), last: Some(4), checkpoint: Some(3), ..leads(NODE) };
        r07_order_of_indexes::look(NODE, &status).map_err(|(property, _)| property)
    };
    assert_eq!(look(Some(3)), Ok(()));
    assert_eq!(look(Some(4)), Err("R7"));
}

#[test]
fn a_flush_beyond_what_is_durable_in_the_own_log_breaks_r7() {
    let seen = Seen { node: NODE, life: 1, in_flight: InFlight::default(), limits: LimitSettings::default(), shards: Vec::new() };
    let flushed = |to| GroupStatus { flushed: Some(to), applied: Some(3), last: Some(3), role: Role::Follower, ..leads(2) };
    let look = |to| {
        let mut known = known(&[0, 1, 2], 3);
        known.last.insert((NODE, SHARD), (seen.life, flushed(1)));
        known.look_at(&seen, &flushed(to)).map_err(|(property, _)| property)
    };
    assert_eq!((look(2), look(3)), (Ok(()), Err("R7")));
}

#[test]
fn a_term_or_a_vote_of_before_breaks_r8_and_r9() {
    let past = |term, node| Past { ballot: Ballot { term, node }, ..Past::default() };
    let of_term = |term| r08_term_never_back::look(NODE, &past(term, NODE), &leads(NODE)).map_err(|(property, _)| property);
    assert_eq!((of_term(2), of_term(3)), (Ok(()), Err("R8")));
    let for_node = |node| r09_vote_never_back::look(NODE, &past(2, node), &leads(NODE)).map_err(|(property, _)| property);
    assert_eq!((for_node(NODE), for_node(NODE + 1)), (Ok(()), Err("R9")));
}

#[test]
fn fewer_applied_entries_than_before_break_r11() {
    let applied = |applied| GroupStatus { applied, ..leads(NODE) };
    let then = |to| r11_applied_never_back::look(NODE, &applied(Some(5)), &applied(to)).map_err(|(property, _)| property);
    assert_eq!((then(Some(5)), then(Some(4))), (Ok(()), Err("R11")));
}

#[test]
fn an_entry_with_other_bytes_than_elsewhere_breaks_r16() {
    let mut known = Known::default();
    let mut write = |node, payload| {
        let record = Record { shard: SHARD, content: Content::Entry { id: id(1, 3), payload: Bytes::from_static(payload) } };
        r16_same_bytes::durable(&mut known, node, &record).map_err(|(property, _)| property)
    };
    assert_eq!((write(1, b"one"), write(2, b"one"), write(3, b"other")), (Ok(()), Ok(()), Err("R16")));
}

#[test]
fn a_node_whose_disk_was_changed_counts_for_what_it_had_and_for_no_more() {
    let watch = Watch::default();
    *watch.lock() = known(&[0, 1], 1);
    let _ = watch.forget(NODE);
    let holds = |index| watch.lock().holds(NODE, SHARD, |durable| durable.has(index));
    assert!(holds(1) && !holds(2));
    let durable = &entry(id(1, 2)).content;
    watch.lock().durable.entry((NODE, SHARD)).or_default().take(&frame(3), durable, None);
    assert!(holds(2));
}
