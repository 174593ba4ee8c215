//! `cairn bench`: generates load on a running cluster and reports throughput and latency.

use std::future::Future;
use std::io::Write;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use anyhow::Context;
use bytesize::ByteSize;
use cairn_bench::{ActorShare, Gauge, NodeUsage, Observer, Plan, Point, PointReport, Scope};
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX};
use cairn_node::internals::{OwnProcess, Process};
use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};

use crate::atomic_file::{self, OutputFile};
use crate::client::cluster::connect;
use crate::client::direct::NodeClient;
use crate::global_options::GlobalOptions;
use crate::output::{Format, Row, eprint_line};

/// Timeout for sampling a node's resource usage. A node under full load responds slowly.
const GAUGE_DEADLINE: Duration = Duration::from_secs(10);

/// Footer of `cairn bench --help`.
pub const HELP: &str = "\
Suites: append, replay, highest, actors, all (those four), retention, queries,
idle-actors.

The events are deleted afterward. Empty journals named bench-* remain.
It uses a context only if --context names it.";

/// Arguments of `cairn bench`.
#[derive(Debug, Args)]
pub struct BenchArguments {
    /// Suite to run.
    #[arg(long, value_name = "SUITE", value_enum, default_value_t, hide_possible_values = true)]
    only: Only,
    /// Duration of each measurement.
    #[arg(long, value_name = "N", default_value_t = 10.0, value_parser = seconds)]
    seconds: f64,
    /// Warm-up before each measurement.
    #[arg(long, value_name = "N", default_value_t = 2.0, value_parser = seconds)]
    warm_up_seconds: f64,
    /// Run a custom append workload with N writers.
    #[arg(long, value_name = "N", conflicts_with = "only", value_parser = clap::value_parser!(u32).range(1..))]
    writers: Option<u32>,
    /// With --writers: bytes per event.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 256,
        requires = "writers",
        conflicts_with = "only",
        value_parser = within(0, ATOMIC_WRITE_BYTES_MAX)
    )]
    payload_bytes: usize,
    /// With --writers: events per write.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        requires = "writers",
        conflicts_with = "only",
        value_parser = within(1, ATOMIC_WRITE_EVENTS_MAX)
    )]
    batch: usize,
    /// With --writers: tags per event.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "writers", conflicts_with = "only")]
    tags: u8,
    /// Do not delete the events afterward.
    #[arg(long)]
    keep_events: bool,
    /// Also write the report to FILE as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Parses a number in `min..=max`.
fn within(min: u64, max: usize) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(min..=max as u64)
}

/// Benchmark suites. Keep [`HELP`] in sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Only {
    /// The `Append`, `Replay`, `Highest` and `Actors` suites.
    #[default]
    All,
    /// Appends.
    Append,
    /// Replays.
    Replay,
    /// Reads of the highest sequence number.
    Highest,
    /// Actor persistence, alternating every 500 ms with the same number of plain client writers, and actor recovery.
    Actors,
    /// Actors with snapshot retention, compared with the same number without it.
    Retention,
    /// Queries by tag and by slice, both catching up and tailing.
    Queries,
    /// Memory that 100,000 idle actors use in this process.
    IdleActors,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=86_400.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected a number of seconds from 0.1 to 86400".to_owned()),
    }
}

impl BenchArguments {
    fn plan(&self) -> Plan {
        let scope = match self.only {
            Only::All => Scope::All,
            Only::Append => Scope::Append,
            Only::Replay => Scope::Replay,
            Only::Highest => Scope::Highest,
            Only::Actors => Scope::Actors,
            Only::Retention => Scope::Retention,
            Only::Queries => Scope::Queries,
            Only::IdleActors => Scope::IdleActors,
        };
        let [warm_up, duration] = [self.warm_up_seconds, self.seconds].map(Duration::from_secs_f64);
        let mut plan = Plan::standard(scope, warm_up, duration);
        if let Some(writers) = self.writers {
            plan.points = vec![Point::Append {
                writers: writers as usize,
                payload_bytes: self.payload_bytes,
                batch: self.batch,
                tags: self.tags.into(),
            }];
        }
        plan
    }
}

/// Runs `cairn bench`.
///
/// # Errors
/// The first error returned by the cluster.
pub async fn run(arguments: &BenchArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    // Open the file first, so that a bad path fails before a run that takes minutes.
    let json = arguments.json.as_deref().map(atomic_file::open).transpose()?;
    let cairn = connect(options).await?;
    let nodes = Nodes::find(options).await?;
    let report = cairn_bench::run(&cairn, &nodes, &arguments.plan(), &ProgressLog).await?;
    let printed = print_report(&report, json, options);
    // Clean up even if printing the report failed.
    if !arguments.keep_events {
        let journals = cairn_bench::delete_events(&cairn, &report.run).await.context("delete the benchmark's events")?;
        eprint_line(format_args!("deleted the events of {journals} journal(s)"));
    }
    printed
}

/// Prints the report. `json` is `Some(Some(_))` to also write a JSON file, and `Some(None)` to print JSON instead of the table.
fn print_report(report: &cairn_bench::Report, json: Option<Option<OutputFile>>, options: &GlobalOptions) -> anyhow::Result<()> {
    for ActorShare { point, of_same_events, of_bare_payload, standard_error } in &report.actor_shares {
        eprint_line(format_args!(
            "{point}: {of_same_events:.3} of the plain client's rate with the same events, {of_bare_payload:.3} with bare \
             payloads (standard error {standard_error:.3})"
        ));
    }
    let output = if matches!(json, Some(None)) { Format::Json } else { options.output };
    if let Some(mut json) = json.flatten() {
        json.write_all(&serde_json::to_vec_pretty(report)?).context("write the report as JSON")?;
        json.finish()?;
    }
    match output {
        Format::Json => output.record(report),
        Format::Table => output.rows(&report.points),
    }
}

/// Reports progress on standard error.
struct ProgressLog;

impl Observer for ProgressLog {
    fn named(&self, run: &str) {
        eprint_line(format_args!("run {run}; an interrupted or failed run leaves its events, see `cairn journal ls {run}`"));
    }

    fn begins(&self, points: &[Point], ordinal: usize, steps: usize) {
        let names: Vec<_> = points.iter().map(Point::to_string).collect();
        eprint_line(format_args!("[{}/{steps}] {} ..", ordinal + 1, names.join(",\n      alternating with ")));
    }

    fn measured(&self, report: &PointReport) {
        eprint_line(format_args!(
            "      {:.0} events/s, p50 {} us, p99 {} us",
            report.events_per_second, report.latency.p50_micros, report.latency.p99_micros
        ));
        if let Some(bytes) = report.idle_actor_bytes {
            eprint_line(format_args!("      {bytes} bytes of memory per idle actor"));
        }
    }
}

/// Direct clients for sampling each node's resource usage.
struct Nodes(Vec<NodeClient>);

impl Nodes {
    async fn find(options: &GlobalOptions) -> anyhow::Result<Self> {
        let mut nodes = Vec::new();
        // Skip unreachable nodes. Each measurement would wait for them twice and sample the others late.
        for (node, response) in crate::commands::cluster::members(options).await? {
            match response {
                Ok(_) => nodes.push(NodeClient::new(&node.client_address, GAUGE_DEADLINE, &options.credentials)?),
                Err(error) => eprint_line(format_args!("CPU and memory figures exclude node {}: {error}", node.node_id)),
            }
        }
        Ok(Self(nodes))
    }
}

impl Gauge for Nodes {
    fn read(&self) -> Pin<Box<dyn Future<Output = Vec<NodeUsage>> + Send + '_>> {
        Box::pin(async {
            let responses = futures::future::join_all(self.0.iter().map(NodeClient::status)).await;
            let statuses = responses.into_iter().filter_map(Result::ok);
            statuses
                .map(|status| NodeUsage {
                    node_id: status.node_id,
                    cpu_micros: status.cpu_micros,
                    memory_bytes: status.memory_bytes,
                })
                .collect()
        })
    }

    fn own_memory_bytes(&self) -> u64 {
        OwnProcess.usage().memory_bytes
    }
}

impl Row for PointReport {
    const COLUMNS: &'static [&'static str] =
        &["point", "events/s", "p50 us", "p99 us", "p99.9 us", "max us", "nodes' CPU s", "per 1000", "nodes' memory"];

    fn cells(&self) -> Vec<String> {
        let seconds = |seconds: Option<f64>, digits| seconds.map_or_else(|| "-".to_owned(), |s| format!("{s:.digits$}"));
        vec![
            self.point.to_string(),
            format!("{:.0}", self.events_per_second),
            self.latency.p50_micros.to_string(),
            self.latency.p99_micros.to_string(),
            self.latency.p999_micros.to_string(),
            self.latency.max_micros.to_string(),
            seconds(self.nodes_cpu_seconds, 2),
            seconds(self.nodes_cpu_seconds_per_1000, 4),
            ByteSize(self.nodes_memory_bytes).to_string(),
        ]
    }
}
