//! The snapshots of a persistence id as a specification: saves, loads within bounds, deletions of one and of many.
//!
//! A deletion is two steps: it looks which snapshots there are, then deletes those of them that match. Those saved in between stay.

use std::collections::{BTreeMap, BTreeSet};

use todc_utils::Specification;

use crate::check::index::{Snapshots, UNTOLD};
use crate::history::Bounds;
use crate::workload::payload::Stamp;

use super::{Done, Told, within_budget};

/// What an operation did, as its client was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It was saved.
    Saved { number: u64, timestamp: i64, stamp: Stamp },
    /// It may have been saved. If nobody ever found it, all that there is to see of it is that what was there before is gone. So it counts
    /// only where something was there, and the search does not double with it.
    MaySave { number: u64, timestamp: i64, stamp: Stamp, is_found: bool },
    /// This was the one with the greatest number within the bounds.
    Loaded { bounds: Bounds, found: Option<(u64, Stamp)> },
    /// The deletion of this number looked.
    Looked { deletion: usize, bounds: Bounds },
    /// It deleted what it had seen.
    Deleted { deletion: usize },
    /// It may have deleted that.
    MayDelete { deletion: usize },
    /// All operations whose outcome is known have ended: what has not happened yet never does.
    End,
}

impl Told for Step {
    const END: Self = Self::End;

    fn untold(self) -> Option<Self> {
        match self {
            Self::Saved { number, timestamp, stamp } => Some(Self::MaySave { number, timestamp, stamp, is_found: true }),
            Self::Loaded { .. } => None,
            Self::Deleted { deletion } => Some(Self::MayDelete { deletion }),
            Self::MaySave { .. } | Self::Looked { .. } | Self::MayDelete { .. } | Self::End => Some(self),
        }
    }
}

/// What snapshots there are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    /// Timestamp and stamp, by number.
    there: BTreeMap<u64, (i64, Stamp)>,
    /// What deletions that have looked are going to delete.
    doomed: BTreeMap<usize, BTreeSet<Stamp>>,
    ended: bool,
}

pub(super) struct Kept;

impl Specification for Kept {
    type State = State;
    type Operation = Step;

    fn init() -> State {
        State::default()
    }

    fn apply(step: &Step, state: &State) -> (bool, State) {
        within_budget(state, || applied(*step, state))
    }
}

/// What there is after a step; none if it does not fit.
fn applied(step: Step, state: &State) -> Option<State> {
    match step {
        Step::MaySave { .. } | Step::Looked { .. } | Step::MayDelete { .. } if state.ended => return Some(state.clone()),
        Step::Loaded { bounds, found } => {
            let mut within = state.there.iter().rev().filter(|(number, (timestamp, _))| bounds.admit(**number, *timestamp));
            let greatest = within.next().map(|(number, (_, stamp))| (*number, *stamp));
            return (greatest == found).then(|| state.clone());
        }
        _ => {}
    }
    let mut next = state.clone();
    match step {
        Step::MaySave { number, is_found: false, .. } if !state.there.contains_key(&number) => return None,
        Step::Saved { number, timestamp, stamp } | Step::MaySave { number, timestamp, stamp, .. } => {
            next.there.insert(number, (timestamp, stamp));
        }
        Step::Looked { deletion, bounds } => {
            let matching = state.there.iter().filter(|(number, (timestamp, _))| bounds.admit(**number, *timestamp));
            next.doomed.insert(deletion, matching.map(|(_, (_, stamp))| *stamp).collect());
        }
        Step::Deleted { deletion } | Step::MayDelete { deletion } => {
            let doomed = next.doomed.remove(&deletion)?;
            next.there.retain(|_, (_, stamp)| !doomed.contains(stamp));
            // Where it changes nothing it may as well never happen.
            if matches!(step, Step::MayDelete { .. }) && next.there.len() == state.there.len() {
                return None;
            }
        }
        Step::End => next.ended = true,
        Step::Loaded { .. } => unreachable!("it changes nothing"),
    }
    Some(next)
}

pub(super) fn operations(snapshots: &Snapshots<'_>) -> Vec<Done<Step>> {
    let mut done = Vec::new();
    for save in &snapshots.saves {
        let (began, number, stamp) = (save.began.as_nanos(), save.number, save.stamp);
        done.push(match (save.told, save.ended) {
            (Some(timestamp), Some(ended)) => {
                Done { began, ended: Some(ended.as_nanos()), step: Step::Saved { number, timestamp, stamp } }
            }
            _ => {
                let timestamp = save.timestamp().unwrap_or(UNTOLD);
                Done { began, ended: None, step: Step::MaySave { number, timestamp, stamp, is_found: save.found.is_some() } }
            }
        });
    }
    for (deletion, removal) in snapshots.removals.iter().enumerate() {
        let (began, ended) = (removal.began.as_nanos(), removal.ended.map(|ended| ended.as_nanos()));
        // It looks before anything is sent that may come late.
        done.push(Done { began, ended, step: Step::Looked { deletion, bounds: removal.bounds } });
        done.push(if removal.is_done {
            Done { began, ended, step: Step::Deleted { deletion } }
        } else {
            Done { began, ended: None, step: Step::MayDelete { deletion } }
        });
    }
    for load in &snapshots.loads {
        let found = load.found.map(|found| (found.number, found.stamp));
        let step = Step::Loaded { bounds: load.bounds, found };
        done.push(Done { began: load.began.as_nanos(), ended: Some(load.ended.as_nanos()), step });
    }
    done
}

#[cfg(test)]
mod tests {
    use super::super::{Verdict, done};
    use super::*;

    const ALL: Bounds = Bounds { numbers: (0, u64::MAX), timestamps: (i64::MIN, i64::MAX) };

    fn search(done: Vec<Done<Step>>) -> Verdict {
        super::super::search::<Kept>(done, super::super::Effort::SAMPLE.budget)
    }

    fn stamp(operation: u32) -> Stamp {
        Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
    }

    /// Ten times its number.
    fn timestamp(number: u64) -> i64 {
        10 * i64::try_from(number).expect("is small")
    }

    fn saved(at: u128, number: u64, operation: u32) -> Done<Step> {
        done(at, Some(at + 1), Step::Saved { number, timestamp: timestamp(number), stamp: stamp(operation) })
    }

    fn loaded(at: u128, bounds: Bounds, found: Option<(u64, u32)>) -> Done<Step> {
        done(at, Some(at + 1), Step::Loaded { bounds, found: found.map(|(number, operation)| (number, stamp(operation))) })
    }

    /// One that had looked when it was given up, if it was.
    fn deleted((began, ended): (u128, u128), bounds: Bounds, is_done: bool) -> [Done<Step>; 2] {
        let deletes = if is_done { Step::Deleted { deletion: 0 } } else { Step::MayDelete { deletion: 0 } };
        [done(began, Some(ended), Step::Looked { deletion: 0, bounds }), done(began, is_done.then_some(ended), deletes)]
    }

    #[test]
    fn a_load_finds_the_greatest_within_its_bounds() {
        let history = |bounds, found| search(vec![saved(0, 1, 1), saved(2, 3, 2), loaded(4, bounds, found)]);
        assert_eq!(history(ALL, Some((3, 2))), Verdict::Linearizable);
        assert_eq!(history(ALL, Some((1, 1))), Verdict::NotLinearizable);
        assert_eq!(history(ALL, None), Verdict::NotLinearizable);
        for bounds in [Bounds { numbers: (0, 2), ..ALL }, Bounds { timestamps: (0, 10), ..ALL }] {
            assert_eq!(history(bounds, Some((1, 1))), Verdict::Linearizable);
            assert_eq!(history(bounds, Some((3, 2))), Verdict::NotLinearizable);
        }
    }

    #[test]
    fn of_two_saves_at_one_number_the_later_one_stays() {
        let at_once = |first, then| {
            let saves = [1, 2].map(|operation| Done { ended: Some(9), ..saved(0, 1, operation) });
            search(saves.into_iter().chain([loaded(3, ALL, Some((1, first))), loaded(10, ALL, Some((1, then)))]).collect())
        };
        assert_eq!(at_once(1, 2), Verdict::Linearizable);
        assert_eq!(at_once(2, 1), Verdict::Linearizable);
        let one_by_one = |found| search(vec![saved(0, 1, 1), saved(2, 1, 2), loaded(4, ALL, Some((1, found)))]);
        assert_eq!(one_by_one(2), Verdict::Linearizable);
        assert_eq!(one_by_one(1), Verdict::NotLinearizable);
    }

    #[test]
    fn a_save_whose_outcome_is_unknown_may_have_happened_late_or_never_but_not_twice() {
        let history = |first, then| {
            let unknown = Step::MaySave { number: 1, timestamp: 10, stamp: stamp(1), is_found: true };
            let loads = [loaded(4, ALL, Some((1, first))), loaded(6, ALL, Some((1, then)))];
            search([done(0, None, unknown), saved(2, 1, 2)].into_iter().chain(loads).collect())
        };
        assert_eq!(history(2, 2), Verdict::Linearizable);
        assert_eq!(history(2, 1), Verdict::Linearizable);
        assert_eq!(history(1, 1), Verdict::Linearizable);
        assert_eq!(history(1, 2), Verdict::NotLinearizable);
    }

    #[test]
    fn a_deletion_takes_what_matches_and_nothing_else() {
        let history = |bounds, found| {
            let others = [saved(0, 1, 1), saved(2, 3, 2), loaded(6, ALL, found)];
            search(deleted((4, 5), bounds, true).into_iter().chain(others).collect())
        };
        for third in [Bounds { numbers: (3, 3), ..ALL }, Bounds { timestamps: (30, 30), ..ALL }] {
            assert_eq!(history(third, Some((1, 1))), Verdict::Linearizable);
            assert_eq!(history(third, Some((3, 2))), Verdict::NotLinearizable, "it took nothing");
            assert_eq!(history(third, None), Verdict::NotLinearizable, "it took more");
        }
        assert_eq!(history(ALL, None), Verdict::Linearizable);
    }

    #[test]
    fn a_deletion_leaves_what_was_saved_after_it_had_looked_however_late_it_comes() {
        let history = |deletion: [Done<Step>; 2], first, newest| {
            let loads = [loaded(10, Bounds { numbers: (1, 1), ..ALL }, first), loaded(12, ALL, newest)];
            search([saved(0, 1, 1), saved(4, 3, 2)].into_iter().chain(deletion).chain(loads).collect())
        };
        let (first, newest) = (Some((1, 1)), Some((3, 2)));
        assert_eq!(history(deleted((2, 9), ALL, true), None, newest), Verdict::Linearizable);
        assert_eq!(history(deleted((2, 9), ALL, true), None, None), Verdict::Linearizable, "it looked after the save");
        assert_eq!(history(deleted((2, 9), ALL, true), first, newest), Verdict::NotLinearizable);
        assert_eq!(history(deleted((2, 3), ALL, false), None, newest), Verdict::Linearizable);
        assert_eq!(history(deleted((2, 3), ALL, false), first, newest), Verdict::Linearizable, "not yet, or never");
        assert_eq!(history(deleted((2, 3), ALL, false), None, None), Verdict::NotLinearizable);
    }

    #[test]
    fn a_snapshot_that_is_gone_without_a_reason_is_caught() {
        let history = |bounds, other: Vec<Done<Step>>| {
            let seen = [saved(0, 1, 1), loaded(2, ALL, Some((1, 1))), loaded(20, bounds, None)];
            search(seen.into_iter().chain(other).collect())
        };
        let silent = |at| {
            let saves = Step::MaySave { number: 1, timestamp: UNTOLD, stamp: stamp(2), is_found: false };
            vec![done(at, None, saves)]
        };
        assert_eq!(history(ALL, Vec::new()), Verdict::NotLinearizable);
        assert_eq!(history(ALL, deleted((4, 5), ALL, false).into()), Verdict::Linearizable);
        let early = Bounds { timestamps: (0, 10), ..ALL };
        assert_eq!(history(early, silent(4)), Verdict::Linearizable, "it may have been replaced by a later one");
        assert_eq!(history(early, silent(30)), Verdict::NotLinearizable);
        assert_eq!(history(ALL, silent(4)), Verdict::NotLinearizable, "that one would have been found");
    }
}
