//! Directory layout of a local cluster.
//!
//! `cluster.json` describes the cluster. Node N has its settings in `node-N.toml`, its data in `node-N/` and its log in
//! `node-N.log`.

use std::fmt::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use cairn_api::input::{self, FILE_BYTES_MAX};
use cairn_machine::limits::SHARDS_MAX;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::exit::ExitError;

/// Name of the file that describes the cluster.
pub const CLUSTER_FILE: &str = "cluster.json";
/// Marker that identifies generated settings files.
const HEADING: &str = " of a cluster on this machine.";
/// More nodes are not useful on one machine, and their ports would collide.
const NODES_MAX: usize = 9;

/// How ports are assigned.
#[derive(Clone, Copy, Debug)]
pub enum Ports {
    /// 7101 and up for clients, 7201 and up for peers, 7301 and up for HTTP.
    WellKnown,
    /// Any ports that are currently free.
    Free,
}

/// Description of a local cluster, stored in [`CLUSTER_FILE`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Layout {
    cluster_id: Uuid,
    /// Number of shards.
    pub shards: u16,
    /// The nodes, sorted by id.
    pub nodes: Vec<NodeFiles>,
}

/// Addresses and paths of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFiles {
    /// Node id.
    pub node_id: u64,
    /// Address for clients.
    pub client_address: String,
    /// Address for peers.
    pub peer_address: String,
    /// Address for metrics and probes.
    pub http_address: String,
    /// Settings file.
    #[serde(skip)]
    pub settings: PathBuf,
    /// Data directory.
    #[serde(skip)]
    pub data_dir: PathBuf,
    /// Log file.
    #[serde(skip)]
    pub log: PathBuf,
}

impl Layout {
    /// Reads the layout in `dir`. Returns `None` if there is no cluster.
    pub fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(CLUSTER_FILE);
        if !path.exists() {
            return Ok(None);
        }
        let text = input::read_file(&path, FILE_BYTES_MAX).with_context(|| format!("read {}", path.display()))?;
        let mut layout: Self = serde_json::from_slice(&text).with_context(|| format!("read {}", path.display()))?;
        layout.write_to(dir)?;
        Ok(Some(layout))
    }

    /// Creates the files of a new cluster in `dir`.
    pub fn create(dir: &Path, nodes: usize, shards: Option<u16>, ports: Ports) -> anyhow::Result<Self> {
        ensure!(
            (1..=NODES_MAX).contains(&nodes),
            ExitError::input(format!("the number of nodes must be from 1 to {NODES_MAX}, not {nodes}"))
        );
        let nodes = match ports {
            Ports::WellKnown => well_known(nodes),
            Ports::Free => free(nodes)?,
        };
        Self::create_of(dir, nodes, shards.unwrap_or_else(|| cairn_node::Settings::default().cluster.shard_count()))
    }

    fn create_of(dir: &Path, nodes: Vec<NodeFiles>, shards: u16) -> anyhow::Result<Self> {
        // Validate everything before writing, because later runs reuse whatever is in the directory.
        let good = shards.is_power_of_two() && shards <= SHARDS_MAX;
        ensure!(
            good,
            ExitError::input(format!("the number of shards must be a power of two from 1 to {SHARDS_MAX}, not {shards}"))
        );
        for node in &nodes {
            node.addresses_are_free().context("choose other ports with --free-ports")?;
        }
        std::fs::create_dir_all(dir).map_err(|error| ExitError::input(format!("create {}: {error}", dir.display())))?;
        let mut layout = Self { cluster_id: Uuid::new_v4(), shards, nodes };
        layout.write_to(dir)?;
        if let Some(path) = layout.nodes.iter().find_map(NodeFiles::conflicting_path) {
            bail!(ExitError::input(format!(
                "{} already exists and does not belong to a local cluster: choose another directory",
                path.display()
            )));
        }
        for node in &layout.nodes {
            let text = layout.settings(node)?;
            std::fs::write(&node.settings, text).with_context(|| format!("write {}", node.settings.display()))?;
        }
        // Written last, so that its presence means that all other files exist.
        let path = dir.join(CLUSTER_FILE);
        std::fs::write(&path, serde_json::to_vec_pretty(&layout)?).with_context(|| format!("write {}", path.display()))?;
        Ok(layout)
    }

    fn write_to(&mut self, dir: &Path) -> anyhow::Result<()> {
        let dir = std::path::absolute(dir).with_context(|| format!("find {}", dir.display()))?;
        for node in &mut self.nodes {
            node.settings = dir.join(format!("node-{}.toml", node.node_id));
            node.data_dir = dir.join(format!("node-{}", node.node_id));
            node.log = dir.join(format!("node-{}.log", node.node_id));
        }
        Ok(())
    }

    fn settings(&self, node: &NodeFiles) -> anyhow::Result<String> {
        let data_dir = toml::Value::String(node.data_dir.to_str().context("the path is not UTF-8")?.to_owned());
        let mut text = format!(
            "# Node {}{HEADING} `cairn config check` shows every setting.\n\
             # `cairn dev` finds the data beside this file, also after both were moved.\n\
             data_dir = {data_dir}\n\n\
             [node]\nid = {}\n\n\
             [listen]\nclient = \"{}\"\npeer = \"{}\"\nhttp = \"{}\"\n\n\
             [cluster]\nid = \"{}\"\nshards = {}\n",
            node.node_id, node.node_id, node.client_address, node.peer_address, node.http_address, self.cluster_id, self.shards,
        );
        for founder in &self.nodes {
            write!(
                text,
                "\n[[cluster.founders]]\nnode_id = {}\npeer_address = \"{}\"\nclient_address = \"{}\"\n",
                founder.node_id, founder.peer_address, founder.client_address,
            )?;
        }
        Ok(text)
    }
}

impl NodeFiles {
    /// A foreign file at one of this node's paths. Generated settings left by an incomplete creation do not count.
    fn conflicting_path(&self) -> Option<&Path> {
        let is_ours = |bytes: Vec<u8>| input::text(&bytes).is_ok_and(|text| text.is_empty() || text.contains(HEADING));
        let are_ours = || input::read_file(&self.settings, FILE_BYTES_MAX).is_ok_and(is_ours);
        if self.settings.exists() && !are_ours() {
            return Some(&self.settings);
        }
        [&self.data_dir, &self.log].into_iter().map(PathBuf::as_path).find(|path| path.exists())
    }

    /// Fails if one of the node's addresses is in use.
    pub fn addresses_are_free(&self) -> anyhow::Result<()> {
        for address in [&self.client_address, &self.peer_address, &self.http_address] {
            TcpListener::bind(address).with_context(|| format!("node {} cannot listen on {address}", self.node_id))?;
        }
        Ok(())
    }
}

fn node(node_id: usize, ports: [u16; 3]) -> NodeFiles {
    let [client, peer, http] = ports.map(|port| format!("127.0.0.1:{port}"));
    NodeFiles {
        node_id: node_id as u64,
        client_address: client,
        peer_address: peer,
        http_address: http,
        settings: PathBuf::new(),
        data_dir: PathBuf::new(),
        log: PathBuf::new(),
    }
}

fn well_known(nodes: usize) -> Vec<NodeFiles> {
    (1..=nodes).map(|id| node(id, [7100, 7200, 7300].map(|base| base + id as u16))).collect()
}

fn free(nodes: usize) -> anyhow::Result<Vec<NodeFiles>> {
    let ports = cairn_bench::free_ports(nodes * 3)?;
    Ok(ports.as_chunks().0.iter().enumerate().map(|(index, ports)| node(index + 1, *ports)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_creation_leaves_nothing_behind() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let dir = temporary.path().join("cluster");
        let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let mut nodes = free(3).expect("free ports");
        nodes[2].http_address = taken.local_addr().expect("it is bound").to_string();
        let error = Layout::create_of(&dir, nodes, 2).expect_err("an address is in use");
        assert!(format!("{error:#}").contains("--free-ports: node 3 cannot listen"), "{error:#}");
        for shards in [0, 3, 128] {
            Layout::create(&dir, 3, Some(shards), Ports::Free).expect_err("no such number of shards");
        }
        assert!(!dir.exists());
        Layout::create(&dir, 3, Some(4), Ports::Free).expect("there is no conflict");
        assert_eq!(Layout::read(&dir).expect("the layout is valid").expect("it exists").shards, 4);
    }

    #[test]
    fn new_cluster_overwrites_only_generated_settings() {
        for name in ["node-2.toml", "node-2", "node-2.log"] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            std::fs::write(dir.path().join(name), "mine").expect("the directory is writable");
            let error = Layout::create(dir.path(), 3, None, Ports::Free).expect_err("the file conflicts");
            assert!(error.to_string().contains(name), "{error}");
            assert_eq!(std::fs::read_dir(dir.path()).expect("lists").count(), 1);
            std::fs::remove_file(dir.path().join(name)).expect("it exists");
            assert_eq!(Layout::create(dir.path(), 3, None, Ports::Free).expect("there is no conflict").shards, 1);
            std::fs::remove_file(dir.path().join(CLUSTER_FILE)).expect("it exists");
            Layout::create(dir.path(), 3, None, Ports::Free).expect("the previous creation was incomplete");
        }
    }
}
