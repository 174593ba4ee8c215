//! The files of a cluster on this machine.
//!
//! `cluster.json` says what the cluster is made of; `node-N.toml` are its nodes' settings, as a person would write them;
//! `node-N/` their data; `node-N.log` what they say.

use std::fmt::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use cairn_machine::limits::SHARDS_MAX;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::exit::Stop;

/// Says what the cluster in a directory is made of.
pub const CLUSTER_FILE: &str = "cluster.json";
/// By this the settings that are made here are known.
const HEADING: &str = " of a cluster on this machine.";
/// More nodes than this make no sense on one machine, and their ports would meet.
const NODES_MAX: usize = 9;

/// Which ports the nodes get.
#[derive(Clone, Copy, Debug)]
pub enum Ports {
    /// 7101, 7102, .. for clients, 7201, .. for peers, 7301, .. for operators.
    WellKnown,
    /// Any that are free now.
    Free,
}

/// What a cluster on this machine is made of.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Layout {
    /// The cluster's id.
    cluster_id: Uuid,
    /// Its number of shards.
    pub shards: u16,
    /// Its nodes, ascending by id.
    pub nodes: Vec<NodeFiles>,
}

/// Where one node is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFiles {
    /// Its id.
    pub node_id: u64,
    /// Where clients reach it.
    pub client_address: String,
    /// Where its peers reach it.
    pub peer_address: String,
    /// Where operators reach it.
    pub http_address: String,
    /// Its settings file.
    #[serde(skip)]
    pub settings: PathBuf,
    /// Where its data are.
    #[serde(skip)]
    pub data_dir: PathBuf,
    /// Where its log lines go.
    #[serde(skip)]
    pub log: PathBuf,
}

impl Layout {
    /// The cluster that a directory holds; none if it holds none.
    pub fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(CLUSTER_FILE);
        if !path.exists() {
            return Ok(None);
        }
        let text = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        let mut layout: Self = serde_json::from_slice(&text).with_context(|| format!("read {}", path.display()))?;
        layout.place(dir)?;
        Ok(Some(layout))
    }

    /// Lays out a new cluster in a directory.
    pub fn create(dir: &Path, nodes: usize, shards: Option<u16>, ports: Ports) -> anyhow::Result<Self> {
        ensure!((1..=NODES_MAX).contains(&nodes), Stop::input(format!("from 1 to {NODES_MAX} nodes, not {nodes}")));
        let nodes = match ports {
            Ports::WellKnown => well_known(nodes),
            Ports::Free => free(nodes)?,
        };
        Self::create_of(dir, nodes, shards.unwrap_or_else(|| cairn_node::Settings::default().cluster.shards))
    }

    fn create_of(dir: &Path, nodes: Vec<NodeFiles>, shards: u16) -> anyhow::Result<Self> {
        // All that is wrong is told before anything is written: what stands in the directory is kept from then on.
        let good = shards.is_power_of_two() && shards <= SHARDS_MAX;
        ensure!(good, Stop::input(format!("a power of two from 1 to {SHARDS_MAX} shards, not {shards}")));
        for node in &nodes {
            node.addresses_are_free().context("take other ports with --free-ports")?;
        }
        std::fs::create_dir_all(dir).map_err(|error| Stop::input(format!("create {}: {error}", dir.display())))?;
        let mut layout = Self { cluster_id: Uuid::new_v4(), shards, nodes };
        layout.place(dir)?;
        if let Some(path) = layout.nodes.iter().find_map(NodeFiles::taken_place) {
            bail!(Stop::input(format!(
                "{} is there already, and was not made for such a cluster: take another directory",
                path.display()
            )));
        }
        for node in &layout.nodes {
            let text = layout.settings(node)?;
            std::fs::write(&node.settings, text).with_context(|| format!("write {}", node.settings.display()))?;
        }
        // Last, so that a cluster is there with all of its files or not at all.
        let path = dir.join(CLUSTER_FILE);
        std::fs::write(&path, serde_json::to_vec_pretty(&layout)?).with_context(|| format!("write {}", path.display()))?;
        Ok(layout)
    }

    fn place(&mut self, dir: &Path) -> anyhow::Result<()> {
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
    /// What is somebody else's where this node's files are to be. Settings that are left of a cluster that was never whole are not.
    fn taken_place(&self) -> Option<&Path> {
        let are_ours = || std::fs::read_to_string(&self.settings).is_ok_and(|text| text.is_empty() || text.contains(HEADING));
        if self.settings.exists() && !are_ours() {
            return Some(&self.settings);
        }
        [&self.data_dir, &self.log].into_iter().map(PathBuf::as_path).find(|path| path.exists())
    }

    /// An error if something listens already where this node is to.
    pub fn addresses_are_free(&self) -> anyhow::Result<()> {
        for address in [&self.client_address, &self.peer_address, &self.http_address] {
            TcpListener::bind(address).with_context(|| format!("node {} cannot listen at {address}", self.node_id))?;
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
    Ok(ports.chunks_exact(3).enumerate().map(|(index, ports)| node(index + 1, [ports[0], ports[1], ports[2]])).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_cannot_be_leaves_nothing_behind_that_would_stand_in_the_way_of_the_next() {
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
        Layout::create(&dir, 3, Some(4), Ports::Free).expect("nothing stands in the way");
        assert_eq!(Layout::read(&dir).expect("it is whole").expect("it is there").shards, 4);
    }

    #[test]
    fn a_new_cluster_takes_the_place_of_nothing_but_of_settings_that_were_made_for_one() {
        for name in ["node-2.toml", "node-2", "node-2.log"] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            std::fs::write(dir.path().join(name), "mine").expect("the directory is ours");
            let error = Layout::create(dir.path(), 3, None, Ports::Free).expect_err("it is in the way");
            assert!(error.to_string().contains(name), "{error}");
            assert_eq!(std::fs::read_dir(dir.path()).expect("lists").count(), 1);
            std::fs::remove_file(dir.path().join(name)).expect("it is there");
            Layout::create(dir.path(), 3, None, Ports::Free).expect("nothing is in the way");
            std::fs::remove_file(dir.path().join(CLUSTER_FILE)).expect("it is there");
            Layout::create(dir.path(), 3, None, Ports::Free).expect("the one before was never whole");
        }
    }
}
