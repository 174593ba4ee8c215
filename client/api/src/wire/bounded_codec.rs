//! The gRPC codec of all services: prost's encoding, with a limit on the decoded size of a message.
//!
//! An empty event takes 2 bytes on the wire and about 200 in memory, so a message within the byte limit could hold 4 million of
//! them. A message that is long enough to exceed the limit is first scanned without allocating. If its elements would take too
//! much memory, it is rejected without being decoded.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::v1::{Failure, Reason};
use crate::wire::fast_path;

/// Limit on the in-memory overhead of one message's requests, atomic writes, events and tags, excluding their contents. It allows
/// an atomic write of 10,000 events with 64 tags each, or 250,000 events without tags.
pub const MESSAGE_ELEMENTS_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The minimum wire size of an element: its key and its length.
const ELEMENT_WIRE_BYTES_MIN: usize = 2;

/// A service request or response. The wire format is standard protobuf, but the implementation may be hand-written.
pub trait ServiceMessage: Message + Default {
    /// The unbounded repeated fields whose elements count toward the memory limit. Empty if the sender is trusted.
    const ELEMENTS: &'static [Repeated] = &[];

    /// The number of bytes that [`put`](Self::put) writes.
    fn wire_len(&self) -> usize {
        self.encoded_len()
    }

    /// Encodes the message.
    fn put(&self, target: &mut impl BufMut) {
        self.encode_raw(target);
    }

    /// Decodes a message. The result shares memory with `bytes`.
    ///
    /// # Errors
    /// If `bytes` is not a valid encoding of this message.
    fn take(bytes: Bytes) -> Result<Self, DecodeError> {
        Self::decode(bytes)
    }
}

/// Describes a field of messages or strings for the memory estimate.
#[derive(Debug)]
pub struct Repeated {
    /// The protobuf field number.
    field: u32,
    /// The in-memory size of one element, excluding its contents.
    bytes: usize,
    /// The counted fields of the nested message.
    inside: &'static [Repeated],
}

/// A `String` plus the minimum heap allocation.
const TAGS: Repeated = Repeated { field: 5, bytes: size_of::<String>() + 32, inside: &[] };
const EVENTS: Repeated = Repeated { field: 1, bytes: size_of::<crate::v1::Event>() + 32, inside: &[TAGS] };
const ATOMIC_WRITES: Repeated = Repeated { field: 5, bytes: size_of::<crate::v1::AtomicWrite>(), inside: &[EVENTS] };
/// Pipelined atomic writes are decoded one at a time, and their decoded events are not retained. Each becomes a log body and then
/// a queued outcome, which costs no more than an atomic write with one event does in a unary request.
const PIPELINED_ATOMIC_WRITES: Repeated = Repeated { field: 5, bytes: ATOMIC_WRITES.bytes + EVENTS.bytes, inside: &[] };
const PIPELINED_WRITE: Repeated = Repeated { field: 2, bytes: 0, inside: &[PIPELINED_ATOMIC_WRITES] };
const PIPELINED_RECOVERY: Repeated = Repeated { field: 6, bytes: size_of::<crate::v1::RecoverRequest>(), inside: &[] };
const PIPELINED_SAVE: Repeated = Repeated { field: 8, bytes: size_of::<crate::v1::SaveRequest>(), inside: &[] };
/// The origins are converted while the decoded ones still exist.
const IMPORT: &[Repeated] = &[
    Repeated { field: 1, ..PIPELINED_WRITE },
    Repeated { field: 2, bytes: size_of::<crate::v1::Origin>() + size_of::<cairn_machine::Origin>() + 32, inside: &[] },
];
const PIPELINED_IMPORT: Repeated = Repeated { field: 10, bytes: size_of::<crate::v1::ImportRequest>(), inside: IMPORT };
const SOURCED_IMPORT: &[Repeated] = &[Repeated { field: 1, bytes: 0, inside: IMPORT }];
const PIPELINED_SOURCED_IMPORT: Repeated =
    Repeated { field: 12, bytes: size_of::<crate::v1::SourcedImportRequest>(), inside: SOURCED_IMPORT };
const REQUESTS: Repeated = Repeated {
    field: 1,
    bytes: size_of::<crate::v1::pipeline_request::Request>(),
    inside: &[PIPELINED_WRITE, PIPELINED_RECOVERY, PIPELINED_SAVE, PIPELINED_IMPORT, PIPELINED_SOURCED_IMPORT],
};

impl ServiceMessage for crate::v1::WriteRequest {
    const ELEMENTS: &'static [Repeated] = &[ATOMIC_WRITES];
}

impl ServiceMessage for crate::v1::ImportRequest {
    const ELEMENTS: &'static [Repeated] = IMPORT;
}

impl ServiceMessage for crate::v1::SourcedImportRequest {
    const ELEMENTS: &'static [Repeated] = SOURCED_IMPORT;
}

impl ServiceMessage for crate::v1::PipelineRequest {
    const ELEMENTS: &'static [Repeated] = &[REQUESTS];

    fn take(bytes: Bytes) -> Result<Self, DecodeError> {
        fast_path::take_requests(&bytes).map_or_else(|| Self::decode(bytes), |requests| Ok(Self { requests }))
    }
}

impl ServiceMessage for crate::v1::PipelineResponse {
    fn wire_len(&self) -> usize {
        fast_path::responses_len(&self.responses)
    }

    fn put(&self, target: &mut impl BufMut) {
        fast_path::put_responses(&self.responses, target);
    }

    fn take(bytes: Bytes) -> Result<Self, DecodeError> {
        fast_path::take_responses(&bytes).map_or_else(|| Self::decode(bytes), |responses| Ok(Self { responses }))
    }
}

macro_rules! as_generated {
    ($($message:ident),* $(,)?) => { $(impl ServiceMessage for crate::v1::$message {})* };
}

as_generated! {
    AddRequest, ChangeResponse, ClaimRequest, ClaimResponse, DeleteSnapshotRequest, DeleteSnapshotsRequest,
    DeleteSnapshotsResponse, DeleteToRequest, DeleteToResponse, FollowRequest, FollowResponse, FollowShardRequest,
    FollowShardResponse, HighestRequest, HighestResponse, ListRequest, ListResponse, ListSnapshotsRequest,
    ListSnapshotsResponse, LoadRequest, LoadResponse, RecoverRequest, RecoverResponse, RemoveRequest,
    ReplaceRequest, SetAddressRequest, ReplayRequest, ReplayResponse, SaveRequest, SaveResponse, PurgeRequest, PurgeResponse, StatusRequest, StatusResponse,
    TransferLeaderRequest, UploadRequest, UploadResponse, WithdrawRequest, WithdrawResponse, WriteResponse,
    ReadRequest, ReadResponse, SaveSnapshotRequest, SubscribeRequest, SubscribeResponse, OffsetAtRequest, OffsetAtResponse,
    MarkSourceRequest, MarkSourceResponse, PinOffsetRequest, PinOffsetResponse, ListSourcesRequest, ListSourcesResponse,
    ConvertOffsetRequest, ConvertOffsetResponse,
    BaseRequest, BaseResponse, EntriesRequest, EntriesResponse, MarkRequest, MarkResponse, ShardPoint,
    LocationRequest, LocationResponse,
    ConsumeRequest, ConsumeResponse, CreateGroupRequest, CreateGroupResponse, DeleteGroupRequest, GroupChanged, ListGroupsRequest,
    ListGroupsResponse, RetryParkedRequest, RetryParkedResponse, SeekGroupRequest, SkipEventRequest, UpdateGroupRequest,
    RedeliverRequest, SetPausedRequest,
    PruneRequest, PruneResponse, StatsRequest, StatsResponse, InspectRequest, InspectResponse, RepairRequest, RepairResponse,
    UndeleteRequest, UndeleteResponse, DeleteRequest, DeleteResponse, FinishUpgradeRequest, ListAuditRequest, ListAuditResponse,
}

/// A protobuf codec that enforces [`MESSAGE_ELEMENTS_BYTES_MAX`] before decoding.
#[derive(Clone, Debug)]
pub struct CountingCodec<Sent, Received>(PhantomData<(Sent, Received)>);

impl<Sent, Received> Default for CountingCodec<Sent, Received> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Sent, Received> Codec for CountingCodec<Sent, Received>
where
    Sent: ServiceMessage + Send + 'static,
    Received: ServiceMessage + Send + 'static,
{
    type Encode = Sent;
    type Decode = Received;
    type Encoder = ReservingEncoder<Sent>;
    type Decoder = CountingDecoder<Received>;

    fn encoder(&mut self) -> Self::Encoder {
        ReservingEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        CountingDecoder(PhantomData)
    }
}

/// Reserves the full message size before encoding, so that a large message is not copied each time the buffer grows.
#[derive(Clone, Debug)]
pub struct ReservingEncoder<Sent>(PhantomData<Sent>);

impl<Sent: ServiceMessage> Encoder for ReservingEncoder<Sent> {
    type Item = Sent;
    type Error = Status;

    fn encode(&mut self, message: Sent, target: &mut EncodeBuf<'_>) -> Result<(), Status> {
        target.reserve(message.wire_len());
        message.put(target);
        Ok(())
    }
}

/// Checks the memory estimate of a message, then decodes it.
#[derive(Clone, Debug, Default)]
pub struct CountingDecoder<Received>(PhantomData<Received>);

impl<Received: ServiceMessage> Decoder for CountingDecoder<Received> {
    type Item = Received;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Received>, Status> {
        // The buffer is contiguous, so this does not copy.
        read(source.copy_to_bytes(source.remaining())).map(Some)
    }
}

/// Decodes a message, without its gRPC prefix.
///
/// # Errors
/// If it is malformed, or would take too much memory.
pub fn read<Received: ServiceMessage>(bytes: Bytes) -> Result<Received, Status> {
    if (bytes.len() / ELEMENT_WIRE_BYTES_MIN).saturating_mul(const { largest(Received::ELEMENTS) }) > MESSAGE_ELEMENTS_BYTES_MAX {
        elements_bytes::<Received>(&bytes)?;
    }
    Received::take(bytes).map_err(|error| malformed(&error))
}

/// The memory that decoding `message` takes for its [elements](ServiceMessage::ELEMENTS), excluding their contents.
///
/// # Errors
/// If the message is malformed, or the result would exceed [`MESSAGE_ELEMENTS_BYTES_MAX`].
pub fn elements_bytes<Received: ServiceMessage>(message: &[u8]) -> Result<usize, Status> {
    let mut budget = MESSAGE_ELEMENTS_BYTES_MAX;
    count(message, Received::ELEMENTS, &mut budget)?;
    Ok(MESSAGE_ELEMENTS_BYTES_MAX - budget)
}

pub(crate) fn malformed(error: &DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// The in-memory size of the largest element, including nested ones.
const fn largest(repeated: &[Repeated]) -> usize {
    let [first, others @ ..] = repeated else { return 0 };
    larger(larger(first.bytes, largest(first.inside)), largest(others))
}

/// `Ord::max` is not `const`.
const fn larger(one: usize, other: usize) -> usize {
    if one > other { one } else { other }
}

/// Subtracts the in-memory size of every counted element from `budget`.
fn count(mut message: &[u8], repeated: &[Repeated], budget: &mut usize) -> Result<(), Status> {
    while !message.is_empty() {
        let (field, wire_type) = decode_key(&mut message).map_err(|error| malformed(&error))?;
        if wire_type != WireType::LengthDelimited {
            // This skips a whole group, as prost does, so its contents never become elements.
            skip_field(wire_type, field, &mut message, DecodeContext::default()).map_err(|error| malformed(&error))?;
            continue;
        }
        let len = decode_varint(&mut message).map_err(|error| malformed(&error))?;
        let contents = usize::try_from(len).ok().and_then(|len| message.split_at_checked(len));
        let Some((contents, rest)) = contents else { return Err(Status::internal("the message is truncated inside a field")) };
        message = rest;
        let Some(found) = repeated.iter().find(|repeated| repeated.field == field) else { continue };
        *budget = budget.checked_sub(found.bytes).ok_or_else(too_many)?;
        // Only recurse into messages with counted fields. A string cannot be parsed as a message.
        if !found.inside.is_empty() {
            count(contents, found.inside, budget)?;
        }
    }
    Ok(())
}

fn too_many() -> Status {
    let text = format!(
        "the message would exceed {MESSAGE_ELEMENTS_BYTES_MAX} bytes in memory: send fewer requests, atomic writes, \
         events or tags per message"
    );
    Failure::new(Reason::TooLarge, text).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{AtomicWrite, Event, PipelineRequest, PipelinedWrite, WriteRequest, pipeline_request};

    fn write(atomic_writes: usize, events: usize, tags: usize) -> WriteRequest {
        let event = Event { sequence_number: 1, tags: vec!["green".to_owned(); tags], ..Event::default() };
        let atomic_write = AtomicWrite { events: vec![event; events] };
        WriteRequest { persistence_id: "a".into(), atomic_writes: vec![atomic_write; atomic_writes], ..WriteRequest::default() }
    }

    fn needed(message: &impl Message, repeated: &[Repeated]) -> Option<usize> {
        let mut budget = MESSAGE_ELEMENTS_BYTES_MAX;
        count(&message.encode_to_vec(), repeated, &mut budget).ok().map(|()| MESSAGE_ELEMENTS_BYTES_MAX - budget)
    }

    #[test]
    fn every_atomic_write_event_and_tag_is_counted() {
        assert_eq!(needed(&write(0, 0, 0), WriteRequest::ELEMENTS), Some(0));
        let expected = 3 * ATOMIC_WRITES.bytes + 12 * EVENTS.bytes + 24 * TAGS.bytes;
        assert_eq!(needed(&write(3, 4, 2), WriteRequest::ELEMENTS), Some(expected));
    }

    #[test]
    fn pipeline_counts_requests_and_atomic_writes_but_not_events() {
        let kind = Some(pipeline_request::request::Kind::Write(write(4, 2, 1).into()));
        let request = pipeline_request::Request { request_id: 7, kind };
        let expected = 3 * (REQUESTS.bytes + 4 * PIPELINED_ATOMIC_WRITES.bytes);
        assert_eq!(needed(&PipelineRequest { requests: vec![request; 3] }, PipelineRequest::ELEMENTS), Some(expected));
    }

    #[test]
    fn pipeline_message_is_limited_by_its_atomic_write_count() {
        let kind = Some(pipeline_request::request::Kind::Write(write(1_000, 1, 0).into()));
        let request = pipeline_request::Request { request_id: 7, kind };
        let message = |requests| PipelineRequest { requests: vec![request.clone(); requests] };
        let (fitting, too_many) = (message(175), message(400));
        assert!(fitting.encoded_len() > 1024 * 1024, "holds more minimal writes than the client puts into one message");
        assert!(needed(&fitting, PipelineRequest::ELEMENTS).is_some());
        assert!(needed(&too_many, PipelineRequest::ELEMENTS).is_none());
    }

    #[test]
    fn event_count_limit_is_exact() {
        let full = (MESSAGE_ELEMENTS_BYTES_MAX - ATOMIC_WRITES.bytes) / EVENTS.bytes;
        assert!(needed(&write(1, full, 0), WriteRequest::ELEMENTS).is_some());
        assert!(needed(&write(1, full + 1, 0), WriteRequest::ELEMENTS).is_none());
    }

    #[test]
    fn largest_legal_atomic_write_is_within_the_limit() {
        use cairn_machine::limits::{ATOMIC_WRITE_EVENTS_MAX, TAGS_MAX};
        assert!(needed(&write(1, ATOMIC_WRITE_EVENTS_MAX, TAGS_MAX), WriteRequest::ELEMENTS).is_some());
    }

    fn is_too_large<Received: ServiceMessage>(message: &Received) -> bool {
        let outcome = read::<Received>(message.encode_to_vec().into());
        outcome.map_err(|status| assert_eq!(status.message(), too_many().message())).is_err()
    }

    #[test]
    fn limit_is_exact_for_the_shortest_encodings() {
        let events = (MESSAGE_ELEMENTS_BYTES_MAX - ATOMIC_WRITES.bytes) / EVENTS.bytes;
        let atomic_writes = (MESSAGE_ELEMENTS_BYTES_MAX - REQUESTS.bytes) / PIPELINED_ATOMIC_WRITES.bytes;
        for more in [0, 1] {
            let empty_events = vec![AtomicWrite { events: vec![Event::default(); events + more] }];
            assert_eq!(is_too_large(&WriteRequest { atomic_writes: empty_events, ..WriteRequest::default() }), more == 1);
            let empty_writes =
                PipelinedWrite { atomic_writes: vec![Bytes::new(); atomic_writes + more].into(), ..Default::default() };
            let request =
                pipeline_request::Request { request_id: 0, kind: Some(pipeline_request::request::Kind::Write(empty_writes)) };
            assert_eq!(is_too_large(&PipelineRequest { requests: vec![request] }), more == 1);
        }
    }

    #[test]
    fn counting_arbitrary_bytes_does_not_panic() {
        proptest::proptest!(|(bytes: Vec<u8>)| {
            let mut budget = 1000;
            let _ = count(&bytes, PipelineRequest::ELEMENTS, &mut budget);
            proptest::prop_assert!(budget <= 1000);
        });
    }
}
