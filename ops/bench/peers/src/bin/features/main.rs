//! Times each feature through each client, on an input and on one ten times larger, and checks every result.
//!
//! `ops/docs/performance.md` has the method. [`measure`] and [`failing::measure`] are the whole scenario.

mod clients;
mod failing;
mod processes;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use cairn_bench_peers::{Machine, RealDisk, systems::built_binary};
use cairn_client::{Cairn, Listing};
use clap::Parser;
use clients::{Client, EVENTS, Step, TAGS, Through};
use processes::{Cli, cpu_seconds, stop};
use tokio::time::Instant;

const BEGIN: &str = "<!-- features: begin, written by the tool -->";
const END: &str = "<!-- features: end -->";

/// Times each feature through each client, at two sizes.
#[derive(Parser)]
struct Arguments {
    /// Journals in the small input. The large one has ten times as many.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    journals: u64,
    /// The clients, besides the CLI.
    #[arg(long, value_delimiter = ',', default_value = "rust,pekko,akka-net")]
    through: Vec<Through>,
    /// Measure only the consumer group with failing ids.
    #[arg(long, conflicts_with_all = ["journals", "through", "document"])]
    only_failing_ids: bool,
    /// The cairn binary.
    #[arg(long, default_value_os_t = built_binary())]
    cairn: PathBuf,
    /// Where the data goes [default: a temporary directory on a disk].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Also replace what is between this page's `features` markers.
    #[arg(long, value_name = "PAGE")]
    document: Option<PathBuf>,
}

struct Timing {
    feature: &'static str,
    through: &'static str,
    seconds: f64,
    cpu_seconds: f64,
}

#[derive(Default)]
struct Timings(Vec<Timing>);

impl Timings {
    /// Times `work`, which must return the count `expected`.
    async fn time(
        &mut self,
        feature: &'static str,
        through: &'static str,
        expected: u64,
        work: impl Future<Output = Result<u64>>,
    ) -> Result<()> {
        let (cpu_before, started) = (cpu_seconds()?, Instant::now());
        let count = work.await.with_context(|| format!("{feature}, {through}"))?;
        let (seconds, cpu_seconds) = (started.elapsed().as_secs_f64(), cpu_seconds()? - cpu_before);
        ensure!(count == expected, "{feature}, {through}: counted {count} instead of {expected}");
        eprintln!("  {feature}, {through}: {seconds:.2} s, {cpu_seconds:.2} s of CPU");
        self.0.push(Timing { feature, through, seconds, cpu_seconds });
        Ok(())
    }

    async fn each(&mut self, feature: &'static str, clients: &mut [Client], step: Step, expected: u64) -> Result<()> {
        for client in clients {
            self.time(feature, client.title, expected, client.run(step)).await?;
        }
        Ok(())
    }

    /// Times a command that prints one line for each result.
    async fn lines(&mut self, feature: &'static str, cli: &Cli, command: &str, expected: u64) -> Result<()> {
        self.time(feature, "CLI", expected, cli.lines(command)).await
    }

    /// Times a command that reports its count at the JSON pointer `field`.
    async fn report(&mut self, feature: &'static str, cli: &Cli, command: &str, field: &str, expected: u64) -> Result<()> {
        self.time(feature, "CLI", expected, cli.report(command, field)).await
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    // Check the page first, because a run takes minutes.
    arguments.document.as_deref().map(|page| with_table(page, "")).transpose()?;
    let table = tokio::select! {
        biased;
        _ = cairn_bench::shutdown_signal() => bail!("interrupted"),
        table = table(&arguments) => table?,
    };
    print!("{table}");
    if let Some(page) = &arguments.document {
        fs::write(page, with_table(page, &table)?)?;
    }
    Ok(())
}

fn with_table(page: &Path, table: &str) -> Result<String> {
    let text = fs::read_to_string(page).with_context(|| format!("read {}", page.display()))?;
    let parts = text.split_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let (before, after) = parts.with_context(|| format!("{} needs the lines {BEGIN} and {END}", page.display()))?;
    Ok(format!("{before}{BEGIN}\n\n{table}\n{END}{after}"))
}

async fn table(arguments: &Arguments) -> Result<String> {
    let binary = arguments.cairn.canonicalize().with_context(|| format!("find {}", arguments.cairn.display()))?;
    let disk = RealDisk::find(arguments.dir.as_deref())?;
    for through in arguments.through.iter().filter(|_| !arguments.only_failing_ids) {
        through.build().await?;
    }
    let (sizes, mut runs) = ([arguments.journals, 10 * arguments.journals], Vec::new());
    for (journals, ids) in sizes.into_iter().zip(failing::IDS) {
        let dir = tempfile::Builder::new().prefix("cairn-features-").tempdir_in(disk.path())?;
        let mut timings = Timings::default();
        if !arguments.only_failing_ids {
            eprintln!("{journals} journals");
            timings = measure(Cli::new(&binary, dir.path()), &arguments.through, journals).await?;
        }
        failing::measure(Cli::new(&binary, dir.path()), ids, &mut timings).await?;
        runs.push(timings);
    }
    let (Machine { processors, processor, .. }, [small, large]) = (Machine::this(), sizes);
    let mut table = format!(
        "{processors} cores ({processor}). Small is {small} journals, and large {large}.\n\n\
         | Feature | Through | Small, s | Large, s | Small, CPU s | Large, CPU s | Growth of CPU |\n\
         |---|---|---:|---:|---:|---:|---:|\n"
    );
    for (small, large) in runs[0].0.iter().zip(&runs[1].0) {
        write!(table, "| {} | {} | {:.2} | {:.2} ", small.feature, small.through, small.seconds, large.seconds)?;
        // The kernel counts CPU time in steps of 10 ms.
        let growth =
            if small.cpu_seconds < 0.045 { "-".to_owned() } else { format!("{:.1}x", large.cpu_seconds / small.cpu_seconds) };
        writeln!(table, "| {:.2} | {:.2} | {growth} |", small.cpu_seconds, large.cpu_seconds)?;
    }
    Ok(table)
}

async fn measure(mut cli: Cli, through: &[Through], journals: u64) -> Result<Timings> {
    let (mut timings, events) = (Timings::default(), journals * EVENTS);
    let cluster = cli.start_cluster("source").await?;
    let (agent, _) = cli.start("backup run --to increments", "").await?;
    clients::fill(&cli.connect().await?, journals).await?;
    stop(agent).await?;
    timings.lines("List journals, just written", &cli, "journal ls", journals).await?;
    stop(cluster).await?;

    let cluster = cli.start_cluster("source").await?;
    let (cairn, mut clients) = (cli.connect().await?, Vec::new());
    for through in through {
        clients.push(through.start(&cli, journals).await?);
    }
    timings.lines("List journals", &cli, "journal ls", journals).await?;
    timings.each("List journals", &mut clients, Step::List, journals).await?;
    timings.each("Recover from events", &mut clients, Step::Recover, events).await?;
    timings.lines("Query by tag", &cli, "journal query --tag tag-0", journals.div_ceil(TAGS) * EVENTS).await?;
    timings.each("Query by tag", &mut clients, Step::Tag, journals.div_ceil(TAGS) * EVENTS).await?;
    timings.lines("Query all events", &cli, "journal query", events).await?;
    timings.each("Query all events", &mut clients, Step::All, events).await?;
    timings.lines("Export by id", &cli, "journal export --order id", events).await?;
    timings.report("Export by position", &cli, "journal export --order position events.jsonl", "/events", events).await?;
    // The restore below checks the backup.
    timings.time("Back up", "CLI", 0, async { cli.lines("backup create --to base").await.map(|_| 0) }).await?;
    // Each client reads its own snapshots, because Pekko cannot read Akka.NET's.
    for client in &mut clients {
        timings.time("Save snapshots", client.title, journals, client.run(Step::Save)).await?;
        timings.time("Recover from snapshots", client.title, journals, client.run(Step::Load)).await?;
    }
    timings.report("Export snapshots", &cli, "snapshot export snapshots.jsonl", "/snapshots", journals).await?;
    // Before the deletions, because with the large input they start a major compaction, whose CPU time would count here.
    clients::fill_long(&cairn, journals).await?;
    timings.lines("Replay one long journal", &cli, "journal read Long", events).await?;
    timings.each("Replay one long journal", &mut clients, Step::Long, events).await?;
    for (to, client) in (2..).step_by(2).zip(&mut clients) {
        timings.time("Delete events", client.title, journals, client.run(Step::Delete(to))).await?;
        check_journals(&cairn, journals, |journal| journal.known.deleted_to.0 == to).await?;
    }
    let erase = async {
        let deleted_to = cli.report("journal delete-to Long all --permanent", "/deleted_to").await?;
        cli.lines("cluster purge").await.map(|_| deleted_to)
    };
    timings.time("Delete the long journal and purge", "CLI", events, erase).await?;
    drop(clients);
    stop(cluster).await?;

    let cluster = cli.start_cluster("target").await?;
    timings.report("Import", &cli, "journal import events.jsonl", "/events", events).await?;
    timings.report("Import snapshots", &cli, "snapshot import snapshots.jsonl", "/snapshots", journals).await?;
    let is_whole = |journal: &Listing| (journal.known.highest.0, journal.snapshots) == (EVENTS, 1);
    check_journals(&cli.connect().await?, journals, is_whole).await?;
    stop(cluster).await?;

    for (feature, archive) in [("Restore a base", "base"), ("Restore increments", "increments")] {
        let command = format!("restore --from {archive} --data-dir restored-{archive}");
        timings.report(feature, &cli, &command, "/shards/0/position", events).await?;
    }
    Ok(timings)
}

async fn check_journals(cairn: &Cairn, journals: u64, is_right: impl Fn(&Listing) -> bool) -> Result<()> {
    let right = cairn.journals("").collect_all().await?.into_iter().filter(is_right).count() as u64;
    ensure!(right == journals, "only {right} of {journals} journals are as expected");
    Ok(())
}
