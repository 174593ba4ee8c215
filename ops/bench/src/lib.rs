//! Load generator for a running cluster. Measures throughput, latency, and the nodes' CPU time and memory.
//!
//! This crate is internal to Cairn, and its API may change in any release. Use `cairn bench`.
//!
//! The load is closed-loop: each writer waits for an acknowledgement before it sends the next write. Latency is therefore what an
//! actor sees, and throughput is not inflated by queueing. The load generator may share a machine with the cluster. CPU time per
//! 1,000 events is the figure that compares best across machines.
//!
//! Where to start: [`Plan`] defines what to measure, [`run`] measures it, and [`Report`] holds the results. [`free_ports`] and
//! [`shutdown_signal`] support programs that start the cluster under test.
//!
//! Invariants
//! - Rates count only operations acknowledged within the measurement window. Latencies also include operations in flight at its
//!   end.
//! - Every run writes to journals with a unique prefix, so it never touches other runs or user data.

mod actors;
mod append;
mod comparison;
mod measure;
mod plan;
mod ports;
mod query;
mod read;
mod report;
mod signals;

pub use append::{journal_name, payload};
pub use measure::{Counts, Gauge, Meter, NodeUsage, finish};
pub use plan::{Commands, Comparison, Plan, Point, Readers, Scope};
pub use ports::{KeptPorts, free_ports};
pub use report::{ActorShare, Latency, PointReport, Report};
pub use signals::shutdown_signal;

use std::time::Duration;

use cairn_actor::retention::Retention;
use cairn_client::{Cairn, Criteria, Deletion, Error, SequenceNumber};
use futures::TryStreamExt;
use tokio::time::Instant;
use uuid::Uuid;

use actors::Persisting;
use append::Writers;
use measure::Measured;

/// Number of journals that are deleted concurrently.
const DELETIONS_IN_FLIGHT: usize = 128;
/// Snapshots that each actor keeps in the retention benchmark.
const SNAPSHOTS_KEPT: u64 = 2;

/// Receives progress notifications from a run.
pub trait Observer {
    /// Called when the run starts. `run` is the prefix of all its persistence ids.
    fn named(&self, run: &str);
    /// Called when step `ordinal` of `steps` starts. A step is one point, or several interleaved points.
    fn begins(&self, points: &[Point], ordinal: usize, steps: usize);
    /// Called when a point has been measured.
    fn measured(&self, report: &PointReport);
}

/// Settings shared by all points of a run.
#[derive(Clone, Copy)]
pub(crate) struct Run<'a> {
    pub cairn: &'a Cairn,
    pub gauge: &'a dyn Gauge,
    /// The prefix of this run's persistence ids.
    pub name: &'a str,
    pub warm_up: Duration,
    pub duration: Duration,
}

/// Measures the plan's comparison, then its points in order.
///
/// # Errors
/// The first error that retries do not resolve. Results from a failing cluster would be meaningless.
pub async fn run(cairn: &Cairn, gauge: &dyn Gauge, plan: &Plan, observer: &dyn Observer) -> Result<Report, Error> {
    let name = format!("bench-{}", Uuid::now_v7().simple());
    let run = Run { cairn, gauge, name: &name, warm_up: plan.warm_up, duration: plan.duration };
    observer.named(&name);
    let (started, first) = (Instant::now(), usize::from(plan.comparison.is_some()));
    let steps = first + plan.points.len();
    let (mut points, mut actor_shares) = (Vec::new(), Vec::new());
    if let Some(comparison) = plan.comparison {
        observer.begins(&comparison.points(), 0, steps);
        (points, actor_shares) = comparison.measure(&run, &run.prefix(0)).await?;
        points.iter().for_each(|report| observer.measured(report));
    }
    for (ordinal, point) in (first..).zip(&plan.points) {
        observer.begins(&[*point], ordinal, steps);
        let report = PointReport::of(*point, &run.measure(point, ordinal).await?);
        observer.measured(&report);
        points.push(report);
    }
    Ok(Report { run: name, seconds: started.elapsed().as_secs_f64(), points, actor_shares })
}

/// Deletes all events and snapshots of the run named `run`, and returns the number of journals. The journals remain, empty. The
/// nodes reclaim the space in the background, which affects any concurrent measurement.
///
/// # Errors
/// The first failure.
pub async fn delete_events(cairn: &Cairn, run: &str) -> Result<usize, Error> {
    let journals = cairn.journals(run).into_stream().map_ok(|listing| cairn.journal_of(listing.persistence_id));
    let deletions = journals.map_ok(|journal| async move {
        journal.delete_snapshots(Criteria::LATEST).await?;
        journal.delete_to(SequenceNumber::MAX, Deletion::Permanent).await
    });
    deletions.try_buffer_unordered(DELETIONS_IN_FLIGHT).try_fold(0, |count, _| async move { Ok(count + 1) }).await
}

impl Run<'_> {
    /// The persistence id prefix of a step, so that each step starts with empty journals.
    fn prefix(&self, ordinal: usize) -> String {
        format!("{}-{ordinal}", self.name)
    }

    async fn measure(&self, point: &Point, ordinal: usize) -> Result<Measured, Error> {
        let prefix = self.prefix(ordinal);
        match *point {
            Point::Append { writers, payload_bytes, batch, tags } => {
                Writers::claim(self, &prefix, writers, append::tagged(payload_bytes, tags), batch).await?.measure(self).await
            }
            Point::AppendEncoded { writers, payload_bytes } => {
                Writers::claim(self, &prefix, writers, actors::encoded_event(payload_bytes), 1).await?.measure(self).await
            }
            Point::Replay { journals, events_each, payload_bytes } => {
                read::measure_replay(self, &prefix, journals, events_each, payload_bytes).await
            }
            Point::Highest { clients } => read::measure_highest(self, &prefix, clients).await,
            Point::Persist { actors, payload_bytes, commands } => {
                Persisting::start(self, &prefix, actors, payload_bytes, commands, Retention::disabled())
                    .await?
                    .measure_once(self)
                    .await
            }
            Point::Retain { actors, payload_bytes, snapshot_every } => {
                let retention = Retention::snapshot_every(snapshot_every, SNAPSHOTS_KEPT).deleting_events();
                Persisting::start(self, &prefix, actors, payload_bytes, Commands::Asked, retention)
                    .await?
                    .measure_once(self)
                    .await
            }
            Point::CatchUp { journals, events_each, payload_bytes, readers } => {
                query::measure_catch_up(self, &prefix, journals, events_each, payload_bytes, readers).await
            }
            Point::Follow { writers, payload_bytes, readers } => {
                query::measure_follow(self, &prefix, writers, payload_bytes, readers).await
            }
            Point::Recover { actors, events_each, payload_bytes } => {
                actors::measure_recover(self, &prefix, actors, events_each, payload_bytes).await
            }
            Point::Idle { actors } => actors::measure_idle(self, &prefix, actors).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::MemoryCairn;
    use futures::future::BoxFuture;

    use super::*;

    struct NoNodes;

    impl Gauge for NoNodes {
        fn read(&self) -> BoxFuture<'_, Vec<NodeUsage>> {
            Box::pin(async { Vec::new() })
        }

        fn own_memory_bytes(&self) -> u64 {
            0
        }
    }

    pub(crate) fn run_on(cairn: &Cairn) -> Run<'_> {
        Run { cairn, gauge: &NoNodes, name: "run", warm_up: Duration::ZERO, duration: Duration::from_secs(1) }
    }

    #[tokio::test]
    async fn tag_and_slice_readers_see_the_events_of_their_point() {
        let cairn = MemoryCairn::new().client();
        let readers = [Readers::Tag, Readers::Slices(4)];
        let catching_up = readers.map(|readers| Point::CatchUp { journals: 8, events_each: 3, payload_bytes: 16, readers });
        let following = readers.map(|readers| Point::Follow { writers: 2, payload_bytes: 16, readers });
        for (ordinal, point) in catching_up.iter().chain(&following).enumerate() {
            assert!(run_on(&cairn).measure(point, ordinal).await.expect("is measured").counts.events > 0, "{point}");
        }
    }

    #[tokio::test]
    async fn idle_actors_persist_one_event_before_memory_is_measured() {
        let cairn = MemoryCairn::new().client();
        let measured = run_on(&cairn).measure(&Point::Idle { actors: 3 }, 0).await.expect("is measured");
        assert_eq!(measured.idle_actor_bytes, Some(0), "the test gauge is constant");
        let last = cairn.journal(journal_name("run-0", 2)).expect("a name");
        assert_eq!(last.highest().await.expect("reads").highest, SequenceNumber(1));
    }

    #[tokio::test(start_paused = true)]
    async fn idle_point_counts_each_start_and_ends_with_the_last() {
        let cairn = MemoryCairn::new().client();
        let run = Run { warm_up: Duration::from_secs(2), ..run_on(&cairn) };
        let measured = run.measure(&Point::Idle { actors: 3 }, 0).await.expect("is measured");
        assert_eq!(measured.counts.events, 3);
        assert!(measured.seconds < run.duration.as_secs_f64(), "{}", measured.seconds);
    }

    #[tokio::test]
    async fn retention_deletes_events_and_cleanup_deletes_snapshots() {
        let cairn = MemoryCairn::new().client();
        run_on(&cairn).measure(&Point::Retain { actors: 1, payload_bytes: 16, snapshot_every: 2 }, 0).await.expect("is measured");
        let listed = cairn.journals("run").next().await.expect("lists").expect("the actor's");
        let journal = cairn.journal_of(listed.persistence_id);
        assert!(journal.highest().await.expect("reads").deleted_to > SequenceNumber(0));
        assert_eq!(delete_events(&cairn, "run").await.expect("deletes"), 1);
        assert_eq!(journal.snapshots(Criteria::LATEST).await.expect("lists"), []);
    }
}
