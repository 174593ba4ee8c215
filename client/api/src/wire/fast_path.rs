//! Fast path for the most common pipeline messages: write requests, and responses for a single stored atomic write.
//!
//! Generated code moves keys and integers byte by byte through a generic buffer, and recomputes the length of a nested message at
//! every enclosing level. For such a response that costs more than the state machine spends on the write. This module decodes
//! both messages and encodes the response, assuming the canonical field order. Anything else falls back to generated code.
//!
//! Invariant: encoding and decoding give the same results as generated code, except that unknown groups may nest one level
//! deeper.

use bytes::{BufMut, Bytes};
use cairn_machine::{BufferedSink, Sink};
use prost::Message;
use prost::encoding::{WireType, message};

use crate::v1::pipeline_request::{Request, request};
use crate::v1::pipeline_response::{Response, response};
use crate::v1::write_outcome::{self, Stored};
use crate::v1::{PipelinedWrite, WriteOutcome, WriteResponse};
use crate::wire::event::{delimited, key, length_delimited_len, number_len, put_length, put_number, varint};
use crate::wire::field_numbers::{AFTER, ATOMIC_WRITES, EPOCH, PERSISTENCE_ID, REQUEST_ID, REQUESTS, WRITE, WRITER_ID};
use crate::wire::write_response::{HIGHEST, OUTCOMES};

// Field numbers of `cairn.v1.PipelineResponse` and its `Response`.
const RESPONSES: u32 = 1;
const RESPONSE_ID: u32 = 1;
const WRITE_RESPONSE: u32 = 3;
// Field numbers of `cairn.v1.WriteOutcome` and `WriteOutcome.Stored`.
const STORED: u32 = 1;
const PREVIOUS: u32 = 1;
const POSITION: u32 = 2;
const TIMESTAMP: u32 = 3;

/// Decodes a `cairn.v1.PipelineRequest`. Returns `None` if it is malformed or has unknown top-level fields.
pub(crate) fn take_requests(message: &Bytes) -> Option<Vec<Request>> {
    take_each(message, REQUESTS, |fields| take_write(message, fields))
}

/// Like [`take_requests`], for a `cairn.v1.PipelineResponse`.
pub(crate) fn take_responses(message: &Bytes) -> Option<Vec<Response>> {
    take_each(message, RESPONSES, |fields| StoredResponse::take(fields).map(Response::from))
}

fn take_each<T: Message + Default>(message: &Bytes, field: u32, fast_path: impl Fn(Fields<'_>) -> Option<T>) -> Option<Vec<T>> {
    let mut ahead = Fields(message);
    let count = std::iter::from_fn(|| ahead.bytes(field)).count();
    let (mut taken, mut rest) = (Vec::with_capacity(ahead.end(count)?), Fields(message));
    while let Some(fields) = rest.bytes(field) {
        taken.push(fast_path(Fields(fields)).or_else(|| T::decode(message.slice_ref(fields)).ok())?);
    }
    Some(taken)
}

/// `fields` must be a subslice of `message`. The write shares memory with `message`.
fn take_write(message: &Bytes, mut fields: Fields<'_>) -> Option<Request> {
    let request_id = fields.number(REQUEST_ID).unwrap_or(0).cast_unsigned();
    let mut fields = fields.last(WRITE)?;
    let shared = |bytes| message.slice_ref(bytes);
    let write = PipelinedWrite {
        persistence_id: fields.bytes(PERSISTENCE_ID).map(shared).unwrap_or_default(),
        writer_id: fields.bytes(WRITER_ID).map(shared).unwrap_or_default(),
        epoch: fields.number(EPOCH),
        after: fields.number(AFTER),
        atomic_writes: std::iter::from_fn(|| fields.bytes(ATOMIC_WRITES)).map(shared).collect(),
    };
    fields.end(Request { request_id, kind: Some(request::Kind::Write(write)) })
}

/// The number of bytes that [`put_responses`] writes.
pub(crate) fn responses_len(responses: &[Response]) -> usize {
    let len = |response| StoredResponse::of(response).map_or_else(|| response.encoded_len(), |fast| fast.lengths().response);
    responses.iter().map(len).map(length_delimited_len).sum()
}

/// Encodes a `cairn.v1.PipelineResponse`.
pub(crate) fn put_responses(responses: &[Response], target: &mut impl BufMut) {
    for response in responses {
        match StoredResponse::of(response) {
            Some(fast) => fast.put(&mut BufferedSink::new(target)),
            None => message::encode(RESPONSES, response, target),
        }
    }
}

/// The response to a write whose single atomic write was stored.
struct StoredResponse {
    request_id: u64,
    highest: i64,
    stored: Stored,
}

/// The content lengths of a [`StoredResponse`]'s nested messages, innermost first.
struct Lengths {
    stored: usize,
    outcome: usize,
    write: usize,
    response: usize,
}

impl StoredResponse {
    fn of(response: &Response) -> Option<Self> {
        let Some(response::Kind::Write(WriteResponse { highest, outcomes })) = &response.kind else { return None };
        let [WriteOutcome { kind: Some(write_outcome::Kind::Stored(stored)) }] = outcomes[..] else { return None };
        Some(Self { request_id: response.request_id, highest: *highest, stored })
    }

    fn lengths(&self) -> Lengths {
        let Stored { previous, position, timestamp_micros } = self.stored;
        let stored = number_len(previous) + number_len(position) + number_len(timestamp_micros);
        let outcome = length_delimited_len(stored);
        let write = number_len(self.highest) + length_delimited_len(outcome);
        Lengths { stored, outcome, write, response: number_len(self.request_id.cast_signed()) + length_delimited_len(write) }
    }

    fn put(&self, out: &mut impl Sink) {
        let lengths = self.lengths();
        put_length(out, RESPONSES, lengths.response);
        put_number(out, RESPONSE_ID, self.request_id.cast_signed());
        put_length(out, WRITE_RESPONSE, lengths.write);
        put_number(out, HIGHEST, self.highest);
        put_length(out, OUTCOMES, lengths.outcome);
        put_length(out, STORED, lengths.stored);
        put_number(out, PREVIOUS, self.stored.previous);
        put_number(out, POSITION, self.stored.position);
        put_number(out, TIMESTAMP, self.stored.timestamp_micros);
    }

    fn take(mut fields: Fields<'_>) -> Option<Self> {
        let request_id = fields.number(RESPONSE_ID).unwrap_or(0).cast_unsigned();
        let mut fields = fields.last(WRITE_RESPONSE)?;
        let highest = fields.number(HIGHEST).unwrap_or(0);
        let mut fields = fields.last(OUTCOMES)?.last(STORED)?;
        let mut number = |field| fields.number(field).unwrap_or(0);
        let stored = Stored { previous: number(PREVIOUS), position: number(POSITION), timestamp_micros: number(TIMESTAMP) };
        fields.end(Self { request_id, highest, stored })
    }
}

impl From<StoredResponse> for Response {
    fn from(StoredResponse { request_id, highest, stored }: StoredResponse) -> Self {
        let outcomes = [WriteOutcome { kind: Some(write_outcome::Kind::Stored(stored)) }].into();
        Self { request_id, kind: Some(response::Kind::Write(WriteResponse { highest, outcomes })) }
    }
}

/// A cursor over fields in canonical order. An unexpected field is never consumed, so [`Self::end`] then fails.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    // These methods are so short that a call would cost more than their work.
    #[inline(always)]
    fn next<T>(&mut self, key: u8, take: impl FnOnce(&mut &'a [u8]) -> Option<T>) -> Option<T> {
        let mut rest = self.0.strip_prefix(&[key])?;
        take(&mut rest).inspect(|_| self.0 = rest)
    }

    /// Consumes the next field if it is the varint field `field`.
    #[inline(always)]
    fn number(&mut self, field: u32) -> Option<i64> {
        self.next(key(field, WireType::Varint), varint).map(u64::cast_signed)
    }

    /// Consumes the next field if it is the length-delimited field `field`.
    #[inline(always)]
    fn bytes(&mut self, field: u32) -> Option<&'a [u8]> {
        self.next(key(field, WireType::LengthDelimited), delimited)
    }

    /// Descends into the nested message `field`, if it is the only remaining field.
    #[inline(always)]
    fn last(mut self, field: u32) -> Option<Self> {
        let inside = self.bytes(field)?;
        self.end(Self(inside))
    }

    /// Returns `read` if all fields were consumed.
    #[inline(always)]
    fn end<T>(self, read: T) -> Option<T> {
        self.0.is_empty().then_some(read)
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::v1::{ClaimRequest, Failure, PipelineRequest, PipelineResponse};
    use crate::wire::bounded_codec::ServiceMessage;

    /// An integer of any encoded length. Often 0, which is omitted on the wire.
    fn number() -> impl Strategy<Value = i64> {
        prop_oneof![Just(0), (any::<u64>(), 0..64u32).prop_map(|(bits, shift)| (bits >> shift).cast_signed())]
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop_oneof![vec(any::<u8>(), 0..3), vec(any::<u8>(), 120..140)].prop_map(Bytes::from)
    }

    fn write() -> impl Strategy<Value = request::Kind> {
        let fields = (bytes(), bytes(), option::of(number()), option::of(number()), vec(bytes(), 0..3));
        fields.prop_map(|(persistence_id, writer_id, epoch, after, atomic_writes)| {
            request::Kind::Write(PipelinedWrite { persistence_id, writer_id, epoch, after, atomic_writes: atomic_writes.into() })
        })
    }

    fn requests() -> impl Strategy<Value = PipelineRequest> {
        let kind = prop_oneof![3 => write(), 1 => Just(request::Kind::Claim(ClaimRequest::default()))];
        let request =
            (number(), option::weighted(0.9, kind)).prop_map(|(id, kind)| Request { request_id: id.cast_unsigned(), kind });
        vec(request, 0..4).prop_map(|requests| PipelineRequest { requests })
    }

    fn stored() -> impl Strategy<Value = Stored> {
        [number(), number(), number()].prop_map(|[previous, position, timestamp_micros]| Stored {
            previous,
            position,
            timestamp_micros,
        })
    }

    fn responses() -> impl Strategy<Value = PipelineResponse> {
        let outcome = prop_oneof![4 => stored().prop_map(write_outcome::Kind::Stored), 1 => Just(write_outcome::Kind::Refused(Box::default()))];
        let outcomes = vec(option::weighted(0.9, outcome).prop_map(|kind| WriteOutcome { kind }), 0..3);
        let write = (number(), outcomes)
            .prop_map(|(highest, outcomes)| response::Kind::Write(WriteResponse { highest, outcomes: outcomes.into() }));
        let kind = prop_oneof![5 => write, 1 => Just(response::Kind::Failure(Failure::default()))];
        let response =
            (number(), option::weighted(0.9, kind)).prop_map(|(id, kind)| Response { request_id: id.cast_unsigned(), kind });
        vec(response, 0..4).prop_map(|responses| PipelineResponse { responses })
    }

    /// Mutations, each replacing up to three bytes. Small byte values are valid keys and lengths, so some results are
    /// well-formed.
    type Mutations = Vec<(Index, usize, Vec<u8>)>;

    fn mutations() -> impl Strategy<Value = Mutations> {
        let byte = prop_oneof![3 => 0..0x30u8, 1 => Just(0x80), 1 => any::<u8>()];
        vec((any::<Index>(), 0..4usize, vec(byte, 0..4)), 0..3)
    }

    fn assert_decodes_like_generated_code<M: ServiceMessage + PartialEq + Debug>(message: &M, mutations: Mutations) {
        let mut bytes = message.encode_to_vec();
        for (index, cut, put) in mutations {
            let from = index.index(bytes.len() + 1);
            bytes.splice(from..bytes.len().min(from + cut), put);
        }
        let bytes = Bytes::from(bytes);
        assert_eq!(M::take(bytes.clone()), M::decode(bytes));
    }

    fn within(field: u32, fields: &[u8]) -> Vec<u8> {
        let mut message = Vec::new();
        put_length(&mut message, field, fields.len());
        [&message, fields].concat()
    }

    #[test]
    fn repeated_reordered_and_unknown_fields_decode_like_generated_code() {
        // Varint fields 1 to 4 and 9, empty fields 1, 2, 3 and 5, and a non-minimal varint.
        let fields: [&[u8]; 10] =
            [&[8, 9], &[16, 9], &[24, 9], &[32, 9], &[72, 9], &[10, 0], &[18, 0], &[26, 0], &[42, 0], &[24, 0x89, 0]];
        let paths: [&[u32]; 2] = [&[REQUESTS, WRITE], &[RESPONSES, WRITE_RESPONSE, OUTCOMES, STORED]];
        for (path, more) in paths.into_iter().flat_map(|path| fields.map(|more| (path, more))) {
            for level in 0..=path.len() {
                let more_at = |here: usize| if here == level { more } else { &[] };
                let innermost = [&[24, 7], more_at(path.len())].concat();
                let wrap = |inside: Vec<u8>, (here, field): (usize, &u32)| [&within(*field, &inside), more_at(here)].concat();
                let bytes = Bytes::from(path.iter().enumerate().rev().fold(innermost, wrap));
                assert_eq!(PipelineRequest::take(bytes.clone()), PipelineRequest::decode(bytes.clone()));
                assert_eq!(PipelineResponse::take(bytes.clone()), PipelineResponse::decode(bytes));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn responses_encode_like_generated_code(message in responses()) {
            let mut bytes = Vec::new();
            message.put(&mut bytes);
            prop_assert_eq!(message.wire_len(), bytes.len());
            prop_assert_eq!(bytes, message.encode_to_vec());
        }

        #[test]
        fn mutated_requests_decode_like_generated_code(message in requests(), mutations in mutations()) {
            assert_decodes_like_generated_code(&message, mutations);
        }

        #[test]
        fn mutated_responses_decode_like_generated_code(message in responses(), mutations in mutations()) {
            assert_decodes_like_generated_code(&message, mutations);
        }

        #[test]
        fn writes_and_stored_responses_take_the_fast_path(kind in write(), stored in stored(), highest in number()) {
            let request = Request { request_id: 7, kind: Some(kind) };
            let bytes = Bytes::from(request.encode_to_vec());
            prop_assert!(take_write(&bytes, Fields(&bytes)).is_some());
            let message = PipelineRequest { requests: vec![request; 2] };
            prop_assert_eq!(take_requests(&message.encode_to_vec().into()), Some(message.requests));

            let response = Response::from(StoredResponse { request_id: 7, highest, stored });
            prop_assert!(StoredResponse::of(&response).is_some());
            prop_assert!(StoredResponse::take(Fields(&response.encode_to_vec())).is_some());
            let message = PipelineResponse { responses: vec![response; 2] };
            prop_assert_eq!(take_responses(&message.encode_to_vec().into()), Some(message.responses));
        }
    }
}
