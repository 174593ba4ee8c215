//! TCK results.

use std::fmt;
use std::io::Write as _;
use std::time::Duration;

use super::subject::Capability;
use super::violation::Violation;

/// A measurement from a performance case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Measured {
    /// A description of the workload.
    pub what: String,
    /// Events per round.
    pub events: u64,
    /// The number of rounds.
    pub rounds: u32,
    /// The mean time of a round. If a single round was attempted several times, the fastest attempt.
    pub mean: Duration,
    /// The time limit for a round in this run.
    pub allowed: Duration,
    /// The TCK's target time for a round, which a higher limit does not raise.
    pub bar: Duration,
}

/// The outcome of one case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The property holds.
    Passed,
    /// The store violated the property.
    Failed(Violation),
    /// The store lacks a capability that the case requires.
    Skipped(Capability),
}

/// The result of one case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaseReport {
    /// The name of the case.
    pub name: &'static str,
    /// The outcome.
    pub outcome: Outcome,
    /// The duration, excluding the `before` and `after` hooks.
    pub took: Duration,
    /// The measurements, if any.
    pub measured: Vec<Measured>,
}

/// The results of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The result of each case, in order.
    pub cases: Vec<CaseReport>,
}

impl CaseReport {
    /// Fails the calling test if the case failed. A skipped case is printed and passes.
    ///
    /// # Panics
    /// If the case failed.
    pub fn assert_passed(&self) {
        assert!(!matches!(self.outcome, Outcome::Failed(_)), "{self}");
        if matches!(self.outcome, Outcome::Skipped(_)) {
            // The test harness would capture `println!` output of a passing test.
            writeln!(std::io::stdout(), "{self}").expect("standard output is writable");
        }
    }
}

impl Report {
    /// Returns `true` if no case failed.
    #[must_use]
    pub fn is_passed(&self) -> bool {
        self.count(|outcome| matches!(outcome, Outcome::Failed(_))) == 0
    }

    /// Returns the number of skipped cases.
    #[must_use]
    pub fn skipped(&self) -> usize {
        self.count(|outcome| matches!(outcome, Outcome::Skipped(_)))
    }

    fn count(&self, is_counted: impl Fn(&Outcome) -> bool) -> usize {
        self.cases.iter().filter(|case| is_counted(&case.outcome)).count()
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, events, rounds, mean, allowed, bar } = self;
        let each = |time: &Duration| time.div_f64(self.events.max(1) as f64);
        write!(f, "{what}: {events} events in {mean:.1?} ({rounds} rounds), {:.1?} each; ", each(mean))?;
        write!(f, "the target is {bar:.1?}, {:.1?} each", each(bar))?;
        if mean > allowed {
            write!(f, ": OVER THE LIMIT of {allowed:?}")?;
        } else if mean > bar {
            write!(f, ": OVER THE TARGET, but within the limit of {allowed:?}")?;
        }
        Ok(())
    }
}

impl fmt::Display for CaseReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.outcome {
            Outcome::Passed => write!(f, "passed   {} ({:?})", self.name, self.took)?,
            Outcome::Failed(violation) => write!(f, "FAILED   {}: {violation}", self.name)?,
            Outcome::Skipped(missing) => write!(f, "skipped  {}: the store does not support {missing:?}", self.name)?,
        }
        self.measured.iter().try_for_each(|measured| write!(f, "\n         {measured}"))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for case in &self.cases {
            writeln!(f, "{case}")?;
        }
        let failed = self.count(|outcome| matches!(outcome, Outcome::Failed(_)));
        write!(f, "{} cases, {failed} failed, {} skipped", self.cases.len(), self.skipped())
    }
}
