//! `cairn bench`: load on a running cluster.

use std::future::Future;
use std::io::Write;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use anyhow::Context;
use bytesize::ByteSize;
use cairn_bench::{ActorShare, Gauge, NodeUsage, Observer, Plan, Point, PointReport, Scope};
use cairn_destination::Destination;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX};
use cairn_node::{OwnProcess, Process};
use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};

use crate::atomic_file;
use crate::client::cluster::connect;
use crate::client::direct::NodeClient;
use crate::global_options::Shared;
use crate::output::{Format, Row, remark};

/// How long a node may take to say what it uses: a node under full load answers late.
const GAUGE_DEADLINE: Duration = Duration::from_secs(10);

/// `cairn bench ..`
#[derive(Debug, Args)]
pub struct BenchArguments {
    /// What is measured.
    #[arg(long, value_enum, default_value_t)]
    only: Only,
    /// How long each point is measured.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    seconds: f64,
    /// How long each point is under load before it is measured; before its later turns, if it takes turns, 0.2 at most.
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    warm_up_seconds: f64,
    /// One append point of your own instead: how many writers.
    #[arg(long, value_name = "COUNT", conflicts_with = "only", value_parser = clap::value_parser!(u32).range(1..))]
    writers: Option<u32>,
    /// Of your own point: payload of one event, in bytes.
    #[arg(long, default_value_t = 256, requires = "writers", conflicts_with = "only", value_parser = within(0, ATOMIC_WRITE_BYTES_MAX))]
    payload_bytes: usize,
    /// Of your own point: events in each atomic write.
    #[arg(long, default_value_t = 1, requires = "writers", conflicts_with = "only", value_parser = within(1, ATOMIC_WRITE_EVENTS_MAX))]
    batch: usize,
    /// Of your own point: tags of each event, the same for all.
    #[arg(long, default_value_t = 0, requires = "writers", conflicts_with = "only")]
    tags: u8,
    /// Leave the events that were written. Else they are deleted at the end of a whole run, which keeps the nodes busy for a while: a run
    /// right after this one shows that.
    #[arg(long)]
    keep_events: bool,
    /// Also write the report as JSON here; to standard output in place of the table.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Takes a number between these, both inclusive.
fn within(min: u64, max: usize) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(min..=max as u64)
}

/// What is measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Only {
    /// Appends, replays, reads of the highest number, and persistent actors.
    #[default]
    All,
    /// Appends.
    Append,
    /// Replays.
    Replay,
    /// Reads of the highest number.
    Highest,
    /// Persistent actors: persisting, in turns of half a second with as many of the client's own writers, and recovering.
    Actors,
    /// Persistent actors that take snapshots and delete behind them, beside as many that do not.
    Retention,
    /// Readers of many journals, by tag and by slices: catching up, and following writers.
    Queries,
    /// What 100,000 persistent actors that have nothing to do take of this process's memory.
    IdleActors,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=86_400.0).contains(&seconds) => Ok(seconds),
        _ => Err("not a number of seconds from 0.1 to 86400".to_owned()),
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
/// The first failure of the cluster.
pub async fn run(arguments: &BenchArguments, shared: &Shared) -> anyhow::Result<()> {
    // Before the first figure: a run takes minutes.
    let json = arguments.json.as_deref().map(atomic_file::open).transpose()?;
    let cairn = connect(shared).await?;
    let nodes = Nodes::find(shared).await?;
    let report = cairn_bench::run(&cairn, &nodes, &arguments.plan(), &Telling).await?;
    let told = tell(&report, json, shared);
    // Also where nobody reads the figures any more.
    if !arguments.keep_events {
        let journals = cairn_bench::delete_events(&cairn, &report.run).await.context("delete the events that were written")?;
        remark(format_args!("the events of {journals} journal(s) are deleted"));
    }
    told
}

/// Gives the figures out; as JSON too where that is asked for, to a file or in place of the table.
fn tell(report: &cairn_bench::Report, json: Option<Option<Destination>>, shared: &Shared) -> anyhow::Result<()> {
    for ActorShare { point, of_same_events, of_bare_payload, standard_error } in &report.actor_shares {
        remark(format_args!(
            "{point}: {of_same_events:.3} of the client's rate with the same events, {of_bare_payload:.3} with bare ones \
             (standard error {standard_error:.3})"
        ));
    }
    let output = if matches!(json, Some(None)) { Format::Json } else { shared.output };
    if let Some(mut json) = json.flatten() {
        json.write_all(&serde_json::to_vec_pretty(report)?).context("write the report as JSON")?;
        json.finish()?;
    }
    match output {
        Format::Json => output.record(report),
        Format::Table => output.rows(&report.points),
    }
}

/// Tells on standard error how it goes: a run takes minutes.
struct Telling;

impl Observer for Telling {
    fn named(&self, run: &str) {
        remark(format_args!("run {run}; the events of one that is stopped, or fails, stay: `cairn journal ls {run}`"));
    }

    fn begins(&self, points: &[Point], ordinal: usize, steps: usize) {
        let names: Vec<_> = points.iter().map(Point::to_string).collect();
        remark(format_args!("[{}/{steps}] {} ..", ordinal + 1, names.join(",\n      in turns with ")));
    }

    fn measured(&self, report: &PointReport) {
        remark(format_args!(
            "      {:.0} events/s, p50 {} us, p99 {} us",
            report.events_per_second, report.latency.p50_micros, report.latency.p99_micros
        ));
        if let Some(bytes) = report.idle_actor_bytes {
            remark(format_args!("      {bytes} bytes of memory for each idle actor"));
        }
    }
}

/// The cluster's nodes, each asked itself.
struct Nodes(Vec<NodeClient>);

impl Nodes {
    async fn find(shared: &Shared) -> anyhow::Result<Self> {
        let mut nodes = Vec::new();
        // One that is down is left out: each point would wait for it twice, and read the others late.
        for (node, answer) in crate::commands::cluster::members(shared).await? {
            match answer {
                Ok(_) => nodes.push(NodeClient::new(&node.client_address, GAUGE_DEADLINE)?),
                Err(error) => remark(format_args!("CPU and memory are without node {}: {error}", node.node_id)),
            }
        }
        Ok(Self(nodes))
    }
}

impl Gauge for Nodes {
    fn read(&self) -> Pin<Box<dyn Future<Output = Vec<NodeUsage>> + Send + '_>> {
        Box::pin(async {
            let asked = futures::future::join_all(self.0.iter().map(NodeClient::status)).await;
            let answered = asked.into_iter().filter_map(Result::ok);
            answered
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
