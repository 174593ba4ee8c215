//! Sequential specification of a journal's two watermarks, the highest sequence number and the delete watermark, under writes,
//! deletions and linearizable reads.
//!
//! A deletion is three steps: it reads the highest sequence number, deletes no further than that, and receives the watermark. The
//! response comes from its last attempt. An earlier attempt may already have deleted, and other deletions may run in between.

use std::collections::BTreeMap;

use crate::check::index::{Evidence, Journal, WriteResult};

use super::{Done, ObservedStep};

/// An operation with the result that its client observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A write stored after `previous`. If `may_repeat`, it was sent more than once and may already have been stored.
    Stored { previous: u64, first: u64, last: u64, may_repeat: bool },
    /// A write with an unknown outcome.
    MayStore { after: Option<u64>, first: u64, last: u64 },
    /// A read of both watermarks.
    Watermarks { highest: u64, deleted_to: Option<u64> },
    /// Deletion number `deletion`, with bound `to`, read the highest sequence number.
    Scanned { deletion: usize, to: u64 },
    /// The deletion took effect.
    Deleted { deletion: usize },
    /// The deletion received the watermark.
    Responded { deletion: usize, deleted_to: u64 },
    /// The deletion may have taken effect.
    MayDelete { deletion: usize },
    /// End of all operations with a known outcome. Steps ordered after it never took effect.
    End,
}

impl ObservedStep for Step {
    type State = Watermarks;
    const END: Self = Self::End;
    const APPLY: fn(Self, &Watermarks) -> Option<Watermarks> = applied;

    fn without_outcome(self) -> Option<Self> {
        match self {
            Self::Stored { previous, first, last, .. } => Some(Self::MayStore { after: Some(previous), first, last }),
            Self::Deleted { deletion } => Some(Self::MayDelete { deletion }),
            Self::Watermarks { .. } | Self::Responded { .. } => None,
            Self::MayStore { .. } | Self::Scanned { .. } | Self::MayDelete { .. } | Self::End => Some(self),
        }
    }
}

/// A journal's watermarks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Watermarks {
    highest: u64,
    deleted_to: u64,
    /// Deletions in progress.
    deletions: BTreeMap<usize, Deletion>,
    ended: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Deletion {
    /// Will delete up to this sequence number.
    Of(u64),
    Done,
}

/// The state after a step, or `None` if the step is not valid here.
fn applied(step: Step, state: &Watermarks) -> Option<Watermarks> {
    let mut next = state.clone();
    let fits = match step {
        Step::MayStore { .. } | Step::Scanned { .. } | Step::MayDelete { .. } if state.ended => true,
        Step::Stored { previous, last, .. } if state.highest == previous => {
            next.highest = last;
            true
        }
        Step::Stored { last, may_repeat, .. } => may_repeat && state.highest >= last,
        Step::MayStore { after, first, last } => {
            next.highest = last;
            after.is_none_or(|after| after == state.highest) && first > state.highest
        }
        Step::Watermarks { highest, deleted_to } => {
            highest == state.highest && deleted_to.is_none_or(|deleted_to| deleted_to == state.deleted_to)
        }
        Step::Scanned { deletion, to } => {
            next.deletions.insert(deletion, Deletion::Of(to.min(state.highest)));
            true
        }
        Step::Deleted { deletion } => {
            let Some(Deletion::Of(to)) = next.deletions.insert(deletion, Deletion::Done) else { return None };
            next.deleted_to = state.deleted_to.max(to);
            true
        }
        Step::Responded { deletion, deleted_to } => {
            next.deletions.remove(&deletion) == Some(Deletion::Done) && deleted_to == state.deleted_to
        }
        Step::MayDelete { deletion } => {
            let Some(Deletion::Of(to)) = next.deletions.remove(&deletion) else { return None };
            next.deleted_to = to;
            // Prune the search: a deletion without effect is equivalent to one that never happens.
            to > state.deleted_to
        }
        Step::End => {
            next.ended = true;
            true
        }
    };
    fits.then_some(next)
}

/// The steps of a deletion up to `to`. `returned` is `None` if its outcome is unknown.
fn deletion_steps(deletion: usize, (began, ended): (u128, Option<u128>), to: u64, returned: Option<u64>) -> Vec<Done<Step>> {
    // The read completes before the client sends any request that could be delayed.
    let scanned = Done { began, ended, step: Step::Scanned { deletion, to } };
    let Some(deleted_to) = returned else {
        return vec![scanned, Done { began, ended: None, step: Step::MayDelete { deletion } }];
    };
    let rest = [Step::Deleted { deletion }, Step::Responded { deletion, deleted_to }].map(|step| Done { began, ended, step });
    std::iter::once(scanned).chain(rest).collect()
}

pub(super) fn operations(evidence: &Evidence<'_>, journal: &Journal<'_>) -> Vec<Done<Step>> {
    let mut done = Vec::new();
    let by_first_stamp = crate::check::index::by_stamp(journal);
    for attempt in &journal.attempts {
        let stamp = attempt.events[0].1;
        let may_repeat = by_first_stamp.get(&stamp).is_some_and(|same| same.len() > 1);
        let (began, mut ended) = (attempt.began.as_nanos(), attempt.ended.map(|ended| ended.as_nanos()));
        let step = match attempt.result {
            WriteResult::NotStored(_) => continue,
            WriteResult::Stored { previous, .. } => {
                Step::Stored { previous, first: attempt.first(), last: attempt.last(), may_repeat }
            }
            WriteResult::Unknown => {
                // If another write was read at its sequence number, this one was never stored.
                if journal.known.get(&attempt.first()).is_some_and(|(_, event)| event.stamp != stamp) {
                    continue;
                }
                ended = None;
                let after = match &evidence.operations[attempt.operation].call {
                    crate::history::Call::Write { after, atomic_writes, .. }
                        if atomic_writes.first().is_some_and(|first| first[0].1 == stamp) =>
                    {
                        *after
                    }
                    _ => None,
                };
                Step::MayStore { after, first: attempt.first(), last: attempt.last() }
            }
        };
        done.push(Done { began, ended, step });
    }
    for (number, deletion) in journal.deletions.iter().enumerate() {
        let times = (deletion.began.as_nanos(), deletion.ended.map(|ended| ended.as_nanos()));
        done.extend(deletion_steps(number, times, deletion.to, deletion.returned));
    }
    for seen in journal.highest_seen.iter().filter(|seen| seen.is_exact) {
        let same = |other: &&crate::check::index::Observation| other.operation == seen.operation && other.is_exact;
        let deleted_to = journal.watermark_seen.iter().find(same).map(|seen| seen.at_least);
        let step = Step::Watermarks { highest: seen.at_least, deleted_to };
        done.push(Done { began: seen.began.as_nanos(), ended: Some(seen.ended.as_nanos()), step });
    }
    done
}

#[cfg(test)]
mod tests {
    use super::super::{Verdict, done, prefix};
    use super::*;

    fn search(done: Vec<Done<Step>>) -> Verdict {
        super::super::search(done, super::super::Effort::SAMPLE.budget)
    }

    fn stored(previous: u64) -> Step {
        Step::Stored { previous, first: previous + 1, last: previous + 1, may_repeat: false }
    }

    fn read(highest: u64) -> Step {
        Step::Watermarks { highest, deleted_to: None }
    }

    #[test]
    fn stale_read_is_not_linearizable() {
        let stale = vec![done(0, Some(1), stored(0)), done(2, Some(3), read(0))];
        assert_eq!(search(stale), Verdict::NotLinearizable);
        let fresh = vec![done(0, Some(1), stored(0)), done(2, Some(3), read(1))];
        assert_eq!(search(fresh), Verdict::Linearizable);
    }

    #[test]
    fn write_with_unknown_outcome_applies_late_or_never_but_not_twice() {
        let unknown = || done(0, None, Step::MayStore { after: None, first: 1, last: 1 });
        assert_eq!(search(vec![unknown(), done(1, Some(2), read(0))]), Verdict::Linearizable);
        assert_eq!(search(vec![unknown(), done(1, Some(2), read(0)), done(3, Some(4), read(1))]), Verdict::Linearizable);
        assert_eq!(search(vec![unknown(), done(1, Some(2), read(1)), done(3, Some(4), read(0))]), Verdict::NotLinearizable);
    }

    #[test]
    fn deletion_is_clamped_and_never_undone() {
        let edges = |deleted_to| done(4, Some(5), Step::Watermarks { highest: 1, deleted_to: Some(deleted_to) });
        let history = |returned, seen| {
            let mut history = deletion_steps(0, (2, Some(3)), 9, Some(returned));
            history.extend([done(0, Some(1), stored(0)), edges(seen)]);
            history
        };
        assert_eq!(search(history(1, 1)), Verdict::Linearizable);
        assert_eq!(search(history(9, 9)), Verdict::NotLinearizable);
        assert_eq!(search(history(1, 0)), Verdict::NotLinearizable);
    }

    #[test]
    fn retried_deletion_may_return_the_watermark_of_a_concurrent_one() {
        let edges = |at, deleted_to| done(at, Some(at + 1), Step::Watermarks { highest: 9, deleted_to: Some(deleted_to) });
        let history = |seen_before: u64, returned: u64| {
            let all = Step::Stored { previous: 0, first: 1, last: 9, may_repeat: false };
            let mut history = vec![done(0, Some(1), all), edges(4, seen_before), edges(8, 6)];
            history.extend(deletion_steps(0, (2, Some(11)), 3, Some(returned)));
            history.extend(deletion_steps(1, (6, Some(7)), 6, Some(6)));
            history
        };
        assert_eq!(search(history(3, 6)), Verdict::Linearizable, "the first attempt deleted");
        assert_eq!(search(history(0, 6)), Verdict::Linearizable, "the last attempt deleted");
        assert_eq!(search(history(3, 7)), Verdict::NotLinearizable, "no deletion went that far");
    }

    #[test]
    fn late_delete_all_covers_only_the_events_at_its_start() {
        let edges = |at, deleted_to| done(at, Some(at + 1), Step::Watermarks { highest: 2, deleted_to: Some(deleted_to) });
        let history = |deleted_to| {
            let mut history = deletion_steps(0, (2, Some(3)), u64::MAX, None);
            history.extend([done(0, Some(1), stored(0)), done(4, Some(5), stored(1)), edges(6, 0), edges(8, deleted_to)]);
            history
        };
        assert_eq!(search(history(0)), Verdict::Linearizable, "it may never apply");
        assert_eq!(search(history(1)), Verdict::Linearizable);
        assert_eq!(search(history(2)), Verdict::NotLinearizable);
    }

    #[test]
    fn prefix_treats_operations_in_flight_as_unknown() {
        let all = || {
            vec![done(0, Some(1), stored(0)), done(2, Some(9), stored(1)), done(3, Some(4), read(2)), done(5, Some(6), read(0))]
        };
        assert_eq!(search(prefix(all(), 3)), Verdict::Linearizable);
        assert_eq!(search(prefix(all(), 4)), Verdict::NotLinearizable);
    }

    #[test]
    fn concurrent_writes_are_ordered_by_their_responses() {
        assert_eq!(search(vec![done(0, Some(9), stored(1)), done(0, Some(9), stored(0))]), Verdict::Linearizable);
        assert_eq!(search(vec![done(0, Some(1), stored(1)), done(2, Some(9), stored(0))]), Verdict::NotLinearizable);
    }
}
