//! The birth of a cluster: once, by its founders together.
//!
//! The founder with the lowest node id waits until all founders answer that they were never part of a cluster, that they have the
//! same cluster id, founders and number of shards; then it makes each shard part of the new cluster. The others wait to be told. It asks itself
//! as well, over the network: the members will know it by an address for good.
//!
//! Invariants
//! - Nothing is formed while a founder is missing: its data may hold the cluster that is there already.
//! - A founder that was wiped finds the others born, and does not form a second cluster. One that founded its cluster alone knows nobody to ask, and
//!   is called by the others: see [`Groups`].
//! - A birth that was interrupted goes on with the members that it began with.

use std::time::Duration;

use cairn_machine::NodeId;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::cluster::registry::Groups;
use crate::error::MembersError;
use crate::group::Group;
use crate::identity::NodeInfo;
use crate::transport::peers::{Hello, Peers};

/// How often founders are asked.
const ASK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a founder that waits says for whom, and looks whether it waits in vain.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// How a birth ended for this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Birth {
    /// This node formed the cluster.
    Formed,
    /// This node is part of a cluster already, or was in a life that it has forgotten, or waits to be told by the lowest founder, or to be
    /// added.
    NotOurs,
}

/// Why a cluster cannot be born here. The operator must look; trying again does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BirthError {
    /// A founder is part of a cluster already: this node lost its data, or is new, and must be added under a new node id.
    #[error("founder {founder} is part of cluster {cluster_id} already: this node was wiped, or is new, and must be added to it")]
    BornAlready {
        /// Which founder.
        founder: NodeInfo,
        /// Its cluster.
        cluster_id: uuid::Uuid,
    },
    /// Founders do not agree.
    #[error("founder {founder} does not fit: {reason}")]
    Disagreement {
        /// Which founder, by its node id and address.
        founder: String,
        /// In what.
        reason: String,
    },
    /// A shard could not be made part of the cluster.
    #[error("form the cluster: {0}")]
    Members(#[from] MembersError),
}

/// Forms the cluster if this node is the one to do it, waiting for the other founders as long as it takes. Another founder waits here until
/// it is told; its log says so if a founder that answers does not fit.
///
/// All shards must be open in `groups`, and the peer port must be served. Who founds a cluster alone forms it at once. Where it
/// `may_be_known` from a life that it has forgotten it listens first, for as long as members need to call one whom they have lost. If one
/// has called until then, the node's first shard fails for good.
///
/// # Errors
/// See [`BirthError`].
pub async fn form(groups: &Groups, peers: &Peers, may_be_known: bool) -> Result<Birth, BirthError> {
    let card = groups.card();
    if card.founders.lowest() != Some(card.node.node_id) {
        if let Some(error) = left_out(groups, peers, LOOK_INTERVAL).await {
            tracing::warn!(%error, "nobody makes this node part of the cluster");
        }
        return Ok(Birth::NotOurs);
    }
    let shards = groups.all();
    if let Some(begun) = shards.iter().find(|group| group.is_initialized()) {
        if shards.iter().all(Group::is_initialized) {
            return Ok(Birth::NotOurs);
        }
        // It was interrupted. Nobody else begins a birth, so the shards left over exist nowhere.
        let mut begun = begun.watch();
        let known = begun.wait_for(|now| !now.members.voters.is_empty()).await;
        let members = known.map_err(|_| MembersError::Stopped)?.members.voters.clone();
        return initialize(groups, members).await;
    }
    if card.founders.0.len() == 1 {
        let silent_max = shards.iter().map(Group::silent_max).max().unwrap_or_default();
        let listening = if may_be_known { silent_max * 2 } else { Duration::ZERO };
        let called = tokio::time::timeout(listening, groups.former_life_known_to()).await;
        if let (Ok(caller), Some(group)) = (called, shards.first()) {
            group.note_lost(format!(
                "node {caller} knows this node by another birth: this node was wiped, and its cluster is there without it. Wipe the data \
                 directory and replace the node under a new id"
            ));
            return Ok(Birth::NotOurs);
        }
    }
    loop {
        let founders = ask_founders(groups, peers).await?;
        // Whoever answered first may have been started anew while the others were waited for, at other addresses or with an empty disk.
        if ask_founders(groups, peers).await? == founders {
            check_client_addresses(&founders)?;
            return initialize(groups, founders).await;
        }
    }
}

/// They are for good, and clients that are sent to one of two nodes at an address never reach the other.
fn check_client_addresses(founders: &[NodeInfo]) -> Result<(), BirthError> {
    for (at, founder) in founders.iter().enumerate() {
        if let Some(other) = founders[..at].iter().find(|other| other.client_address == founder.client_address) {
            let reason = format!("it tells clients {}, as node {} does", founder.client_address, other.node_id);
            return Err(disagreement(founder.node_id, &founder.peer_address, reason));
        }
    }
    Ok(())
}

/// What all founders say of themselves, once each has answered.
async fn ask_founders(groups: &Groups, peers: &Peers) -> Result<Vec<NodeInfo>, BirthError> {
    let card = groups.card();
    // Nobody has to reach a cluster of one.
    if card.founders.0.len() == 1 {
        return Ok(vec![card.node.clone()]);
    }
    let mut founders = Vec::new();
    for (node_id, address) in &card.founders.0 {
        founders.push(ask_until_fit(groups, peers, *node_id, address).await?);
    }
    Ok(founders)
}

async fn initialize(groups: &Groups, members: Vec<NodeInfo>) -> Result<Birth, BirthError> {
    for group in groups.all() {
        if !group.is_initialized() {
            group.initialize(members.clone()).await?;
        }
    }
    tracing::info!(voters = members.len(), "the cluster is born");
    Ok(Birth::Formed)
}

/// What keeps a founder that waits to be told out of the cluster; none once it is part of it.
///
/// Only what two looks in a row show: a founder may be told a moment after the others.
pub(crate) async fn left_out(groups: &Groups, peers: &Peers, every: Duration) -> Option<BirthError> {
    let mut seen = None;
    loop {
        tokio::time::sleep(every).await;
        if groups.card().founders.0.is_empty() || groups.all().iter().any(Group::is_initialized) {
            return None;
        }
        let found = misfit(groups, peers).await;
        if found.is_some() && found == seen {
            return found;
        }
        seen = found;
    }
}

/// Why the first founder that does not fit this node does not; those that do not answer are passed over.
async fn misfit(groups: &Groups, peers: &Peers) -> Option<BirthError> {
    let card = groups.card();
    for (node_id, address) in card.founders.0.iter().filter(|(node_id, _)| **node_id != card.node.node_id) {
        match ask(groups, peers, *node_id, address).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => say_silent(groups, *node_id, address, &status),
            Err(error) => return Some(error),
        }
    }
    None
}

async fn ask_until_fit(groups: &Groups, peers: &Peers, node_id: NodeId, address: &str) -> Result<NodeInfo, BirthError> {
    let mut said = Instant::now();
    loop {
        match ask(groups, peers, node_id, address).await? {
            Ok(founder) => return Ok(founder),
            Err(status) if said.elapsed() >= LOOK_INTERVAL => {
                say_silent(groups, node_id, address, &status);
                said = Instant::now();
            }
            Err(_) => {}
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

fn say_silent(groups: &Groups, node_id: NodeId, address: &str, status: &Status) {
    // Whoever forms the cluster must reach itself, too.
    let whom = if node_id == groups.card().node.node_id { "this node itself" } else { "a founder" };
    tracing::info!(founder = %node_id, address, reason = status.message(), "the cluster waits for {whom}, which does not answer there");
}

/// What a founder says of itself, or why it does not answer now.
async fn ask(groups: &Groups, peers: &Peers, node_id: NodeId, address: &str) -> Result<Result<NodeInfo, Status>, BirthError> {
    let answered = match peers.hello(address, &groups.card().founders.lines()).await {
        Ok(hello) => {
            let founder = fit(groups, node_id, address, hello)?;
            peers.check_advertised(&founder, address).await.map(|()| founder)
        }
        Err(status) => Err(status),
    };
    match answered {
        Err(status) if status.code() == Code::PermissionDenied => {
            Err(disagreement(node_id, address, status.message().to_owned()))
        }
        answered => Ok(answered),
    }
}

fn disagreement(node_id: NodeId, address: &str, reason: String) -> BirthError {
    BirthError::Disagreement { founder: format!("{node_id} at {address}"), reason }
}

fn fit(groups: &Groups, node_id: NodeId, address: &str, hello: Hello) -> Result<NodeInfo, BirthError> {
    let card = groups.card();
    let disagreement = |reason| Err(disagreement(node_id, address, reason));
    if hello.cluster_id != card.cluster_id {
        return disagreement(format!("its cluster id is {}", hello.cluster_id));
    }
    if hello.node.node_id != node_id {
        return disagreement(format!("it says it is node {}", hello.node.node_id));
    }
    if hello.born {
        return Err(BirthError::BornAlready { founder: hello.node, cluster_id: hello.cluster_id });
    }
    if hello.shards != card.shards {
        return disagreement(format!("it is set up with {} shards, this node with {}", hello.shards, card.shards));
    }
    if hello.founders != card.founders.lines() {
        return disagreement(format!("its founders are {:?}", hello.founders));
    }
    Ok(hello.node)
}
