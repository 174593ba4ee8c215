//! Cairn's public wire schema, and its conversion from and to the vocabulary of the rules.
//!
//! Why a crate of its own: server and client must agree, so what both of them convert stands once, next to the schema.
//! Input is parsed here: what comes out of a conversion is within every limit of [`cairn_machine::limits`], and what goes over one is
//! refused with the name of the field, its size and the limit. A node has the rules check a command once more before it is proposed, as
//! what is committed is applied. The bytes of a whole write are left to that check: they are those that it takes in the log.
//!
//! Where to start reading: [`v1`] is generated from `proto/cairn/v1/*.proto`, whose comments are the reference; [`failure`] is the
//! one table from domain error to gRPC code; [`event`], [`write`](mod@write), [`journal`], [`snapshot`] and [`reply`] hold the
//! conversions; [`v1::StoredEvent`], [`v1::ReplayResponse`], [`v1::FollowShardResponse`] and [`v1::PipelineRequest`] are not generated, so
//! that [`wire::event`] writes and reads events without anything in between. [`wire::bounded_codec`] carries every message of a service, and reads
//! the writes of a pipeline by hand, along the [`wire::field_numbers`]; their answers it also writes so.

pub mod event;
pub mod failure;
pub mod journal;
mod net;
mod number;
pub mod readiness;
pub mod reply;
pub mod snapshot;
mod status;
pub mod wire;
pub mod write;

pub use cairn_machine::limits::{MESSAGE_BYTES_MAX, PIPELINE_MESSAGE_REQUESTS_MAX};
pub use failure::code_of;
pub use journal::{Follow, FollowShard, Freshness, HighestReply, List, Listing, ReadHighest, Recover, Replay};
pub use net::tcp::connect_tcp;
pub use number::sequence_number;
pub use snapshot::{ListSnapshots, LoadSnapshot, SnapshotInfo, SnapshotList};
pub use wire::inline_response::{SHORT_ANSWER_BYTES_MAX, TooLong};

// Names from 0.1.0, kept as aliases.
pub use wire::{bounded_codec as codec, event as event_codec, field_numbers as request_fields};

/// The generated wire types and services of package `cairn.v1`.
#[allow(missing_docs, clippy::all, unused_qualifications, rustdoc::all)]
pub mod v1 {
    pub use crate::wire::pipeline::{PipelineRequest, PipelinedWrite, pipeline_request};
    pub use crate::wire::replay_response::{EncodedEvents, ReplayResponse};
    pub use crate::wire::shard_response::{EncodedShardEvents, FollowShardResponse};
    pub use crate::wire::stored_event::StoredEvent;
    tonic::include_proto!("cairn.v1");
}

/// The metadata by which a call names the cluster that it is meant for. A node of another one refuses it; without it every node answers.
pub const CLUSTER_ID_METADATA: &str = "cairn-cluster-id";

/// The same for the number of that cluster's shards, in decimal: one that was founded anew with another number may have kept the id.
pub const SHARDS_METADATA: &str = "cairn-shards";

/// How often a node tells a follower how far it has come, where nothing else is to be told.
pub const FOLLOW_PROGRESS_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// Whether a text is `host:port`, as a node is called.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let authority = text.parse::<tonic::codegen::http::uri::Authority>();
    !text.contains('@') && authority.is_ok_and(|read| !read.host().is_empty() && read.port().is_some())
}
