//! The in-memory `Cluster` service. It reports status and rejects all changes.

use std::sync::Arc;

use cairn_api::readiness::NotReady;
use cairn_api::v1::cluster_server::Cluster;
use cairn_api::v1::{
    AddRequest, ChangeResponse, Failure, FinishUpgradeRequest, Node, Reason, RemoveRequest, ReplaceRequest, Shard, StatusRequest,
    StatusResponse, TransferLeaderRequest,
};
use cairn_machine::{ShardId, View};
use tonic::{Request, Response, Status};

use super::cluster_state::ClusterState;
use super::subscriptions::newest_position;

pub(super) struct ClusterService {
    pub(super) cluster: Arc<ClusterState>,
    pub(super) node: u16,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let (leader, term) = self.cluster.leader();
        let addresses = self.cluster.addresses().into_iter();
        let nodes = addresses.zip(1..).map(|(address, node_id)| Node {
            node_id,
            peer_address: address.clone(),
            client_address: address,
            birth_id: String::new(),
            voter: true,
        });
        let nodes: Vec<Node> = nodes.collect();
        let voters: Vec<u64> = nodes.iter().map(|node| node.node_id).collect();
        let state = self.cluster.lock();
        let shard_states = state.shards.iter().zip(0..).map(|(store, shard)| Shard {
            shard,
            leader: leader.map_or(0, |leader| leader.0),
            term,
            position: newest_position(store).to_wire(),
            voters: voters.clone(),
            state_hash: store.shard().chain.to_be_bytes().to_vec().into(),
            ..Shard::default()
        });
        let shard_states: Vec<Shard> = shard_states.collect();
        let leaderless = shard_states.iter().filter(|state| state.leader == 0);
        let reasons: Vec<_> = leaderless.map(|state| NotReady::NoLeader(ShardId(state.shard as u16))).collect();
        Ok(Response::new(StatusResponse {
            not_ready: reasons.iter().map(ToString::to_string).collect(),
            not_ready_kinds: reasons.iter().map(|reason| reason.kind().into()).collect(),
            cluster_id: super::streams_service::CLUSTER_ID.to_string(),
            node_id: ClusterState::node_id(self.node).0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            shards: u32::try_from(shard_states.len()).unwrap_or(u32::MAX),
            nodes,
            shard_states,
            ..StatusResponse::default()
        }))
    }

    async fn add(&self, _: Request<AddRequest>) -> Result<Response<ChangeResponse>, Status> {
        Err(unsafe_in_memory())
    }

    async fn remove(&self, _: Request<RemoveRequest>) -> Result<Response<ChangeResponse>, Status> {
        Err(unsafe_in_memory())
    }

    async fn replace(&self, _: Request<ReplaceRequest>) -> Result<Response<ChangeResponse>, Status> {
        Err(unsafe_in_memory())
    }

    async fn transfer_leader(&self, _: Request<TransferLeaderRequest>) -> Result<Response<ChangeResponse>, Status> {
        Err(unsafe_in_memory())
    }

    async fn finish_upgrade(&self, _: Request<FinishUpgradeRequest>) -> Result<Response<ChangeResponse>, Status> {
        Ok(Response::new(ChangeResponse::default()))
    }
}

fn unsafe_in_memory() -> Status {
    Failure::new(Reason::Unsafe, "an in-memory cluster does not support membership changes or leadership transfer").into()
}
