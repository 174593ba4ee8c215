//! The cluster service: status and membership changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_api::STATUS_OF_METADATA;
use cairn_api::readiness::NotReady;
use cairn_api::v1::cluster_server::Cluster;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::NodeId;
use cairn_raft::GroupStatus;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status};

use super::{membership, respond};
use crate::health::peers::clock_skew_micros;
use crate::shards::{Core, Shard};

#[derive(Clone)]
pub(crate) struct ClusterService {
    pub core: Arc<Core>,
    pub changes: Arc<membership::Changes>,
}

impl ClusterService {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        let changes = Arc::new(membership::Changes::new(Arc::clone(&core)));
        Self { core, changes }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let outcome = match request.metadata().get(STATUS_OF_METADATA) {
            None => Ok(status(&self.core)),
            Some(node_id) => status_of(&self.core, node_id).await,
        };
        respond(&self.core, "Cluster/Status", outcome)
    }

    async fn add(&self, request: Request<v1::AddRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let outcome = self.changes.add(request.into_inner().peer_address).await;
        respond(&self.core, "Cluster/Add", outcome)
    }

    async fn remove(&self, request: Request<v1::RemoveRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let outcome = self.changes.remove(NodeId(request.into_inner().node_id)).await;
        respond(&self.core, "Cluster/Remove", outcome)
    }

    async fn replace(&self, request: Request<v1::ReplaceRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let request = request.into_inner();
        let outcome = self.changes.replace(NodeId(request.node_id), request.peer_address).await;
        respond(&self.core, "Cluster/Replace", outcome)
    }

    async fn transfer_leader(&self, request: Request<v1::TransferLeaderRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let request = request.into_inner();
        let to = (request.node_id != 0).then_some(NodeId(request.node_id));
        let outcome = self.changes.transfer_leader(request.shard, to).await;
        respond(&self.core, "Cluster/TransferLeader", outcome)
    }
}

/// A member's view of the cluster, for a client that cannot reach it.
async fn status_of(core: &Core, node_id: &AsciiMetadataValue) -> Result<v1::StatusResponse, Failure> {
    let node_id = node_id.to_str().ok().and_then(|text| text.parse().ok()).map(NodeId);
    let node_id =
        node_id.ok_or_else(|| Failure::new(Reason::Invalid, format!("metadata {STATUS_OF_METADATA}: must be a node id")))?;
    if node_id == core.own.node_id {
        return Ok(status(core));
    }
    core.forwarding.status_of(&member(core, node_id)?).await
}

/// A member of any shard.
pub(crate) fn member(core: &Core, node_id: NodeId) -> Result<cairn_raft::NodeInfo, Failure> {
    let member = core.statuses().iter().find_map(|status| status.members.get(node_id).cloned());
    member.ok_or_else(|| Failure::new(Reason::NotFound, format!("node {node_id} is not a member of the cluster")))
}

/// This node's local view of the cluster.
pub(crate) fn status(core: &Core) -> v1::StatusResponse {
    let statuses = core.statuses();
    let mut nodes = nodes(&statuses);
    // Clients connect to this address. A sole voter may have a different port than at bootstrap, and keeps serving while its
    // successor catches up.
    let votes_alone = |status: &GroupStatus| matches!(&status.members.voters[..], [only] if only.node_id == core.own.node_id);
    if statuses.iter().any(votes_alone)
        && let Some(own) = nodes.iter_mut().find(|node| node.node_id == core.own.node_id.0)
    {
        own.client_address.clone_from(&core.own.client_address);
    }
    let (usage, peers) = (core.process.usage(), core.peer_health.statuses());
    let (disk, not_ready) = (core.disk.borrow().clone(), core.readiness.borrow().clone());
    v1::StatusResponse {
        cluster_id: core.identity.cluster_id.to_string(),
        node_id: core.identity.node_id.0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        shards: u32::from(core.settings.cluster.shards),
        nodes,
        shard_states: core.shards.iter().zip(statuses).map(|(shard, status)| shard_state(shard, status)).collect(),
        not_ready: not_ready.iter().map(ToString::to_string).collect(),
        may_be_a_copy: may_be_a_copy(&not_ready),
        disk_free_bytes: disk.free_bytes.unwrap_or(0),
        disk_total_bytes: disk.total_bytes.unwrap_or(0),
        read_only: disk.nearly_full,
        uptime_seconds: core.started.elapsed().as_secs(),
        cpu_micros: usage.cpu_micros,
        memory_bytes: usage.memory_bytes,
        secret_fingerprints: core.peer_tls.as_ref().map(|tls| tls.borrow().fingerprints()).unwrap_or_default(),
        open_to_anyone: crate::access::is_open_to_anyone(&core.settings.tls, core.gate.as_deref(), &core.listen_address),
        policy_hash: core.gate.as_ref().map(|gate| gate.policy_hash()).unwrap_or_default(),
        invalid_files: core.metrics.invalid_files(core.clock.now().0 / 1_000_000),
        clock_skew_micros: clock_skew_micros(&peers),
        peers,
    }
}

/// Every member of any shard.
pub(super) fn nodes(statuses: &[GroupStatus]) -> Vec<v1::Node> {
    let mut nodes = BTreeMap::new();
    for node in statuses.iter().flat_map(|status| status.members.all()) {
        nodes.entry(node.node_id).or_insert_with(|| v1::Node {
            node_id: node.node_id.0,
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
            birth_id: node.birth_id.to_string(),
            voter: statuses.iter().all(|status| status.members.is_voter(node.node_id)),
        });
    }
    nodes.into_values().collect()
}

fn shard_state(shard: &Shard, status: GroupStatus) -> v1::Shard {
    let ids = |nodes: &[cairn_raft::NodeInfo]| nodes.iter().map(|node| node.node_id.0).collect();
    let (state_hash_index, state_hash) = status.state_hash.unwrap_or_default();
    let differing = shard.group.replicas_that_differ().into_iter().filter(|node| status.members.get(*node).is_some());
    // A membership that cannot be decoded stops the shard.
    let ancestors = cairn_raft::restore::ancestors(shard.store()).unwrap_or_default();
    v1::Shard {
        restored_at_position: ancestors.iter().map(|ancestor| ancestor.fork.to_wire()).min(),
        differing: differing.map(|node| node.0).collect(),
        shard: u32::from(shard.id.0),
        leader: status.leader.map_or(0, |leader| leader.node_id.0),
        term: status.term,
        last_index: status.last.unwrap_or(0),
        committed_index: status.committed.unwrap_or(0),
        applied_index: status.applied.unwrap_or(0),
        flushed_index: status.flushed.unwrap_or(0),
        purged_index: status.purged.unwrap_or(0),
        position: shard.newest_position().to_wire(),
        voters: ids(&status.members.voters),
        learners: ids(&status.members.learners),
        state_hash: state_hash.to_be_bytes().to_vec().into(),
        state_hash_index,
        lags: status
            .replication
            .into_iter()
            .map(|(node, follower)| v1::shard::Lag { node_id: node.0, entries: follower.lag_entries })
            .collect(),
    }
}

/// Whether the node's address differs from the membership and it is not replicating from a leader, as with a copied data
/// directory.
fn may_be_a_copy(reasons: &[NotReady]) -> bool {
    use NotReady::{Lagging, NoLeader, Removed, Unreached, WaitingForCluster, WrongAddress};
    reasons.iter().any(|reason| matches!(reason, WrongAddress { .. }))
        && reasons.iter().any(|reason| matches!(reason, NoLeader(_) | Unreached(_) | Lagging(..) | Removed | WaitingForCluster))
}
