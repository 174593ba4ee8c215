//! Conversions of the messages of `cairn.peer.v1.Discovery`.

use cairn_machine::NodeId;
use cairn_raft::NodeInfo;
use tonic::Status;
use uuid::Uuid;

use crate::network::proto::Member;

/// Fits a list of several hundred peers.
pub(super) const MESSAGE_BYTES_MAX: usize = 256 * 1024;

pub(super) fn put_node(node: &NodeInfo) -> Member {
    let NodeInfo { node_id, instance_id, peer_address, client_address } = node.clone();
    Member { node_id: node_id.0, instance_id: instance_id.to_string(), peer_address, client_address }
}

pub(super) fn take_node(node: Option<Member>) -> Result<NodeInfo, Status> {
    let Member { node_id, instance_id, peer_address, client_address } = node.unwrap_or_default();
    if let Some(address) = [&peer_address, &client_address].into_iter().find(|address| !cairn_api::is_address(address)) {
        return Err(Status::invalid_argument(format!("{address:?} is not host:port")));
    }
    Ok(NodeInfo { node_id: NodeId(node_id), instance_id: take_uuid(&instance_id)?, peer_address, client_address })
}

pub(super) fn take_uuid(text: &str) -> Result<Uuid, Status> {
    text.parse().map_err(|_| Status::invalid_argument(format!("{text:?} is not a UUID")))
}
