//! The commands.

mod determinism;
mod harness;

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context as _;
use cairn_simulation::{Detail, Summary, history_lines, scenarios};
use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand};
use quanta::Instant;

use crate::failures::Failures;
use crate::job::{Job, Shape};
use crate::progress::Progress;
use crate::tally::Tally;
use crate::workers;

/// Where failing seeds are kept, from where the command is typed.
const FAILURES: &str = "target/simulation-failures";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Runs worlds, each with another mixture of faults; first those that broke something before.
    Run(RunArguments),
    /// Lists the named scenarios with their steps, and runs each of them in some worlds.
    Scenarios(ScenariosArguments),
    /// Runs one world again, to the letter.
    Replay(ReplayArguments),
    /// Runs worlds twice, alone and behind many others in one process, and compares their whole traces.
    Determinism(DeterminismArguments),
    /// Runs new worlds for a time, and keeps the seeds of those that break something.
    Soak(SoakArguments),
    /// Runs the worlds that it reads.
    #[command(hide = true)]
    Worker,
    /// Runs worlds with a bug planted, until it is caught: all bugs in turn.
    Harness(HarnessArguments),
}

/// Nothing is proved by nothing.
fn at_least_one() -> RangedU64ValueParser {
    RangedU64ValueParser::new().range(1..=u64::from(u32::MAX))
}

/// So that those after it are seeds, too.
fn first_seed() -> RangedU64ValueParser {
    RangedU64ValueParser::new().range(0..=u64::MAX - u64::from(u32::MAX))
}

#[derive(Args)]
pub(crate) struct RunArguments {
    /// How many seeds.
    #[arg(long, default_value_t = 200, value_parser = at_least_one())]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, value_parser = first_seed())]
    from: u64,
    #[command(flatten)]
    shape: Shape,
    /// The file of seeds that are tried first; those that break nothing any more leave it.
    #[arg(long, default_value = FAILURES)]
    failures: PathBuf,
}

#[derive(Args)]
pub(crate) struct ScenariosArguments {
    /// How many seeds of each, from the first.
    #[arg(long, default_value_t = 8, value_parser = at_least_one())]
    seeds: u64,
}

#[derive(Args)]
pub(crate) struct ReplayArguments {
    /// Which seed.
    #[arg(long)]
    seed: u64,
    #[command(flatten)]
    shape: Shape,
    /// Prints every message and every answer.
    #[arg(long)]
    trace: bool,
    /// Writes what clients did, one operation a line, into this file.
    #[arg(long)]
    history: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct DeterminismArguments {
    /// How many seeds.
    #[arg(long, default_value_t = 20, value_parser = at_least_one())]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, value_parser = first_seed())]
    from: u64,
    /// How many short worlds are run before them in the same process, for about a second each.
    #[arg(long, default_value_t = 32)]
    behind: u64,
    /// Prints the traces behind the others, and nothing else.
    #[arg(long, hide = true)]
    print: bool,
}

#[derive(Args)]
pub(crate) struct SoakArguments {
    /// For how long.
    #[arg(long, value_parser = at_least_one())]
    minutes: u64,
    /// The first seed; drawn if it is not given.
    #[arg(long, value_parser = first_seed())]
    from: Option<u64>,
    #[command(flatten)]
    shape: Shape,
    /// The file that keeps failing seeds.
    #[arg(long, default_value = FAILURES)]
    failures: PathBuf,
}

#[derive(Args)]
pub(crate) struct HarnessArguments {
    /// Only these bugs, by name; may be repeated.
    #[arg(long)]
    bug: Vec<String>,
    /// Only so many bugs, drawn from all of them.
    #[arg(long, conflicts_with = "bug", value_parser = at_least_one())]
    sample: Option<u64>,
    /// What the sample is drawn from, such as a date: the same words draw the same bugs; other ones each time if it is not given.
    #[arg(long, requires = "sample")]
    drawn_from: Option<String>,
    /// After this time a bug gets no further seed but its first. One that has not had its seeds by then is named, and is no failure.
    #[arg(long, value_parser = at_least_one())]
    minutes: Option<u64>,
    /// A bug must be caught within so many seeds.
    #[arg(long, default_value_t = 200, value_parser = at_least_one())]
    seeds: u64,
}

/// Whether nothing broke.
pub(crate) fn run(command: Command) -> anyhow::Result<bool> {
    // Else it would be told as something that a world has broken. For a worker whoever starts it has looked.
    if !matches!(command, Command::Worker) {
        tempfile::tempdir().context("worlds need a temporary folder")?;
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
        println!("first {} that broke something before", before.len());
    }
    let progress = Progress::new(Some(seeds + before.len() as u64))?;
    let jobs = (from..from + seeds).map(|seed| Job { seed, shape: shape.clone() });
    Course::new(progress, Box::new(move |job, is_broken| if is_broken { Ok(()) } else { failures.note(job, false) }))
        .run(before.clone().into_iter().chain(jobs.filter(|job| !before.contains(job))))
}

fn run_scenarios(arguments: &ScenariosArguments) -> anyhow::Result<bool> {
    for scenario in scenarios::ALL {
        println!("{}: {}", scenario.name, scenario.steps);
    }
    let jobs = scenarios::ALL.iter().flat_map(|scenario| {
        let shape = Shape { scenario: Some(scenario.name.to_owned()), ..Shape::default() };
        (1..=arguments.seeds).map(move |seed| Job { seed, shape: shape.clone() })
    });
    // The same worlds each time: none has to be kept.
    Course::new(Progress::new(Some(scenarios::ALL.len() as u64 * arguments.seeds))?, Box::new(|_, _| Ok(()))).run(jobs)
}

/// Says yes for so long from now.
fn for_minutes(minutes: u64) -> impl Fn() -> bool {
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    move || Instant::now() < end
}

fn soak(SoakArguments { minutes, from, shape, failures }: SoakArguments) -> anyhow::Result<bool> {
    let from = from.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    Job { seed: from, shape: shape.clone() }.plan()?;
    println!("from seed {from}");
    let has_time = for_minutes(minutes);
    let jobs = (from..).map(|seed| Job { seed, shape: shape.clone() }).take_while(|_| has_time());
    let mut failures = Failures::open(&failures)?;
    Course::new(Progress::new(None)?, Box::new(move |job, is_broken| failures.note(job, is_broken))).run(jobs)
}

/// Keeps the file of failures: is told of each world, and whether it broke something.
type Keep = Box<dyn FnMut(&Job, bool) -> anyhow::Result<()> + Send>;

/// Many worlds under way.
struct Course {
    progress: Progress,
    tally: Tally,
    keep: Keep,
    broken: Vec<Job>,
}

impl Course {
    fn new(progress: Progress, keep: Keep) -> Self {
        Self { progress, tally: Tally::default(), keep, broken: Vec::new() }
    }

    /// Whether nothing broke.
    fn run(self, jobs: impl Iterator<Item = Job> + Send) -> anyhow::Result<bool> {
        let this = Mutex::new((self, Ok(())));
        workers::run_all(jobs, |job, summary| {
            let mut locked = this.lock().expect("nobody panics while holding it");
            let (course, kept) = &mut *locked;
            let noted = course.take(job, &summary);
            if kept.is_ok() {
                *kept = noted;
            }
        })?;
        let (course, kept) = this.into_inner().expect("nobody panicked");
        course.progress.finish();
        println!("{}", course.tally.table());
        for job in &course.broken {
            println!("broken: {}", job.replay_command());
        }
        kept?;
        Ok(course.tally.is_whole())
    }

    fn take(&mut self, job: &Job, summary: &Summary) -> anyhow::Result<()> {
        self.tally.add(summary);
        self.progress.advance(self.tally.line());
        let is_broken = summary.broken.is_some();
        // Kept first: nobody may read what is printed.
        let kept = (self.keep)(job, is_broken);
        if is_broken {
            self.progress.print(&summary.describe(&job.replay_command()));
            self.broken.push(job.clone());
        }
        kept
    }
}

fn replay(arguments: &ReplayArguments) -> anyhow::Result<bool> {
    let detail = if arguments.trace { Detail::TracePrinted } else { Detail::Lines };
    let job = Job { seed: arguments.seed, shape: arguments.shape.clone() };
    let report = cairn_simulation::run(job.plan()?, detail)?;
    // Written first, as nobody may read what is printed; told last, so that a bad path hides no verdict.
    let written = arguments.history.as_ref().map_or(Ok(()), |file| {
        std::fs::write(file, history_lines(&report.history)).with_context(|| format!("write {}", file.display()))
    });
    let summary = Summary::of(&report);
    let mut tally = Tally::default();
    tally.add(&summary);
    println!("{}\n{}", tally.table(), summary.describe(&job.replay_command()));
    written?;
    Ok(tally.is_whole())
}
