//! The messages and generated stubs of `cairn.peer.v1.Backup`. See `build.rs` for the service.

use std::collections::BTreeMap;

use cairn_api::wire::bounded_codec::ServiceMessage;

/// The holds of the agents that have called the sender since its last message.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HoldRequest {
    #[prost(message, repeated, tag = "1")]
    pub agents: Vec<AgentHold>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AgentHold {
    #[prost(uint64, tag = "1")]
    pub agent_id: u64,
    /// The first entry that the agent needs, by shard.
    #[prost(btree_map = "uint32, uint64", tag = "2")]
    pub from: BTreeMap<u32, u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HoldResponse {}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PauseRequest {
    #[prost(uint32, tag = "1")]
    pub shard: u32,
}

impl ServiceMessage for HoldRequest {}
impl ServiceMessage for HoldResponse {}
impl ServiceMessage for PauseRequest {}

pub(super) use generated::backup_client::BackupClient;
pub(super) use generated::backup_server::{Backup, BackupServer};

#[allow(clippy::all, unused_qualifications, private_interfaces, reason = "generated code")]
mod generated {
    use super::{HoldRequest, HoldResponse, PauseRequest};

    include!(concat!(env!("OUT_DIR"), "/cairn.peer.v1.Backup.rs"));
}
