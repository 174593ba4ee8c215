//! The messages and generated stubs of `cairn.peer.v1.Forwarding`. See `build.rs` for the service.

use bytes::Bytes;
use cairn_api::wire::bounded_codec::ServiceMessage;

use crate::outcome::Outcome;

/// Metadata of a `Forward` stream: its shard, and the leader's term that it is bound to.
pub(super) const SHARD_METADATA: &str = "cairn-shard";
pub(super) const TERM_METADATA: &str = "cairn-term";

/// Fits the commands of the largest client message in the log's encoding.
pub(super) const MESSAGE_BYTES_MAX: usize = 2 * cairn_api::MESSAGE_BYTES_MAX;

/// Commands that arrived together.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ForwardRequest {
    /// The id of the first command. The others have consecutive ids.
    #[prost(uint64, tag = "1")]
    pub first_id: u64,
    /// An encoded `Batch`, whose timestamp is ignored. An empty batch is a flush: it gets one response, without an outcome.
    #[prost(bytes = "bytes", tag = "2")]
    pub batch: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ForwardResponse {
    #[prost(message, repeated, tag = "1")]
    pub responses: Vec<CommandResponse>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct CommandResponse {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(oneof = "Outcome", tags = "2, 3, 4, 5, 6, 7, 8, 9")]
    pub outcome: Option<Outcome>,
}

impl ServiceMessage for ForwardRequest {}
impl ServiceMessage for ForwardResponse {}

pub(super) use generated::forwarding_client::ForwardingClient;
pub(super) use generated::forwarding_server::{Forwarding, ForwardingServer};

#[allow(clippy::all, unused_qualifications, private_interfaces, reason = "generated code")]
mod generated {
    use super::{ForwardRequest, ForwardResponse};

    include!(concat!(env!("OUT_DIR"), "/cairn.peer.v1.Forwarding.rs"));
}
