//! A local cluster whose nodes are child processes of this binary.
//!
//! `cairn dev`, `cairn demo` and the tests use real processes and files, so that they behave like a deployment.
//!
//! Invariants
//! - A node exits with its parent process, even if the parent is killed.
//! - A directory that holds a cluster always restarts as that same cluster.

mod layout;
mod process;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use cairn_api::v1::NotReadyKind;
use cairn_api::v1::StatusResponse;
use tempfile::TempDir;
use tokio::time::Instant;

pub use layout::{CLUSTER_FILE, Ports};
use layout::{Layout, NodeFiles};
pub use process::NodeProcess;

use crate::client::credentials::Credentials;
use crate::client::direct::NodeClient;
use crate::exit::ExitError;

/// Timeout for one status request.
const STATUS_DEADLINE: Duration = Duration::from_secs(2);
/// Polling interval while waiting for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of trailing log lines shown when a node fails.
const LOG_LINES_SHOWN: usize = 15;

/// Creates a directory for a temporary cluster. Uses `TMPDIR` if set, and otherwise prefers `/var/tmp`. On many systems `/tmp` is
/// a tmpfs, where fsync does nothing and measurements would be misleading.
///
/// # Errors
/// If no directory can be created.
pub fn temporary_dir(prefix: &str) -> anyhow::Result<TempDir> {
    let mut dir = tempfile::Builder::new();
    dir.prefix(prefix);
    let is_chosen = std::env::var_os("TMPDIR").is_some();
    let on_disk = if is_chosen { None } else { dir.tempdir_in("/var/tmp").ok() };
    on_disk.map_or_else(|| dir.tempdir(), Ok).context("create a temporary directory")
}

/// A cluster whose nodes are child processes.
#[derive(Debug)]
pub struct LocalCluster {
    nodes: Vec<LocalNode>,
}

/// One node of a [`LocalCluster`].
#[derive(Debug)]
pub struct LocalNode {
    /// Its node id.
    pub node_id: u64,
    /// A client for this node.
    pub client: NodeClient,
    /// Address of the metrics and probe endpoints.
    pub http_address: String,
    files: NodeFiles,
    process: Option<NodeProcess>,
}

impl LocalCluster {
    /// Opens the cluster in `dir`, or creates one. Does not start any node.
    ///
    /// # Errors
    /// If the directory is unusable, or holds a cluster with a different number of nodes or shards.
    pub fn open(dir: &Path, nodes: Option<usize>, shards: Option<u16>, ports: Ports) -> anyhow::Result<Self> {
        let layout = match Layout::read(dir)? {
            Some(layout) => {
                let there = layout.nodes.len();
                let holds = |what: String| ExitError::input(format!("{} holds a cluster of {what}", dir.display()));
                ensure!(nodes.is_none_or(|nodes| nodes == there), holds(format!("{there} nodes")));
                ensure!(shards.is_none_or(|shards| shards == layout.shards), holds(format!("{} shards", layout.shards)));
                layout
            }
            None => Layout::create(dir, nodes.unwrap_or(3), shards, ports)?,
        };
        let nodes = layout.nodes.into_iter().map(LocalNode::of).collect::<anyhow::Result<_>>()?;
        Ok(Self { nodes })
    }

    /// The nodes, sorted by id.
    pub fn nodes(&self) -> &[LocalNode] {
        &self.nodes
    }

    /// The nodes' client addresses.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.address().to_owned()).collect()
    }

    /// Looks up a node by id.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn node(&mut self, node_id: u64) -> anyhow::Result<&mut LocalNode> {
        self.nodes.iter_mut().find(|node| node.node_id == node_id).with_context(|| format!("no local node {node_id}"))
    }

    /// Starts every node that is not running.
    ///
    /// # Errors
    /// If a process cannot be started, or an address is in use. Another cluster on that address would respond in this one's
    /// place.
    pub fn start(&mut self) -> anyhow::Result<()> {
        for node in self.nodes.iter().filter(|node| node.process.is_none()) {
            node.files
                .addresses_are_free()
                .context("a local cluster keeps the ports it was created with; is it already running?")?;
        }
        self.nodes.iter_mut().try_for_each(LocalNode::start)
    }

    /// Waits until all nodes are ready and agree on every shard's leader. Returns their statuses.
    ///
    /// # Errors
    /// If a node exits or the deadline expires.
    pub async fn ready(&mut self, deadline: Duration) -> anyhow::Result<Vec<StatusResponse>> {
        self.ready_except(&[], deadline).await
    }

    /// Like [`Self::ready`], but tolerates removed, read-only and corrupt nodes. Such a cluster must stay up so that users can
    /// delete or export data.
    ///
    /// # Errors
    /// See [`Self::ready`].
    pub async fn serving(&mut self, deadline: Duration) -> anyhow::Result<Vec<StatusResponse>> {
        self.ready_except(&[NotReadyKind::Removed, NotReadyKind::ReadOnly, NotReadyKind::Corrupt], deadline).await
    }

    async fn ready_except(&mut self, tolerated: &[NotReadyKind], deadline: Duration) -> anyhow::Result<Vec<StatusResponse>> {
        let end = Instant::now() + deadline;
        loop {
            let waiting = match self.statuses().await? {
                Ok(statuses) => match agreement(&statuses, tolerated) {
                    Ok(()) => return Ok(statuses),
                    Err(waiting) => waiting,
                },
                Err(waiting) => waiting,
            };
            if Instant::now() >= end {
                bail!("the cluster is not ready after {}: {waiting}", humantime::format_duration(deadline));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Restarts every node that was killed and returns their ids.
    ///
    /// # Errors
    /// If a process cannot be started.
    pub fn restart_killed(&mut self) -> anyhow::Result<Vec<u64>> {
        let mut started = Vec::new();
        for node in &mut self.nodes {
            let Some(process) = &mut node.process else { continue };
            if process.was_killed()? {
                node.process = None;
                node.start()?;
                started.push(node.node_id);
            }
        }
        Ok(started)
    }

    /// The status of every node. The inner error says which node did not respond, and why.
    async fn statuses(&mut self) -> anyhow::Result<Result<Vec<StatusResponse>, String>> {
        let mut statuses = Vec::new();
        for node in &mut self.nodes {
            node.check_running()?;
            match node.client.status().await {
                Ok(status) => statuses.push(status),
                Err(error) => return Ok(Err(format!("node {}: {}", node.node_id, error))),
            }
        }
        Ok(Ok(statuses))
    }

    /// Checks that no node has exited.
    ///
    /// # Errors
    /// The exit status and last log lines of a node that has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        self.nodes.iter_mut().try_for_each(LocalNode::check_running)
    }

    /// Sends SIGTERM to every node and waits. Kills nodes that are still running at the deadline.
    pub async fn stop(&mut self, deadline: Duration) {
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process {
                process.terminate();
            }
        }
        let end = Instant::now() + deadline;
        for node in &mut self.nodes {
            if let Some(mut process) = node.process.take() {
                process.wait_until(end).await;
            }
        }
    }
}

impl LocalNode {
    fn of(files: NodeFiles) -> anyhow::Result<Self> {
        Ok(Self {
            node_id: files.node_id,
            client: NodeClient::new(&files.client_address, STATUS_DEADLINE, &Credentials::default())?,
            http_address: files.http_address.clone(),
            files,
            process: None,
        })
    }

    /// Path of the node's log file.
    pub fn log(&self) -> &PathBuf {
        &self.files.log
    }

    /// The address of the node's web console, with its key if it has one.
    pub fn console_address(&self) -> String {
        let key = std::fs::read_to_string(self.files.data_dir.join(cairn_node::internals::CONSOLE_KEY_FILE));
        format!("http://{}/{}", self.http_address, key.map(|key| format!("?key={}", key.trim())).unwrap_or_default())
    }

    /// Starts the node unless it is running.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn start(&mut self) -> anyhow::Result<()> {
        if self.process.is_none() {
            self.process = Some(NodeProcess::start(&self.files)?);
        }
        Ok(())
    }

    /// Kills the node with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    /// If it is not running.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        let mut process = self.process.take().with_context(|| format!("node {} is not running", self.node_id))?;
        process.kill()
    }

    fn check_running(&mut self) -> anyhow::Result<()> {
        let Some(process) = &mut self.process else { return Ok(()) };
        if let Some(ended) = process.ended()? {
            self.process = None;
            let log = std::fs::read_to_string(&self.files.log).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n  ");
            bail!("node {} exited ({ended}); last log lines from {}:\n  {last}", self.node_id, self.files.log.display());
        }
        Ok(())
    }
}

/// Checks that all nodes are ready, apart from `tolerated` reasons, and that all members agree on every shard's leader.
fn agreement(statuses: &[StatusResponse], tolerated: &[NotReadyKind]) -> Result<(), String> {
    let is_blocked = |status: &&StatusResponse| status.not_ready_reasons().any(|(kind, _)| !tolerated.contains(&kind));
    if let Some(status) = statuses.iter().find(is_blocked) {
        return Err(format!("node {}: {}", status.node_id, status.not_ready.join(", ")));
    }
    let members: Vec<_> =
        statuses.iter().filter(|status| status.not_ready_kinds().all(|kind| kind != NotReadyKind::Removed)).collect();
    for status in &members {
        if status.shard_states.len() != status.shards as usize {
            return Err(format!("node {}: has {} of {} shards", status.node_id, status.shard_states.len(), status.shards));
        }
        for (shard, first) in status.shard_states.iter().zip(&members[0].shard_states) {
            if shard.leader == 0 || shard.leader != first.leader {
                return Err(format!("node {}: shard {} has no agreed leader", status.node_id, shard.shard));
            }
        }
    }
    Ok(())
}
