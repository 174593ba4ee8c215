//! The requests of a pipeline, whose writes are read straight into the form of the rules.
//!
//! Nearly every request is a write. Generated code would make texts and events of it, only for them to be turned into what the rules
//! take. So its names and atomic writes stay the bytes as which they came: on the wire a text, a message and bytes look the same. The types
//! are laid out as generated ones, and the schema stays the reference.
//!
//! Invariant: what is wrong with a name or an atomic write is told when the write is converted, and concerns no other request of its
//! message.

use bytes::Bytes;
use prost::Message;

use crate::v1::WriteRequest;

/// `cairn.v1.PipelineRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct PipelineRequest {
    /// At most [`PIPELINE_MESSAGE_REQUESTS_MAX`](crate::PIPELINE_MESSAGE_REQUESTS_MAX).
    #[prost(message, repeated, tag = "1")]
    pub requests: Vec<pipeline_request::Request>,
}

/// What a [`PipelineRequest`] holds.
pub mod pipeline_request {
    /// `cairn.v1.PipelineRequest.Request`.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Request {
        /// Chosen by the caller, unique among the requests in flight on its stream.
        #[prost(uint64, tag = "1")]
        pub request_id: u64,
        /// What is asked.
        #[prost(oneof = "request::Kind", tags = "2, 3, 4, 5, 6, 7, 8, 9")]
        pub kind: Option<request::Kind>,
    }

    /// What a [`Request`] holds.
    pub mod request {
        use crate::v1::{
            ClaimRequest, DeleteSnapshotsRequest, DeleteToRequest, HighestRequest, RecoverRequest, ReplayRequest, SaveRequest,
        };
        use crate::wire::pipeline::PipelinedWrite;

        /// What is asked.
        #[derive(Clone, PartialEq, prost::Oneof)]
        pub enum Kind {
            /// To store atomic writes.
            #[prost(message, tag = "2")]
            Write(PipelinedWrite),
            /// To become a journal's writer.
            #[prost(message, tag = "3")]
            Claim(ClaimRequest),
            /// What is known of a journal.
            #[prost(message, tag = "4")]
            Highest(HighestRequest),
            /// The events of a journal, if they are few.
            #[prost(message, tag = "5")]
            Replay(ReplayRequest),
            /// What an actor needs at start, if that is little. In a box: every request would be as large.
            #[prost(message, boxed, tag = "6")]
            Recover(Box<RecoverRequest>),
            /// To delete events.
            #[prost(message, tag = "7")]
            DeleteTo(DeleteToRequest),
            /// To save a snapshot. In a box, too.
            #[prost(message, boxed, tag = "8")]
            Save(Box<SaveRequest>),
            /// To delete snapshots.
            #[prost(message, tag = "9")]
            DeleteSnapshots(DeleteSnapshotsRequest),
        }
    }
}

/// `cairn.v1.WriteRequest`, as far as it is read with the message around it.
#[derive(Clone, PartialEq, Message)]
pub struct PipelinedWrite {
    /// A text.
    #[prost(bytes = "bytes", tag = "1")]
    pub persistence_id: Bytes,
    /// A text.
    #[prost(bytes = "bytes", tag = "2")]
    pub writer_id: Bytes,
    /// The epoch of the writer's claim.
    #[prost(int64, optional, tag = "3")]
    pub epoch: Option<i64>,
    /// The highest number that the journal must have.
    #[prost(int64, optional, tag = "4")]
    pub after: Option<i64>,
    /// Each a `cairn.v1.AtomicWrite`.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub atomic_writes: Vec<Bytes>,
}

impl From<WriteRequest> for PipelinedWrite {
    fn from(request: WriteRequest) -> Self {
        Self {
            persistence_id: request.persistence_id.into(),
            writer_id: request.writer_id.into(),
            epoch: request.epoch,
            after: request.after,
            atomic_writes: request.atomic_writes.iter().map(|atomic_write| atomic_write.encode_to_vec().into()).collect(),
        }
    }
}
