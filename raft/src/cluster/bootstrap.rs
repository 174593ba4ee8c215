//! Cluster bootstrap: the initial members (`founders`) form a new cluster, once.
//!
//! The initial member with the lowest node id waits until all initial members report that they are uninitialized and have the
//! same cluster id, member list and shard count. It then initializes each shard, while the others wait. It also probes itself
//! over the network, because the membership records its address.
//!
//! Invariants
//! - No cluster is formed while an initial member is missing: its data may belong to an existing cluster.
//! - A wiped initial member finds the others initialized and does not form a second cluster. A sole initial member has no peer to
//!   ask, so it relies on being called by the other members: see [`Groups`].
//! - An interrupted bootstrap resumes with the same members.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_machine::NodeId;
use cairn_storage::EntryId;
use cairn_storage::log::{LogEntry, LogError, ShardLog};
use openraft::EntryPayload;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::cluster::registry::Groups;
use crate::entry::{encode_ballot, encode_payload};
use crate::error::MembersError;
use crate::group::{Group, is_initialized};
use crate::identity::NodeInfo;
use crate::transport::peers::{Hello, Peers};
use crate::type_config::{Ballot, Members};

/// Interval between probes of an initial member.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a waiting node logs the member that it waits for, and checks for a configuration mismatch.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The outcome of cluster bootstrap on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Birth {
    /// This node bootstrapped the cluster.
    Formed,
    /// This node did not bootstrap the cluster. It is already a member, was one before it was wiped, or is waiting to be
    /// initialized by the lowest initial member or to be added.
    NotOurs,
}

/// Why cluster bootstrap failed. Retrying does not help; the operator must intervene.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BirthError {
    /// An initial member is already initialized. This node was wiped or is new, and must join under a new node id.
    #[error(
        "initial member {founder} already belongs to cluster {cluster_id}: this node was wiped or is new. Empty its data \
         directory, and start it with --join, a new node.id and no cluster.founders. Then run `cairn cluster replace OLD_ID \
         PEER_ADDRESS` if it was a member, or else `cairn cluster add PEER_ADDRESS`"
    )]
    BornAlready {
        /// The initialized member.
        founder: NodeInfo,
        /// Its cluster id.
        cluster_id: uuid::Uuid,
    },
    /// The initial members disagree on the configuration.
    #[error(
        "initial member {founder} does not match this node: {reason}. Give all initial members the same [cluster] settings and \
         their own addresses, and restart them"
    )]
    Disagreement {
        /// The member's node id and address.
        founder: String,
        /// What differs.
        reason: String,
    },
    /// A shard could not be initialized.
    #[error("bootstrap the cluster: {0}")]
    Members(#[from] MembersError),
}

/// Bootstraps the cluster if this node is the lowest initial member, waiting indefinitely for the others. Any other initial
/// member waits here until it is initialized, or logs a configuration mismatch that prevents that.
///
/// All shards must be open in `groups`, and the peer port must be served. A sole initial member bootstraps immediately, unless
/// `may_be_known` says that it may have been wiped. It then first listens for as long as members need to contact a lost peer. If
/// one calls, the node's first shard fails permanently.
///
/// # Errors
/// See [`BirthError`].
pub async fn form(groups: &Groups, peers: &Peers, may_be_known: bool) -> Result<Birth, BirthError> {
    let card = groups.card();
    if card.founders.lowest() != Some(card.node.node_id) {
        if let Some(error) = await_initialization(groups, peers, CHECK_INTERVAL).await {
            tracing::warn!(%error, "this node cannot join the cluster by bootstrap");
        }
        return Ok(Birth::NotOurs);
    }
    let shards = groups.all();
    if let Some(initialized) = shards.iter().find(|group| group.is_initialized()) {
        if shards.iter().all(Group::is_initialized) {
            return Ok(Birth::NotOurs);
        }
        // Resume an interrupted bootstrap. No other node starts one, so the remaining shards exist nowhere else.
        let mut initialized = initialized.watch();
        let known = initialized.wait_for(|now| !now.members.voters.is_empty()).await;
        let members = known.map_err(|_| MembersError::Stopped)?.members.voters.clone();
        return initialize(groups, members).await;
    }
    if card.founders.0.len() == 1 {
        let silent_max = shards.iter().map(Group::silent_max).max().unwrap_or_default();
        let listening = if may_be_known { silent_max * 2 } else { Duration::ZERO };
        let called = tokio::time::timeout(listening, groups.previous_instance_known_to()).await;
        if let (Ok(caller), Some(group)) = (called, shards.first()) {
            group.note_lost(format!(
                "node {caller} knows this node by another instance id: this node was wiped, and its cluster still exists. \
                 Wipe the data directory and replace the node under a new id"
            ));
            return Ok(Birth::NotOurs);
        }
    }
    loop {
        let founders = probe_founders(groups, peers).await?;
        // Probe twice: while waiting for the others, an earlier member may have restarted with other addresses or an empty disk.
        if probe_founders(groups, peers).await? == founders {
            check_client_addresses(&founders)?;
            return initialize(groups, founders).await;
        }
    }
}

/// Writes the first entry of a new cluster to an empty log, before its group opens. Does nothing if the log has entries or
/// `members` is empty.
///
/// Every initial member may do so with the same list: the entry is identical on all, as if the lowest had replicated it. Unlike
/// [`form`], the bootstrap then needs only a majority of them to finish.
///
/// # Errors
/// If the WAL fails.
pub async fn write_initial_members(log: &ShardLog, members: &[NodeInfo]) -> Result<(), LogError> {
    let nodes: BTreeMap<_, _> = members.iter().map(|node| (node.node_id.0, node.clone())).collect();
    let Some(&lowest) = nodes.keys().next().filter(|_| !is_initialized(log)) else { return Ok(()) };
    if log.state().vote.is_none() {
        log.save_vote(encode_ballot(&Ballot::new(0, lowest))).await?;
    }
    let members = Members::new(vec![nodes.keys().copied().collect()], nodes).expect("every voter has a node");
    let entry = LogEntry {
        id: EntryId { term: 0, leader: lowest, index: 0 },
        payload: encode_payload(&EntryPayload::Membership(members)),
    };
    let (sender, durable) = oneshot::channel();
    log.append(vec![entry], Box::new(move |result| drop(sender.send(result))));
    durable.await.unwrap_or(Err(LogError::Stopped))
}

/// Rejects duplicate client addresses, because clients could reach only one of the two nodes.
fn check_client_addresses(founders: &[NodeInfo]) -> Result<(), BirthError> {
    for (at, founder) in founders.iter().enumerate() {
        if let Some(other) = founders[..at].iter().find(|other| other.client_address == founder.client_address) {
            let reason = format!("it advertises the client address {}, as node {} does", founder.client_address, other.node_id);
            return Err(disagreement(founder.node_id, &founder.peer_address, reason));
        }
    }
    Ok(())
}

/// Waits for every initial member to respond, and returns their identities.
async fn probe_founders(groups: &Groups, peers: &Peers) -> Result<Vec<NodeInfo>, BirthError> {
    let card = groups.card();
    // A single-node cluster need not be reachable.
    if card.founders.0.len() == 1 {
        return Ok(vec![card.node.clone()]);
    }
    let mut founders = Vec::new();
    for (node_id, address) in &card.founders.0 {
        founders.push(probe_until_reachable(groups, peers, *node_id, address).await?);
    }
    Ok(founders)
}

async fn initialize(groups: &Groups, members: Vec<NodeInfo>) -> Result<Birth, BirthError> {
    for group in groups.all() {
        if !group.is_initialized() {
            group.initialize(members.clone()).await?;
        }
    }
    tracing::info!(voters = members.len(), "bootstrapped the cluster");
    Ok(Birth::Formed)
}

/// Waits until this initial member is initialized (`None`), or returns the error that prevents it.
///
/// An error must occur in two consecutive polls, because one member may be initialized shortly after the others.
pub(crate) async fn await_initialization(groups: &Groups, peers: &Peers, every: Duration) -> Option<BirthError> {
    let mut seen = None;
    loop {
        tokio::time::sleep(every).await;
        if groups.card().founders.0.is_empty() || groups.all().iter().any(Group::is_initialized) {
            return None;
        }
        let found = find_mismatch(groups, peers).await;
        if found.is_some() && found == seen {
            return found;
        }
        seen = found;
    }
}

/// Returns the first mismatch between this node and another initial member. Skips unreachable members.
async fn find_mismatch(groups: &Groups, peers: &Peers) -> Option<BirthError> {
    let card = groups.card();
    for (node_id, address) in card.founders.0.iter().filter(|(node_id, _)| **node_id != card.node.node_id) {
        match probe_founder(groups, peers, *node_id, address).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => log_unreachable(groups, *node_id, address, &status),
            Err(error) => return Some(error),
        }
    }
    None
}

async fn probe_until_reachable(groups: &Groups, peers: &Peers, node_id: NodeId, address: &str) -> Result<NodeInfo, BirthError> {
    let mut logged_at = Instant::now();
    loop {
        match probe_founder(groups, peers, node_id, address).await? {
            Ok(founder) => return Ok(founder),
            Err(status) if logged_at.elapsed() >= CHECK_INTERVAL => {
                log_unreachable(groups, node_id, address, &status);
                logged_at = Instant::now();
            }
            Err(_) => {}
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

fn log_unreachable(groups: &Groups, node_id: NodeId, address: &str, status: &Status) {
    // The bootstrapping node must also be able to reach itself.
    let whom = if node_id == groups.card().node.node_id { "this node itself" } else { "an initial member" };
    tracing::info!(founder = %node_id, address, reason = status.message(), "bootstrap is waiting for {whom}, which does not respond at this address");
}

/// Probes an initial member. The inner error means that it is unreachable for now.
async fn probe_founder(
    groups: &Groups,
    peers: &Peers,
    node_id: NodeId,
    address: &str,
) -> Result<Result<NodeInfo, Status>, BirthError> {
    let result = match peers.hello(address, &groups.card().founders.lines()).await {
        Ok(hello) => {
            let founder = check_founder(groups, node_id, address, hello)?;
            peers.check_advertised(&founder, address).await.map(|()| founder)
        }
        Err(status) => Err(status),
    };
    match result {
        Err(status) if status.code() == Code::PermissionDenied => {
            Err(disagreement(node_id, address, status.message().to_owned()))
        }
        result => Ok(result),
    }
}

fn disagreement(node_id: NodeId, address: &str, reason: String) -> BirthError {
    BirthError::Disagreement { founder: format!("{node_id} at {address}"), reason }
}

fn check_founder(groups: &Groups, node_id: NodeId, address: &str, hello: Hello) -> Result<NodeInfo, BirthError> {
    let card = groups.card();
    let disagreement = |reason| Err(disagreement(node_id, address, reason));
    if hello.cluster_id != card.cluster_id {
        return disagreement(format!("its cluster id is {}", hello.cluster_id));
    }
    if hello.node.node_id != node_id {
        return disagreement(format!("it identifies as node {}", hello.node.node_id));
    }
    if hello.born {
        return Err(BirthError::BornAlready { founder: hello.node, cluster_id: hello.cluster_id });
    }
    if hello.shards != card.shards {
        return disagreement(format!("it is configured with {} shards, this node with {}", hello.shards, card.shards));
    }
    if hello.founders != card.founders.lines() {
        return disagreement(format!("its initial members are {:?}", hello.founders));
    }
    Ok(hello.node)
}
