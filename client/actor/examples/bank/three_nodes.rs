//! Three embedded nodes. Each has its own runtime, so shutting down a runtime simulates a crash of that node.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use cairn_client::Cairn;
use cairn_node::{Components, DuplexNetwork, FounderSettings, Node, Settings};
use tokio::runtime::Runtime;

const NODES: u64 = 3;

pub struct ThreeNodes {
    running: BTreeMap<u64, (Node, Runtime)>,
}

fn client_address(id: u64) -> String {
    format!("node-{id}:1")
}

fn peer_address(id: u64) -> String {
    format!("node-{id}:2")
}

fn settings(id: u64) -> Settings {
    let mut settings = Settings::embedded(None);
    settings.cluster.founders = (1..=NODES)
        .map(|id| FounderSettings { node_id: id, peer_address: peer_address(id), client_address: client_address(id) })
        .collect();
    settings.node.id = id;
    settings.listen.client = client_address(id);
    settings.listen.peer = peer_address(id);
    settings
}

impl ThreeNodes {
    /// Starts the nodes and waits until they are ready.
    pub async fn start() -> anyhow::Result<Self> {
        let network = Arc::new(DuplexNetwork::new());
        let mut this = Self { running: BTreeMap::new() };
        for id in 1..=NODES {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            let parts = Components { network: network.clone(), ..Components::memory()? };
            let node = runtime.spawn(Node::start(settings(id), parts)).await?;
            this.running.insert(id, (node.with_context(|| format!("start node {id}"))?, runtime));
        }
        for (node, _) in this.running.values() {
            node.ready().await;
        }
        Ok(this)
    }

    pub fn client(&self) -> anyhow::Result<Cairn> {
        let (node, _) = self.running.values().next().context("no node is running")?;
        Ok(Cairn::builder().endpoints((1..=NODES).map(client_address)).connector(node.connector()).build()?)
    }

    /// Kills the leader and returns its node id.
    pub fn kill_leader(&mut self) -> anyhow::Result<u64> {
        let leads = |(id, (node, _)): (&u64, &(Node, Runtime))| (!node.leads().is_empty()).then_some(*id);
        let id = self.running.iter().find_map(leads).context("there is currently no leader")?;
        if let Some((node, runtime)) = self.running.remove(&id) {
            runtime.shutdown_background();
            drop(node);
        }
        Ok(id)
    }
}

impl Drop for ThreeNodes {
    fn drop(&mut self) {
        for (_, (node, runtime)) in std::mem::take(&mut self.running) {
            runtime.shutdown_background();
            drop(node);
        }
    }
}
