//! The codec of all services: as prost's, but what a message would grow to is known before it is decoded.
//!
//! An empty event takes two bytes on the wire and some two hundred in memory: a message within its limit in bytes could be four
//! million of them. So one that could hold too many is walked over first, along its framing, and one whose elements would take too much
//! memory is refused without being decoded.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::v1::{Failure, Reason};
use crate::wire::fast_path;

/// What the requests, atomic writes, events and tags of one message may take in memory beside their contents, in bytes: an atomic write
/// of 10,000 events with 64 tags each is within it, and so are 250,000 events without tags.
pub const MESSAGE_ELEMENTS_BYTES_MAX: usize = 64 * 1024 * 1024;

/// What an element takes on the wire at least, in bytes: its key and its length.
const ELEMENT_WIRE_BYTES_MIN: usize = 2;

/// A request or a response of a service. It is written and read as by prost, if not always with its code.
pub trait ServiceMessage: Message + Default {
    /// The fields that may be repeated without end, in which elements are counted; none where the sender is trusted.
    const ELEMENTS: &'static [Repeated] = &[];

    /// How many bytes [`put`](Self::put) writes.
    fn wire_len(&self) -> usize {
        self.encoded_len()
    }

    /// Writes it.
    fn put(&self, target: &mut impl BufMut) {
        self.encode_raw(target);
    }

    /// Reads one, which shares the memory of these bytes.
    ///
    /// # Errors
    /// If they are no such message.
    fn take(bytes: Bytes) -> Result<Self, DecodeError> {
        Self::decode(bytes)
    }
}

/// A field that holds messages or strings.
#[derive(Debug)]
pub struct Repeated {
    /// Its number.
    field: u32,
    /// What one takes in memory beside its contents, in bytes.
    bytes: usize,
    /// The fields of what it holds.
    inside: &'static [Repeated],
}

/// A string, and the least that the allocator gives.
const TAGS: Repeated = Repeated { field: 5, bytes: size_of::<String>() + 32, inside: &[] };
const EVENTS: Repeated = Repeated { field: 1, bytes: size_of::<crate::v1::Event>() + 32, inside: &[TAGS] };
const ATOMIC_WRITES: Repeated = Repeated { field: 5, bytes: size_of::<crate::v1::AtomicWrite>(), inside: &[EVENTS] };
/// In a pipeline they are read one at a time, and their events do not stay. Each becomes a body for the log, and then an outcome that waits
/// for its reader: no more than one with a single event takes elsewhere.
const PIPELINED_ATOMIC_WRITES: Repeated = Repeated { field: 5, bytes: ATOMIC_WRITES.bytes + EVENTS.bytes, inside: &[] };
const PIPELINED_WRITE: Repeated = Repeated { field: 2, bytes: 0, inside: &[PIPELINED_ATOMIC_WRITES] };
const PIPELINED_RECOVERY: Repeated = Repeated { field: 6, bytes: size_of::<crate::v1::RecoverRequest>(), inside: &[] };
const PIPELINED_SAVE: Repeated = Repeated { field: 8, bytes: size_of::<crate::v1::SaveRequest>(), inside: &[] };
const REQUESTS: Repeated = Repeated {
    field: 1,
    bytes: size_of::<crate::v1::pipeline_request::Request>(),
    inside: &[PIPELINED_WRITE, PIPELINED_RECOVERY, PIPELINED_SAVE],
};

impl ServiceMessage for crate::v1::WriteRequest {
    const ELEMENTS: &'static [Repeated] = &[ATOMIC_WRITES];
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
    ReplaceRequest, ReplayRequest, ReplayResponse, SaveRequest, SaveResponse, StatusRequest, StatusResponse,
    TransferLeaderRequest, UploadRequest, UploadResponse, WithdrawRequest, WithdrawResponse, WriteResponse,
}

/// Encodes as prost does, and decodes what has been counted.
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

/// Makes room, then encodes: a buffer that grows with a message of many pages copies them again and again.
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

/// Counts, then decodes.
#[derive(Clone, Debug, Default)]
pub struct CountingDecoder<Received>(PhantomData<Received>);

impl<Received: ServiceMessage> Decoder for CountingDecoder<Received> {
    type Item = Received;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Received>, Status> {
        // The buffer is in one piece: nothing is copied.
        read(source.copy_to_bytes(source.remaining())).map(Some)
    }
}

fn read<Received: ServiceMessage>(bytes: Bytes) -> Result<Received, Status> {
    if (bytes.len() / ELEMENT_WIRE_BYTES_MIN).saturating_mul(const { largest(Received::ELEMENTS) }) > MESSAGE_ELEMENTS_BYTES_MAX {
        let mut left = MESSAGE_ELEMENTS_BYTES_MAX;
        count(&bytes, Received::ELEMENTS, &mut left)?;
    }
    Received::take(bytes).map_err(|error| malformed(&error))
}

pub(crate) fn malformed(error: &DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// What the largest of these elements takes in memory, in bytes.
const fn largest(repeated: &[Repeated]) -> usize {
    let [first, others @ ..] = repeated else { return 0 };
    larger(larger(first.bytes, largest(first.inside)), largest(others))
}

/// `Ord::max` cannot be called for a constant.
const fn larger(one: usize, other: usize) -> usize {
    if one > other { one } else { other }
}

/// Takes what every element needs off `left`.
fn count(mut message: &[u8], repeated: &[Repeated], left: &mut usize) -> Result<(), Status> {
    while !message.is_empty() {
        let (field, wire_type) = decode_key(&mut message).map_err(|error| malformed(&error))?;
        let len = match wire_type {
            WireType::Varint => {
                decode_varint(&mut message).map_err(|error| malformed(&error))?;
                0
            }
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::LengthDelimited => decode_varint(&mut message).map_err(|error| malformed(&error))?,
            // Groups are not used, and prost skips them: what is inside is not part of a repeated field.
            WireType::StartGroup | WireType::EndGroup => 0,
        };
        let held = usize::try_from(len).ok().and_then(|len| message.split_at_checked(len));
        let Some((held, rest)) = held else { return Err(Status::internal("a message ends within a field")) };
        message = rest;
        let Some(found) = repeated.iter().find(|repeated| repeated.field == field) else { continue };
        if wire_type == WireType::LengthDelimited {
            *left = left.checked_sub(found.bytes).ok_or_else(too_many)?;
            // A string, or what holds nothing that is counted, is no message to walk over.
            if !found.inside.is_empty() {
                count(held, found.inside, left)?;
            }
        }
    }
    Ok(())
}

fn too_many() -> Status {
    let text = format!(
        "the requests, atomic writes, events and tags of a message take more than {MESSAGE_ELEMENTS_BYTES_MAX} bytes in memory"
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
        let mut left = MESSAGE_ELEMENTS_BYTES_MAX;
        count(&message.encode_to_vec(), repeated, &mut left).ok().map(|()| MESSAGE_ELEMENTS_BYTES_MAX - left)
    }

    #[test]
    fn every_atomic_write_event_and_tag_is_counted() {
        assert_eq!(needed(&write(0, 0, 0), WriteRequest::ELEMENTS), Some(0));
        let expected = 3 * ATOMIC_WRITES.bytes + 12 * EVENTS.bytes + 24 * TAGS.bytes;
        assert_eq!(needed(&write(3, 4, 2), WriteRequest::ELEMENTS), Some(expected));
    }

    #[test]
    fn in_a_pipeline_requests_and_their_atomic_writes_are_counted_and_not_what_is_read_one_at_a_time() {
        let kind = Some(pipeline_request::request::Kind::Write(write(4, 2, 1).into()));
        let request = pipeline_request::Request { request_id: 7, kind };
        let expected = 3 * (REQUESTS.bytes + 4 * PIPELINED_ATOMIC_WRITES.bytes);
        assert_eq!(needed(&PipelineRequest { requests: vec![request; 3] }, PipelineRequest::ELEMENTS), Some(expected));
    }

    #[test]
    fn a_pipelined_message_is_held_to_what_its_atomic_writes_become() {
        let kind = Some(pipeline_request::request::Kind::Write(write(1_000, 1, 0).into()));
        let request = pipeline_request::Request { request_id: 7, kind };
        let message = |requests| PipelineRequest { requests: vec![request.clone(); requests] };
        let (fitting, too_many) = (message(175), message(400));
        assert!(fitting.encoded_len() > 1024 * 1024, "more of the smallest than our client puts into one message");
        assert!(needed(&fitting, PipelineRequest::ELEMENTS).is_some());
        assert!(needed(&too_many, PipelineRequest::ELEMENTS).is_none());
    }

    #[test]
    fn one_event_too_many_is_refused_and_one_less_is_not() {
        let full = (MESSAGE_ELEMENTS_BYTES_MAX - ATOMIC_WRITES.bytes) / EVENTS.bytes;
        assert!(needed(&write(1, full, 0), WriteRequest::ELEMENTS).is_some());
        assert!(needed(&write(1, full + 1, 0), WriteRequest::ELEMENTS).is_none());
    }

    #[test]
    fn the_atomic_write_with_most_events_and_tags_is_within_the_bound() {
        use cairn_machine::limits::{ATOMIC_WRITE_EVENTS_MAX, TAGS_MAX};
        assert!(needed(&write(1, ATOMIC_WRITE_EVENTS_MAX, TAGS_MAX), WriteRequest::ELEMENTS).is_some());
    }

    fn is_too_large<Received: ServiceMessage>(message: &Received) -> bool {
        let outcome = read::<Received>(message.encode_to_vec().into());
        outcome.map_err(|status| assert_eq!(status.message(), too_many().message())).is_err()
    }

    #[test]
    fn the_shortest_messages_with_an_element_too_many_are_refused_and_those_with_one_less_are_read() {
        let events = (MESSAGE_ELEMENTS_BYTES_MAX - ATOMIC_WRITES.bytes) / EVENTS.bytes;
        let atomic_writes = (MESSAGE_ELEMENTS_BYTES_MAX - REQUESTS.bytes) / PIPELINED_ATOMIC_WRITES.bytes;
        for more in [0, 1] {
            let empty_events = vec![AtomicWrite { events: vec![Event::default(); events + more] }];
            assert_eq!(is_too_large(&WriteRequest { atomic_writes: empty_events, ..WriteRequest::default() }), more == 1);
            let empty_writes = PipelinedWrite { atomic_writes: vec![Bytes::new(); atomic_writes + more], ..Default::default() };
            let request =
                pipeline_request::Request { request_id: 0, kind: Some(pipeline_request::request::Kind::Write(empty_writes)) };
            assert_eq!(is_too_large(&PipelineRequest { requests: vec![request] }), more == 1);
        }
    }

    #[test]
    fn any_bytes_are_counted_or_refused_without_a_panic() {
        proptest::proptest!(|(bytes: Vec<u8>)| {
            let mut left = 1000;
            let _ = count(&bytes, PipelineRequest::ELEMENTS, &mut left);
            proptest::prop_assert!(left <= 1000);
        });
    }
}
