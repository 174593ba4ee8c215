//! Node identity: node id, instance id and addresses.

use std::fmt;

use cairn_machine::NodeId;
use uuid::Uuid;

/// A member's description, stored in the membership of every shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node id, which is never reused.
    pub node_id: NodeId,
    /// The address of the peer port, as `host:port`.
    pub peer_address: String,
    /// The address of the client port, as `host:port`.
    pub client_address: String,
    /// The instance id of its data directory. A wiped node has a new one and is rejected under its old node id.
    pub instance_id: Uuid,
}

impl NodeInfo {
    /// Whether its client address differs from the one in the membership, to which clients are sent.
    pub(crate) fn has_moved_from(&self, known: &Self) -> bool {
        self.client_address != known.client_address
    }
}

impl fmt::Display for NodeInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.node_id, self.peer_address)
    }
}

/// The identity stored in a data directory. Written once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster_id: Uuid,
    /// The node's id in the cluster.
    pub node_id: NodeId,
    /// The instance id: a random id created with the data directory.
    pub instance_id: Uuid,
}

impl Identity {
    /// This identity as the caller or recipient of a peer RPC.
    pub(crate) fn party(&self) -> Party {
        Party { node_id: self.node_id, instance_id: self.instance_id }
    }
}

/// The caller or recipient of a peer RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Party {
    pub node_id: NodeId,
    pub instance_id: Uuid,
}

impl Party {
    pub fn parse(text: &str) -> Option<Self> {
        let (node_id, instance_id) = text.split_once('/')?;
        Some(Self { node_id: NodeId(node_id.parse().ok()?), instance_id: instance_id.parse().ok()? })
    }
}

impl From<&NodeInfo> for Party {
    fn from(node: &NodeInfo) -> Self {
        Self { node_id: node.node_id, instance_id: node.instance_id }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node_id, self.instance_id)
    }
}
