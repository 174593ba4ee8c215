//! Calls to the `Discovery` service of a peer. Each has a timeout.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::NodeId;
use cairn_machine::limits::SHARDS_MAX;
use cairn_raft::{NodeInfo, PeerConnector};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use uuid::Uuid;

use super::wire::{MESSAGE_BYTES_MAX, take_node, take_uuid};
use crate::network::proto::discovery_client::DiscoveryClient;
use crate::network::proto::{DiscoverRequest, DiscoverResponse, JoinRequest, State};

const DISCOVER_MAX: Duration = Duration::from_secs(3);
const ADMIT_MAX: Duration = Duration::from_secs(30);
/// Longer than a membership change may take. Keepalives detect a dead member much earlier.
const PROMOTE_MAX: Duration = Duration::from_secs(660);

/// What a peer says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerState {
    pub cluster_name: String,
    pub node: NodeInfo,
    /// `None` for a candidate that adopts any count.
    pub shards: Option<u16>,
    pub phase: Phase,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// It has never been a member, and would bootstrap a cluster with these peers.
    Empty {
        peers: Vec<String>,
    },
    /// It has no identity, but only joins an existing cluster.
    Joining,
    Member {
        cluster_id: Uuid,
        founders: Vec<NodeInfo>,
    },
}

/// A connection to one peer. Make a new one for each attempt, because a name may have moved to another machine.
pub(super) struct Peer(Result<DiscoveryClient<Channel>, Status>);

impl Peer {
    pub(super) fn at(connector: &Arc<dyn PeerConnector>, address: &str) -> Self {
        let channel = connector.channel(address).map_err(Status::invalid_argument);
        Self(channel.map(|channel| DiscoveryClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)))
    }

    pub(super) async fn discover(&self, request: DiscoverRequest) -> Result<PeerState, Status> {
        take_peer_state(within(DISCOVER_MAX, self.0.clone()?.discover(request)).await?)
    }

    /// Asks for a node id.
    pub(super) async fn admit(&self, request: JoinRequest) -> Result<NodeId, Status> {
        Ok(NodeId(within(ADMIT_MAX, self.0.clone()?.admit(request)).await?.node_id))
    }

    /// Asks to be made a voter, and returns once that is done.
    pub(super) async fn promote(&self, request: JoinRequest) -> Result<(), Status> {
        within(PROMOTE_MAX, self.0.clone()?.promote(request)).await.map(drop)
    }
}

/// Why a call failed, for an operator.
pub(super) fn describe(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    match causes.last() {
        Some(cause) => cause.to_string(),
        None if status.code() == Code::Unimplemented => "this is not its peer port".to_owned(),
        None => status.message().to_owned(),
    }
}

async fn within<T>(time: Duration, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let response = tokio::time::timeout(time, call).await.map_err(|_| Status::deadline_exceeded("timed out"))?;
    response.map(Response::into_inner)
}

fn take_peer_state(response: DiscoverResponse) -> Result<PeerState, Status> {
    let phase = match response.state() {
        State::Empty => Phase::Empty { peers: response.peers },
        State::Joining => Phase::Joining,
        State::Member => Phase::Member {
            cluster_id: take_uuid(&response.cluster_id)?,
            founders: response.founders.into_iter().map(|node| take_node(Some(node))).collect::<Result<_, _>>()?,
        },
    };
    let shards = u16::try_from(response.shards).ok().filter(|shards| shards.is_power_of_two() && *shards <= SHARDS_MAX);
    let shards = shards.ok_or_else(|| Status::invalid_argument(format!("it reports {} shards", response.shards)))?;
    let shards = (!response.adopts_shards).then_some(shards);
    Ok(PeerState { cluster_name: response.cluster_name, node: take_node(response.node)?, shards, phase })
}
