//! S2: of the saves at one number each is found until the next one replaces it, and never again.
//!
//! Contract 2.3, case S10. Nobody can save the same twice, so that from the first moment by which a save was certainly done to the last
//! one at which somebody who found it asked, nothing else stood at its number. Two such spans that overlap break it, and so does a save
//! that came and was found within the span of another one (Gibbons and Korach, "Testing shared memories").
//!
//! A save that was given up may come late, but takes the place of none that began after that.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::check::index::{Evidence, Save, Snapshots};
use crate::workload::payload::Stamp;

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (persistence_id, journal) in &evidence.journals {
        none_comes_over_a_later_one(&journal.snapshots).map_err(|what| format!("{persistence_id:?}: {what}"))?;
        for (number, mut stays) in stays(&journal.snapshots) {
            stays.sort_unstable_by_key(|stay| stay.known);
            one_at_a_time(&stays).map_err(|what| format!("{persistence_id:?}: snapshots at {number}: {what}"))?;
        }
    }
    Ok(())
}

fn none_comes_over_a_later_one(snapshots: &Snapshots<'_>) -> Result<(), String> {
    for given_up in snapshots.saves.iter().filter(|save| save.told.is_none()) {
        let Save { number, stamp, ended: Some(ended), .. } = *given_up else { continue };
        for load in snapshots.loads.iter().filter(|load| load.found.is_some_and(|found| found.stamp == stamp)) {
            let may_be_deleted = |save: &Save| {
                let mut removals = snapshots.removals.iter().filter(|removal| removal.bounds.admit_number(number));
                removals.any(|removal| removal.began <= load.ended && removal.ended.is_none_or(|ended| ended >= save.began))
            };
            let mut later = snapshots.saves.iter().filter(|save| save.number == number && save.began > ended);
            if let Some(later) = later.find(|save| save.is_done_by(load.began) && !may_be_deleted(save)) {
                return Err(format!(
                    "load {} finds {stamp} at {number}, which was given up before {} began",
                    load.operation, later.stamp
                ));
            }
        }
    }
    Ok(())
}

/// What is known of how long a save was there.
struct Stay {
    stamp: Stamp,
    /// The first moment by which it had been done.
    known: Duration,
    /// When the last one asked who found it; when it was sent, if nobody did.
    there: Duration,
}

/// By number; saves that nobody can know to have been done are left out.
fn stays(snapshots: &Snapshots<'_>) -> BTreeMap<u64, Vec<Stay>> {
    let mut stays = BTreeMap::<_, Vec<Stay>>::new();
    for save in &snapshots.saves {
        let Some(known) = save.known() else { continue };
        let there = save.found.map_or(save.began, |found| save.began.max(found.last_began));
        stays.entry(save.number).or_default().push(Stay { stamp: save.stamp, known, there });
    }
    stays
}

/// Holds saves at one number, in the order in which they were known, against each other.
fn one_at_a_time(stays: &[Stay]) -> Result<(), String> {
    let wrong = |stay: &Stay, other: &Stay| {
        let Stay { stamp, known, there } = stay;
        Err(format!(
            "{stamp} was there from {known:?} to {there:?}, and {} from {:?} to {:?}",
            other.stamp, other.known, other.there
        ))
    };
    let spans: Vec<&Stay> = stays.iter().filter(|stay| stay.known < stay.there).collect();
    if let Some(pair) = spans.windows(2).find(|pair| pair[1].known < pair[0].there) {
        return wrong(pair[0], pair[1]);
    }
    for moment in stays.iter().filter(|stay| stay.known >= stay.there) {
        // The last span that had begun before it is the only one that can hold it.
        let before = spans.partition_point(|span| span.known < moment.there);
        if let Some(span) = before.checked_sub(1).map(|last| spans[last]).filter(|span| moment.known < span.there) {
            return wrong(span, moment);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Bounds, Call, Operation, ReadSnapshot};

    fn stamp(operation: u32) -> Stamp {
        Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
    }

    /// A save at 3; it may have been told nothing.
    fn save(times: (u64, u64), operation: u32, is_told: bool) -> Operation {
        let call = Call::SaveSnapshot { number: 3, timestamp: Some(1), stamp: stamp(operation), epoch: None };
        Operation::of_test(times, call, is_told.then_some(Answer::Saved { timestamp: 1, save_number: u64::from(operation) }))
    }

    /// Loads one after the other, from the tenth second on, and what they found.
    fn loads(found: &[u32]) -> Vec<Operation> {
        let bounds = Bounds { numbers: (0, u64::MAX), timestamps: (i64::MIN, i64::MAX) };
        let load = |(place, operation): (u64, &u32)| {
            let found = ReadSnapshot { number: 3, timestamp: 1, stamp: stamp(*operation) };
            Operation::of_test((place * 10, place * 10 + 1), Call::LoadSnapshot(bounds), Some(Answer::Loaded(Some(found))))
        };
        (1..).zip(found).map(load).collect()
    }

    fn holds(saves: &[Operation], found: &[u32]) -> bool {
        check(&Evidence::new(&[saves.to_vec(), loads(found)].concat(), 1)).is_ok()
    }

    #[test]
    fn a_save_that_was_replaced_is_not_found_again_whichever_of_two_at_once_came_first() {
        let at_once = [save((0, 5), 1, true), save((0, 5), 2, true)];
        assert!(holds(&at_once, &[1, 1]) && holds(&at_once, &[2, 2]));
        assert!(!holds(&at_once, &[1, 2]), "both had been done");
        let unknown = [save((0, 5), 1, true), save((0, 5), 2, false)];
        assert!(holds(&unknown, &[1, 2, 2]), "it came late");
        assert!(!holds(&unknown, &[1, 2, 1]));
    }

    #[test]
    fn a_save_that_was_given_up_is_not_found_behind_a_later_one_unless_that_may_be_deleted() {
        let mut history = vec![save((0, 1), 1, false), save((2, 3), 2, true)];
        assert!(holds(&history, &[2, 2]) && !holds(&history, &[2, 1]));
        history.push(Operation::of_test((12, 13), Call::DeleteSnapshot { number: 3, timestamp: 0 }, None));
        assert!(holds(&history, &[2, 1]));
    }

    #[test]
    fn a_save_that_came_after_another_is_the_one_that_is_found() {
        let in_turn = [save((0, 1), 1, true), save((2, 3), 2, true)];
        assert!(holds(&in_turn, &[2]));
        assert!(!holds(&in_turn, &[1]));
        assert!(holds(&[save((0, 1), 1, true), save((2, 3), 2, false)], &[1]), "nobody knows that it was done");
    }
}
