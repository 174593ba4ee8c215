//! The summary of a run, which is passed between processes, aggregated, and printed.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::history::Outcome;
use crate::plan::Plan;
use crate::simulator::Report;

/// Number of final log lines kept for a failed run.
const LINES_SHOWN: usize = 60;

/// A [`Report`] without its history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// The run's plan.
    pub plan: Plan,
    /// The violation, if any.
    pub violation: Option<ViolationReport>,
    /// Number of client operations by outcome.
    pub operations: BTreeMap<String, u64>,
    /// Number of faults by kind.
    pub faults: BTreeMap<String, u64>,
    /// Coverage counters: how often the run reached each mark.
    pub marks: BTreeMap<String, u64>,
    /// Simulated duration.
    pub elapsed: Duration,
    /// CPU time of the simulation thread.
    pub cpu: Duration,
}

/// A property violation, with the log lines that led up to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViolationReport {
    /// The name of the property.
    pub property: String,
    /// The simulated time at which it was detected.
    pub at: Duration,
    /// A description of the violation.
    pub what: String,
    /// The result of the independent linearizability checker, if there was a client history.
    pub linearizability: Option<String>,
    /// The last log lines.
    pub timeline: Vec<String>,
}

impl Summary {
    /// Summarizes a report.
    pub fn of(report: &Report) -> Self {
        let mut operations = BTreeMap::<_, u64>::new();
        for operation in &report.history {
            *operations.entry(outcome(&operation.outcome).to_owned()).or_default() += 1;
        }
        let owned = |counts: &BTreeMap<&str, u64>| counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
        let lines = &report.log.lines;
        let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
        Self {
            plan: report.plan.clone(),
            violation: report.violation.as_ref().map(|violation| ViolationReport {
                property: violation.property.to_owned(),
                at: violation.at,
                what: violation.what.clone(),
                linearizability: report.linearizability(),
                timeline: last.iter().map(ToString::to_string).collect(),
            }),
            operations,
            faults: owned(&report.faults),
            marks: owned(&report.log.marks),
            elapsed: report.elapsed,
            cpu: report.cpu,
        }
    }

    /// The summary of a run that crashed its process or hung. `log_lines` holds its log lines.
    pub fn of_crashed_worker(plan: Plan, what: String, log_lines: &[String]) -> Self {
        let property = "panic".to_owned();
        let timeline = log_lines[log_lines.len().saturating_sub(LINES_SHOWN)..].to_vec();
        let violation = ViolationReport { property, at: Duration::ZERO, what, linearizability: None, timeline };
        Self {
            plan,
            violation: Some(violation),
            operations: BTreeMap::new(),
            faults: BTreeMap::new(),
            marks: BTreeMap::new(),
            elapsed: Duration::ZERO,
            cpu: Duration::ZERO,
        }
    }

    /// Formats the failure report, or returns an empty string if the run passed. `again` says how to reproduce the run.
    pub fn describe(&self, again: &str) -> String {
        let mut text = String::new();
        let Some(violation) = &self.violation else { return text };
        let plan = serde_json::to_string(&self.plan).expect("a plan serializes");
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "seed {}: {} violated at {:?}\n  {}",
            self.plan.seed, violation.property, violation.at, violation.what
        );
        if let Some(verdict) = &violation.linearizability {
            let _ = writeln!(text, "  {verdict}");
        }
        let _ = writeln!(text, "  plan: {plan}\n  last log lines:");
        for line in &violation.timeline {
            let _ = writeln!(text, "    {line}");
        }
        let _ = writeln!(text, "  to reproduce: {again}");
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
    use crate::history::{Call, Fresh, Operation, Response};
    use crate::simulator::Violation;

    #[test]
    fn every_failure_report_includes_the_linearizability_result() {
        let read = |times, epoch| {
            let response = Response::Highest { highest: 0, deleted_to: epoch, epoch, saves: 0 };
            Operation::of_test(times, Call::Highest { fresh: Fresh::Strong, node: None }, Some(response))
        };
        let described = |property, history| {
            let violation = Violation { property, at: Duration::ZERO, what: "something".to_owned() };
            let (faults, log) = (BTreeMap::new(), crate::trace::CapturedLog::default());
            let (elapsed, cpu) = (Duration::ZERO, Duration::ZERO);
            let report = Report { plan: Plan::generate(1), violation: Some(violation), history, faults, log, elapsed, cpu };
            Summary::of(&report).describe("again")
        };
        for property in ["R1", "L1", "R15", "panic"] {
            assert!(described(property, vec![read((0, 1), 0)]).contains("1 journals linearizable, not linearizable: []"));
            assert!(
                described(property, vec![read((0, 1), 1)]).contains(r#"not linearizable: ["account-1"]"#),
                "nothing was deleted"
            );
            assert!(!described(property, Vec::new()).contains("independent checker"), "the history is empty");
        }
    }
}
