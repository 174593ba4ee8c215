//! Runs every point on every system in rounds. Contains no system-specific code.
//!
//! Invariant: all clients share one runtime, so a client task that outlives its system's trial is reported as that system's
//! failure.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_bench::Meter;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::contender::{Contender, System};
use crate::cost::{disk_bytes_per_event, measured, with_background_load};
use crate::failover::Record;
use crate::machine::{Machine, ProcessorTime};
use crate::plan::{Append, Plan, Point};
use crate::process::{POLL_INTERVAL, check_all_running, ids, until_within};
use crate::report::{ContenderReport, ContenderSamples, Flow, PointReport, Report, Sample};
use crate::store::{self, Store};
use crate::work::{self, Appenders, Dataset, Datasets};
use crate::{consumers, endurance, statistics};

/// Load time between the warm-up and the kill of the leader.
const BEFORE_KILL: Duration = Duration::from_secs(1);

/// Timeout for a recovery storm.
const STORM_DEADLINE: Duration = Duration::from_secs(60);

/// Number of restarts in the restart point.
const RESTARTS: usize = 5;

/// Timeout for a client's tasks to end after its system has stopped.
const TASKS_END_MAX: Duration = Duration::from_secs(30);

/// Receives progress notifications.
pub trait Observer {
    /// A system is skipped, entirely or at one point.
    fn skipped(&self, title: &str, reason: &str);
    /// A system's trial begins.
    fn trial_started(&self, title: &str, round: usize, rounds: usize);
    /// A point was measured.
    fn measured(&self, point: Point, sample: &Sample);
    /// A point failed, or with `None`, all points on a cluster.
    fn failed(&self, point: Option<Point>, error: &anyhow::Error);
    /// A round is complete. `report` covers all rounds so far.
    fn round_ended(&self, report: &Report);
}

/// Measures every point on every system for the planned number of rounds. Failures are recorded in the report and do not stop the
/// run.
///
/// # Errors
/// Fails if a data directory cannot be created.
pub async fn run(contenders: &[Box<dyn Contender>], plan: &Plan, dir: &Path, observer: &dyn Observer) -> Result<Report> {
    let mut points = plan.points.clone();
    if points.iter().any(|point| point.uses_store() || point.is_relative_to_store_append()) {
        points.push(Point::StoreAppend);
    }
    points.sort_unstable();
    points.dedup();
    let (mut participants, mut reports) = (Vec::new(), Vec::new());
    for contender in contenders {
        let version = contender.version();
        if let Err(reason) = &version {
            observer.skipped(contender.title(), &reason.0);
        } else {
            participants.push(contender.as_ref());
        }
        reports.push(ContenderReport {
            name: contender.name().to_owned(),
            title: contender.title().to_owned(),
            skipped: version.as_ref().err().map(ToString::to_string),
            version: version.ok(),
        });
    }
    let samples = |point: &Point| {
        let of = |participant: &&dyn Contender| ContenderSamples {
            name: participant.name().to_owned(),
            lacks: participant.skip_reason(*point).map(ToOwned::to_owned),
            failed: None,
            rounds: Vec::new(),
        };
        PointReport { point: *point, contenders: participants.iter().map(of).collect() }
    };
    let mut report = Report {
        machine: Machine::this(),
        rounds: 0,
        warm_up_seconds: plan.warm_up.as_secs_f64(),
        seconds: plan.duration.as_secs_f64(),
        client_threads: Handle::current().metrics().num_workers(),
        sizes: plan.sizes,
        contenders: reports,
        points: points.iter().map(samples).collect(),
    };
    for round in 0..plan.rounds {
        report.points.iter_mut().flat_map(|point| &mut point.contenders).for_each(|samples| samples.rounds.push(None));
        for trial in 0..participants.len() {
            // Rotate the order each round, so that machine drift favors no system.
            let index = (trial + round) % participants.len();
            observer.trial_started(participants[index].title(), round, plan.rounds);
            Trial { plan, contender: participants[index], dir, index, observer, report: &mut report }.run().await?;
        }
        report.rounds += 1;
        observer.round_ended(&report);
    }
    Ok(report)
}

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

/// Waits until the task count is back to `before`. A client that keeps reconnecting to stopped servers would slow later systems.
async fn until_tasks_end(before: usize) -> Result<()> {
    until_within(TASKS_END_MAX, POLL_INTERVAL, "the client's tasks end", &[], move || async move {
        ensure!(tasks() <= before, "{} client tasks are still running and would skew later measurements", tasks() - before);
        anyhow::Ok(())
    })
    .await
}

/// Measures a point, and fails it if a server exited unexpectedly.
async fn checked(system: &Arc<dyn System>, point: Point, measuring: impl Future<Output = Result<Sample>>) -> Result<Sample> {
    let sample = with_background_load(measuring).await?;
    if !matches!(point, Point::Failover | Point::Replace) {
        check_all_running(system.servers())?;
    }
    Ok(sample)
}

/// One system in one round.
struct Trial<'a> {
    plan: &'a Plan,
    contender: &'a dyn Contender,
    /// Parent of the data directories.
    dir: &'a Path,
    index: usize,
    observer: &'a dyn Observer,
    report: &'a mut Report,
}

impl Trial<'_> {
    async fn run(&mut self) -> Result<()> {
        let selected = self.report.points.iter().enumerate().filter(|(_, report)| report.contenders[self.index].lacks.is_none());
        let selected: Vec<_> = selected.map(|(index, report)| (index, report.point)).collect();
        for together in selected.chunk_by(|(_, one), (_, next)| one.shares_cluster_with(*next)) {
            let (data, indexes, tasks_before) = (self.folder()?, together.iter().map(|(index, _)| *index), tasks());
            self.measure_on_one_cluster(indexes.clone(), data.path()).await;
            if let Err(error) = until_tasks_end(tasks_before).await {
                self.fail_all(indexes, &error);
            }
        }
        Ok(())
    }

    fn folder(&self) -> Result<TempDir> {
        tempfile::Builder::new().prefix(self.contender.name()).tempdir_in(self.dir).context("create a data directory")
    }

    async fn start(&self, dir: &Path) -> Result<Arc<dyn System>> {
        self.contender.start(dir).await.with_context(|| format!("start {}", self.contender.title()))
    }

    /// Measures the points at the given report indexes.
    async fn measure_on_one_cluster(&mut self, indexes: impl Iterator<Item = usize>, dir: &Path) {
        let system = match self.start(dir).await {
            Ok(system) => system,
            Err(error) => return self.fail_all(indexes, &error),
        };
        let (plan, datasets, mut store) = (self.plan, Datasets::default(), None);
        for index in indexes {
            let point = self.report.points[index].point;
            let measuring = async {
                match point.uses_store() {
                    true => store.get_or_insert_with(|| Store::new(&system, plan)).measure(point).await,
                    false => self.measure(&system, &datasets, point).await,
                }
            };
            match checked(&system, point, measuring).await.with_context(|| point.to_string()) {
                Ok(mut sample) => {
                    if point.is_relative_to_store_append() {
                        sample.baseline = self.store_appends();
                    }
                    self.observer.measured(point, &sample);
                    self.report.points[index].contenders[self.index].rounds[self.report.rounds] = Some(sample);
                }
                Err(error) => {
                    self.observer.failed(Some(point), &error);
                    self.fail(index, &error);
                }
            }
        }
        system.stop().await;
    }

    fn fail_all(&mut self, indexes: impl Iterator<Item = usize>, error: &anyhow::Error) {
        self.observer.failed(None, error);
        indexes.for_each(|index| self.fail(index, error));
    }

    fn fail(&mut self, index: usize, error: &anyhow::Error) {
        self.report.points[index].contenders[self.index].failed = Some(format!("{error:#}"));
    }

    /// The writes of [`Point::StoreAppend`] in this round. Their retries are reported with that point only.
    fn store_appends(&self) -> Option<Flow> {
        let point = self.report.points.iter().find(|report| report.point == Point::StoreAppend)?;
        let sample = point.contenders[self.index].rounds[self.report.rounds].as_ref()?;
        Some(Flow { retried: 0, ..sample.writes.clone()? })
    }

    async fn measure(&self, system: &Arc<dyn System>, datasets: &Datasets, point: Point) -> Result<Sample> {
        let (warm_up, duration) = (self.plan.warm_up, self.plan.duration);
        system.run_maintenance().await.context("tidy")?;
        if let Some(append) = point.append() {
            return self.measure_append(system, point, append).await;
        }
        let dataset = datasets.read_by(point, system, self.plan.sizes).await.context("fill journals")?;
        match (point, dataset) {
            (Point::ReplayOne, Some(dataset)) => {
                let meter = Meter::start(warm_up, duration);
                measured(system, None, Some(&meter), dataset.replay_one(system, &meter)).await
            }
            (Point::ReplaySingles, Some(dataset)) => self.measure_replays(system, dataset).await,
            (Point::Mixed, Some(dataset)) => {
                let appenders = Appenders::new(system, &point.name(), Point::background()).await?;
                let writes = Meter::start(warm_up, duration);
                let reads = writes.beside();
                let load = async {
                    let append = appenders.append(Point::background(), &writes);
                    tokio::try_join!(append, dataset.replay_many(system, &reads)).map(drop)
                };
                measured(system, Some(&writes), Some(&reads), load).await
            }
            (Point::Storm, Some(dataset)) => self.measure_storm(system, dataset).await,
            (Point::Highest, _) => {
                let clients = self.plan.sizes.highest_clients;
                work::fill_highest(system, &point.name(), clients).await?;
                let meter = Meter::start(warm_up, duration);
                measured(system, None, Some(&meter), work::read_highest(system, &point.name(), clients, &meter)).await
            }
            (Point::Idle, _) => self.measure_idle(system).await,
            (Point::DiskSingles, _) => self.measure_disk(system).await,
            (Point::Restart, _) => self.measure_restart(system).await,
            (Point::CatchUp, _) => consumers::catch_up(system, self.plan).await,
            (Point::Consumed, _) => consumers::append_consumed(system, self.plan).await,
            (Point::Watched, _) => consumers::append_watched(system, self.plan).await,
            (Point::Append10m, _) => store::append_widely(system, self.plan).await,
            (Point::Steady, _) => endurance::steady(system, self.plan).await,
            (Point::Growth, _) => self.measure_growth(system).await,
            (Point::Replace, _) => endurance::replace(system, self.plan).await,
            _ => {
                let record: Record = work::run_failover(system, &point.name(), warm_up + BEFORE_KILL, duration).await?;
                Ok(Sample { failover: Some(record.outcome()), ..Sample::default() })
            }
        }
    }

    async fn measure_append(&self, system: &Arc<dyn System>, point: Point, append: Append) -> Result<Sample> {
        let appenders = Appenders::new(system, &point.name(), append).await?;
        let meter = Meter::start(self.plan.warm_up, self.plan.duration);
        measured(system, Some(&meter), None, appenders.append(append, &meter)).await
    }

    async fn measure_replays(&self, system: &Arc<dyn System>, dataset: &Dataset) -> Result<Sample> {
        let meter = Meter::start(self.plan.warm_up, self.plan.duration);
        measured(system, None, Some(&meter), dataset.replay_many(system, &meter)).await
    }

    async fn measure_storm(&self, system: &Arc<dyn System>, dataset: &Dataset) -> Result<Sample> {
        let appenders = Appenders::new(system, &Point::Storm.name(), Point::background()).await?;
        let writes = Meter::start(self.plan.warm_up, STORM_DEADLINE);
        let reads = writes.beside();
        let (seconds, written) = appenders.append_during(Point::background(), &writes, dataset.storm(system, &reads)).await?;
        let [writes, reads] = [written, reads.counts()].map(|counts| Some(Flow::of(&counts, seconds)));
        Ok(Sample { writes, reads, storm_seconds: Some(seconds), ..Sample::default() })
    }

    async fn measure_idle(&self, system: &Arc<dyn System>) -> Result<Sample> {
        // Let startup work finish.
        tokio::time::sleep(self.plan.quiet_period).await;
        let servers = ids(system.servers());
        let (before, started) = (ProcessorTime::read(&servers)?, Instant::now());
        tokio::time::sleep(Duration::from_secs_f64(self.plan.sizes.idle_seconds)).await;
        let (after, seconds) = (ProcessorTime::read(&servers)?, started.elapsed().as_secs_f64());
        let idle_percent = 100.0 * (after.servers - before.servers) / seconds;
        Ok(Sample { idle_percent: Some(idle_percent), ..Sample::default() })
    }

    async fn measure_restart(&self, system: &Arc<dyn System>) -> Result<Sample> {
        work::append_events(system, &Point::Restart.name(), self.plan.sizes.restart_events).await?;
        let mut seconds = Vec::with_capacity(RESTARTS);
        for _ in 0..RESTARTS {
            seconds.push(system.restart_node().await?.as_secs_f64());
        }
        Ok(Sample { restart_seconds: statistics::median(&seconds), ..Sample::default() })
    }

    async fn measure_growth(&self, system: &Arc<dyn System>) -> Result<Sample> {
        let data = self.folder()?;
        let empty = self.start(data.path()).await?;
        let sample = endurance::growth(system, &empty, self.plan).await;
        let all_running = check_all_running(empty.servers());
        empty.stop().await;
        all_running.and(sample)
    }

    async fn measure_disk(&self, system: &Arc<dyn System>) -> Result<Sample> {
        system.flush_and_reclaim().await.context("settle")?;
        let fill = async {
            let events = work::append_interleaved(system, &Point::DiskSingles.name(), self.plan.sizes.disk_events).await?;
            system.flush_and_reclaim().await.context("settle").map(|()| events)
        };
        let bytes = disk_bytes_per_event(system, self.plan.quiet_period, fill).await?;
        Ok(Sample { disk_bytes_per_event: Some(bytes), ..Sample::default() })
    }
}
