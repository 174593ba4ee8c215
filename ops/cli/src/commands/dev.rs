//! `cairn dev`: a local cluster that stays until Ctrl-C.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;

use crate::error;
use crate::exit::Exit;
use crate::local_cluster::{LocalCluster, Ports, temporary_dir};
use crate::output::line;
use crate::process::signals;

/// How long the cluster may take to become ready, with much data to read again.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// How long the nodes may take to stop before they are killed.
const STOP_DEADLINE: Duration = Duration::from_secs(15);
/// How often the nodes' processes are looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// `cairn dev ..`
#[derive(Debug, Args)]
pub struct DevArguments {
    /// How many nodes [default: 3, or what the directory holds].
    #[arg(long)]
    nodes: Option<usize>,
    /// Keep the data here, and come back with it; without it everything is gone at the end.
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
    /// Into how many shards the journals are spread [default: as of any new node, or what the directory holds].
    #[arg(long)]
    shards: Option<u16>,
    /// Take any free ports instead of 7101, 7201, 7301 and those after them. A cluster that the directory holds keeps its own.
    #[arg(long)]
    free_ports: bool,
}

/// Runs a cluster until a signal.
///
/// # Errors
/// If a node does not start, or ends by itself.
pub async fn run(arguments: &DevArguments) -> anyhow::Result<()> {
    let temporary = match &arguments.dir {
        Some(_) => None,
        None => Some(temporary_dir("cairn-dev-")?),
    };
    let dir = arguments.dir.as_deref().or(temporary.as_ref().map(tempfile::TempDir::path)).context("no directory")?;
    let ports = if arguments.free_ports { Ports::Free } else { Ports::WellKnown };
    let mut cluster = LocalCluster::open(dir, arguments.nodes, arguments.shards, ports)?;
    let ended = {
        // Nodes end with this process in any case. Their stop below is not watched: it may take longer.
        let _watched = signals::exit_where_blocked()?;
        let mut signal = std::pin::pin!(signals::stop());
        tokio::select! {
            biased;
            result = &mut signal => result,
            result = stay(&mut cluster, arguments.dir.is_some(), dir) => result,
        }
    };
    cluster.stop(STOP_DEADLINE).await;
    ended.map_err(|error| match temporary {
        // A reader of what is said here that has enough is no failure.
        Some(temporary) if error::exit_of(&error) != Exit::Done => {
            error.context(format!("the nodes' files are kept in {}", temporary.keep().display()))
        }
        _ => error,
    })
}

/// Starts the cluster, tells when it is ready, and then only returns if a node ended by itself. One that was killed is started again: trying
/// that out is what a local cluster is for.
async fn stay(cluster: &mut LocalCluster, lasting: bool, dir: &std::path::Path) -> anyhow::Result<()> {
    cluster.start()?;
    let statuses = cluster.serving(READY_DEADLINE).await?;
    for status in statuses.iter().filter(|status| !status.not_ready.is_empty()) {
        line(format_args!("node {} is not ready: {}", status.node_id, status.not_ready.join(", ")))?;
    }
    greet(cluster, statuses[0].shards, lasting, dir)?;
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        for node_id in cluster.start_killed()? {
            // A script may have read the endpoints, and no more.
            drop(line(format_args!("node {node_id} was killed; it is started again")));
        }
        cluster.still_run()?;
    }
}

const LAST_WORDS: &str = "  cairn cluster status
  echo 'hello' | cairn journal append greetings
  cairn journal read greetings
  cairn bench --seconds 5
Ctrl-C stops the cluster.";

fn greet(cluster: &LocalCluster, shards: u32, lasting: bool, dir: &std::path::Path) -> anyhow::Result<()> {
    let endpoints = cluster.endpoints().join(",");
    line(format_args!("cairn: {} node(s), {shards} shard(s), ready", cluster.nodes().len()))?;
    for node in cluster.nodes() {
        line(format_args!(
            "  node {}  clients {}  operators http://{}/metrics  log {}",
            node.node_id,
            node.client.address(),
            node.http_address,
            node.log().display()
        ))?;
    }
    let kept = if lasting { "the data stays in" } else { "the data is gone at the end; it is in" };
    line(format_args!("{kept} {}", dir.display()))?;
    line(format_args!("try next, in another terminal:"))?;
    if let Some(binary) = not_on_path() {
        line(format_args!("  alias cairn='{}'", binary.display()))?;
    }
    line(format_args!("  export CAIRN_ENDPOINTS={endpoints}"))?;
    // Who has the endpoints may read no more.
    drop(line(format_args!("{LAST_WORDS}")));
    Ok(())
}

/// This binary, unless the shell finds it by its name.
fn not_on_path() -> Option<PathBuf> {
    let binary = std::env::current_exe().ok()?;
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&folders).map(|folder| folder.join("cairn")).find(|path| path.is_file());
    let is_found = found.and_then(|path| path.canonicalize().ok()).is_some_and(|path| path == binary);
    (!is_found).then_some(binary)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[tokio::test]
    async fn what_a_node_said_that_ended_by_itself_is_kept() {
        // Nodes are processes of this program, which is no node here: it ends at once.
        let arguments = DevArguments { nodes: Some(1), dir: None, shards: None, free_ports: true };
        let text = error::text(&run(&arguments).await.expect_err("the node ends"));
        let (_, rest) = text.split_once("kept in ").expect("it says where");
        let (dir, rest) = rest.split_once(": ").expect("it says what happened");
        assert!(rest.starts_with("node 1 ended"), "{text}");
        assert!(Path::new(dir).join("node-1.log").is_file(), "{text}");
        std::fs::remove_dir_all(dir).expect("the directory is ours");
    }
}
