//! This node's view of the cluster, for the `Cluster` service, the peer port and the console.

use std::collections::BTreeMap;
use std::sync::Mutex;

use cairn_api::readiness::NotReady;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::NodeId;
use cairn_raft::GroupStatus;

use super::{Core, Shard};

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
        state_machine_version: core.shards[0].store().supported_version().into(),
        shards: u32::from(core.settings.cluster.shard_count()),
        nodes,
        shard_states: core.shards.iter().zip(statuses).map(|(shard, status)| shard_state(shard, status)).collect(),
        not_ready: not_ready.iter().map(ToString::to_string).collect(),
        not_ready_kinds: not_ready.iter().map(|reason| reason.kind().into()).collect(),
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
pub(crate) fn nodes(statuses: &[GroupStatus]) -> Vec<v1::Node> {
    let mut nodes = BTreeMap::new();
    for node in statuses.iter().flat_map(|status| status.members.all()) {
        nodes.entry(node.node_id).or_insert_with(|| v1::Node {
            node_id: node.node_id.0,
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
            birth_id: node.instance_id.to_string(),
            voter: statuses.iter().all(|status| status.members.is_voter(node.node_id)),
        });
    }
    nodes.into_values().collect()
}

fn shard_state(shard: &Shard, status: GroupStatus) -> v1::Shard {
    let ids = |nodes: &[cairn_raft::NodeInfo]| nodes.iter().map(|node| node.node_id.0).collect();
    let (state_hash_index, state_hash) = status.state_hash.unwrap_or_default();
    let differing = shard.group.divergent_replicas().into_iter().filter(|node| status.members.get(*node).is_some());
    // Read after `status`, and stored with the first applied entry, so they are complete if it has an applied index. A
    // membership that cannot be decoded stops the shard.
    let ancestors = cairn_raft::restore::ancestors(shard.store()).unwrap_or_default();
    v1::Shard {
        restored_at_position: ancestors.iter().map(|ancestor| ancestor.fork.to_wire()).min(),
        ancestors: ancestors
            .iter()
            .map(|ancestor| v1::shard::Ancestor {
                cluster_id: ancestor.cluster_id.to_string(),
                fork_position: ancestor.fork.to_wire(),
            })
            .collect(),
        state_machine_version: shard.store().state_machine_version().into(),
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

/// The latest results of the peer monitor, by node id. A peer is absent until it has responded or is unreachable.
#[derive(Default)]
pub(crate) struct PeerHealth(pub Mutex<Vec<v1::PeerStatus>>);

impl PeerHealth {
    pub(crate) fn statuses(&self) -> Vec<v1::PeerStatus> {
        self.0.lock().expect("lock is not poisoned").clone()
    }
}

/// This node's clock minus the median of the known clocks, in microseconds. Of two middle values the farther one counts, because
/// it is unknown which half is right.
pub(crate) fn clock_skew_micros(peers: &[v1::PeerStatus]) -> Option<i64> {
    let mut offsets: Vec<_> = peers.iter().filter_map(|peer| peer.clock_offset_micros).chain([0]).collect();
    offsets.sort_unstable();
    let (lower, upper) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
    (offsets.len() > 1).then(|| std::cmp::max_by_key(lower, upper, |offset| offset.unsigned_abs()).saturating_neg())
}
