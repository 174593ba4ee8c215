//! `cairn dev`: runs a local cluster until Ctrl-C.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;

use crate::error;
use crate::exit::Exit;
use crate::local_cluster::{LocalCluster, Ports, temporary_dir};
use crate::output::line;
use crate::process::signals;

/// Time for the cluster to become ready, including the recovery of a large data directory.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// Time for the nodes to shut down before they are killed.
const STOP_DEADLINE: Duration = Duration::from_secs(15);
/// How often the node processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `cairn dev`.
#[derive(Debug, Args)]
pub struct DevArguments {
    /// Number of nodes in a new cluster [default: 3].
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// Keep the data here across runs.
    #[arg(long, value_name = "PATH", value_parser = crate::text::values::path_parser())]
    dir: Option<PathBuf>,
    /// Number of shards in a new cluster [default: 1].
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Use any free ports instead of the defaults.
    #[arg(long)]
    free_ports: bool,
}

/// Runs a local cluster until a stop signal arrives.
///
/// # Errors
/// If a node fails to start or exits unexpectedly.
pub async fn run(arguments: &DevArguments) -> anyhow::Result<()> {
    let temporary = match &arguments.dir {
        Some(_) => None,
        None => Some(temporary_dir("cairn-dev-")?),
    };
    let dir = arguments.dir.as_deref().or(temporary.as_ref().map(tempfile::TempDir::path)).context("no directory")?;
    let ports = if arguments.free_ports { Ports::Free } else { Ports::WellKnown };
    let mut cluster = LocalCluster::open(dir, arguments.nodes, arguments.shards, ports)?;
    let ended = {
        // The nodes exit with this process in any case. The watchdog does not cover the shutdown below, which may take longer.
        let _watchdog = signals::exit_watchdog()?;
        let mut signal = std::pin::pin!(signals::stop());
        tokio::select! {
            biased;
            result = &mut signal => result,
            result = supervise(&mut cluster, arguments.dir.is_some(), dir) => result,
        }
    };
    cluster.stop(STOP_DEADLINE).await;
    ended.map_err(|error| match temporary {
        // A closed pipe on standard output is not a failure.
        Some(temporary) if error::exit_of(&error) != Exit::Success => {
            error.context(format!("the nodes' files are kept in {}", temporary.keep().display()))
        }
        _ => error,
    })
}

/// Starts the cluster and supervises it. Returns only on an error, such as a node that exits unexpectedly. Killed nodes are
/// restarted, so that users can try out failover.
async fn supervise(cluster: &mut LocalCluster, persistent: bool, dir: &std::path::Path) -> anyhow::Result<()> {
    cluster.start()?;
    let statuses = cluster.serving(READY_DEADLINE).await?;
    for status in statuses.iter().filter(|status| !status.not_ready.is_empty()) {
        line(format_args!("node {} is not ready: {}", status.node_id, status.not_ready.join(", ")))?;
    }
    print_banner(cluster, statuses[0].shards, persistent, dir)?;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for node_id in cluster.restart_killed()? {
            // A script may have closed the pipe after reading the endpoints.
            drop(line(format_args!("node {node_id} was killed; restarted it")));
        }
        cluster.check_running()?;
    }
}

const EXAMPLES: &str = "  cairn cluster status
  echo 'hello' | cairn journal append greetings
  cairn journal read greetings
  cairn bench --seconds 5
Ctrl-C stops the cluster.";

fn print_banner(cluster: &LocalCluster, shards: u32, persistent: bool, dir: &std::path::Path) -> anyhow::Result<()> {
    let endpoints = cluster.endpoints().join(",");
    line(format_args!("cairn: {} node(s), {shards} shard(s), ready", cluster.nodes().len()))?;
    for node in cluster.nodes() {
        line(format_args!(
            "  node {}  clients {}  metrics http://{}/metrics  log {}",
            node.node_id,
            node.client.address(),
            node.http_address,
            node.log().display()
        ))?;
    }
    if let Some(node) = cluster.nodes().first() {
        line(format_args!("console: {}", node.console_address()))?;
    }
    let kept = if persistent { "data is kept in" } else { "data (deleted on exit) is in" };
    line(format_args!("{kept} {}", dir.display()))?;
    line(format_args!("try this in another terminal:"))?;
    if let Some(binary) = not_on_path() {
        line(format_args!("  alias cairn='{}'", binary.display()))?;
    }
    line(format_args!("  export CAIRN_ENDPOINTS={endpoints}"))?;
    // A script may close the pipe after reading the endpoints.
    drop(line(format_args!("{EXAMPLES}")));
    Ok(())
}

/// The path of this binary, unless `cairn` resolves to it through `PATH`.
fn not_on_path() -> Option<PathBuf> {
    let binary = std::env::current_exe().ok()?;
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&dirs).map(|dir| dir.join("cairn")).find(|path| path.is_file());
    let is_found = found.and_then(|path| path.canonicalize().ok()).is_some_and(|path| path == binary);
    (!is_found).then_some(binary)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[tokio::test]
    async fn log_of_a_crashed_node_is_kept() {
        // Nodes run the current executable. Here that is the test binary, which exits immediately.
        let arguments = DevArguments { nodes: Some(1), dir: None, shards: None, free_ports: true };
        let text = error::text(&run(&arguments).await.expect_err("the node exits"));
        let (_, rest) = text.split_once("kept in ").expect("the error names the directory");
        let (dir, rest) = rest.split_once(": ").expect("the error gives the cause");
        assert!(rest.starts_with("node 1 exited"), "{text}");
        assert!(Path::new(dir).join("node-1.log").is_file(), "{text}");
        std::fs::remove_dir_all(dir).expect("the directory is writable");
    }
}
