//! A pipeline message assembled from pre-encoded requests.

use bytes::BufMut;
use cairn_api::v1::PipelineResponse;
use cairn_api::wire::bounded_codec::CountingDecoder;
use cairn_api::wire::event::{length_delimited_len, number_len, put_length, put_number};
use cairn_api::wire::field_numbers::{REQUEST_ID, REQUESTS, WRITE};
use cairn_machine::{BufferedSink, Sink};
use tonic::Status;
use tonic::codec::{Codec, EncodeBuf, Encoder};

use super::{Body, RequestKind};

impl RequestKind {
    /// The protobuf field number of this request type.
    fn field(self) -> u32 {
        match self {
            Self::Write => WRITE,
            Self::Claim => 3,
            Self::Highest => 4,
            Self::Replay => 5,
            Self::Recover | Self::RecoverWithoutClaim => 6,
            Self::DeleteTo => 7,
            Self::Save => 8,
            Self::DeleteSnapshots => 9,
        }
    }
}

/// Encodes to the same bytes as a `PipelineRequest` with these requests.
pub(super) struct Frame {
    requests: Vec<(u64, RequestKind, Body)>,
    encoded_len: usize,
}

impl Frame {
    pub(super) fn with_capacity(requests: usize) -> Self {
        Self { requests: Vec::with_capacity(requests), encoded_len: 0 }
    }

    pub(super) fn push(&mut self, request_id: u64, kind: RequestKind, body: Body) {
        self.encoded_len += length_delimited_len(request_len(request_id, &body));
        self.requests.push((request_id, kind, body));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    fn encode(self, buffer: &mut impl BufMut) {
        let out = &mut BufferedSink::new(buffer);
        for (request_id, kind, body) in self.requests {
            put_length(out, REQUESTS, request_len(request_id, &body));
            put_number(out, REQUEST_ID, request_id.cast_signed());
            put_length(out, kind.field(), body.len());
            out.put(&body);
        }
    }
}

fn request_len(request_id: u64, body: &[u8]) -> usize {
    number_len(request_id.cast_signed()) + length_delimited_len(body.len())
}

/// Encodes [`Frame`]s, and decodes responses into the generated type.
#[derive(Clone, Copy, Default)]
pub(super) struct PipelineCodec;

impl Codec for PipelineCodec {
    type Encode = Frame;
    type Decode = PipelineResponse;
    type Encoder = Self;
    type Decoder = CountingDecoder<PipelineResponse>;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self::Decoder {
        CountingDecoder::default()
    }
}

impl Encoder for PipelineCodec {
    type Item = Frame;
    type Error = Status;

    fn encode(&mut self, frame: Frame, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(frame.encoded_len());
        frame.encode(buffer);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::{ClaimRequest, HighestRequest, PipelineRequest, WriteRequest, pipeline_request};
    use prost::Message;

    use super::*;

    #[test]
    fn frame_encoding_matches_the_generated_message() {
        use pipeline_request::request::Kind;
        let write = WriteRequest { persistence_id: "a".repeat(300), after: Some(7), ..Default::default() };
        let claim = ClaimRequest { persistence_id: "b".to_owned(), writer_id: "w".to_owned(), epoch_read: 3 };
        let highest = HighestRequest { persistence_id: "c".to_owned(), freshness: None, acknowledged_only: false };
        let ids = [0u64, 127, 70_000];
        let mut frame = Frame::with_capacity(3);
        frame.push(ids[0], RequestKind::Write, write.encode_to_vec().into());
        frame.push(ids[1], RequestKind::Claim, claim.encode_to_vec().into());
        frame.push(ids[2], RequestKind::Highest, highest.encode_to_vec().into());
        let kinds = [Kind::Write(write.into()), Kind::Claim(claim), Kind::Highest(highest)];
        let requests = ids
            .into_iter()
            .zip(kinds)
            .map(|(request_id, kind)| pipeline_request::Request { request_id, kind: Some(kind) })
            .collect();
        let expected = PipelineRequest { requests }.encode_to_vec();
        assert_eq!(frame.encoded_len(), expected.len());
        let mut encoded = Vec::new();
        frame.encode(&mut encoded);
        assert_eq!(encoded, expected);
    }
}
