//! `cairn demo`: a self-contained failover demonstration.
//!
//! Starts three node processes with real files and fsync, and imports sample events through the client. It kills two leaders with
//! SIGKILL while writes are in flight, and restarts each only after the others have made progress. Finally it reads everything
//! back from every node and compares it with what was acknowledged.
//!
//! Invariants
//! - The demo fails unless at least [`IN_FLIGHT_MIN`] writes were in flight at each kill and [`EVENTS_WHILE_DEAD_MIN`] events
//!   were acknowledged before the restart.
//! - It prints "ok" only after every node has returned exactly the acknowledged events.

mod kill;
mod record;
mod reporter;
mod verify;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytesize::ByteSize;
use cairn_api::input;
use cairn_client::Cairn;
use clap::Args;
use futures::TryStreamExt;
use tempfile::TempDir;
use tokio::time::Instant;

use crate::error;
use crate::exit::{Exit, ExitError};
use crate::import::{ImportSettings, Imported, import};
use crate::jsonl::input::Inputs;
use crate::local_cluster::{CLUSTER_FILE, LocalCluster, Ports, temporary_dir};
use crate::process::signals;
use kill::Kill;
use record::{Journals, Record};
use reporter::Reporter;

/// The largest file of events, in bytes. The demo keeps them in memory.
const FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Sample events from the start of a public project's history. Embedded so that the demo runs from any directory.
const SAMPLE: &[u8] = include_bytes!("../../data/sample.jsonl");
/// Disk usage of three nodes, in bytes. Nearly all of it is two WAL segments per node.
const FILES_BYTES: u64 = 112 * 1024 * 1024;
/// Minimum number of writes in flight at each kill.
const IN_FLIGHT_MIN: usize = 16;
/// Minimum number of events acknowledged between each kill and the restart.
const EVENTS_WHILE_DEAD_MIN: u64 = 500;
/// Timeout for the whole demo.
const DEADLINE: Duration = Duration::from_secs(115);
const READY_DEADLINE: Duration = Duration::from_secs(30);
/// Time for the nodes to shut down before they are killed.
const STOP_DEADLINE: Duration = Duration::from_secs(5);
/// A leader is killed when each of these fractions of the events has been acknowledged.
const KILLS_AT: [f64; 2] = [0.12, 0.5];

/// Arguments of `cairn demo`.
#[derive(Debug, Args)]
pub struct DemoArguments {
    /// Keep the files here (must not hold a cluster).
    #[arg(long, value_name = "PATH", value_parser = crate::text::values::path_parser())]
    dir: Option<PathBuf>,
    /// Number of shards [default: 1].
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// JSON Lines file to import instead of the built-in sample.
    #[arg(long, value_name = "FILE", hide = true)]
    file: Option<PathBuf>,
}

/// Runs the demo.
///
/// # Errors
/// If a step fails or the data read back differs from what was acknowledged.
pub async fn run(arguments: &DemoArguments) -> anyhow::Result<()> {
    let temporary = match &arguments.dir {
        Some(_) => None,
        None => Some(temporary_dir("cairn-demo-")?),
    };
    let dir = arguments.dir.as_deref().or(temporary.as_ref().map(TempDir::path)).expect("one of the two is set").to_owned();
    ensure!(!dir.join(CLUSTER_FILE).exists(), ExitError::new(Exit::Failed, format!("{} already holds a cluster", dir.display())));
    check_free_space(&dir)?;
    let events = match &arguments.file {
        Some(path) => input::read_file(path, FILE_BYTES_MAX).with_context(|| format!("read {}", path.display()))?,
        None => SAMPLE.to_vec(),
    };
    let in_time = async {
        let ended = tokio::time::timeout(DEADLINE, run_scenario(&dir, arguments.shards, &events)).await;
        ended.unwrap_or_else(|_| bail!("timed out after {}", humantime::format_duration(DEADLINE)))
    };
    let result = signals::interruptible(in_time).await;
    result.map_err(|error| {
        if error::exit_of(&error) == Exit::Interrupted {
            return error;
        }
        let mut files = String::new();
        if dir.join(CLUSTER_FILE).exists() {
            // Keep the directory, which has the nodes' logs.
            let _ = temporary.map(TempDir::keep);
            files = format!("; the nodes' files are in {}", dir.display());
        }
        // Every demo failure exits with 1, whatever its cause.
        let message = format!("demo: failed{files}: {}", error::text(&error));
        anyhow!(ExitError::new(Exit::Failed, message))
    })
}

/// Rejects a disk so full that the nodes would start read-only. Passes if the free space cannot be determined.
fn check_free_space(dir: &Path) -> anyhow::Result<()> {
    let needed_bytes = cairn_node::Settings::default().disk.read_only_below_bytes + FILES_BYTES;
    let Some(space) = std::path::absolute(dir)?.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok()) else { return Ok(()) };
    let (free, needed) = (ByteSize(space.f_bavail.saturating_mul(space.f_frsize)), ByteSize(needed_bytes));
    let message = format!("demo: {free} free at {}, but {needed} needed: choose another directory with --dir", dir.display());
    ensure!(free >= needed, ExitError::new(Exit::Failed, message));
    Ok(())
}

async fn run_scenario(dir: &Path, shards: Option<u16>, events: &[u8]) -> anyhow::Result<()> {
    let started = Instant::now();
    let contents = Inputs::new(events).check(None).await?;
    let total = contents.events;
    let reporter = Reporter::new(total);
    let mut cluster = LocalCluster::open(dir, Some(3), shards, Ports::Free)?;
    cluster.start()?;
    let statuses = cluster.ready(READY_DEADLINE).await?;
    let shards = u16::try_from(statuses[0].shards).context("the number of shards")?;
    reporter.print_line(format_args!(
        "three nodes are up at {}, {shards} shard(s), files in {}",
        cluster.endpoints().join(", "),
        dir.display()
    ));
    let record = Record::new(shards);
    let (imported, kills) = import_and_kill(&mut cluster, &record, &reporter, events, total).await?;
    reporter.print_line(format_args!(
        "imported {} events in {} atomic writes; reading everything back from every node",
        imported.stored, contents.atomic_writes
    ));
    cluster.ready(READY_DEADLINE).await?;
    let journals = record.into_journals();
    ensure!(imported.stored == total, "{} events were imported instead of {total}", imported.stored);
    ensure!(imported.out_of_order == 0, "{} writes were stored out of order", imported.out_of_order);
    read_back(&cluster, &journals, &reporter).await?;
    cluster.stop(STOP_DEADLINE).await;
    for (ordinal, kill) in kills.iter().enumerate() {
        reporter.print_line(format_args!("kill {}: {kill}", ordinal + 1));
    }
    reporter.print_line(format_args!(
        "{} journals are identical on all three nodes, after {:.1} s",
        journals.len(),
        started.elapsed().as_secs_f64()
    ));
    let gap = kills.iter().map(|kill| kill.gap).max().unwrap_or_default();
    reporter.print_line(format_args!(
        "demo: ok: {total} events acknowledged, 0 lost, {} leaders killed, longest gap {} ms",
        kills.len(),
        gap.as_millis()
    ));
    Ok(())
}

/// Runs the import while killing and restarting leaders.
async fn import_and_kill(
    cluster: &mut LocalCluster,
    record: &Record,
    reporter: &Reporter,
    events: &[u8],
    total: u64,
) -> anyhow::Result<(Imported, Vec<Kill>)> {
    let cairn = Cairn::connect(cluster.endpoints()).await.context("connect to the cluster")?;
    // One atomic write per request, so that counting requests in flight counts writes. A burst takes several batches, so that some
    // of its writes are in flight when others have been acknowledged. A short window leaves events for the next kill.
    let settings =
        ImportSettings { requests_in_flight_max: 64, writes_per_request_max: 1, window_inputs_max: 192, ..ImportSettings::new() };
    let limiter = kill::RateLimiter::default();
    let importing = async {
        let paced = Inputs::new(events).into_stream().and_then(|input| async move {
            record.ready().await;
            Ok(input)
        });
        import(paced, &cairn, &settings, record).await.context("import")
    };
    let killing = async {
        let mut kills = Vec::new();
        for share in KILLS_AT {
            let begin = (share * total as f64) as u64;
            record.until(|record| record.events() >= begin).await;
            kills.push(kill::kill_a_leader(cluster, record, &limiter, reporter).await?);
        }
        limiter.open();
        Ok::<_, anyhow::Error>(kills)
    };
    let pacing = async {
        tokio::join!(limiter.run(record), reporter.follow(record));
    };
    tokio::select! {
        biased;
        both = async { tokio::try_join!(importing, killing) } => both,
        () = pacing => bail!("the rate limiter stopped unexpectedly"),
    }
}

/// Compares every node's journals with what was acknowledged.
async fn read_back(cluster: &LocalCluster, journals: &Journals, reporter: &Reporter) -> anyhow::Result<()> {
    let mut differences = Vec::new();
    for node in cluster.nodes() {
        reporter.begin(&format!("read back from node {}", node.node_id));
        let found = verify::compare_node(&node.client, journals, |events| reporter.add(events))
            .await
            .with_context(|| format!("read back from node {}", node.node_id))?;
        reporter.print_line(format_args!("node {}: {} differences", node.node_id, found.len()));
        differences.extend(found.into_iter().map(|difference| format!("node {}: {difference}", node.node_id)));
    }
    ensure!(differences.is_empty(), "the data read back differs from what was acknowledged:\n  {}", differences.join("\n  "));
    Ok(())
}
