//! J6 once more, by an independent checker: what clients did to a journal, and what they did to its snapshots, fits one order that agrees
//! with real time.
//!
//! Herlihy and Wing, "Linearizability"; the search is Wing and Gong's as a library has it (`todc-utils`), which knows nothing of Cairn. It
//! takes exponential time in the worst case, so it has a budget, and what it does not decide within that it does not decide.
//!
//! Events and snapshots never touch each other (S5), so each has a specification of its own: `edges` and `snapshots`.

mod edges;
mod snapshots;

use std::cell::Cell;

use todc_utils::{Action, History, Specification, WGLChecker};

use crate::check::index::Evidence;

/// How much is asked about a journal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Effort {
    /// How often the rules of one specification may be asked.
    budget: u32,
    /// Of more operations than this the first ones are judged: what begins a linearizable history is one.
    operations_max: usize,
}

impl Effort {
    /// For worlds that broke nothing.
    pub(crate) const SAMPLE: Self = Self { budget: 60_000, operations_max: 400 };
    /// For those that did.
    pub(crate) const WHOLE: Self = Self { budget: 300_000, operations_max: usize::MAX };
}

thread_local! {
    /// What is left of the budget; the library has no bound of its own.
    static LEFT: Cell<u32> = const { Cell::new(0) };
}

/// What the checker says of a journal; the worse, the greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Linearizable,
    /// The first operations are; the others were not looked at.
    BeginsLinearizable,
    /// The budget did not suffice.
    Undecided,
    NotLinearizable,
}

/// Asks the checker about one journal and its snapshots.
pub(crate) fn check(evidence: &Evidence<'_>, persistence_id: &str, effort: Effort) -> Verdict {
    let Some(journal) = evidence.journals.get(persistence_id) else { return Verdict::Linearizable };
    let of_events = judge::<edges::Edged>(edges::operations(evidence, journal), effort);
    of_events.max(judge::<snapshots::Kept>(snapshots::operations(&journal.snapshots), effort))
}

/// One operation with its time in the world, in nanoseconds; no end = unknown outcome.
struct Done<Step> {
    began: u128,
    ended: Option<u128>,
    step: Step,
}

/// What an operation did, as its client was told: as far as the search has to know of it.
trait Told: Clone {
    /// All operations whose outcome is known have ended: what has not happened yet never does.
    const END: Self;

    /// The same before anybody was told what came of it; none if it leaves nothing then.
    fn untold(self) -> Option<Self>;
}

/// The operations that began first, as the world stood when the next one began: what had not ended then has no outcome yet.
fn beginning<Step: Told>(mut done: Vec<Done<Step>>, count_max: usize) -> Vec<Done<Step>> {
    done.sort_by_key(|operation| operation.began);
    let Some(cut) = done.get(count_max).map(|next| next.began) else { return done };
    done.truncate(count_max);
    let at_cut = |operation: Done<Step>| {
        if operation.ended.is_none_or(|ended| ended < cut) {
            return Some(operation);
        }
        Some(Done { ended: None, step: operation.step.untold()?, ..operation })
    };
    done.into_iter().filter_map(at_cut).collect()
}

/// The state after a step, for the library: whether the step fits. None does once the budget is used up.
fn within_budget<State: Clone>(state: &State, next: impl FnOnce() -> Option<State>) -> (bool, State) {
    let left = LEFT.get();
    LEFT.set(left.saturating_sub(1));
    let next = if left == 0 { None } else { next() };
    (next.is_some(), next.unwrap_or_else(|| state.clone()))
}

fn judge<StateMachine: Specification<Operation: Told>>(done: Vec<Done<StateMachine::Operation>>, effort: Effort) -> Verdict {
    let is_whole = done.len() <= effort.operations_max;
    match search::<StateMachine>(beginning(done, effort.operations_max), effort.budget) {
        Verdict::Linearizable if !is_whole => Verdict::BeginsLinearizable,
        verdict => verdict,
    }
}

fn search<StateMachine: Specification<Operation: Told>>(done: Vec<Done<StateMachine::Operation>>, budget: u32) -> Verdict {
    // An operation that ended at the very time another began came first or not: the milder reading is that they met.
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
            actions.push((end, Action::Call(StateMachine::Operation::END)));
            actions.push((end, Action::Response(StateMachine::Operation::END)));
        }
        let step = done[process].step.clone();
        actions.push((process, if is_response { Action::Response(step) } else { Action::Call(step) }));
    }
    if actions.is_empty() {
        return Verdict::Linearizable;
    }
    LEFT.set(budget);
    match (WGLChecker::<StateMachine>::is_linearizable(History::from_actions(actions)), LEFT.get()) {
        (true, _) => Verdict::Linearizable,
        (false, 0) => Verdict::Undecided,
        (false, _) => Verdict::NotLinearizable,
    }
}

#[cfg(test)]
fn done<Step>(began: u128, ended: Option<u128>, step: Step) -> Done<Step> {
    Done { began, ended, step }
}
