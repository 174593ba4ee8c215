//! The test kit: what persistent actors rely on, held against any store.
//!
//! A [`Subject`] is a store with what it can do and hooks around each case; [`examine`] runs one [`Case`], [`run`] many, and
//! [`store_tests!`](crate::store_tests) makes a test of each. A case is a claim: its name says what holds of a store that passes.
//! A store that has queries hands in its [`ReadSide`], too.
//!
//! ```
//! use cairn_actor::store::Store;
//! use cairn_actor::tck::{self, Subject};
//! use cairn_client::{Cairn, memory::MemoryCairn};
//!
//! struct InMemory(Cairn);
//!
//! impl Subject for InMemory {
//!     fn store(&self) -> &dyn Store {
//!         &self.0
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() {
//! let report = tck::run(&InMemory(MemoryCairn::new().client()), &tck::journal_cases()).await;
//! assert!(report.is_passed(), "{report}");
//! # }
//! ```
//!
//! Invariants
//! - A case uses journals of its own: cases may run in any order, and on a store that holds other things. At the same time too, but for
//!   those that meter, disturb, cut off or restart the whole subject.
//! - What a store cannot do is said by the subject, and skipped by name; nothing is skipped silently.
//! - Whoever is told that an outcome is unknown, or that nobody served the call, tries the same again: within a bound.

mod cases;
mod dropping;
mod durable_state;
mod extended;
mod journal;
mod layers;
mod performance;
mod queries;
mod read_side;
mod report;
mod sample;
mod saver;
mod snapshots;
mod steps;
mod subject;
mod violation;

pub use cases::{Case, case_named, cases, durable_state_cases, journal_cases, performance_cases, query_cases, snapshot_cases};
pub use read_side::ReadSide;
pub use report::{CaseReport, Measured, Outcome, Report};
pub use subject::{Capability, Effort, Hook, Subject};
pub use violation::{Verdict, Violation};

use std::time::Duration;

use tokio::time::Instant;

use sample::Examined;

/// Holds a store against one case, with the subject's hooks before and after.
pub async fn examine(subject: &dyn Subject, case: &Case) -> CaseReport {
    if let Some(missing) = case.all_needs().find(|needed| !subject.can(*needed) || lacks_hook(subject, *needed)) {
        let (name, outcome) = (case.name, Outcome::Skipped(missing));
        return CaseReport { name, outcome, took: Duration::ZERO, measured: Vec::new() };
    }
    subject.before(case.name).await;
    let begun = Instant::now();
    let examined = Examined::new(subject, case.name);
    let verdict = match tokio::time::timeout(subject.effort().case_time_max, (case.run)(&examined)).await {
        Ok(verdict) => verdict,
        Err(_) => Err(Violation::new(format!("not within {:?}", subject.effort().case_time_max))),
    };
    let took = begun.elapsed();
    subject.after(case.name).await;
    let outcome = verdict.map_or_else(Outcome::Failed, |()| Outcome::Passed);
    let report = CaseReport { name: case.name, outcome, took, measured: examined.into_measured() };
    tracing::info!("{report}");
    report
}

/// Whether a hook that something needs is not given, whatever the subject says that it can do.
fn lacks_hook(subject: &dyn Subject, needed: Capability) -> bool {
    match needed {
        Capability::Rejection => subject.unstorable().is_none(),
        Capability::Steps => subject.steps().is_empty(),
        Capability::Metered => subject.sent_bytes().is_none(),
        Capability::Actors => subject.actors().is_none(),
        Capability::Queries => subject.read_side().is_none(),
        _ => false,
    }
}

/// Holds a store against cases, one after the other.
///
/// Akka: `JournalSpec`, `SnapshotStoreSpec`, `JournalPerfSpec`, `JavaJournalSpec`, `JavaSnapshotStoreSpec`, `JavaJournalPerfSpec`;
/// `akka-persistence-tck`, `Akka.Persistence.TestKit`.
pub async fn run(subject: &dyn Subject, cases: &[Case]) -> Report {
    let mut report = Report::default();
    for case in cases {
        report.cases.push(examine(subject, case).await);
    }
    report
}
