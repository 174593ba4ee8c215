//! Cairn's wire schema, and conversions between it and the state machine's types.
//!
//! This crate is internal: its Rust API can change in any release. The `.proto` files are the public reference, and applications
//! use `cairn-client`.
//!
//! Server and client share this crate so that both use the same conversions. Conversions also validate input: the result is
//! within every limit of [`cairn_machine::limits`], and a violation is rejected with the field name, its size and the limit. A
//! node validates each command again before proposing it, because a committed command is always applied. The total size of a
//! write is only checked then, since the limit applies to its encoding in the log.
//!
//! Where to start:
//! - [`v1`] is generated from `proto/cairn/v1/*.proto`, whose comments are the API reference.
//! - [`failure`] maps domain errors to gRPC codes.
//! - [`event`], [`write`](mod@write), [`journal`], [`snapshot`] and [`reply`] hold the conversions.
//! - [`v1::StoredEvent`], [`v1::ReplayResponse`], [`v1::FollowShardResponse`] and [`v1::PipelineRequest`] are hand-written, so
//!   that [`wire::event`] can encode and decode events without intermediate copies. So is [`v1::WriteResponse`], which
//!   holds a single outcome without allocating.
//! - [`wire::bounded_codec`] is the codec for all service messages. It has a hand-written fast path for pipelined writes and
//!   their responses, based on [`wire::field_numbers`].

pub mod command_line;
pub mod event;
pub mod failure;
pub mod group;
pub mod input;
pub mod journal;
mod net;
mod number;
mod offset;
mod read;
pub mod readiness;
pub mod reply;
pub mod snapshot;
mod source;
mod status;
mod subscribe;
pub mod wire;
pub mod write;

pub use cairn_machine::limits::{MESSAGE_BYTES_MAX, PIPELINE_MESSAGE_REQUESTS_MAX};
pub use failure::code_of;
pub use journal::{Follow, FollowShard, Freshness, HighestReply, List, Listing, ReadHighest, Recover, Replay};
pub use net::crypto::crypto_provider;
pub use net::tcp::connect_tcp;
pub use net::{tls_error, x509};
pub use number::sequence_number;
pub use offset::Offset;
pub use read::{Count, Read};
pub use snapshot::{ListSnapshots, LoadSnapshot, SnapshotInfo, SnapshotList};
pub use subscribe::{Subscribe, SubscribeCursor};
pub use wire::inline_response::{INLINE_RESPONSE_BYTES_MAX, TooLong};

/// The generated wire types and services of package `cairn.v1`.
#[allow(missing_docs, clippy::all, unused_qualifications, rustdoc::all)]
pub mod v1 {
    pub use crate::wire::pipeline::{ImportRequest, PipelineRequest, PipelinedWrite, pipeline_request};
    pub use crate::wire::replay_response::{EncodedEvents, ReplayResponse};
    pub use crate::wire::shard_response::{EncodedShardEvents, FollowShardResponse, SubscribeResponse};
    pub use crate::wire::stored_event::StoredEvent;
    pub use crate::wire::write_response::WriteResponse;
    tonic::include_proto!("cairn.v1");
}

/// The gRPC metadata key for the expected cluster id. A node of a different cluster rejects the RPC. If the key is absent, there
/// is no check.
pub const CLUSTER_ID_METADATA: &str = "cairn-cluster-id";

/// Like [`CLUSTER_ID_METADATA`], for the expected shard count in decimal. A cluster that is bootstrapped again with a different
/// count may keep its id.
pub const SHARDS_METADATA: &str = "cairn-shards";

/// The gRPC metadata key that turns forwarding on (`true`) or off (`false`). With forwarding, a node relays commands to their
/// shard's leader instead of failing with `NOT_LEADER`. It is on by default, unless the RPC has [`SHARDS_METADATA`], which marks a
/// client that routes by itself.
pub const FORWARD_METADATA: &str = "cairn-forward";

/// The gRPC metadata key that asks `Cluster.Status` for the status of another member, by its node id in decimal.
pub const STATUS_OF_METADATA: &str = "cairn-status-of";

/// The gRPC metadata key for how long the caller waits for a stream to open, in the syntax of `grpc-timeout`. Unlike that header,
/// it does not limit how long the stream lasts.
pub const OPEN_TIMEOUT_METADATA: &str = "cairn-open-timeout";

/// The binary gRPC metadata key of the reason that the audit trail stores for a call.
pub const REASON_METADATA: &str = "cairn-reason-bin";

/// The gRPC metadata key with which `Snapshots.Save` adds an entry to the audit trail if it replaces a snapshot.
pub const AUDITED_METADATA: &str = "cairn-audited";

/// The maximum length of that reason, in UTF-8 bytes.
pub const REASON_BYTES_MAX: usize = 1024;

/// The schema as an encoded `google.protobuf.FileDescriptorSet`, with comments, for server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// How often a node sends a progress message on an idle subscription.
pub const FOLLOW_PROGRESS_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// A node's clock that is at least this far from the others is reported.
pub const CLOCK_SKEW_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// Whether `text` is a node address of the form `host:port`.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let authority = text.parse::<tonic::codegen::http::uri::Authority>();
    !text.contains('@') && authority.is_ok_and(|read| !read.host().is_empty() && read.port().is_some())
}
