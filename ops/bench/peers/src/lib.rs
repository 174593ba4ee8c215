//! Benchmarks Cairn against etcd, NATS JetStream and PostgreSQL.
//!
//! Absolute results vary between machines; ratios measured on one machine at the same time vary less. This crate therefore starts
//! each system as a three-process cluster, runs the same workloads on each in turn, and compares results within a round.
//!
//! [`Point`] defines the workloads. Drivers implement [`Contender`] and [`System`]. [`run`] produces a [`Report`], and
//! [`Comparison`] summarizes it.
//!
//! Invariants
//! - The runner has no system-specific code. A driver knows only which points it skips.
//! - Load is closed-loop: a writer waits for each acknowledgement. At a fixed rate, latency is measured from the scheduled time.
//! - Throughput counts only writes acknowledged within the measurement window. At a fixed rate it counts all writes scheduled in
//!   it.
//! - Dropping a server's handle kills its process, however the run ends.

mod comparison;
mod consumers;
mod contender;
mod cost;
mod document;
mod endurance;
mod failover;
mod machine;
mod pairs;
mod payload;
mod plan;
mod plots;
mod process;
mod report;
mod runner;
mod shape;
mod statistics;
mod store;
pub mod systems;
mod tables;
mod work;

pub use comparison::{Better, Comparison, Figure, Measure};
pub use contender::{Contender, GroupMember, Recovered, Selection, Skipped, System, Writer};
pub use document::{DocumentError, replace_figures};
pub use failover::Failover;
pub use machine::{Machine, RealDisk};
pub use pairs::pairs_text;
pub use payload::Content;
pub use plan::{Plan, Point, Sizes};
pub use plots::draw;
pub use report::{ContenderReport, Flow, LatencyBucket, PointReport, Report, Sample, Usage};
pub use runner::{Observer, run};
pub use statistics::{median, ratios};
pub use tables::{figures_markdown, figures_text, number};
