//! The technology compatibility kit (TCK): checks that a store provides what persistent actors rely on.
//!
//! Implement [`Subject`] to describe the store, its capabilities and the hooks around each case. [`examine`] runs one [`Case`],
//! [`run`] runs several, and [`store_tests!`](crate::store_tests) generates a test for each. The name of a case states the
//! property that it checks. A store that supports queries also provides a [`ReadSide`].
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
//! # Guarantees
//!
//! - Each case uses its own journals, so cases can run in any order and on a store that holds other data. They can also run
//!   concurrently, except those that meter, disrupt, disconnect or restart the whole subject.
//! - A case that needs a capability that the subject lacks is reported as skipped, with that capability. Nothing is skipped
//!   silently.
//! - A call that fails with an unknown outcome or an unavailable store is retried, up to a limit.

pub(crate) mod cases;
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

pub use cases::{Case, cases, durable_state_cases, journal_cases, performance_cases, query_cases, snapshot_cases};
pub use read_side::ReadSide;
pub use report::{CaseReport, Measured, Outcome, Report};
pub use subject::{Capability, Effort, Hook, Subject};
pub use violation::{Verdict, Violation};

use std::time::Duration;

use tokio::time::Instant;

use sample::CaseContext;

/// Runs one case against a store, between the subject's `before` and `after` hooks.
pub async fn examine(subject: &dyn Subject, case: &Case) -> CaseReport {
    if let Some(missing) = case.all_needs().find(|needed| !subject.can(*needed) || lacks_hook(subject, *needed)) {
        let (name, outcome) = (case.name, Outcome::Skipped(missing));
        return CaseReport { name, outcome, took: Duration::ZERO, measured: Vec::new() };
    }
    subject.before(case.name).await;
    let started = Instant::now();
    let cx = CaseContext::new(subject, case.name);
    let verdict = match tokio::time::timeout(subject.effort().case_time_max, (case.run)(&cx)).await {
        Ok(verdict) => verdict,
        Err(_) => Err(Violation::new(format!("timed out after {:?}", subject.effort().case_time_max))),
    };
    let took = started.elapsed();
    subject.after(case.name).await;
    let outcome = verdict.map_or_else(Outcome::Failed, |()| Outcome::Passed);
    let report = CaseReport { name: case.name, outcome, took, measured: cx.into_measured() };
    tracing::info!("{report}");
    report
}

/// Whether the subject lacks a hook that a capability needs, even if it declares the capability.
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

/// Runs cases against a store, one at a time.
///
/// Akka: `JournalSpec`, `SnapshotStoreSpec`, `JournalPerfSpec`, `JavaJournalSpec`, `JavaSnapshotStoreSpec`,
/// `JavaJournalPerfSpec`; `akka-persistence-tck`, `Akka.Persistence.TestKit`.
pub async fn run(subject: &dyn Subject, cases: &[Case]) -> Report {
    let mut report = Report::default();
    for case in cases {
        report.cases.push(examine(subject, case).await);
    }
    report
}
