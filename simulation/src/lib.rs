//! Cairn's simulated world: the real node, the real client and the real rules in one deterministic process, from one seed.
//!
//! For users: [`Simulation`] runs their own workload in such a world, within a plain `#[test]`; [`Cluster`] is what their closures hold.
//! `examples/partition.rs` is a script, `examples/ledger.rs` a swarm, and `examples/accounts.rs` one with persistent actors.
//!
//! Where to start reading the rest: [`Plan`] is everything that is drawn before a world begins, [`run`] runs one, [`Report`] is what came
//! of it. `world` moves it along, `machine` is where a node lives, `disk`, `pace` and `fault` are what goes wrong, `workload` is what
//! clients do, `history` what they were told, `watch` looks at every node meanwhile.
//!
//! Invariants
//! - The node is started by `Node::start`, the client built by its builder: what differs from production is parts.
//! - A seed and a commit reproduce everything: no clock or generator of the system is used inside a world, and the one thread that is,
//!   fjall's, decides nothing there.

#[cfg(not(target_os = "linux"))]
compile_error!("the simulation needs Linux: it answers the calls for time and randomness that libraries make there");

mod blocking;
mod check;
mod clock;
mod cluster;
mod entropy;
mod external;
mod fault;
mod faults;
mod fjall;
mod history;
mod injected_bugs;
mod machine;
mod network;
mod panics;
mod plan;
mod replicas;
mod rng;
pub mod scenarios;
mod simulation;
mod site;
mod summary;
mod trace;
mod watchdog;
mod workload;
mod world;

pub use check::final_reads::AUDITOR;
pub use cluster::Cluster;
pub use entropy::{NotDeterministic, check};
pub use external::{Outside, Told};
pub use fault::{Cut, Fault, Loss, Scheduled, Who};
pub use faults::disk::{Access, DiskSpeed, Moment};
pub use history::{
    Answer, Bounds, Call, Ending, Filter, Fresh, Operation, OperationId, Outcome, ReadEvent, ReadSnapshot, Written, history_lines,
};
pub use injected_bugs::Bug;
pub use plan::{Load, Plan};
pub use rng::SimRng;
pub use simulation::Simulation;
pub use summary::{Broken, Summary};
pub use trace::{Chronicled, Detail, Line};
pub use workload::payload::Stamp;
pub use world::{Report, Violation, run};

// Names from 0.1.0, kept as aliases.
pub use self::SimRng as Dice;
