//! The messages and generated stubs of `cairn.peer.v1.Discovery`. See `build.rs` for the service.

use cairn_api::wire::bounded_codec::ServiceMessage;
use cairn_machine::NodeId;
use cairn_raft::NodeInfo;
use tonic::Status;
use uuid::Uuid;

/// Fits a list of several hundred peers.
pub(super) const MESSAGE_BYTES_MAX: usize = 256 * 1024;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiscoverRequest {
    #[prost(string, tag = "1")]
    pub cluster_name: String,
    /// A random number that names one run of a candidate. 0 from a member.
    #[prost(fixed64, tag = "2")]
    pub process_id: u64,
    /// The peer address of a member that is not listed, and so would not be asked.
    #[prost(string, tag = "3")]
    pub member_address: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DiscoverResponse {
    #[prost(string, tag = "1")]
    pub cluster_name: String,
    #[prost(enumeration = "State", tag = "2")]
    pub state: i32,
    /// The node id of a candidate with `discovery.peers` is 0.
    #[prost(message, optional, tag = "3")]
    pub node: Option<Member>,
    #[prost(uint32, tag = "4")]
    pub shards: u32,
    /// A candidate's listed peers.
    #[prost(string, repeated, tag = "5")]
    pub peers: Vec<String>,
    /// A member's cluster.
    #[prost(string, tag = "6")]
    pub cluster_id: String,
    /// The initial members, if it is one of them.
    #[prost(message, repeated, tag = "7")]
    pub founders: Vec<Member>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(crate) enum State {
    /// A candidate that takes no part in a bootstrap. Unknown states are read as this one.
    Joining = 0,
    /// A candidate that has never been a member.
    Empty = 1,
    /// It has an identity.
    Member = 2,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Member {
    #[prost(uint64, tag = "1")]
    pub node_id: u64,
    #[prost(string, tag = "2")]
    pub birth_id: String,
    #[prost(string, tag = "3")]
    pub peer_address: String,
    #[prost(string, tag = "4")]
    pub client_address: String,
}

/// The request of both `Admit` and `Promote`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct JoinRequest {
    #[prost(string, tag = "1")]
    pub cluster_id: String,
    #[prost(message, optional, tag = "2")]
    pub node: Option<Member>,
    #[prost(uint64, tag = "3")]
    pub heartbeat_ms: u64,
    /// Whether the candidate still has the files of a member.
    #[prost(bool, tag = "4")]
    pub has_old_files: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct JoinResponse {
    #[prost(uint64, tag = "1")]
    pub node_id: u64,
}

impl ServiceMessage for DiscoverRequest {}
impl ServiceMessage for DiscoverResponse {}
impl ServiceMessage for JoinRequest {}
impl ServiceMessage for JoinResponse {}

pub(super) fn put_node(node: &NodeInfo) -> Member {
    let NodeInfo { node_id, birth_id, peer_address, client_address } = node.clone();
    Member { node_id: node_id.0, birth_id: birth_id.to_string(), peer_address, client_address }
}

pub(super) fn take_node(node: Option<Member>) -> Result<NodeInfo, Status> {
    let Member { node_id, birth_id, peer_address, client_address } = node.unwrap_or_default();
    if let Some(address) = [&peer_address, &client_address].into_iter().find(|address| !cairn_api::is_address(address)) {
        return Err(Status::invalid_argument(format!("{address:?} is not host:port")));
    }
    Ok(NodeInfo { node_id: NodeId(node_id), birth_id: take_uuid(&birth_id)?, peer_address, client_address })
}

pub(super) fn take_uuid(text: &str) -> Result<Uuid, Status> {
    text.parse().map_err(|_| Status::invalid_argument(format!("{text:?} is not a UUID")))
}

pub(super) use generated::discovery_client::DiscoveryClient;
pub(super) use generated::discovery_server::{Discovery, DiscoveryServer};

#[allow(clippy::all, unused_qualifications, private_interfaces, reason = "generated code")]
mod generated {
    use super::{DiscoverRequest, DiscoverResponse, JoinRequest, JoinResponse};

    include!(concat!(env!("OUT_DIR"), "/cairn.peer.v1.Discovery.rs"));
}
