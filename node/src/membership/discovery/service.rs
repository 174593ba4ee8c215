//! The `Discovery` service of a node that has an identity. It needs no cluster id from a caller that has none yet, only the
//! cluster secret that the peer port requires.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_raft::{NodeDescriptor, NodeInfo, PeerConnector};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::candidate::QUORUM_REMEDY;
use super::client::{Peer, describe};
use super::wire::{MESSAGE_BYTES_MAX, put_node, take_node};
use crate::core::{Core, CoreSlot};
use crate::membership::changes::Changes;
use crate::network::proto::discovery_server::{Discovery, DiscoveryServer};
use crate::network::proto::{DiscoverRequest, DiscoverResponse, JoinRequest, JoinResponse, State};

/// For an initial member whose logs have at most two entries: the members, and the version or a leader's empty entry. Emptying
/// it loses nothing.
const UNFINISHED_BOOTSTRAP_REMEDY: &str =
    "it has never stored a write; start the other initial members, or, if they were emptied, empty its data directory too";

pub(crate) struct MemberService {
    response: DiscoverResponse,
    connector: Arc<dyn PeerConnector>,
    core: CoreSlot,
}

impl MemberService {
    pub(crate) fn new(
        name: &str,
        card: &NodeDescriptor,
        founders: &[NodeInfo],
        connector: Arc<dyn PeerConnector>,
        core: CoreSlot,
    ) -> Self {
        let response = DiscoverResponse {
            cluster_name: name.to_owned(),
            state: State::Member.into(),
            node: Some(put_node(&card.node)),
            shards: card.shards.into(),
            peers: Vec::new(),
            cluster_id: card.cluster_id.to_string(),
            founders: founders.iter().map(put_node).collect(),
            adopts_shards: false,
        };
        Self { response, connector, core }
    }

    /// Adds the service to the peer port's routes.
    pub(crate) fn add_to(self, routes: Routes) -> Routes {
        routes.add_service(DiscoveryServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns this node, if it belongs to the requested cluster and every shard has a quorum.
    async fn core_with_quorum(&self, request: &JoinRequest) -> Result<Arc<Core>, Failure> {
        if request.cluster_id != self.response.cluster_id {
            return Err(Failure::new(Reason::Unavailable, format!("it belongs to cluster {}", self.response.cluster_id)));
        }
        let core = self.core.get().and_then(Weak::upgrade).ok_or_else(|| Failure::new(Reason::Unavailable, "it is starting"))?;
        // An empty peer that joined would confirm the wrong directory.
        if core.is_contested.load(Ordering::Relaxed) {
            core.check_directory()?;
        }
        let deadline = tokio::time::Instant::now() + core.settings.request_deadline();
        for shard in &core.shards {
            core.barrier_of_member(shard, deadline).await.map_err(|failure| {
                let is_unused =
                    !self.response.founders.is_empty() && core.statuses().iter().all(|status| matches!(status.last, Some(0 | 1)));
                let remedy = if is_unused { UNFINISHED_BOOTSTRAP_REMEDY } else { QUORUM_REMEDY };
                let message = format!("it reaches no quorum in shard {} ({}): {remedy}", shard.id, failure.message);
                Failure::new(Reason::Unavailable, message)
            })?;
        }
        Ok(core)
    }

    /// The node that responds at an address. A candidate serves no other probe.
    async fn node_at(&self, address: String) -> Result<NodeInfo, Status> {
        Ok(Peer::at(&self.connector, &address).discover(DiscoverRequest::default()).await?.node)
    }

    /// A candidate replaces the member with its address, so it must be the one that responds there.
    async fn check_responds(&self, node: &NodeInfo) -> Result<(), Failure> {
        let found = match self.node_at(node.peer_address.clone()).await {
            Ok(found) if found.instance_id == node.instance_id => return Ok(()),
            Ok(_) => "another node responds".to_owned(),
            Err(status) => describe(&status),
        };
        let message = format!("the new node is not at {} ({found}): check its --advertise-host", node.peer_address);
        Err(Failure::new(Reason::Unsafe, message))
    }
}

#[tonic::async_trait]
impl Discovery for MemberService {
    async fn discover(&self, _: Request<DiscoverRequest>) -> Result<Response<DiscoverResponse>, Status> {
        Ok(Response::new(self.response.clone()))
    }

    async fn admit(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let node = take_node(request.node.clone())?;
        // The candidate does not take part in Raft, so this is a quorum without its former self.
        let core = self.core_with_quorum(&request).await?;
        self.check_responds(&node).await?;
        let (heartbeat, ask) = (Duration::from_millis(request.heartbeat_ms), |address| self.node_at(address));
        let node_id = Changes::admit(core, node, heartbeat, request.has_old_files, ask).await?;
        Ok(Response::new(JoinResponse { node_id: node_id.0 }))
    }

    async fn promote(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let node = take_node(request.node.clone())?;
        Changes::promote(self.core_with_quorum(&request).await?, node.node_id).await?;
        Ok(Response::new(JoinResponse { node_id: node.node_id.0 }))
    }
}
