//! A journal's edges as a specification: writes, deletions, and fresh reads of the highest number and the delete watermark.
//!
//! A deletion is three steps: it looks how far the journal goes, it deletes no more than that, and it is told the watermark. The last of
//! its tries is told, while the first may have deleted already, and others more between the two.

use std::collections::BTreeMap;

use todc_utils::Specification;

use crate::check::index::{Evidence, Fate, Journal};

use super::{Done, Told, within_budget};

/// What an operation did, as its client was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It was stored behind `previous`, or it had been: the same write was sent more than once.
    Stored { previous: u64, first: u64, last: u64, may_repeat: bool },
    /// It may have been stored.
    MayStore { after: Option<u64>, first: u64, last: u64 },
    /// Both edges were read.
    Edges { highest: u64, deleted_to: Option<u64> },
    /// The deletion of this number, of everything up to `to`, looked how far the journal goes.
    Looked { deletion: usize, to: u64 },
    /// It deleted.
    Deleted { deletion: usize },
    /// It was told the watermark.
    Told { deletion: usize, deleted_to: u64 },
    /// It may have deleted.
    MayDelete { deletion: usize },
    /// All operations whose outcome is known have ended: what has not happened yet never does.
    End,
}

impl Told for Step {
    const END: Self = Self::End;

    fn untold(self) -> Option<Self> {
        match self {
            Self::Stored { previous, first, last, .. } => Some(Self::MayStore { after: Some(previous), first, last }),
            Self::Deleted { deletion } => Some(Self::MayDelete { deletion }),
            Self::Edges { .. } | Self::Told { .. } => None,
            Self::MayStore { .. } | Self::Looked { .. } | Self::MayDelete { .. } | Self::End => Some(self),
        }
    }
}

/// A journal's edges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Edges {
    highest: u64,
    deleted_to: u64,
    /// Deletions under way.
    deletions: BTreeMap<usize, Deletion>,
    ended: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Deletion {
    /// It is going to delete up to this.
    Of(u64),
    Done,
}

pub(super) struct Edged;

impl Specification for Edged {
    type State = Edges;
    type Operation = Step;

    fn init() -> Edges {
        Edges::default()
    }

    fn apply(step: &Step, state: &Edges) -> (bool, Edges) {
        within_budget(state, || applied(*step, state))
    }
}

/// The edges after a step; none if it does not fit.
fn applied(step: Step, state: &Edges) -> Option<Edges> {
    let mut next = state.clone();
    let fits = match step {
        Step::MayStore { .. } | Step::Looked { .. } | Step::MayDelete { .. } if state.ended => true,
        Step::Stored { previous, last, .. } if state.highest == previous => {
            next.highest = last;
            true
        }
        Step::Stored { last, may_repeat, .. } => may_repeat && state.highest >= last,
        Step::MayStore { after, first, last } => {
            next.highest = last;
            after.is_none_or(|after| after == state.highest) && first > state.highest
        }
        Step::Edges { highest, deleted_to } => {
            highest == state.highest && deleted_to.is_none_or(|deleted_to| deleted_to == state.deleted_to)
        }
        Step::Looked { deletion, to } => {
            next.deletions.insert(deletion, Deletion::Of(to.min(state.highest)));
            true
        }
        Step::Deleted { deletion } => {
            let Some(Deletion::Of(to)) = next.deletions.insert(deletion, Deletion::Done) else { return None };
            next.deleted_to = state.deleted_to.max(to);
            true
        }
        Step::Told { deletion, deleted_to } => {
            next.deletions.remove(&deletion) == Some(Deletion::Done) && deleted_to == state.deleted_to
        }
        Step::MayDelete { deletion } => {
            let Some(Deletion::Of(to)) = next.deletions.remove(&deletion) else { return None };
            next.deleted_to = to;
            // Where it changes nothing it may as well never happen.
            to > state.deleted_to
        }
        Step::End => {
            next.ended = true;
            true
        }
    };
    fits.then_some(next)
}

/// The steps of a deletion of everything up to `to`; `told` is none if its outcome is unknown.
fn deletion_steps(deletion: usize, (began, ended): (u128, Option<u128>), to: u64, told: Option<u64>) -> Vec<Done<Step>> {
    // It has looked before anything is sent that may come late.
    let looked = Done { began, ended, step: Step::Looked { deletion, to } };
    let Some(deleted_to) = told else {
        return vec![looked, Done { began, ended: None, step: Step::MayDelete { deletion } }];
    };
    let rest = [Step::Deleted { deletion }, Step::Told { deletion, deleted_to }].map(|step| Done { began, ended, step });
    std::iter::once(looked).chain(rest).collect()
}

pub(super) fn operations(evidence: &Evidence<'_>, journal: &Journal<'_>) -> Vec<Done<Step>> {
    let mut done = Vec::new();
    let twins = crate::check::index::by_stamp(journal);
    for attempt in &journal.attempts {
        let stamp = attempt.events[0].1;
        let may_repeat = twins.get(&stamp).is_some_and(|same| same.len() > 1);
        let (began, mut ended) = (attempt.began.as_nanos(), attempt.ended.map(|ended| ended.as_nanos()));
        let step = match attempt.fate {
            Fate::Not(_) => continue,
            Fate::Stored { previous, .. } => Step::Stored { previous, first: attempt.first(), last: attempt.last(), may_repeat },
            Fate::Unknown => {
                // Who reads another write at its number knows that it was never stored.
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
        done.extend(deletion_steps(number, times, deletion.to, deletion.told));
    }
    for seen in journal.highest_seen.iter().filter(|seen| seen.is_exact) {
        let same = |other: &&crate::check::index::Seen| other.operation == seen.operation && other.is_exact;
        let deleted_to = journal.watermark_seen.iter().find(same).map(|seen| seen.at_least);
        let step = Step::Edges { highest: seen.at_least, deleted_to };
        done.push(Done { began: seen.began.as_nanos(), ended: Some(seen.ended.as_nanos()), step });
    }
    done
}

#[cfg(test)]
mod tests {
    use super::super::{Verdict, beginning, done};
    use super::*;

    fn search(done: Vec<Done<Step>>) -> Verdict {
        super::super::search::<Edged>(done, super::super::Effort::SAMPLE.budget)
    }

    fn stored(previous: u64) -> Step {
        Step::Stored { previous, first: previous + 1, last: previous + 1, may_repeat: false }
    }

    fn read(highest: u64) -> Step {
        Step::Edges { highest, deleted_to: None }
    }

    #[test]
    fn a_read_that_is_older_than_an_acknowledged_write_is_caught() {
        let stale = vec![done(0, Some(1), stored(0)), done(2, Some(3), read(0))];
        assert_eq!(search(stale), Verdict::NotLinearizable);
        let fresh = vec![done(0, Some(1), stored(0)), done(2, Some(3), read(1))];
        assert_eq!(search(fresh), Verdict::Linearizable);
    }

    #[test]
    fn an_unknown_write_may_have_happened_late_or_never_but_not_twice() {
        let unknown = || done(0, None, Step::MayStore { after: None, first: 1, last: 1 });
        assert_eq!(search(vec![unknown(), done(1, Some(2), read(0))]), Verdict::Linearizable);
        assert_eq!(search(vec![unknown(), done(1, Some(2), read(0)), done(3, Some(4), read(1))]), Verdict::Linearizable);
        assert_eq!(search(vec![unknown(), done(1, Some(2), read(1)), done(3, Some(4), read(0))]), Verdict::NotLinearizable);
    }

    #[test]
    fn a_deletion_is_clamped_and_never_taken_back() {
        let edges = |deleted_to| done(4, Some(5), Step::Edges { highest: 1, deleted_to: Some(deleted_to) });
        let history = |told, seen| {
            let mut history = deletion_steps(0, (2, Some(3)), 9, Some(told));
            history.extend([done(0, Some(1), stored(0)), edges(seen)]);
            history
        };
        assert_eq!(search(history(1, 1)), Verdict::Linearizable);
        assert_eq!(search(history(9, 9)), Verdict::NotLinearizable);
        assert_eq!(search(history(1, 0)), Verdict::NotLinearizable);
    }

    #[test]
    fn a_deletion_that_is_tried_again_is_told_what_others_deleted_meanwhile() {
        let edges = |at, deleted_to| done(at, Some(at + 1), Step::Edges { highest: 9, deleted_to: Some(deleted_to) });
        let history = |seen_before: u64, told: u64| {
            let all = Step::Stored { previous: 0, first: 1, last: 9, may_repeat: false };
            let mut history = vec![done(0, Some(1), all), edges(4, seen_before), edges(8, 6)];
            history.extend(deletion_steps(0, (2, Some(11)), 3, Some(told)));
            history.extend(deletion_steps(1, (6, Some(7)), 6, Some(6)));
            history
        };
        assert_eq!(search(history(3, 6)), Verdict::Linearizable, "its first try had deleted");
        assert_eq!(search(history(0, 6)), Verdict::Linearizable, "the last one did");
        assert_eq!(search(history(3, 7)), Verdict::NotLinearizable, "nobody deleted so much");
    }

    #[test]
    fn a_deletion_of_everything_that_comes_late_deletes_what_there_was_when_it_was_asked_for() {
        let edges = |at, deleted_to| done(at, Some(at + 1), Step::Edges { highest: 2, deleted_to: Some(deleted_to) });
        let history = |deleted_to| {
            let mut history = deletion_steps(0, (2, Some(3)), u64::MAX, None);
            history.extend([done(0, Some(1), stored(0)), done(4, Some(5), stored(1)), edges(6, 0), edges(8, deleted_to)]);
            history
        };
        assert_eq!(search(history(0)), Verdict::Linearizable, "or never");
        assert_eq!(search(history(1)), Verdict::Linearizable);
        assert_eq!(search(history(2)), Verdict::NotLinearizable);
    }

    #[test]
    fn what_begins_a_history_is_judged_as_the_world_stood_then() {
        let all = || {
            vec![done(0, Some(1), stored(0)), done(2, Some(9), stored(1)), done(3, Some(4), read(2)), done(5, Some(6), read(0))]
        };
        assert_eq!(search(beginning(all(), 3)), Verdict::Linearizable);
        assert_eq!(search(beginning(all(), 4)), Verdict::NotLinearizable);
    }

    #[test]
    fn two_writes_at_the_same_time_are_ordered_by_what_they_were_told() {
        assert_eq!(search(vec![done(0, Some(9), stored(1)), done(0, Some(9), stored(0))]), Verdict::Linearizable);
        assert_eq!(search(vec![done(0, Some(1), stored(1)), done(2, Some(9), stored(0))]), Verdict::NotLinearizable);
    }
}
