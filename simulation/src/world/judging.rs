//! What a world came to, held against every property of what clients saw.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::check::history::{self, linearizable};
use crate::check::index::Evidence;
use crate::history::{Call, Operation};
use crate::rng::SimRng;

use super::vacuity_check::Happened;
use super::{Report, Violation, World};

/// Journals of a world that the independent checker is asked about when nothing broke.
const CHECKED_JOURNALS: usize = 4;
/// How late an answer may be: two of the longest ticks, as timers go off with them.
const LATE_MAX: Duration = Duration::from_millis(20);

impl World {
    /// Holds the history against every property; `struck` are the faults that did before any healing, by kind.
    pub(super) fn judge(&self, struck: &BTreeMap<&'static str, u64>) -> Result<(), Violation> {
        let operations = self.history.operations();
        let evidence = Evidence::new(&operations, self.plan.shards);
        history::judge(&evidence).map_err(|(property, what)| self.violation(property, what))?;
        self.ask_about_sample(&evidence)?;
        history::check_served(&operations)
            .and_then(|()| history::check_deadlines(&operations, &self.plan.load, LATE_MAX))
            .map_err(|(property, what)| self.violation(property, what))?;
        self.check_not_void(&operations, struck)
    }

    fn ask_about_sample(&self, evidence: &Evidence<'_>) -> Result<(), Violation> {
        for persistence_id in sample(evidence, &mut SimRng::new(self.plan.seed).stream("linearizability")) {
            match linearizable::check(evidence, persistence_id, linearizable::Effort::SAMPLE) {
                linearizable::Verdict::Linearizable => self.note(format!("linearizable: {persistence_id:?}")),
                linearizable::Verdict::BeginsLinearizable => self.note(format!("begins linearizably: {persistence_id:?}")),
                linearizable::Verdict::Undecided => self.note(format!("not decided in time: {persistence_id:?}")),
                linearizable::Verdict::NotLinearizable => {
                    return Err(
                        self.violation("J6", format!("{persistence_id:?} is not linearizable, says an independent checker"))
                    );
                }
            }
        }
        Ok(())
    }

    fn check_not_void(&self, operations: &[Operation], struck: &BTreeMap<&'static str, u64>) -> Result<(), Violation> {
        let worked_for = if self.plan.load.clients > 0 { self.plan.faults_end } else { Duration::ZERO };
        let (planned, sought) = (&self.plan.faults, self.watch.checked());
        match (Happened { operations, worked_for, planned, struck, sought }).why_void() {
            Some(why) => Err(self.violation("H1", format!("void: {why}"))),
            None => Ok(()),
        }
    }
}

/// The journals that the independent checker is asked about. Those in which clients met come first: the others have little to put in order.
fn sample<'a>(evidence: &Evidence<'a>, dice: &mut SimRng) -> Vec<&'a str> {
    let contended = contended(evidence.operations);
    let journals = evidence.journals.keys().copied().filter(|name| !name.is_empty());
    let (mut first, mut others): (Vec<&str>, Vec<&str>) = journals.partition(|name| contended.contains(name));
    let draw = || {
        let from = if first.is_empty() { &mut others } else { &mut first };
        let last = from.len().checked_sub(1)?;
        Some(from.swap_remove(dice.count(0, last)))
    };
    std::iter::from_fn(draw).take(CHECKED_JOURNALS).collect()
}

/// The journals in which a client began a call while another one's was under way; the checker is not told of follows.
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
    /// What the independent checker says of all journals: whatever broke, it tells whether clients saw anything of it.
    ///
    /// None if nothing is known of them, as of a world's guests.
    #[must_use]
    pub fn second_opinion(&self) -> Option<String> {
        let evidence = Evidence::new(&self.history, self.plan.shards);
        let mut journals = BTreeMap::<_, Vec<&str>>::new();
        for name in evidence.journals.keys() {
            journals.entry(linearizable::check(&evidence, name, linearizable::Effort::WHOLE)).or_default().push(name);
        }
        let mut said = |verdict| journals.remove(&verdict).unwrap_or_default();
        let linearizable = said(linearizable::Verdict::Linearizable).len();
        let (not, undecided) = (said(linearizable::Verdict::NotLinearizable), said(linearizable::Verdict::Undecided));
        (!evidence.journals.is_empty()).then(|| {
            format!("an independent checker finds {linearizable} journals linearizable, not {not:?}, undecided {undecided:?}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_in_which_clients_met_is_in_every_sample_and_others_fill_it_up() {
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
            let drawn: BTreeSet<&str> = sample(&evidence, &mut SimRng::new(seed)).into_iter().collect();
            assert!(drawn.contains("met") && drawn.len() == CHECKED_JOURNALS, "{drawn:?}");
        }
    }
}
