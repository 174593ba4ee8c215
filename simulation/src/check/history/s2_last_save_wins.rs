//! S2: last write wins. A save is visible until the next save at its sequence number replaces it, and never again.
//!
//! Every save is unique. So a save occupied its sequence number from the earliest time it was known to be applied until the start
//! of the last load that found it. Two overlapping intervals are a violation, and so is a save that was applied and found within
//! another's interval (Gibbons and Korach, "Testing shared memories").
//!
//! A save that timed out may arrive late, but never replaces one that started after the timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::check::index::{Evidence, Save, Snapshots};
use crate::workload::payload::Stamp;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        late_saves_replace_nothing(&journal.snapshots).map_err(|what| format!("{persistence_id:?}: {what}"))?;
        for (number, mut intervals) in intervals(&journal.snapshots) {
            intervals.sort_unstable_by_key(|interval| interval.known);
            one_at_a_time(&intervals).map_err(|what| format!("{persistence_id:?}: snapshots at {number}: {what}"))?;
        }
    }
    Ok(())
}

fn late_saves_replace_nothing(snapshots: &Snapshots<'_>) -> Result<(), String> {
    for timed_out in snapshots.saves.iter().filter(|save| save.returned.is_none()) {
        let Save { number, stamp, ended: Some(ended), .. } = *timed_out else { continue };
        for load in snapshots.loads.iter().filter(|load| load.found.is_some_and(|found| found.stamp == stamp)) {
            let may_be_deleted = |save: &Save| {
                let mut removals = snapshots.removals.iter().filter(|removal| removal.bounds.admit_number(number));
                removals.any(|removal| removal.began <= load.ended && removal.ended.is_none_or(|ended| ended >= save.began))
            };
            let mut later = snapshots.saves.iter().filter(|save| save.number == number && save.began > ended);
            if let Some(later) = later.find(|save| save.is_done_by(load.began) && !may_be_deleted(save)) {
                return Err(format!(
                    "load {} found {stamp} at {number}, although that save timed out before {} started",
                    load.operation, later.stamp
                ));
            }
        }
    }
    Ok(())
}

/// The interval during which a save is known to have been the current one.
struct Interval {
    stamp: Stamp,
    /// The earliest time at which it was known to be applied.
    known: Duration,
    /// The start of the last load that found it, or the start of the save if none did.
    last_seen: Duration,
}

/// Intervals by sequence number. Omits saves that are not known to have been applied.
fn intervals(snapshots: &Snapshots<'_>) -> BTreeMap<u64, Vec<Interval>> {
    let mut intervals = BTreeMap::<_, Vec<Interval>>::new();
    for save in &snapshots.saves {
        let Some(known) = save.known() else { continue };
        let last_seen = save.found.map_or(save.began, |found| save.began.max(found.last_began));
        intervals.entry(save.number).or_default().push(Interval { stamp: save.stamp, known, last_seen });
    }
    intervals
}

/// Checks that the intervals at one sequence number, sorted by `known`, do not overlap.
fn one_at_a_time(intervals: &[Interval]) -> Result<(), String> {
    let wrong = |interval: &Interval, other: &Interval| {
        let Interval { stamp, known, last_seen } = interval;
        Err(format!(
            "{stamp} was current from {known:?} to {last_seen:?}, and {} from {:?} to {:?}",
            other.stamp, other.known, other.last_seen
        ))
    };
    let spans: Vec<&Interval> = intervals.iter().filter(|interval| interval.known < interval.last_seen).collect();
    if let Some(pair) = spans.windows(2).find(|pair| pair[1].known < pair[0].last_seen) {
        return wrong(pair[0], pair[1]);
    }
    for moment in intervals.iter().filter(|interval| interval.known >= interval.last_seen) {
        // Only the last interval that started before it can contain it.
        let before = spans.partition_point(|span| span.known < moment.last_seen);
        if let Some(span) = before.checked_sub(1).map(|last| spans[last]).filter(|span| moment.known < span.last_seen) {
            return wrong(span, moment);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Bounds, Call, Operation, ReadSnapshot, Response};

    fn stamp(operation: u32) -> Stamp {
        Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
    }

    /// A save at sequence number 3, acknowledged or with an unknown outcome.
    fn save(times: (u64, u64), operation: u32, is_acknowledged: bool) -> Operation {
        let call = Call::SaveSnapshot { number: 3, timestamp: Some(1), stamp: stamp(operation), epoch: None };
        Operation::of_test(
            times,
            call,
            is_acknowledged.then_some(Response::Saved { timestamp: 1, save_number: u64::from(operation) }),
        )
    }

    /// Sequential loads, starting at 10 s, that return the given saves.
    fn loads(found: &[u32]) -> Vec<Operation> {
        let bounds = Bounds { numbers: (0, u64::MAX), timestamps: (i64::MIN, i64::MAX) };
        let load = |(index, operation): (u64, &u32)| {
            let found = ReadSnapshot { number: 3, timestamp: 1, stamp: stamp(*operation) };
            Operation::of_test((index * 10, index * 10 + 1), Call::LoadSnapshot(bounds), Some(Response::Loaded(Some(found))))
        };
        (1..).zip(found).map(load).collect()
    }

    fn holds(saves: &[Operation], found: &[u32]) -> bool {
        check(&Evidence::new(&[saves.to_vec(), loads(found)].concat(), 1)).is_ok()
    }

    #[test]
    fn replaced_save_never_reappears_in_either_order_of_concurrent_saves() {
        let concurrent = [save((0, 5), 1, true), save((0, 5), 2, true)];
        assert!(holds(&concurrent, &[1, 1]) && holds(&concurrent, &[2, 2]));
        assert!(!holds(&concurrent, &[1, 2]), "both saves had completed");
        let unknown = [save((0, 5), 1, true), save((0, 5), 2, false)];
        assert!(holds(&unknown, &[1, 2, 2]), "the second save arrived late");
        assert!(!holds(&unknown, &[1, 2, 1]));
    }

    #[test]
    fn timed_out_save_cannot_replace_a_later_one_unless_that_may_be_deleted() {
        let mut history = vec![save((0, 1), 1, false), save((2, 3), 2, true)];
        assert!(holds(&history, &[2, 2]) && !holds(&history, &[2, 1]));
        history.push(Operation::of_test((12, 13), Call::DeleteSnapshot { number: 3, timestamp: 0 }, None));
        assert!(holds(&history, &[2, 1]));
    }

    #[test]
    fn later_of_two_sequential_saves_is_found() {
        let sequential = [save((0, 1), 1, true), save((2, 3), 2, true)];
        assert!(holds(&sequential, &[2]));
        assert!(!holds(&sequential, &[1]));
        assert!(holds(&[save((0, 1), 1, true), save((2, 3), 2, false)], &[1]), "the second save may not have been applied");
    }
}
