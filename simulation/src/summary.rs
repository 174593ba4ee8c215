//! What came of a world, in short: what travels between processes, is summed up, and is shown to people.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::history::Outcome;
use crate::plan::Plan;
use crate::world::Report;

/// Lines that a world said last, kept if it broke something.
const LINES_SHOWN: usize = 60;

/// A report without its history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// What the world was.
    pub plan: Plan,
    /// What broke, if anything did.
    pub broken: Option<Broken>,
    /// Operations of clients by outcome.
    pub operations: BTreeMap<String, u64>,
    /// Faults by kind.
    pub faults: BTreeMap<String, u64>,
    /// How often the run came by each mark.
    pub marks: BTreeMap<String, u64>,
    /// How long the world went on, in its own time.
    pub elapsed: Duration,
    /// What it cost: time of the thread that ran it.
    pub cpu: Duration,
}

/// A promise that was broken, and what led to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Broken {
    /// Which one.
    pub property: String,
    /// When it was seen.
    pub at: Duration,
    /// What was seen.
    pub what: String,
    /// What the independent checker says of what clients saw, if there were any.
    pub second_opinion: Option<String>,
    /// What was said last.
    pub timeline: Vec<String>,
}

impl Summary {
    /// The short form of a report.
    #[must_use]
    pub fn of(report: &Report) -> Self {
        let mut operations = BTreeMap::<_, u64>::new();
        for operation in &report.history {
            *operations.entry(outcome(&operation.outcome).to_owned()).or_default() += 1;
        }
        let owned = |counts: &BTreeMap<&str, u64>| counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
        let lines = &report.chronicle.lines;
        let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
        Self {
            plan: report.plan.clone(),
            broken: report.violation.as_ref().map(|violation| Broken {
                property: violation.property.to_owned(),
                at: violation.at,
                what: violation.what.clone(),
                second_opinion: report.second_opinion(),
                timeline: last.iter().map(ToString::to_string).collect(),
            }),
            operations,
            faults: owned(&report.faults),
            marks: owned(&report.chronicle.marks),
            elapsed: report.elapsed,
            cpu: report.cpu,
        }
    }

    /// A world that took its process with it, or did not end, and what it had said.
    #[must_use]
    pub fn of_lost(plan: Plan, what: String, said: &[String]) -> Self {
        let property = "panic".to_owned();
        let timeline = said[said.len().saturating_sub(LINES_SHOWN)..].to_vec();
        let broken = Broken { property, at: Duration::ZERO, what, second_opinion: None, timeline };
        Self {
            plan,
            broken: Some(broken),
            operations: BTreeMap::new(),
            faults: BTreeMap::new(),
            marks: BTreeMap::new(),
            elapsed: Duration::ZERO,
            cpu: Duration::ZERO,
        }
    }

    /// Everything that a person needs to go on with a world that broke something; empty if it broke nothing. `again` says how to
    /// run it again.
    #[must_use]
    pub fn describe(&self, again: &str) -> String {
        let mut text = String::new();
        let Some(broken) = &self.broken else { return text };
        let plan = serde_json::to_string(&self.plan).expect("a plan serializes");
        // Writing to a string does not fail.
        let _ = writeln!(text, "seed {}: {} broken at {:?}\n  {}", self.plan.seed, broken.property, broken.at, broken.what);
        if let Some(opinion) = &broken.second_opinion {
            let _ = writeln!(text, "  {opinion}");
        }
        let _ = writeln!(text, "  plan: {plan}\n  the last lines:");
        for line in &broken.timeline {
            let _ = writeln!(text, "    {line}");
        }
        let _ = writeln!(text, "  again: {again}");
        text
    }
}

fn outcome(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Ok(_) => "ok",
        Outcome::NotApplied(_) => "refused or not applied",
        Outcome::Unknown(_) => "unknown",
        Outcome::Pending => "pending",
        Outcome::Wrong(_) => "wrong",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Call, Fresh, Operation};
    use crate::world::Violation;

    #[test]
    fn whatever_broke_the_independent_checker_says_what_it_thinks_of_the_history() {
        let read = |times, epoch| {
            let answer = Answer::Highest { highest: 0, deleted_to: epoch, epoch, saves: 0 };
            Operation::of_test(times, Call::Highest { fresh: Fresh::Strong, node: None }, Some(answer))
        };
        let told = |property, history| {
            let violation = Violation { property, at: Duration::ZERO, what: "something".to_owned() };
            let (faults, chronicle) = (BTreeMap::new(), crate::trace::Chronicled::default());
            let (elapsed, cpu) = (Duration::ZERO, Duration::ZERO);
            let report = Report { plan: Plan::draw(1), violation: Some(violation), history, faults, chronicle, elapsed, cpu };
            Summary::of(&report).describe("again")
        };
        for property in ["R1", "L1", "R15", "panic"] {
            assert!(told(property, vec![read((0, 1), 0)]).contains("1 journals linearizable, not []"));
            assert!(told(property, vec![read((0, 1), 1)]).contains(r#"not ["account-1"]"#), "nobody deleted anything");
            assert!(!told(property, Vec::new()).contains("independent checker"), "there is nothing to judge");
        }
    }
}
