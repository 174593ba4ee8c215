//! Tests of the retention policy and cycle against a model store.

use std::collections::BTreeSet;

use cairn_client::{Criteria, SequenceNumber};
use proptest::prelude::*;

use super::{Retention, RetentionCycle, RetentionStep, SnapshotDue};

type Policy = Retention<u64, &'static str>;

fn due(policy: &Policy, numbers: std::ops::RangeInclusive<u64>) -> SnapshotDue {
    numbers.map(|number| policy.due(&0, &"event", SequenceNumber(number))).max().unwrap_or_default()
}

fn to(number: u64) -> Criteria {
    Criteria { sequence_number_max: SequenceNumber(number), ..Criteria::LATEST }
}

#[test]
fn by_default_no_snapshot_is_taken() {
    assert_eq!(due(&Policy::default(), 1..=1000), SnapshotDue::No);
    assert_eq!(Policy::default().due_after_recovery(u64::MAX), SnapshotDue::No);
}

#[test]
fn snapshot_is_due_at_every_multiple() {
    let policy = Policy::snapshot_every(3, 1);
    assert_eq!(due(&policy, 1..=2), SnapshotDue::No);
    assert_eq!(due(&policy, 3..=3), SnapshotDue::WithRetention);
    assert_eq!(due(&policy, 4..=5), SnapshotDue::No);
}

#[test]
fn atomic_write_across_a_multiple_makes_one_snapshot_due() {
    let policy = Policy::snapshot_every(3, 1);
    assert_eq!(due(&policy, 2..=4), SnapshotDue::WithRetention);
    assert_eq!(due(&policy, 2..=10), SnapshotDue::WithRetention);
}

#[test]
fn predicate_triggers_snapshot_without_deletion() {
    let policy =
        Policy::snapshot_every(10, 1).snapshot_when(|state, event, number| *state == 7 && *event == "closed" && number.0 > 1);
    assert_eq!(policy.due(&7, &"closed", SequenceNumber(2)), SnapshotDue::Alone);
    assert_eq!(policy.due(&6, &"closed", SequenceNumber(2)), SnapshotDue::No);
    assert_eq!(policy.due(&7, &"opened", SequenceNumber(2)), SnapshotDue::No);
    assert_eq!(policy.due(&7, &"closed", SequenceNumber(10)), SnapshotDue::WithRetention);
    let alone = Policy::disabled().snapshot_when(|_, _, number| number.0 == 5);
    assert_eq!((due(&alone, 1..=4), due(&alone, 1..=9)), (SnapshotDue::No, SnapshotDue::Alone));
}

#[test]
fn long_recovery_triggers_snapshot_without_deletion() {
    let policy = Policy::snapshot_every(3, 1).deleting_events();
    assert_eq!(policy.due_after_recovery(2), SnapshotDue::No);
    assert_eq!(policy.due_after_recovery(3), SnapshotDue::Alone);
}

#[test]
fn snapshots_older_than_retained_ones_are_deleted() {
    let policy = Policy::snapshot_every(3, 2);
    for (saved, step) in [
        (3, RetentionStep::Done),
        (6, RetentionStep::Done),
        (7, RetentionStep::DeleteSnapshots(to(1))),
        (9, RetentionStep::DeleteSnapshots(to(3))),
    ] {
        let mut cycle = RetentionCycle::after(SequenceNumber(saved - 3));
        assert!(cycle.begin(SnapshotDue::WithRetention));
        assert_eq!(cycle.snapshot_saved(&policy, SequenceNumber(saved)), step, "saved at {saved}");
        cycle.end();
        assert!(!cycle.is_running);
    }
}

#[test]
fn events_are_deleted_first_and_boundary_snapshot_is_kept() {
    let policy = Policy::snapshot_every(3, 2).deleting_events();
    let mut cycle = RetentionCycle::after(SequenceNumber(6));
    assert!(cycle.begin(SnapshotDue::WithRetention));
    assert_eq!(cycle.snapshot_saved(&policy, SequenceNumber(9)), RetentionStep::DeleteEvents { to: SequenceNumber(3) });
    assert_eq!(cycle.events_deleted(SequenceNumber(3)), RetentionStep::DeleteSnapshots(to(2)));
    assert!(cycle.is_running);
    assert_eq!(cycle.end(), RetentionStep::Done);
    assert!(!cycle.is_running);
}

#[test]
fn no_snapshot_deletion_when_none_can_precede() {
    let policy = Policy::snapshot_every(3, 1).deleting_events();
    let mut cycle = RetentionCycle::default();
    assert!(cycle.begin(SnapshotDue::WithRetention));
    assert_eq!(cycle.snapshot_saved(&policy, SequenceNumber(4)), RetentionStep::DeleteEvents { to: SequenceNumber(1) });
    assert_eq!(cycle.events_deleted(SequenceNumber(1)), RetentionStep::Done);
    assert!(!cycle.is_running);
}

#[test]
fn distant_snapshots_are_kept_with_events_after_oldest() {
    let snapshots = |to_number| RetentionStep::DeleteSnapshots(to(to_number));
    let events = |to| RetentionStep::DeleteEvents { to: SequenceNumber(to) };
    let (policy, deleting) = (Policy::snapshot_every(10, 2), Policy::snapshot_every(10, 2).deleting_events());
    for (recovered, saved, steps) in [
        (0, 100, [RetentionStep::Done, RetentionStep::Done]),
        (100, 200, [snapshots(99), events(100)]),
        (195, 200, [snapshots(180), events(180)]),
    ] {
        for (policy, step) in [&policy, &deleting].into_iter().zip(steps) {
            let mut cycle = RetentionCycle::after(SequenceNumber(recovered));
            assert!(cycle.begin(SnapshotDue::WithRetention));
            assert_eq!(cycle.snapshot_saved(policy, SequenceNumber(saved)), step, "{recovered}, then {saved}, {policy:?}");
        }
    }
}

#[test]
fn overlapping_cycle_is_skipped_with_its_snapshot() {
    let mut cycle = RetentionCycle::default();
    assert!(!cycle.begin(SnapshotDue::No));
    assert!(cycle.begin(SnapshotDue::WithRetention));
    assert!(!cycle.begin(SnapshotDue::WithRetention));
    assert!(cycle.begin(SnapshotDue::Alone), "a standalone snapshot is not a cycle");
    cycle.end();
    assert!(cycle.begin(SnapshotDue::WithRetention));
}

#[test]
fn largest_numbers_do_not_overflow() {
    let policy = Policy::snapshot_every(u64::MAX, u64::MAX);
    let mut cycle = RetentionCycle::default();
    assert!(cycle.begin(SnapshotDue::WithRetention));
    assert_eq!(cycle.snapshot_saved(&policy, SequenceNumber::MAX), RetentionStep::Done);
}

#[test]
#[should_panic(expected = "deleting events requires retained snapshots")]
fn deleting_events_without_retained_snapshots_panics() {
    let _ = Policy::disabled().deleting_events();
}

proptest! {
    /// The state stays recoverable when random steps fail.
    #[test]
    fn remaining_data_is_always_recoverable(
        every in 1_u64..5,
        keep in 1_u64..4,
        deletes_events: bool,
        writes in proptest::collection::vec((1_u64..20, 0_u8..4), 1..60),
    ) {
        let policy = Policy::snapshot_every(every, keep);
        let policy = if deletes_events { policy.deleting_events() } else { policy };
        let mut cycle = RetentionCycle::default();
        let mut highest = 0;
        let mut snapshots = BTreeSet::new();
        let mut deleted_to = 0;
        let mut saved = 0;
        for (events, fails_at) in writes {
            let due = due(&policy, highest + 1..=highest + events);
            highest += events;
            if !cycle.begin(due) {
                continue;
            }
            if fails_at == 1 {
                cycle.end();
                continue;
            }
            snapshots.insert(highest);
            saved += 1;
            let mut step = cycle.snapshot_saved(&policy, SequenceNumber(highest));
            loop {
                step = match step {
                    RetentionStep::DeleteEvents { .. } if fails_at == 2 => cycle.end(),
                    RetentionStep::DeleteEvents { to } => {
                        deleted_to = to.0.max(deleted_to);
                        cycle.events_deleted(to)
                    }
                    RetentionStep::DeleteSnapshots(_) if fails_at == 3 => cycle.end(),
                    RetentionStep::DeleteSnapshots(criteria) => {
                        snapshots.retain(|number| !criteria.matches(SequenceNumber(*number), 0));
                        prop_assert!(snapshots.first() > Some(&criteria.sequence_number_max.0), "none is left behind: {snapshots:?}");
                        cycle.snapshots_deleted(criteria.sequence_number_max)
                    }
                    RetentionStep::Done => break,
                };
                // Even if the latest snapshots are unreadable, each retained one has the events after it.
                let kept = snapshots.iter().filter(|number| **number >= deleted_to).count() as u64;
                prop_assert!(kept >= keep.min(saved), "{snapshots:?} with the events after {deleted_to}");
                prop_assert!(deletes_events || deleted_to == 0);
            }
            prop_assert!(snapshots.contains(&highest), "the newest is kept");
        }
        prop_assert!(!cycle.is_running);
    }
}

#[test]
fn each_of_several_predicates_makes_a_snapshot_due() {
    let policy = Policy::disabled().snapshot_when(|_, _, number| number.0 == 2).snapshot_when(|_, _, number| number.0 == 3);
    assert_eq!(
        [1, 2, 3].map(|number| policy.due(&0, &"paid", SequenceNumber(number)) == SnapshotDue::Alone),
        [false, true, true]
    );
}
