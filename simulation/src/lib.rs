//! Deterministic simulation testing for Cairn. The real node, client and state machine run in one process, in simulated time,
//! reproducibly from one seed.
//!
//! To test your own code, use [`Simulation`] in a plain `#[test]`. Your closures get a [`Cluster`], which creates clients and
//! injects faults. `examples/partition.rs` scripts a fault. `examples/ledger.rs` runs a swarm (a random mix of faults), and
//! `examples/accounts.rs` does so with persistent actors. See also `ops/docs/simulation.md`.
//!
//! Invariants:
//! - Nodes are started by `Node::start` and clients by their builder, as in production. Only the injected components differ.
//! - A seed and a commit reproduce a run exactly. A run uses no OS clock or randomness, and the only other thread, fjall's, does
//!   not influence it.

#[cfg(not(target_os = "linux"))]
compile_error!("the simulation requires Linux, where it intercepts the `getrandom` and `clock_gettime` calls of libraries");

mod backup;
mod blocking;
mod check;
mod clock;
mod cluster;
mod entropy;
mod external;
mod fault;
mod faults;
mod fjall;
mod gateway;
mod groups;
mod history;
mod injected_bugs;
mod machine;
mod network;
mod panics;
mod plan;
mod repairs;
mod replicas;
mod rng;
mod scenarios;
mod simulation;
mod simulator;
mod site;
mod summary;
mod trace;
mod watchdog;
mod workload;

pub use cluster::Cluster;
pub use fault::{Cut, Fault, Loss, Who};
pub use faults::disk::{Access, Moment};
pub use rng::SimRng;
pub use simulation::Simulation;
pub use simulator::{Report, Violation};
pub use trace::{CapturedLog, Detail, Line};

/// The lower-level API for `cargo simulate` and Cairn's own tests. It may change in any release.
///
/// A `Plan` holds everything that is generated before a run, and `run` executes it. The module `simulator` is the main loop,
/// `machine` hosts a node, `fault` and `faults` define and inject faults, `workload` drives the clients, `history` records their
/// operations, and `check` verifies the properties.
#[doc(hidden)]
pub mod internals {
    pub use crate::entropy::check_determinism;
    pub use crate::external::{ExternalWorkload, OutcomeCounts};
    pub use crate::history::{Operation, history_lines};
    pub use crate::injected_bugs::Bug;
    pub use crate::plan::Plan;
    pub use crate::scenarios::SCENARIOS;
    pub use crate::simulator::run;
    pub use crate::summary::{Summary, ViolationReport};
}
