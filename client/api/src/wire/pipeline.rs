//! Zero-copy pipeline requests, whose writes are decoded directly into state machine types.
//!
//! Nearly every request is a write. Generated code would allocate strings and events that are immediately converted again. These
//! types keep ids and atomic writes as raw bytes instead, which works because strings, messages and bytes share one wire type.
//! They mirror the layout of generated types, and the schema remains the reference.
//!
//! Invariant: an invalid id or atomic write is reported when that write is converted, and does not affect other requests in the
//! message.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType, int64, skip_field};
use prost::{DecodeError, Message};
use smallvec::SmallVec;

use crate::v1::{Origin, WriteRequest};
use crate::wire::field_numbers::{AFTER, ATOMIC_WRITES, EPOCH, PERSISTENCE_ID, WRITER_ID};

/// `cairn.v1.PipelineRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct PipelineRequest {
    /// At most [`PIPELINE_MESSAGE_REQUESTS_MAX`](crate::PIPELINE_MESSAGE_REQUESTS_MAX).
    #[prost(message, repeated, tag = "1")]
    pub requests: Vec<pipeline_request::Request>,
}

/// Nested types of [`PipelineRequest`].
pub mod pipeline_request {
    /// `cairn.v1.PipelineRequest.Request`.
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Request {
        /// Chosen by the caller. Must be unique among the requests in flight on the stream.
        #[prost(uint64, tag = "1")]
        pub request_id: u64,
        /// The operation.
        #[prost(oneof = "request::Kind", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 12")]
        pub kind: Option<request::Kind>,
    }

    /// Nested types of [`Request`].
    pub mod request {
        use crate::v1::{
            ClaimRequest, DeleteSnapshotsRequest, DeleteToRequest, HighestRequest, RecoverRequest, ReplayRequest, SaveRequest,
        };
        use crate::wire::pipeline::{ImportRequest, PipelinedWrite};

        /// The operation of a pipeline request.
        #[derive(Clone, PartialEq, prost::Oneof)]
        pub enum Kind {
            /// Stores atomic writes.
            #[prost(message, tag = "2")]
            Write(PipelinedWrite),
            /// Makes the caller a journal's writer.
            #[prost(message, tag = "3")]
            Claim(ClaimRequest),
            /// Reads a journal's highest sequence number and other metadata.
            #[prost(message, tag = "4")]
            Highest(HighestRequest),
            /// An inline read of a journal's events.
            #[prost(message, tag = "5")]
            Replay(ReplayRequest),
            /// An inline recovery. Boxed to keep the enum small.
            #[prost(message, boxed, tag = "6")]
            Recover(Box<RecoverRequest>),
            /// Deletes events.
            #[prost(message, tag = "7")]
            DeleteTo(DeleteToRequest),
            /// Saves a snapshot. Boxed to keep the enum small.
            #[prost(message, boxed, tag = "8")]
            Save(Box<SaveRequest>),
            /// Deletes snapshots.
            #[prost(message, tag = "9")]
            DeleteSnapshots(DeleteSnapshotsRequest),
            /// Stores atomic writes with their origins. Boxed to keep the enum small.
            #[prost(message, boxed, tag = "10")]
            Import(Box<ImportRequest>),
            /// An import with source offsets.
            #[prost(message, boxed, tag = "12")]
            SourcedImport(Box<crate::v1::SourcedImportRequest>),
        }
    }
}

/// `cairn.v1.ImportRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct ImportRequest {
    /// The events.
    #[prost(message, optional, tag = "1")]
    pub write: Option<PipelinedWrite>,
    /// One for each event, or none if it deletes.
    #[prost(message, repeated, tag = "2")]
    pub origins: Vec<Origin>,
    /// Events up to this number are deleted in the same step.
    #[prost(int64, tag = "3")]
    pub deleted_to: i64,
    /// Events up to this number are deleted permanently.
    #[prost(int64, tag = "4")]
    pub removed_to: i64,
    /// The last event is skipped in the same step if it has this number.
    #[prost(int64, tag = "5")]
    pub skipped: i64,
    /// These events are skipped in the same step. If there are any, `skipped` is -1.
    #[prost(sfixed64, repeated, tag = "10")]
    pub skipped_events: Vec<i64>,
}

/// `cairn.v1.WriteRequest`, with its strings and atomic writes left undecoded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PipelinedWrite {
    /// The persistence id, not yet validated as UTF-8.
    pub persistence_id: Bytes,
    /// The writer id, not yet validated as UTF-8.
    pub writer_id: Bytes,
    /// The epoch of the writer's claim.
    pub epoch: Option<i64>,
    /// The expected highest sequence number of the journal.
    pub after: Option<i64>,
    /// Encoded `cairn.v1.AtomicWrite` messages. Nearly always there is one, which needs no allocation.
    pub atomic_writes: SmallVec<Bytes, 1>,
}

impl PipelinedWrite {
    /// The ids that are not empty, with their field numbers.
    fn ids(&self) -> impl Iterator<Item = (u32, &Bytes)> {
        [(PERSISTENCE_ID, &self.persistence_id), (WRITER_ID, &self.writer_id)].into_iter().filter(|(_, id)| !id.is_empty())
    }

    /// The integers that are set, with their field numbers.
    fn numbers(&self) -> impl Iterator<Item = (u32, i64)> {
        [(EPOCH, self.epoch), (AFTER, self.after)].into_iter().filter_map(|(tag, number)| Some((tag, number?)))
    }
}

impl Message for PipelinedWrite {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.ids().for_each(|(tag, id)| encoding::bytes::encode(tag, id, buf));
        self.numbers().for_each(|(tag, number)| int64::encode(tag, &number, buf));
        encoding::bytes::encode_repeated(ATOMIC_WRITES, &self.atomic_writes, buf);
    }

    fn merge_field(&mut self, tag: u32, wire_type: WireType, buf: &mut impl Buf, ctx: DecodeContext) -> Result<(), DecodeError> {
        match tag {
            PERSISTENCE_ID => encoding::bytes::merge(wire_type, &mut self.persistence_id, buf, ctx),
            WRITER_ID => encoding::bytes::merge(wire_type, &mut self.writer_id, buf, ctx),
            EPOCH => int64::merge(wire_type, self.epoch.get_or_insert_default(), buf, ctx),
            AFTER => int64::merge(wire_type, self.after.get_or_insert_default(), buf, ctx),
            ATOMIC_WRITES => {
                let mut events = Bytes::new();
                encoding::bytes::merge(wire_type, &mut events, buf, ctx).map(|()| self.atomic_writes.push(events))
            }
            _ => skip_field(wire_type, tag, buf, ctx),
        }
    }

    fn encoded_len(&self) -> usize {
        let ids = self.ids().map(|(tag, id)| encoding::bytes::encoded_len(tag, id));
        let numbers = self.numbers().map(|(tag, number)| int64::encoded_len(tag, &number));
        ids.chain(numbers).sum::<usize>() + encoding::bytes::encoded_len_repeated(ATOMIC_WRITES, &self.atomic_writes)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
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
