//! Sequential specification of one persistence id's snapshots: saves, bounded loads, and single and range deletions.
//!
//! A deletion is two steps: it lists the snapshots, then deletes those that matched. Snapshots saved in between survive.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::index::{Snapshots, UNREPORTED};
use crate::history::Bounds;
use crate::workload::payload::Stamp;

use super::{Done, ObservedStep};

/// An operation with the result that its client observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// An acknowledged save.
    Saved { number: u64, timestamp: i64, stamp: Stamp },
    /// A save with an unknown outcome. If no load found it, its only visible effect is to replace an existing snapshot. It is
    /// therefore applied only where one exists, which keeps it from doubling the search space.
    MaySave { number: u64, timestamp: i64, stamp: Stamp, is_found: bool },
    /// A load that returned the snapshot with the greatest sequence number within the bounds.
    Loaded { bounds: Bounds, found: Option<(u64, Stamp)> },
    /// Deletion number `deletion` listed the snapshots.
    Scanned { deletion: usize, bounds: Bounds },
    /// It deleted the listed snapshots.
    Deleted { deletion: usize },
    /// It may have deleted them.
    MayDelete { deletion: usize },
    /// End of all operations with a known outcome. Steps ordered after it never took effect.
    End,
}

impl ObservedStep for Step {
    type State = State;
    const END: Self = Self::End;
    const APPLY: fn(Self, &State) -> Option<State> = applied;

    fn without_outcome(self) -> Option<Self> {
        match self {
            Self::Saved { number, timestamp, stamp } => Some(Self::MaySave { number, timestamp, stamp, is_found: true }),
            Self::Loaded { .. } => None,
            Self::Deleted { deletion } => Some(Self::MayDelete { deletion }),
            Self::MaySave { .. } | Self::Scanned { .. } | Self::MayDelete { .. } | Self::End => Some(self),
        }
    }
}

/// The stored snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    /// Timestamp and stamp, by sequence number.
    stored: BTreeMap<u64, (i64, Stamp)>,
    /// The snapshots that each deletion in progress has listed.
    pending_deletes: BTreeMap<usize, BTreeSet<Stamp>>,
    ended: bool,
}

/// The state after a step, or `None` if the step is not valid here.
fn applied(step: Step, state: &State) -> Option<State> {
    match step {
        Step::MaySave { .. } | Step::Scanned { .. } | Step::MayDelete { .. } if state.ended => return Some(state.clone()),
        Step::Loaded { bounds, found } => {
            let mut within = state.stored.iter().rev().filter(|(number, (timestamp, _))| bounds.admit(**number, *timestamp));
            let greatest = within.next().map(|(number, (_, stamp))| (*number, *stamp));
            return (greatest == found).then(|| state.clone());
        }
        _ => {}
    }
    let mut next = state.clone();
    match step {
        Step::MaySave { number, is_found: false, .. } if !state.stored.contains_key(&number) => return None,
        Step::Saved { number, timestamp, stamp } | Step::MaySave { number, timestamp, stamp, .. } => {
            next.stored.insert(number, (timestamp, stamp));
        }
        Step::Scanned { deletion, bounds } => {
            let matching = state.stored.iter().filter(|(number, (timestamp, _))| bounds.admit(**number, *timestamp));
            next.pending_deletes.insert(deletion, matching.map(|(_, (_, stamp))| *stamp).collect());
        }
        Step::Deleted { deletion } | Step::MayDelete { deletion } => {
            let pending_deletes = next.pending_deletes.remove(&deletion)?;
            next.stored.retain(|_, (_, stamp)| !pending_deletes.contains(stamp));
            // Prune the search: a deletion without effect is equivalent to one that never happens.
            if matches!(step, Step::MayDelete { .. }) && next.stored.len() == state.stored.len() {
                return None;
            }
        }
        Step::End => next.ended = true,
        Step::Loaded { .. } => unreachable!("loads are handled above"),
    }
    Some(next)
}

pub(super) fn operations(snapshots: &Snapshots<'_>) -> Vec<Done<Step>> {
    let mut done = Vec::new();
    for save in &snapshots.saves {
        let (began, number, stamp) = (save.began.as_nanos(), save.number, save.stamp);
        done.push(match (save.returned, save.ended) {
            (Some(timestamp), Some(ended)) => {
                Done { began, ended: Some(ended.as_nanos()), step: Step::Saved { number, timestamp, stamp } }
            }
            _ => {
                let timestamp = save.timestamp().unwrap_or(UNREPORTED);
                Done { began, ended: None, step: Step::MaySave { number, timestamp, stamp, is_found: save.found.is_some() } }
            }
        });
    }
    for (deletion, removal) in snapshots.removals.iter().enumerate() {
        let (began, ended) = (removal.began.as_nanos(), removal.ended.map(|ended| ended.as_nanos()));
        // The listing completes before the client sends any request that could be delayed.
        done.push(Done { began, ended, step: Step::Scanned { deletion, bounds: removal.bounds } });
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
        super::super::search(done, super::super::Effort::SAMPLE.budget)
    }

    fn stamp(operation: u32) -> Stamp {
        Stamp { client: 1, operation, index: 0, padding: 0, fold: None }
    }

    /// Ten times the sequence number.
    fn timestamp(number: u64) -> i64 {
        10 * i64::try_from(number).expect("the number is small")
    }

    fn saved(at: u128, number: u64, operation: u32) -> Done<Step> {
        done(at, Some(at + 1), Step::Saved { number, timestamp: timestamp(number), stamp: stamp(operation) })
    }

    fn loaded(at: u128, bounds: Bounds, found: Option<(u64, u32)>) -> Done<Step> {
        done(at, Some(at + 1), Step::Loaded { bounds, found: found.map(|(number, operation)| (number, stamp(operation))) })
    }

    /// A deletion whose listing completed, even if it then timed out.
    fn deleted((began, ended): (u128, u128), bounds: Bounds, is_done: bool) -> [Done<Step>; 2] {
        let deletes = if is_done { Step::Deleted { deletion: 0 } } else { Step::MayDelete { deletion: 0 } };
        [done(began, Some(ended), Step::Scanned { deletion: 0, bounds }), done(began, is_done.then_some(ended), deletes)]
    }

    #[test]
    fn load_returns_the_greatest_snapshot_within_its_bounds() {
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
    fn later_save_at_the_same_number_wins() {
        let concurrent = |first, then| {
            let saves = [1, 2].map(|operation| Done { ended: Some(9), ..saved(0, 1, operation) });
            search(saves.into_iter().chain([loaded(3, ALL, Some((1, first))), loaded(10, ALL, Some((1, then)))]).collect())
        };
        assert_eq!(concurrent(1, 2), Verdict::Linearizable);
        assert_eq!(concurrent(2, 1), Verdict::Linearizable);
        let sequential = |found| search(vec![saved(0, 1, 1), saved(2, 1, 2), loaded(4, ALL, Some((1, found)))]);
        assert_eq!(sequential(2), Verdict::Linearizable);
        assert_eq!(sequential(1), Verdict::NotLinearizable);
    }

    #[test]
    fn save_with_unknown_outcome_applies_late_or_never_but_not_twice() {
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
    fn deletion_removes_exactly_the_matching_snapshots() {
        let history = |bounds, found| {
            let others = [saved(0, 1, 1), saved(2, 3, 2), loaded(6, ALL, found)];
            search(deleted((4, 5), bounds, true).into_iter().chain(others).collect())
        };
        for third in [Bounds { numbers: (3, 3), ..ALL }, Bounds { timestamps: (30, 30), ..ALL }] {
            assert_eq!(history(third, Some((1, 1))), Verdict::Linearizable);
            assert_eq!(history(third, Some((3, 2))), Verdict::NotLinearizable, "it deleted nothing");
            assert_eq!(history(third, None), Verdict::NotLinearizable, "it deleted too much");
        }
        assert_eq!(history(ALL, None), Verdict::Linearizable);
    }

    #[test]
    fn late_deletion_spares_snapshots_saved_after_its_listing() {
        let history = |deletion: [Done<Step>; 2], first, newest| {
            let loads = [loaded(10, Bounds { numbers: (1, 1), ..ALL }, first), loaded(12, ALL, newest)];
            search([saved(0, 1, 1), saved(4, 3, 2)].into_iter().chain(deletion).chain(loads).collect())
        };
        let (first, newest) = (Some((1, 1)), Some((3, 2)));
        assert_eq!(history(deleted((2, 9), ALL, true), None, newest), Verdict::Linearizable);
        assert_eq!(history(deleted((2, 9), ALL, true), None, None), Verdict::Linearizable, "it listed after the save");
        assert_eq!(history(deleted((2, 9), ALL, true), first, newest), Verdict::NotLinearizable);
        assert_eq!(history(deleted((2, 3), ALL, false), None, newest), Verdict::Linearizable);
        assert_eq!(history(deleted((2, 3), ALL, false), first, newest), Verdict::Linearizable, "it applies later or never");
        assert_eq!(history(deleted((2, 3), ALL, false), None, None), Verdict::NotLinearizable);
    }

    #[test]
    fn unexplained_snapshot_loss_is_not_linearizable() {
        let history = |bounds, other: Vec<Done<Step>>| {
            let seen = [saved(0, 1, 1), loaded(2, ALL, Some((1, 1))), loaded(20, bounds, None)];
            search(seen.into_iter().chain(other).collect())
        };
        let without_response = |at| {
            let saves = Step::MaySave { number: 1, timestamp: UNREPORTED, stamp: stamp(2), is_found: false };
            vec![done(at, None, saves)]
        };
        assert_eq!(history(ALL, Vec::new()), Verdict::NotLinearizable);
        assert_eq!(history(ALL, deleted((4, 5), ALL, false).into()), Verdict::Linearizable);
        let early = Bounds { timestamps: (0, 10), ..ALL };
        assert_eq!(history(early, without_response(4)), Verdict::Linearizable, "it may have been replaced by a later one");
        assert_eq!(history(early, without_response(30)), Verdict::NotLinearizable);
        assert_eq!(history(ALL, without_response(4)), Verdict::NotLinearizable, "the replacement would have been found");
    }
}
