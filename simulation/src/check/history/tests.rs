//! Histories that no cluster may show, where one property says so: others may, too.

use std::time::Duration;

use cairn_machine::ShardId;

use super::{
    j01_durability, j02_atomicity, j03_order, j04_chain, j05_highest_never_decreases, j07_one_state, j10_applied_once,
    j12_unknown_is_superseded, j14_edges, positions, refusals, s1_greatest_within_bounds, s3_deletions_are_exact,
    s4_whole_or_not, s5_deletions_keep_apart, s6_timestamps,
};
use crate::check::final_reads::{self, AUDITOR};
use crate::check::index::Evidence;
use crate::history::{Answer, Bounds, Call, Ending, Fresh, Operation, Outcome, ReadEvent, ReadSnapshot, Written};
use crate::workload::payload::Stamp;

const ALL: Bounds = Bounds { numbers: (0, u64::MAX), timestamps: (i64::MIN, i64::MAX) };

type Check = fn(&Evidence<'_>) -> Result<(), String>;

fn holds(check: Check, operations: &[Operation]) -> bool {
    check(&Evidence::new(operations, 1)).is_ok()
}

/// Made by this operation of the one client.
fn stamp(operation: u32) -> Stamp {
    Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
}

/// One atomic write: at each number an event of that operation.
fn write(times: (u64, u64), events: &[(u64, u32)], answer: Written) -> Operation {
    let atomic_writes = vec![events.iter().map(|(number, operation)| (*number, stamp(*operation))).collect()];
    let call = Call::Write { writer: "writer".to_owned(), epoch: None, after: None, atomic_writes };
    Operation::of_test(times, call, Some(Answer::Written(vec![answer])))
}

fn stored(previous: u64) -> Written {
    Written::Stored { previous, position: previous + 1, timestamp: 1 }
}

/// A replay from a number on that shows these events, of atomic writes that begin at 1.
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
    Operation::of_test(times, call, Some(Answer::Replayed { events, end, waited: Duration::ZERO }))
}

fn save(times: (u64, u64), number: u64, operation: u32, told: Option<i64>) -> Operation {
    let call = Call::SaveSnapshot { number, timestamp: None, stamp: stamp(operation), epoch: None };
    Operation::of_test(times, call, told.map(|timestamp| Answer::Saved { timestamp, save_number: u64::from(operation) }))
}

fn load(times: (u64, u64), bounds: Bounds, found: Option<(u64, i64, u32)>) -> Operation {
    let found = found.map(|(number, timestamp, operation)| ReadSnapshot { number, timestamp, stamp: stamp(operation) });
    Operation::of_test(times, Call::LoadSnapshot(bounds), Some(Answer::Loaded(found)))
}

fn events_deleted(times: (u64, u64)) -> Operation {
    let call = Call::DeleteTo { to: 9, permanent: true, epoch: None };
    Operation::of_test(times, call, Some(Answer::Deleted { to: 9 }))
}

fn snapshots_deleted(times: (u64, u64)) -> Operation {
    Operation::of_test(times, Call::DeleteSnapshots(ALL), Some(Answer::SnapshotsDeleted))
}

#[test]
fn an_acknowledged_event_that_a_later_replay_lacks_breaks_j1_unless_it_was_deleted() {
    let shows = |events: &[(u64, u32)], deletion: &[Operation]| {
        let (write, replay) = (write((0, 1), &[(1, 1)], stored(0)), replay((6, 7), 1, events, Some((1, 0))));
        holds(j01_durability::check, &[[write].as_slice(), deletion, &[replay]].concat())
    };
    assert!(shows(&[(1, 1)], &[]));
    assert!(!shows(&[], &[]));
    assert!(shows(&[], &[events_deleted((4, 5))]));
}

#[test]
fn a_part_of_an_atomic_write_breaks_j2() {
    let both = [(1, 1), (2, 2)];
    let shows = |events| holds(j02_atomicity::check, &[write((0, 1), &both, stored(0)), replay((2, 3), 1, events, Some((2, 0)))]);
    assert!(shows(&both));
    assert!(!shows(&both[..1]));
    assert!(!shows(&both[1..]));
}

#[test]
fn another_event_at_a_number_and_numbers_that_fall_break_j3() {
    let then = |events| {
        let replays = [replay((0, 1), 1, &[(1, 1), (2, 2)], Some((2, 0))), replay((2, 3), 1, events, Some((2, 0)))];
        holds(j03_order::check, &replays)
    };
    assert!(then(&[(1, 1), (2, 2)]));
    assert!(!then(&[(1, 1), (2, 3)]));
    assert!(!then(&[(2, 2), (1, 1)]));
}

#[test]
fn a_write_behind_a_gap_that_is_told_of_another_number_than_the_highest_before_it_breaks_j4() {
    let told = |previous| {
        holds(j04_chain::check, &[write((0, 1), &[(1, 1), (2, 2)], stored(0)), write((2, 3), &[(4, 3)], stored(previous))])
    };
    assert!(told(2));
    assert!(!told(0) && !told(1));
    assert!(!told(3), "it is in the gap");
}

#[test]
fn an_event_that_is_marked_otherwise_than_the_watermark_says_breaks_j7() {
    let shows = |marks: [bool; 2]| {
        let mut replay = replay((2, 3), 1, &[(1, 1), (2, 2)], Some((2, 1)));
        let (Call::Replay { include_deleted, .. }, Outcome::Ok(Answer::Replayed { events, .. })) =
            (&mut replay.call, &mut replay.outcome)
        else {
            unreachable!("as it was made")
        };
        *include_deleted = true;
        [events[0].deleted, events[1].deleted] = marks;
        holds(j07_one_state::check, &[replay])
    };
    assert_eq!([[true, false], [true, true], [false, false]].map(shows), [true, false, false]);
}

#[test]
fn a_stored_event_that_a_replay_leaves_out_breaks_j7_also_if_it_breaks_off() {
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
fn a_deletion_in_doubt_excuses_nothing_above_the_watermark_that_a_replay_of_deleted_events_tells() {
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
fn a_deletion_in_doubt_excuses_nothing_above_a_watermark_that_is_read_later() {
    let lacks_its_first_event = |times, fresh, deleted_to| {
        let answer = Answer::Highest { highest: 2, deleted_to, epoch: 1, saves: 0 };
        let history = [
            write((0, 1), &[(1, 1), (2, 2)], stored(0)),
            Operation::of_test((2, 3), Call::DeleteTo { to: 1, permanent: false, epoch: None }, None),
            replay((4, 6), 1, &[(2, 2)], None),
            Operation::of_test(times, Call::Highest { fresh, node: None }, Some(answer)),
        ];
        holds(j01_durability::check, &history)
    };
    assert!(lacks_its_first_event((7, 8), Fresh::Strong, 1));
    assert!(!lacks_its_first_event((7, 8), Fresh::Strong, 0));
    assert!(lacks_its_first_event((5, 8), Fresh::Strong, 0), "it may have looked first");
    assert!(lacks_its_first_event((7, 8), Fresh::Local, 0), "its node may be behind");
}

#[test]
fn a_replay_that_ends_as_gone_breaks_refusals_unless_a_deletion_may_have_taken_its_next_event() {
    let is_excused = |with_deleted, deletions: &[Operation]| {
        let mut replay = replay((4, 5), 1, &[(1, 1)], None);
        if let Call::Replay { include_deleted, .. } = &mut replay.call
            && let Outcome::Ok(Answer::Replayed { end, .. }) = &mut replay.outcome
        {
            (*include_deleted, *end) = (with_deleted, Ending::Gone);
        }
        holds(refusals::check, &[[write((0, 1), &[(1, 1), (2, 2)], stored(0)), replay].as_slice(), deletions].concat())
    };
    let in_doubt = |times, to, permanent| Operation::of_test(times, Call::DeleteTo { to, permanent, epoch: None }, None);
    for with_deleted in [false, true] {
        assert!(!is_excused(with_deleted, &[]));
        assert!(is_excused(with_deleted, &[events_deleted((4, 9))]), "it was under way");
        assert!(is_excused(with_deleted, &[in_doubt((2, 3), 2, true)]), "it may have come late");
        assert!(!is_excused(with_deleted, &[in_doubt((2, 3), 1, true)]), "it takes only what was shown");
        assert!(!is_excused(with_deleted, &[events_deleted((6, 7))]), "nobody had asked for it yet");
        assert_eq!(is_excused(with_deleted, &[in_doubt((2, 3), 2, false)]), !with_deleted);
    }
    assert!(holds(refusals::check, &[replay((4, 5), 1, &[(1, 1)], None)]), "it broke for another reason");
}

#[test]
fn an_event_in_the_name_of_another_writer_breaks_j2() {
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
fn an_epoch_or_a_count_of_saves_that_goes_back_breaks_j5() {
    let read = |at, epoch, saves| {
        let answer = Answer::Highest { highest: 0, deleted_to: 0, epoch, saves };
        Operation::of_test((at, at + 1), Call::Highest { fresh: Fresh::Strong, node: None }, Some(answer))
    };
    let then = |epoch, saves| holds(j05_highest_never_decreases::check, &[read(0, 2, 2), read(2, epoch, saves)]);
    assert!(then(2, 2));
    assert!(!then(1, 2) && !then(2, 1));
}

#[test]
fn a_position_that_no_event_can_have_breaks_positions() {
    let second = || write((2, 3), &[(2, 2)], stored(1));
    let in_doubt = Operation { outcome: Outcome::Unknown("no answer".to_owned()), ..write((0, 1), &[(1, 1)], stored(0)) };
    assert!(holds(positions::check, &[in_doubt, second()]));
    assert!(!holds(positions::check, &[second()]));
}

#[test]
fn a_write_that_meets_itself_as_a_conflict_breaks_j10() {
    let second = |answer| {
        let read = replay((4, 5), 1, &[(1, 1)], Some((1, 0)));
        holds(j10_applied_once::check, &[write((0, 1), &[(1, 1)], stored(0)), write((0, 3), &[(1, 1)], answer), read])
    };
    assert!(second(stored(0)));
    assert!(second(Written::Refused("Fenced".to_owned())));
    assert!(!second(Written::Refused("Conflict { highest: 1 }".to_owned())));
}

#[test]
fn a_write_of_unknown_outcome_that_appears_where_another_one_was_acknowledged_breaks_j12() {
    let shows = |operation| {
        let lost = Operation { outcome: Outcome::Unknown("no answer".to_owned()), ..write((0, 1), &[(1, 1)], stored(0)) };
        let read = replay((4, 5), 1, &[(1, operation)], Some((1, 0)));
        holds(j12_unknown_is_superseded::check, &[lost, write((2, 3), &[(1, 2)], stored(0)), read])
    };
    assert!(shows(2));
    assert!(!shows(1));
}

#[test]
fn an_event_outside_of_the_bounds_breaks_j14() {
    let shows = |from| holds(j14_edges::check, &[replay((2, 3), from, &[(1, 1), (2, 2)], Some((2, 0)))]);
    assert!(shows(1));
    assert!(!shows(2));
}

#[test]
fn a_snapshot_that_was_replaced_by_one_that_would_be_found_breaks_s1_if_neither_is() {
    let finds = |bounds, found| {
        let saves = [save((0, 1), 3, 1, Some(10)), save((2, 3), 3, 2, None)];
        holds(s1_greatest_within_bounds::check, &[saves.as_slice(), &[load((4, 5), bounds, found)]].concat())
    };
    assert!(finds(ALL, Some((3, 10, 1))) && finds(ALL, Some((3, 20, 2))));
    assert!(!finds(ALL, None));
    assert!(finds(Bounds { timestamps: (0, 10), ..ALL }, None), "the second has a later time");
}

#[test]
fn a_snapshot_of_unknown_outcome_that_was_found_and_is_gone_breaks_s1() {
    let (in_doubt, found) = (save((0, 1), 3, 1, None), load((2, 3), ALL, Some((3, 10, 1))));
    let then = |later: &[Operation]| {
        holds(s1_greatest_within_bounds::check, &[[in_doubt.clone(), found.clone()].as_slice(), later].concat())
    };
    assert!(!then(&[load((6, 7), ALL, None)]));
    assert!(then(&[load((2, 7), ALL, None)]), "it may have looked first");
    assert!(then(&[load((6, 7), Bounds { timestamps: (0, 9), ..ALL }, None)]), "it was found with a later time");
    assert!(then(&[snapshots_deleted((4, 5)), load((6, 7), ALL, None)]));
}

#[test]
fn a_snapshot_of_unknown_outcome_that_was_found_and_deleted_and_is_back_breaks_s3() {
    let found_first = |times| {
        let found = |times| load(times, ALL, Some((3, 10, 1)));
        holds(s3_deletions_are_exact::check, &[save((0, 1), 3, 1, None), found(times), snapshots_deleted((4, 5)), found((6, 7))])
    };
    assert!(!found_first((2, 3)));
    assert!(found_first((2, 6)), "it may have come behind the deletion");
}

#[test]
fn a_snapshot_that_nobody_saved_breaks_s4_and_one_with_another_time_s6() {
    let finds = |check, found| holds(check, &[save((0, 1), 3, 1, Some(10)), load((2, 3), ALL, Some(found))]);
    assert!(finds(s4_whole_or_not::check, (3, 10, 1)) && finds(s6_timestamps::check, (3, 10, 1)));
    assert!(!finds(s4_whole_or_not::check, (3, 10, 2)) && !finds(s4_whole_or_not::check, (4, 10, 1)));
    assert!(!finds(s6_timestamps::check, (3, 11, 1)));
}

#[test]
fn a_snapshot_that_is_gone_after_a_deletion_of_events_breaks_s5() {
    let holds_after = |deletion, then| {
        let history = [save((0, 1), 3, 1, Some(1)), load((2, 3), ALL, Some((3, 1, 1))), deletion, load((6, 7), ALL, then)];
        holds(s5_deletions_keep_apart::check, &history)
    };
    assert!(holds_after(events_deleted((4, 5)), Some((3, 1, 1))));
    assert!(!holds_after(events_deleted((4, 5)), None));
    assert!(holds_after(snapshots_deleted((4, 5)), None));
}

#[test]
fn an_event_that_is_gone_after_a_deletion_of_snapshots_breaks_s5() {
    let holds_after = |deletion, then: &[(u64, u32)]| {
        let history = [replay((2, 3), 1, &[(3, 1)], Some((3, 0))), deletion, replay((6, 7), 1, then, Some((3, 0)))];
        holds(s5_deletions_keep_apart::check, &history)
    };
    assert!(holds_after(snapshots_deleted((4, 5)), &[(3, 1)]));
    assert!(!holds_after(snapshots_deleted((4, 5)), &[]));
    assert!(holds_after(events_deleted((4, 5)), &[]));
}

#[test]
fn a_call_that_a_quorum_left_open_breaks_l2_and_one_that_the_whole_cluster_left_open_breaks_l1() {
    let broken = |client, persistence_id: &str| {
        let open = Operation { client, persistence_id: persistence_id.to_owned(), ..save((1, 2), 1, 1, None) };
        super::check_served(&[open]).err().map(|(property, _)| property)
    };
    let witnessed = final_reads::journal_in(ShardId(0), 1);
    assert_eq!([broken(AUDITOR, witnessed.as_str()), broken(AUDITOR, "a"), broken(1, "a")], [Some("L2"), Some("L1"), None]);
}
