//! The subcommands of `cargo simulate`.

mod determinism;
mod harness;

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context as _;
use cairn_simulation::Detail;
use cairn_simulation::internals::{SCENARIOS, Summary, history_lines};
use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand};
use quanta::Instant;

use crate::failures::Failures;
use crate::job::{Job, Shape};
use crate::progress::Progress;
use crate::tally::Tally;
use crate::workers;

/// The file of failing seeds, relative to the working directory.
const FAILURES: &str = "target/simulation-failures";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Runs a range of seeds, each with a different mix of faults. Previously failing seeds run first.
    Run(RunArguments),
    /// Lists the named scenarios with their steps, and runs each with several seeds.
    Scenarios(ScenariosArguments),
    /// Reproduces one run exactly.
    Replay(ReplayArguments),
    /// Checks determinism: runs each seed in a fresh process and in a reused one, and compares the full traces.
    Determinism(DeterminismArguments),
    /// Runs new seeds for a given time, and records those that fail.
    Soak(SoakArguments),
    /// Worker process: runs the jobs that it reads from standard input.
    #[command(hide = true)]
    Worker,
    /// Tests the checkers: injects each known bug in turn, and runs seeds until it is caught.
    Harness(HarnessArguments),
}

/// Rejects 0, which would pass vacuously.
fn at_least_one() -> RangedU64ValueParser {
    RangedU64ValueParser::new().range(1..=u64::from(u32::MAX))
}

/// Leaves room for the seeds that follow the first.
fn first_seed() -> RangedU64ValueParser {
    RangedU64ValueParser::new().range(0..=u64::MAX - u64::from(u32::MAX))
}

#[derive(Args)]
pub(crate) struct RunArguments {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 200, value_parser = at_least_one())]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, value_parser = first_seed())]
    from: u64,
    #[command(flatten)]
    shape: Shape,
    /// File of previously failing seeds. They run first, and are removed from the file once they pass.
    #[arg(long, default_value = FAILURES)]
    failures: PathBuf,
}

#[derive(Args)]
pub(crate) struct ScenariosArguments {
    /// Number of seeds per scenario, starting at 1.
    #[arg(long, default_value_t = 8, value_parser = at_least_one())]
    seeds: u64,
}

#[derive(Args)]
pub(crate) struct ReplayArguments {
    /// The seed to reproduce.
    #[arg(long)]
    seed: u64,
    #[command(flatten)]
    shape: Shape,
    /// Prints the full trace, including every request and response.
    #[arg(long)]
    trace: bool,
    /// Writes the client history to this file, one operation per line.
    #[arg(long)]
    history: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct DeterminismArguments {
    /// Number of seeds to check.
    #[arg(long, default_value_t = 20, value_parser = at_least_one())]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, value_parser = first_seed())]
    from: u64,
    /// Number of short warm-up runs in the reused process. Each takes about one second.
    #[arg(long, default_value_t = 32)]
    behind: u64,
    /// Also runs a continuous backup in each seed.
    #[arg(long)]
    backup: bool,
    /// Also runs consumer groups in each seed.
    #[arg(long)]
    groups: bool,
    /// Starts the nodes of each seed from a peer list.
    #[arg(long, conflicts_with_all = ["backup", "groups"])]
    discovery: bool,
    /// Only prints the traces, after the warm-up runs.
    #[arg(long, hide = true)]
    print: bool,
}

#[derive(Args)]
pub(crate) struct SoakArguments {
    /// How long to run, in minutes.
    #[arg(long, value_parser = at_least_one())]
    minutes: u64,
    /// The first seed. Random by default.
    #[arg(long, value_parser = first_seed())]
    from: Option<u64>,
    #[command(flatten)]
    shape: Shape,
    /// File in which failing seeds are recorded.
    #[arg(long, default_value = FAILURES)]
    failures: PathBuf,
}

#[derive(Args)]
pub(crate) struct HarnessArguments {
    /// Tests only this bug, by name. May be repeated.
    #[arg(long)]
    bug: Vec<String>,
    /// Tests a random sample of this many bugs.
    #[arg(long, conflicts_with = "bug", value_parser = at_least_one())]
    sample: Option<u64>,
    /// Any text that seeds the sample, such as a date. The same text selects the same bugs. Random by default.
    #[arg(long, requires = "sample")]
    drawn_from: Option<String>,
    /// Time limit in minutes. After it, each remaining bug gets only its first seed. Bugs that ran out of time are listed, and do
    /// not count as failures.
    #[arg(long, value_parser = at_least_one())]
    minutes: Option<u64>,
    /// Each bug must be caught within this many seeds.
    #[arg(long, default_value_t = 200, value_parser = at_least_one())]
    seeds: u64,
}

/// Runs a subcommand and returns whether it passed.
pub(crate) fn run(command: Command) -> anyhow::Result<bool> {
    // Check early, or the failure would be reported as a violation. A worker's parent has already checked.
    if !matches!(command, Command::Worker) {
        tempfile::tempdir().context("the simulation needs a writable temporary directory")?;
    }
    match command {
        Command::Run(arguments) => run_many(arguments),
        Command::Scenarios(arguments) => run_scenarios(&arguments),
        Command::Replay(arguments) => replay(&arguments),
        Command::Determinism(arguments) => determinism::run(&arguments),
        Command::Soak(arguments) => soak(arguments),
        Command::Worker => workers::serve().map(|()| true),
        Command::Harness(arguments) => harness::run(&arguments),
    }
}

fn run_many(RunArguments { seeds, from, shape, failures }: RunArguments) -> anyhow::Result<bool> {
    Job { seed: from, shape: shape.clone() }.plan()?;
    let mut failures = Failures::open(&failures)?;
    let before: Vec<Job> = failures.jobs().cloned().collect();
    if !before.is_empty() {
        println!("running {} previously failing seeds first", before.len());
    }
    let progress = Progress::new(Some(seeds + before.len() as u64))?;
    let jobs = (from..from + seeds).map(|seed| Job { seed, shape: shape.clone() });
    Batch::new(progress, Box::new(move |job, has_failed| if has_failed { Ok(()) } else { failures.note(job, false) }))
        .run(before.clone().into_iter().chain(jobs.filter(|job| !before.contains(job))))
}

fn run_scenarios(arguments: &ScenariosArguments) -> anyhow::Result<bool> {
    for scenario in SCENARIOS {
        println!("{}: {}", scenario.name, scenario.steps);
    }
    let jobs = SCENARIOS.iter().flat_map(|scenario| {
        let shape = Shape { scenario: Some(scenario.name.to_owned()), ..Shape::default() };
        (1..=arguments.seeds).map(move |seed| Job { seed, shape: shape.clone() })
    });
    // Scenarios always use the same seeds, so failures need not be recorded.
    Batch::new(Progress::new(Some(SCENARIOS.len() as u64 * arguments.seeds))?, Box::new(|_, _| Ok(()))).run(jobs)
}

/// Returns a predicate that is true for the next `minutes` minutes.
fn for_minutes(minutes: u64) -> impl Fn() -> bool {
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    move || Instant::now() < end
}

fn soak(SoakArguments { minutes, from, shape, failures }: SoakArguments) -> anyhow::Result<bool> {
    let from = from.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    Job { seed: from, shape: shape.clone() }.plan()?;
    println!("starting at seed {from}");
    let has_time = for_minutes(minutes);
    let jobs = (from..).map(|seed| Job { seed, shape: shape.clone() }).take_while(|_| has_time());
    let mut failures = Failures::open(&failures)?;
    Batch::new(Progress::new(None)?, Box::new(move |job, has_failed| failures.note(job, has_failed))).run(jobs)
}

/// Updates the failures file. Called for each run, with whether it failed.
type RecordResult = Box<dyn FnMut(&Job, bool) -> anyhow::Result<()> + Send>;

/// A batch of runs in progress.
struct Batch {
    progress: Progress,
    tally: Tally,
    record_result: RecordResult,
    failed: Vec<Job>,
}

impl Batch {
    fn new(progress: Progress, record_result: RecordResult) -> Self {
        Self { progress, tally: Tally::default(), record_result, failed: Vec::new() }
    }

    /// Runs all jobs and returns whether all passed.
    fn run(self, jobs: impl Iterator<Item = Job> + Send) -> anyhow::Result<bool> {
        let this = Mutex::new((self, Ok(())));
        workers::run_all(jobs, |job, summary| {
            let mut locked = this.lock().expect("lock is not poisoned");
            let (batch, recorded) = &mut *locked;
            let noted = batch.take(job, &summary);
            if recorded.is_ok() {
                *recorded = noted;
            }
        })?;
        let (batch, recorded) = this.into_inner().expect("lock is not poisoned");
        batch.progress.finish();
        println!("{}", batch.tally.table());
        for job in &batch.failed {
            println!("failed: {}", job.replay_command());
        }
        recorded?;
        Ok(batch.tally.all_passed())
    }

    fn take(&mut self, job: &Job, summary: &Summary) -> anyhow::Result<()> {
        self.tally.add(summary);
        self.progress.advance(self.tally.line());
        let has_failed = summary.violation.is_some();
        // Record the seed before printing, in case standard output is closed.
        let recorded = (self.record_result)(job, has_failed);
        if has_failed {
            self.progress.print(&summary.describe(&job.replay_command()));
            self.failed.push(job.clone());
        }
        recorded
    }
}

fn replay(arguments: &ReplayArguments) -> anyhow::Result<bool> {
    let detail = if arguments.trace { Detail::TracePrinted } else { Detail::Lines };
    let job = Job { seed: arguments.seed, shape: arguments.shape.clone() };
    let report = job.run(detail)?;
    // Write the file before printing, in case standard output is closed. Report its error last, so that a bad path does not hide
    // the result.
    let written = arguments.history.as_ref().map_or(Ok(()), |file| {
        std::fs::write(file, history_lines(&report.history)).with_context(|| format!("write {}", file.display()))
    });
    let summary = Summary::of(&report);
    let mut tally = Tally::default();
    tally.add(&summary);
    println!("{}\n{}", tally.table(), summary.describe(&job.replay_command()));
    written?;
    Ok(tally.all_passed())
}
