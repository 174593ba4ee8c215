//! Linearizability check of a journal's events and snapshots, by an independent library. It cross-checks J6.
//!
//! See Herlihy and Wing, "Linearizability". The search is Wing and Gong's algorithm as implemented by `todc-utils`, which knows
//! nothing about Cairn. It is exponential in the worst case, so it has a budget, and reports "undecided" when that runs out.
//!
//! Events and snapshots are independent (S5), so each has its own specification: `watermarks` and `snapshots`.

mod snapshots;
mod watermarks;

use std::cell::Cell;
use std::fmt::Debug;
use std::hash::Hash;
use std::marker::PhantomData;

use todc_utils::{Action, History, Specification, WGLChecker};

use crate::check::index::Evidence;

/// Limits on the search for one journal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Effort {
    /// Maximum number of steps evaluated per specification.
    budget: u32,
    /// Only this many operations are checked. Any prefix of a linearizable history is linearizable.
    operations_max: usize,
}

impl Effort {
    /// For runs with no other violation.
    pub(crate) const SAMPLE: Self = Self { budget: 60_000, operations_max: 400 };
    /// For runs that violated a property.
    pub(crate) const FULL: Self = Self { budget: 300_000, operations_max: usize::MAX };
}

thread_local! {
    /// Remaining budget. The library has no limit of its own.
    static BUDGET_LEFT: Cell<u32> = const { Cell::new(0) };
}

/// The result for one journal, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Linearizable,
    /// A prefix is linearizable. The rest was not checked.
    PrefixLinearizable,
    /// The budget ran out.
    Undecided,
    NotLinearizable,
}

/// Checks one journal's events and snapshots.
pub(crate) fn check(evidence: &Evidence<'_>, persistence_id: &str, effort: Effort) -> Verdict {
    let Some(journal) = evidence.journals.get(persistence_id) else { return Verdict::Linearizable };
    let of_events = check_spec(watermarks::operations(evidence, journal), effort);
    of_events.max(check_spec(snapshots::operations(&journal.snapshots), effort))
}

/// An operation with its start and end in nanoseconds of simulated time. Without an end, the outcome is unknown.
struct Done<Step> {
    began: u128,
    ended: Option<u128>,
    step: Step,
}

/// An operation together with its result, reduced to what the search needs.
trait ObservedStep: Copy + Debug {
    type State: Clone + Debug + Default + Eq + Hash;
    /// Marks the end of all operations with a known outcome. Operations that are ordered after it never took effect.
    const END: Self;
    const APPLY: fn(Self, &Self::State) -> Option<Self::State>;

    /// The same operation with an unknown outcome. `None` if it has no effect on the state.
    fn without_outcome(self) -> Option<Self>;
}

/// The first `count_max` operations, as of the start of the next one. Those still in flight then have an unknown outcome.
fn prefix<Step: ObservedStep>(mut done: Vec<Done<Step>>, count_max: usize) -> Vec<Done<Step>> {
    done.sort_by_key(|operation| operation.began);
    let Some(cut) = done.get(count_max).map(|next| next.began) else { return done };
    done.truncate(count_max);
    let at_cut = |operation: Done<Step>| {
        if operation.ended.is_none_or(|ended| ended < cut) {
            return Some(operation);
        }
        Some(Done { ended: None, step: operation.step.without_outcome()?, ..operation })
    };
    done.into_iter().filter_map(at_cut).collect()
}

/// The library's view of a model. No step is valid once the budget is exhausted.
struct Spec<Step>(PhantomData<Step>);

impl<Step: ObservedStep> Specification for Spec<Step> {
    type State = Step::State;
    type Operation = Step;

    fn init() -> Step::State {
        Step::State::default()
    }

    fn apply(step: &Step, state: &Step::State) -> (bool, Step::State) {
        let left = BUDGET_LEFT.get();
        BUDGET_LEFT.set(left.saturating_sub(1));
        let next = if left == 0 { None } else { Step::APPLY(*step, state) };
        (next.is_some(), next.unwrap_or_else(|| state.clone()))
    }
}

fn check_spec<Step: ObservedStep>(done: Vec<Done<Step>>, effort: Effort) -> Verdict {
    let is_complete = done.len() <= effort.operations_max;
    match search(prefix(done, effort.operations_max), effort.budget) {
        Verdict::Linearizable if !is_complete => Verdict::PrefixLinearizable,
        verdict => verdict,
    }
}

fn search<Step: ObservedStep>(done: Vec<Done<Step>>, budget: u32) -> Verdict {
    // If one operation ends exactly when another starts, treat them as concurrent, which is the more lenient reading.
    let mut times: Vec<(u128, bool, usize)> = Vec::with_capacity(done.len() * 2);
    for (process, operation) in done.iter().enumerate() {
        times.push((operation.began, false, process));
        times.push((operation.ended.unwrap_or(u128::MAX), true, process));
    }
    times.sort_unstable();
    let mut actions = Vec::with_capacity(times.len() + 2);
    let end = done.len();
    for (at, is_response, process) in times {
        if at == u128::MAX && actions.iter().all(|(process, _)| *process != end) {
            actions.push((end, Action::Call(Step::END)));
            actions.push((end, Action::Response(Step::END)));
        }
        let step = done[process].step;
        actions.push((process, if is_response { Action::Response(step) } else { Action::Call(step) }));
    }
    if actions.is_empty() {
        return Verdict::Linearizable;
    }
    BUDGET_LEFT.set(budget);
    match (WGLChecker::<Spec<Step>>::is_linearizable(History::from_actions(actions)), BUDGET_LEFT.get()) {
        (true, _) => Verdict::Linearizable,
        (false, 0) => Verdict::Undecided,
        (false, _) => Verdict::NotLinearizable,
    }
}

#[cfg(test)]
fn done<Step>(began: u128, ended: Option<u128>, step: Step) -> Done<Step> {
    Done { began, ended, step }
}
