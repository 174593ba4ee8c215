//! Checks a finished run's client history against every history property.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::check::history::{self, linearizable};
use crate::check::index::Evidence;
use crate::check::pipelines;
use crate::history::{Call, Operation};
use crate::rng::SimRng;
use crate::simulator::{Report, Simulator, Violation};
use crate::workload::thin;

use super::h1_vacuity::RunActivity;

/// Number of journals that the linearizability checker samples in a passing run.
const CHECKED_JOURNALS: usize = 4;
/// Allowed lateness of a response: two of the longest ticks, because timers fire on ticks.
const LATE_MAX: Duration = Duration::from_millis(20);

impl Simulator {
    /// Checks the history. `fired` counts the faults that took effect before any healing, by kind.
    pub(crate) fn check_history(&self, fired: &BTreeMap<&'static str, u64>) -> Result<(), Violation> {
        let operations = self.history.operations();
        let evidence = Evidence::new(&operations, self.plan.shards);
        history::check_all(&evidence).map_err(|(property, what)| self.violation(property, what))?;
        self.check_linearizability_sample(&evidence)?;
        pipelines::check_all(&operations, &self.checker.thin_writes())
            .and_then(|()| history::check_served(&operations))
            .and_then(|()| history::check_deadlines(&operations, &self.plan.load, LATE_MAX))
            .map_err(|(property, what)| self.violation(property, what))?;
        self.check_not_vacuous(&operations, fired)
    }

    fn check_linearizability_sample(&self, evidence: &Evidence<'_>) -> Result<(), Violation> {
        for persistence_id in sample(evidence, &mut SimRng::new(self.plan.seed).stream("linearizability")) {
            match linearizable::check(evidence, persistence_id, linearizable::Effort::SAMPLE) {
                linearizable::Verdict::Linearizable => self.note(format!("linearizable: {persistence_id:?}")),
                linearizable::Verdict::PrefixLinearizable => self.note(format!("linearizable prefix: {persistence_id:?}")),
                linearizable::Verdict::Undecided => self.note(format!("linearizability undecided: {persistence_id:?}")),
                linearizable::Verdict::NotLinearizable => {
                    return Err(self.violation(
                        "J6",
                        format!("{persistence_id:?} is not linearizable according to the independent checker"),
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_not_vacuous(&self, operations: &[Operation], fired: &BTreeMap<&'static str, u64>) -> Result<(), Violation> {
        let worked_for = if self.plan.load.clients > 0 { self.plan.faults_end } else { Duration::ZERO };
        let (planned, durability_checks) = (&self.plan.faults, self.checker.checked());
        let forwarded = self.plan.has_thin_client().then(|| self.checker.thin_writes().forwarded());
        match (RunActivity { operations, worked_for, planned, fired, durability_checks, forwarded }).why_vacuous() {
            Some(why) => Err(self.violation("H1", format!("vacuous run: {why}"))),
            None => Ok(()),
        }
    }
}

/// Samples journals for the linearizability checker. Contended ones come first, because the others have little concurrency to
/// check.
fn sample<'a>(evidence: &Evidence<'a>, rng: &mut SimRng) -> Vec<&'a str> {
    let contended = contended(evidence.operations);
    // The thin client's journals are many, and each has a single short-lived writer.
    let journals = evidence.journals.keys().copied().filter(|name| !name.is_empty() && !name.starts_with(thin::JOURNAL_PREFIX));
    let (mut first, mut others): (Vec<&str>, Vec<&str>) = journals.partition(|name| contended.contains(name));
    let pick = || {
        let from = if first.is_empty() { &mut others } else { &mut first };
        let last = from.len().checked_sub(1)?;
        Some(from.swap_remove(rng.count(0, last)))
    };
    std::iter::from_fn(pick).take(CHECKED_JOURNALS).collect()
}

/// The journals on which calls of different clients overlapped. Follows are excluded, because the checker ignores them.
fn contended(operations: &[Operation]) -> BTreeSet<&str> {
    let mut calls: Vec<&Operation> =
        operations.iter().filter(|operation| !matches!(operation.call, Call::Follow { .. })).collect();
    calls.sort_by_key(|call| call.began);
    let mut busy_until: BTreeMap<&str, BTreeMap<u16, Duration>> = BTreeMap::new();
    let mut contended = BTreeSet::new();
    for call in calls {
        let clients = busy_until.entry(call.persistence_id.as_str()).or_default();
        if clients.iter().any(|(client, until)| *client != call.client && *until > call.began) {
            contended.insert(call.persistence_id.as_str());
        }
        let until = clients.entry(call.client).or_default();
        *until = call.ended.unwrap_or(Duration::MAX).max(*until);
    }
    contended
}

impl Report {
    /// Runs the independent linearizability checker on all journals. After any violation, this shows whether clients could
    /// observe it.
    ///
    /// Returns `None` if there is no history, as in a run of users' closures.
    pub(crate) fn linearizability(&self) -> Option<String> {
        let evidence = Evidence::new(&self.history, self.plan.shards);
        let mut journals = BTreeMap::<_, Vec<&str>>::new();
        for name in evidence.journals.keys() {
            journals.entry(linearizable::check(&evidence, name, linearizable::Effort::FULL)).or_default().push(name);
        }
        let mut take_verdict = |verdict| journals.remove(&verdict).unwrap_or_default();
        let linearizable = take_verdict(linearizable::Verdict::Linearizable).len();
        let (not, undecided) =
            (take_verdict(linearizable::Verdict::NotLinearizable), take_verdict(linearizable::Verdict::Undecided));
        (!evidence.journals.is_empty()).then(|| {
            format!(
                "independent checker: {linearizable} journals linearizable, not linearizable: {not:?}, undecided: {undecided:?}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contended_journal_is_always_sampled_and_others_fill_the_sample() {
        let call = |journal: &str, client, times| {
            let deletion = Operation::of_test(times, Call::DeleteTo { to: 1, permanent: false, epoch: None }, None);
            Operation { client, persistence_id: journal.to_owned(), ..deletion }
        };
        let mut operations = vec![call("met", 1, (0, 9)), call("met", 1, (1, 2)), call("met", 2, (3, 4))];
        for journal in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            operations.extend([call(journal, 1, (0, 2)), call(journal, 1, (1, 3)), call(journal, 2, (4, 5))]);
        }
        let evidence = Evidence::new(&operations, 1);
        for seed in 1..=20 {
            let sampled: BTreeSet<&str> = sample(&evidence, &mut SimRng::new(seed)).into_iter().collect();
            assert!(sampled.contains("met") && sampled.len() == CHECKED_JOURNALS, "{sampled:?}");
        }
    }
}
