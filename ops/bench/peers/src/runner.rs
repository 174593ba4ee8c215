//! Rounds, turns and points. Knows no system.
//!
//! Invariant: no task of a turn goes on in the next one, or that is told as its failure. All clients share one runtime.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_bench::Meter;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::contender::{Contender, System};
use crate::cost::{beside_others, disk_bytes_per_event, measured};
use crate::failover::Record;
use crate::machine::{Machine, ProcessorTime};
use crate::plan::{Append, Plan, Point};
use crate::process::{LOOK_INTERVAL, all_still_run, ids, until_within};
use crate::report::{ContenderReport, ContenderSamples, Flow, PointReport, Report, Sample};
use crate::work::{self, Appenders, Libraries, Library};
use crate::{endurance, statistics};

/// How long a leader is under load before it is killed, beside the warm-up.
const BEFORE_KILL: Duration = Duration::from_secs(1);

/// How long a storm may last.
const STORM_DEADLINE: Duration = Duration::from_secs(60);

/// How often a node is killed and started again.
const RESTARTS: usize = 5;

/// How long the tasks of a system's client may take to end after it.
const TASKS_END_MAX: Duration = Duration::from_secs(30);

/// Is told how a run goes on.
pub trait Observer {
    /// A system takes no part.
    fn skipped(&self, title: &str, reason: &str);
    /// A system's turn begins.
    fn turn(&self, title: &str, round: usize, rounds: usize);
    /// A point was measured.
    fn measured(&self, point: Point, sample: &Sample);
    /// A point failed.
    fn failed(&self, point: Option<Point>, error: &anyhow::Error);
    /// Every system has had its turn. The report is that of a run of so many rounds.
    fn round_ended(&self, report: &Report);
}

/// Measures every point on every system, in turn, so many rounds. What fails is told in the report; the run goes on.
///
/// # Errors
/// If a folder for the data cannot be made.
pub async fn run(contenders: &[Box<dyn Contender>], plan: &Plan, dir: &Path, observer: &dyn Observer) -> Result<Report> {
    let mut points = plan.points.clone();
    points.sort_unstable();
    points.dedup();
    let (mut takers, mut reports) = (Vec::new(), Vec::new());
    for contender in contenders {
        let version = contender.version();
        if let Err(reason) = &version {
            observer.skipped(contender.title(), &reason.0);
        } else {
            takers.push(contender.as_ref());
        }
        reports.push(ContenderReport {
            name: contender.name().to_owned(),
            title: contender.title().to_owned(),
            is_system: contender.is_system(),
            skipped: version.as_ref().err().map(ToString::to_string),
            version: version.ok(),
        });
    }
    let samples = |point: &Point| {
        let of = |taker: &&dyn Contender| ContenderSamples {
            name: taker.name().to_owned(),
            lacks: taker.lacks(*point).map(ToOwned::to_owned),
            failed: None,
            rounds: Vec::new(),
        };
        PointReport { point: *point, contenders: takers.iter().map(of).collect() }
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
        for turn in 0..takers.len() {
            // Another one begins each round, so that a drift of the machine favours nobody.
            let place = (turn + round) % takers.len();
            observer.turn(takers[place].title(), round, plan.rounds);
            Turn { plan, contender: takers[place], dir, place, observer, report: &mut report }.take().await?;
        }
        report.rounds += 1;
        observer.round_ended(&report);
    }
    Ok(report)
}

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

/// Waits until there are no more tasks than there were: a client that goes on calling servers which are gone slows everybody after it.
async fn until_tasks_end(before: usize) -> Result<()> {
    until_within(TASKS_END_MAX, LOOK_INTERVAL, "its tasks end", &[], move || async move {
        ensure!(tasks() <= before, "{} tasks of its client outlive it, and take from what is measured next", tasks() - before);
        anyhow::Ok(())
    })
    .await
}

/// One system in one round.
struct Turn<'a> {
    plan: &'a Plan,
    contender: &'a dyn Contender,
    /// Where folders for data are made.
    dir: &'a Path,
    place: usize,
    observer: &'a dyn Observer,
    report: &'a mut Report,
}

impl Turn<'_> {
    async fn take(&mut self) -> Result<()> {
        let mine = self.report.points.iter().enumerate().filter(|(_, report)| report.contenders[self.place].lacks.is_none());
        let mine: Vec<_> = mine.map(|(place, report)| (place, report.point)).collect();
        for together in mine.chunk_by(|(_, one), (_, next)| !one.is_alone() && !next.is_alone()) {
            let (data, places, tasks_before) = (self.folder()?, together.iter().map(|(place, _)| *place), tasks());
            self.measure_on_one_cluster(places.clone(), data.path()).await;
            if let Err(error) = until_tasks_end(tasks_before).await {
                self.fail_all(places, &error);
            }
        }
        Ok(())
    }

    fn folder(&self) -> Result<TempDir> {
        tempfile::Builder::new().prefix(self.contender.name()).tempdir_in(self.dir).context("make a folder for the data")
    }

    async fn start(&self, dir: &Path) -> Result<Arc<dyn System>> {
        self.contender.start(dir).await.with_context(|| format!("start {}", self.contender.title()))
    }

    /// Measures the points at these places of the report.
    async fn measure_on_one_cluster(&mut self, places: impl Iterator<Item = usize>, dir: &Path) {
        let system = match self.start(dir).await {
            Ok(system) => system,
            Err(error) => return self.fail_all(places, &error),
        };
        let libraries = Libraries::default();
        for place in places {
            let point = self.report.points[place].point;
            match self.measure_whole(&system, &libraries, point).await.with_context(|| point.to_string()) {
                Ok(sample) => {
                    self.observer.measured(point, &sample);
                    self.report.points[place].contenders[self.place].rounds[self.report.rounds] = Some(sample);
                }
                Err(error) => {
                    self.observer.failed(Some(point), &error);
                    self.fail(place, &error);
                }
            }
        }
        system.stop().await;
    }

    fn fail_all(&mut self, places: impl Iterator<Item = usize>, error: &anyhow::Error) {
        self.observer.failed(None, error);
        places.for_each(|place| self.fail(place, error));
    }

    fn fail(&mut self, place: usize, error: &anyhow::Error) {
        self.report.points[place].contenders[self.place].failed = Some(format!("{error:#}"));
    }

    /// A point fails where a server has ended, unless it is about the loss of one.
    async fn measure_whole(&self, system: &Arc<dyn System>, libraries: &Libraries, point: Point) -> Result<Sample> {
        let sample = beside_others(self.measure(system, libraries, point)).await?;
        if !matches!(point, Point::Failover | Point::Replace) {
            all_still_run(system.servers())?;
        }
        Ok(sample)
    }

    async fn measure(&self, system: &Arc<dyn System>, libraries: &Libraries, point: Point) -> Result<Sample> {
        let (warm_up, duration, disk_events) = (self.plan.warm_up, self.plan.duration, self.plan.sizes.disk_events);
        system.tidy().await.context("tidy")?;
        if let Some(append) = point.append() {
            return self.measure_append(system, point, append).await;
        }
        let library = libraries.read_by(point, system, self.plan.sizes).await.context("fill journals")?;
        match (point, library) {
            (Point::ReplayOne, Some(library)) => {
                let meter = Meter::start(warm_up, duration);
                measured(system, None, Some(&meter), library.replay_one(system, &meter)).await
            }
            (Point::ReplayMany | Point::ReplaySingles, Some(library)) => self.measure_replays(system, library).await,
            (Point::Mixed, Some(library)) => {
                let appenders = Appenders::new(system, &point.name(), Point::background()).await?;
                let writes = Meter::start(warm_up, duration);
                let reads = writes.beside();
                let load = async {
                    let append = appenders.append(Point::background(), &writes);
                    tokio::try_join!(append, library.replay_many(system, &reads)).map(drop)
                };
                measured(system, Some(&writes), Some(&reads), load).await
            }
            (Point::Storm, Some(library)) => self.measure_storm(system, library).await,
            (Point::Highest, _) => {
                let clients = self.plan.sizes.highest_clients;
                work::fill_highest(system, &point.name(), clients).await?;
                let meter = Meter::start(warm_up, duration);
                measured(system, None, Some(&meter), work::ask_highest(system, &point.name(), clients, &meter)).await
            }
            (Point::Idle, _) => self.measure_idle(system).await,
            (Point::Disk, _) => self.measure_disk(system, work::append_events(system, &point.name(), disk_events)).await,
            (Point::DiskSingles, _) => self.measure_disk(system, work::append_in_turns(system, &point.name(), disk_events)).await,
            (Point::Restart, _) => self.measure_restart(system).await,
            (Point::Scattered, _) => endurance::scattered(system, self.plan).await,
            (Point::Steady, _) => endurance::steady(system, self.plan).await,
            (Point::Growth, _) => self.measure_growth(system).await,
            (Point::Replace, _) => endurance::replace(system, self.plan).await,
            _ => {
                let record: Record = work::lose_leader(system, &point.name(), warm_up + BEFORE_KILL, duration).await?;
                Ok(Sample { failover: Some(record.outcome()), ..Sample::default() })
            }
        }
    }

    async fn measure_append(&self, system: &Arc<dyn System>, point: Point, append: Append) -> Result<Sample> {
        let appenders = Appenders::new(system, &point.name(), append).await?;
        let meter = Meter::start(self.plan.warm_up, self.plan.duration);
        measured(system, Some(&meter), None, appenders.append(append, &meter)).await
    }

    async fn measure_replays(&self, system: &Arc<dyn System>, library: &Library) -> Result<Sample> {
        let meter = Meter::start(self.plan.warm_up, self.plan.duration);
        measured(system, None, Some(&meter), library.replay_many(system, &meter)).await
    }

    async fn measure_storm(&self, system: &Arc<dyn System>, library: &Library) -> Result<Sample> {
        let appenders = Appenders::new(system, &Point::Storm.name(), Point::background()).await?;
        let writes = Meter::start(self.plan.warm_up, STORM_DEADLINE);
        let reads = writes.beside();
        let (seconds, written) = appenders.append_beside(Point::background(), &writes, library.storm(system, &reads)).await?;
        let [writes, reads] = [written, reads.counts()].map(|counts| Some(Flow::of(&counts, seconds)));
        Ok(Sample { writes, reads, storm_seconds: Some(seconds), ..Sample::default() })
    }

    async fn measure_idle(&self, system: &Arc<dyn System>) -> Result<Sample> {
        // What a start leaves to do is done by then.
        tokio::time::sleep(self.plan.calm).await;
        let servers = ids(system.servers());
        let (before, begun) = (ProcessorTime::read(&servers)?, Instant::now());
        tokio::time::sleep(Duration::from_secs_f64(self.plan.sizes.idle_seconds)).await;
        let (after, seconds) = (ProcessorTime::read(&servers)?, begun.elapsed().as_secs_f64());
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
        let whole = all_still_run(empty.servers());
        empty.stop().await;
        whole.and(sample)
    }

    /// `fill` says how many events it has stored.
    async fn measure_disk(&self, system: &Arc<dyn System>, fill: impl Future<Output = Result<u64>>) -> Result<Sample> {
        system.settle().await.context("settle")?;
        let fill = async {
            let events = fill.await?;
            system.settle().await.context("settle").map(|()| events)
        };
        let bytes = disk_bytes_per_event(system, self.plan.calm, fill).await?;
        Ok(Sample { disk_bytes_per_event: Some(bytes), ..Sample::default() })
    }
}
