//! Illegal histories. Each test checks that one particular property rejects its history; others may reject it too.

use std::time::Duration;

use cairn_machine::ShardId;

use super::{
    j01_durability, j02_atomicity, j03_order, j04_chain, j05_highest_never_decreases, j07_one_state, j10_applied_once,
    j12_unknown_is_superseded, j14_replay_bounds, positions, refusals, s1_greatest_within_bounds, s3_deletions_are_exact,
    s4_complete_snapshots, s5_independent_deletions, s6_timestamps,
};
use crate::check::final_reads::{self, AUDITOR};
use crate::check::index::Evidence;
use crate::history::{Bounds, Call, Ending, Fresh, Operation, Outcome, ReadEvent, ReadSnapshot, Response, Written};
use crate::workload::payload::Stamp;

const ALL: Bounds = Bounds { numbers: (0, u64::MAX), timestamps: (i64::MIN, i64::MAX) };

type Check = fn(&Evidence<'_>) -> Result<(), String>;

fn holds(check: Check, operations: &[Operation]) -> bool {
    check(&Evidence::new(operations, 1)).is_ok()
}

/// The stamp of this operation of client 1.
fn stamp(operation: u32) -> Stamp {
    Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
}

/// One atomic write. `events` holds (sequence number, operation) pairs.
fn write(times: (u64, u64), events: &[(u64, u32)], response: Written) -> Operation {
    let atomic_writes = vec![events.iter().map(|(number, operation)| (*number, stamp(*operation))).collect()];
    let call = Call::Write { writer: "writer".to_owned(), epoch: None, after: None, atomic_writes };
    Operation::of_test(times, call, Some(Response::Written(vec![response])))
}

fn stored(previous: u64) -> Written {
    Written::Stored { previous, position: previous + 1, timestamp: 1 }
}

/// A replay starting at `from` that returns `events`, all from an atomic write that starts at 1.
fn replay(times: (u64, u64), from: u64, events: &[(u64, u32)], end: Option<(u64, u64)>) -> Operation {
    let (to, max, include_deleted, fresh) = (u64::MAX, u64::MAX, false, Fresh::Strong);
    let call = Call::Replay { from, to, max, include_deleted, fresh, node: None, after: None, claimed_at: None };
    let read = |(number, operation): &(u64, u32)| ReadEvent {
        number: *number,
        stamp: stamp(*operation),
        position: *number,
        write_first: 1,
        writer: "writer".to_owned(),
        timestamp: 1,
        deleted: false,
    };
    let events = events.iter().map(read).collect();
    let end = end.map_or(Ending::Broken, |(highest, deleted_to)| Ending::Whole { highest, deleted_to });
    Operation::of_test(times, call, Some(Response::Replayed { events, end, waited: Duration::ZERO }))
}

fn save(times: (u64, u64), number: u64, operation: u32, returned: Option<i64>) -> Operation {
    let call = Call::SaveSnapshot { number, timestamp: None, stamp: stamp(operation), epoch: None };
    Operation::of_test(times, call, returned.map(|timestamp| Response::Saved { timestamp, save_number: u64::from(operation) }))
}

fn load(times: (u64, u64), bounds: Bounds, found: Option<(u64, i64, u32)>) -> Operation {
    let found = found.map(|(number, timestamp, operation)| ReadSnapshot { number, timestamp, stamp: stamp(operation) });
    Operation::of_test(times, Call::LoadSnapshot(bounds), Some(Response::Loaded(found)))
}

fn events_deleted(times: (u64, u64)) -> Operation {
    let call = Call::DeleteTo { to: 9, permanent: true, epoch: None };
    Operation::of_test(times, call, Some(Response::Deleted { to: 9 }))
}

fn snapshots_deleted(times: (u64, u64)) -> Operation {
    Operation::of_test(times, Call::DeleteSnapshots(ALL), Some(Response::SnapshotsDeleted))
}

#[test]
fn missing_acknowledged_event_violates_j1_unless_deleted() {
    let shows = |events: &[(u64, u32)], deletion: &[Operation]| {
        let (write, replay) = (write((0, 1), &[(1, 1)], stored(0)), replay((6, 7), 1, events, Some((1, 0))));
        holds(j01_durability::check, &[[write].as_slice(), deletion, &[replay]].concat())
    };
    assert!(shows(&[(1, 1)], &[]));
    assert!(!shows(&[], &[]));
    assert!(shows(&[], &[events_deleted((4, 5))]));
}

#[test]
fn partial_atomic_write_violates_j2() {
    let both = [(1, 1), (2, 2)];
    let shows = |events| holds(j02_atomicity::check, &[write((0, 1), &both, stored(0)), replay((2, 3), 1, events, Some((2, 0)))]);
    assert!(shows(&both));
    assert!(!shows(&both[..1]));
    assert!(!shows(&both[1..]));
}

#[test]
fn changed_event_or_decreasing_numbers_violate_j3() {
    let then = |events| {
        let replays = [replay((0, 1), 1, &[(1, 1), (2, 2)], Some((2, 0))), replay((2, 3), 1, events, Some((2, 0)))];
        holds(j03_order::check, &replays)
    };
    assert!(then(&[(1, 1), (2, 2)]));
    assert!(!then(&[(1, 1), (2, 3)]));
    assert!(!then(&[(2, 2), (1, 1)]));
}

#[test]
fn wrong_previous_number_after_a_gap_violates_j4() {
    let returned = |previous| {
        holds(j04_chain::check, &[write((0, 1), &[(1, 1), (2, 2)], stored(0)), write((2, 3), &[(4, 3)], stored(previous))])
    };
    assert!(returned(2));
    assert!(!returned(0) && !returned(1));
    assert!(!returned(3), "it is in the gap");
}

#[test]
fn deletion_flag_that_contradicts_the_watermark_violates_j7() {
    let shows = |marks: [bool; 2]| {
        let mut replay = replay((2, 3), 1, &[(1, 1), (2, 2)], Some((2, 1)));
        let (Call::Replay { include_deleted, .. }, Outcome::Ok(Response::Replayed { events, .. })) =
            (&mut replay.call, &mut replay.outcome)
        else {
            unreachable!("`replay` builds this operation")
        };
        *include_deleted = true;
        [events[0].deleted, events[1].deleted] = marks;
        holds(j07_one_state::check, &[replay])
    };
    assert_eq!([[true, false], [true, true], [false, false]].map(shows), [true, false, false]);
}

#[test]
fn omitted_event_violates_j7_even_in_an_aborted_replay() {
    let shows = |from, events, end| {
        let writes = [write((0, 9), &[(1, 1)], stored(0)), write((0, 9), &[(2, 2)], stored(1))];
        holds(j07_one_state::check, &[writes.as_slice(), &[replay((2, 3), from, events, end)]].concat())
    };
    for end in [Some((2, 0)), None] {
        assert!(shows(1, &[(1, 1), (2, 2)], end));
        assert!(shows(2, &[(2, 2)], end));
        assert!(!shows(1, &[(2, 2)], end));
    }
    assert!(shows(1, &[(1, 1)], None));
    assert!(!shows(1, &[(1, 1)], Some((2, 0))));
    assert!(shows(1, &[(2, 2)], Some((2, 1))));
}

#[test]
fn deletion_with_unknown_outcome_excuses_nothing_above_the_replay_watermark() {
    let lacks_its_event = |deleted_to| {
        let in_doubt = Operation::of_test((2, 3), Call::DeleteTo { to: 9, permanent: true, epoch: None }, None);
        let mut replay = replay((4, 5), 1, &[], Some((1, deleted_to)));
        if let Call::Replay { include_deleted, .. } = &mut replay.call {
            *include_deleted = true;
        }
        holds(j07_one_state::check, &[write((0, 1), &[(1, 1)], stored(0)), in_doubt, replay])
    };
    assert!(lacks_its_event(1));
    assert!(!lacks_its_event(0));
}

#[test]
fn deletion_with_unknown_outcome_excuses_nothing_above_a_later_watermark() {
    let lacks_its_first_event = |times, fresh, deleted_to| {
        let response = Response::Highest { highest: 2, deleted_to, epoch: 1, saves: 0 };
        let history = [
            write((0, 1), &[(1, 1), (2, 2)], stored(0)),
            Operation::of_test((2, 3), Call::DeleteTo { to: 1, permanent: false, epoch: None }, None),
            replay((4, 6), 1, &[(2, 2)], None),
            Operation::of_test(times, Call::Highest { fresh, node: None }, Some(response)),
        ];
        holds(j01_durability::check, &history)
    };
    assert!(lacks_its_first_event((7, 8), Fresh::Strong, 1));
    assert!(!lacks_its_first_event((7, 8), Fresh::Strong, 0));
    assert!(lacks_its_first_event((5, 8), Fresh::Strong, 0), "the read may precede the deletion");
    assert!(lacks_its_first_event((7, 8), Fresh::Local, 0), "its node may lag");
}

#[test]
fn gone_replay_violates_refusals_unless_its_next_event_may_be_deleted() {
    let is_excused = |with_deleted, deletions: &[Operation]| {
        let mut replay = replay((4, 5), 1, &[(1, 1)], None);
        if let Call::Replay { include_deleted, .. } = &mut replay.call
            && let Outcome::Ok(Response::Replayed { end, .. }) = &mut replay.outcome
        {
            (*include_deleted, *end) = (with_deleted, Ending::Gone);
        }
        holds(refusals::check, &[[write((0, 1), &[(1, 1), (2, 2)], stored(0)), replay].as_slice(), deletions].concat())
    };
    let in_doubt = |times, to, permanent| Operation::of_test(times, Call::DeleteTo { to, permanent, epoch: None }, None);
    for with_deleted in [false, true] {
        assert!(!is_excused(with_deleted, &[]));
        assert!(is_excused(with_deleted, &[events_deleted((4, 9))]), "the deletion was concurrent");
        assert!(is_excused(with_deleted, &[in_doubt((2, 3), 2, true)]), "the deletion may have arrived late");
        assert!(!is_excused(with_deleted, &[in_doubt((2, 3), 1, true)]), "it covers only the returned event");
        assert!(!is_excused(with_deleted, &[events_deleted((6, 7))]), "the deletion started later");
        assert_eq!(is_excused(with_deleted, &[in_doubt((2, 3), 2, false)]), !with_deleted);
    }
    assert!(holds(refusals::check, &[replay((4, 5), 1, &[(1, 1)], None)]), "it failed for another reason");
}

#[test]
fn event_with_the_wrong_writer_violates_j2() {
    let sent_by = |name: &str| {
        let mut write = write((0, 1), &[(1, 1)], stored(0));
        if let Call::Write { writer, .. } = &mut write.call {
            name.clone_into(writer);
        }
        holds(j02_atomicity::check, &[write, replay((2, 3), 1, &[(1, 1)], Some((1, 0)))])
    };
    assert!(sent_by("writer"));
    assert!(!sent_by("another"));
}

#[test]
fn decreasing_epoch_or_save_count_violates_j5() {
    let read = |at, epoch, saves| {
        let response = Response::Highest { highest: 0, deleted_to: 0, epoch, saves };
        Operation::of_test((at, at + 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(response))
    };
    let then = |epoch, saves| holds(j05_highest_never_decreases::check, &[read(0, 2, 2), read(2, epoch, saves)]);
    assert!(then(2, 2));
    assert!(!then(1, 2) && !then(2, 1));
}

#[test]
fn unexplained_gap_violates_positions() {
    let second = || write((2, 3), &[(2, 2)], stored(1));
    let in_doubt = Operation { outcome: Outcome::Unknown("timed out".to_owned()), ..write((0, 1), &[(1, 1)], stored(0)) };
    assert!(holds(positions::check, &[in_doubt, second()]));
    assert!(!holds(positions::check, &[second()]));
}

#[test]
fn write_that_conflicts_with_itself_violates_j10() {
    let second = |response| {
        let read = replay((4, 5), 1, &[(1, 1)], Some((1, 0)));
        holds(j10_applied_once::check, &[write((0, 1), &[(1, 1)], stored(0)), write((0, 3), &[(1, 1)], response), read])
    };
    assert!(second(stored(0)));
    assert!(second(Written::Refused("Fenced".to_owned())));
    assert!(!second(Written::Refused("Conflict { highest: 1 }".to_owned())));
}

#[test]
fn unknown_write_that_replaces_an_acknowledged_one_violates_j12() {
    let shows = |operation| {
        let lost = Operation { outcome: Outcome::Unknown("timed out".to_owned()), ..write((0, 1), &[(1, 1)], stored(0)) };
        let read = replay((4, 5), 1, &[(1, operation)], Some((1, 0)));
        holds(j12_unknown_is_superseded::check, &[lost, write((2, 3), &[(1, 2)], stored(0)), read])
    };
    assert!(shows(2));
    assert!(!shows(1));
}

#[test]
fn event_outside_the_bounds_violates_j14() {
    let shows = |from| holds(j14_replay_bounds::check, &[replay((2, 3), from, &[(1, 1), (2, 2)], Some((2, 0)))]);
    assert!(shows(1));
    assert!(!shows(2));
}

#[test]
fn finding_neither_a_snapshot_nor_its_replacement_violates_s1() {
    let finds = |bounds, found| {
        let saves = [save((0, 1), 3, 1, Some(10)), save((2, 3), 3, 2, None)];
        holds(s1_greatest_within_bounds::check, &[saves.as_slice(), &[load((4, 5), bounds, found)]].concat())
    };
    assert!(finds(ALL, Some((3, 10, 1))) && finds(ALL, Some((3, 20, 2))));
    assert!(!finds(ALL, None));
    assert!(finds(Bounds { timestamps: (0, 10), ..ALL }, None), "the second save has a later timestamp");
}

#[test]
fn losing_a_found_snapshot_with_unknown_outcome_violates_s1() {
    let (in_doubt, found) = (save((0, 1), 3, 1, None), load((2, 3), ALL, Some((3, 10, 1))));
    let then = |later: &[Operation]| {
        holds(s1_greatest_within_bounds::check, &[[in_doubt.clone(), found.clone()].as_slice(), later].concat())
    };
    assert!(!then(&[load((6, 7), ALL, None)]));
    assert!(then(&[load((2, 7), ALL, None)]), "this load may precede the save");
    assert!(then(&[load((6, 7), Bounds { timestamps: (0, 9), ..ALL }, None)]), "its timestamp is outside the bounds");
    assert!(then(&[snapshots_deleted((4, 5)), load((6, 7), ALL, None)]));
}

#[test]
fn deleted_snapshot_with_unknown_outcome_that_reappears_violates_s3() {
    let found_first = |times| {
        let found = |times| load(times, ALL, Some((3, 10, 1)));
        holds(s3_deletions_are_exact::check, &[save((0, 1), 3, 1, None), found(times), snapshots_deleted((4, 5)), found((6, 7))])
    };
    assert!(!found_first((2, 3)));
    assert!(found_first((2, 6)), "the save may have followed the deletion");
}

#[test]
fn invented_snapshot_violates_s4_and_changed_timestamp_violates_s6() {
    let finds = |check, found| holds(check, &[save((0, 1), 3, 1, Some(10)), load((2, 3), ALL, Some(found))]);
    assert!(finds(s4_complete_snapshots::check, (3, 10, 1)) && finds(s6_timestamps::check, (3, 10, 1)));
    assert!(!finds(s4_complete_snapshots::check, (3, 10, 2)) && !finds(s4_complete_snapshots::check, (4, 10, 1)));
    assert!(!finds(s6_timestamps::check, (3, 11, 1)));
}

#[test]
fn snapshot_lost_to_an_event_deletion_violates_s5() {
    let holds_after = |deletion, then| {
        let history = [save((0, 1), 3, 1, Some(1)), load((2, 3), ALL, Some((3, 1, 1))), deletion, load((6, 7), ALL, then)];
        holds(s5_independent_deletions::check, &history)
    };
    assert!(holds_after(events_deleted((4, 5)), Some((3, 1, 1))));
    assert!(!holds_after(events_deleted((4, 5)), None));
    assert!(holds_after(snapshots_deleted((4, 5)), None));
}

#[test]
fn event_lost_to_a_snapshot_deletion_violates_s5() {
    let holds_after = |deletion, then: &[(u64, u32)]| {
        let history = [replay((2, 3), 1, &[(3, 1)], Some((3, 0))), deletion, replay((6, 7), 1, then, Some((3, 0)))];
        holds(s5_independent_deletions::check, &history)
    };
    assert!(holds_after(snapshots_deleted((4, 5)), &[(3, 1)]));
    assert!(!holds_after(snapshots_deleted((4, 5)), &[]));
    assert!(holds_after(events_deleted((4, 5)), &[]));
}

#[test]
fn failed_call_violates_l2_on_a_quorum_and_l1_on_a_healed_cluster() {
    let violation = |client, persistence_id: &str| {
        let open = Operation { client, persistence_id: persistence_id.to_owned(), ..save((1, 2), 1, 1, None) };
        super::check_served(&[open]).err().map(|(property, _)| property)
    };
    let probe_journal = final_reads::journal_in(ShardId(0), 1);
    assert_eq!(
        [violation(AUDITOR, probe_journal.as_str()), violation(AUDITOR, "a"), violation(1, "a")],
        [Some("L2"), Some("L1"), None]
    );
}
