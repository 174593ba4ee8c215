//! Receives the gRPC messages of a request body, each in a buffer of its own that is charged before it is allocated.

use std::time::Duration;

use bytes::{Buf, Bytes};
use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::{Failure, Reason};
use cairn_api::wire::bounded_codec::{self, ServiceMessage};
use http_body_util::BodyExt;
use tokio::time::Instant;
use tonic::body::Body;

use super::{Account, Reservation};
use crate::error::rpc_error::from_decode_status;

/// A gRPC message starts with a compression flag and its length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Timeout for the next bytes of a message that has begun.
const STALL_MAX: Duration = Duration::from_secs(30);
/// A stream waits this long for memory, because a refusal ends it. A longer wait could block its whole connection.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(1);
const STREAM_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The messages of one call.
pub(crate) struct Requests {
    body: Body,
    account: Account,
    /// Received bytes that no message has taken yet: at most one HTTP/2 frame.
    rest: Bytes,
}

/// The memory of a message. A message that arrives in one piece needs none, because it is never waited for.
pub(crate) type Held = Option<Reservation>;

impl Requests {
    pub(super) fn new(body: Body, account: Account) -> Self {
        Self { body, account, rest: Bytes::new() }
    }

    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    /// The next message of a client stream, or `None` once the client has closed or cancelled it. Not cancel safe.
    pub(crate) async fn next<M: ServiceMessage>(&mut self) -> Result<Option<(M, Held)>, Failure> {
        let Some((frame, held)) = self.frame(Duration::MAX, STREAM_WAIT_MAX).await? else { return Ok(None) };
        let message = bounded_codec::read(frame.slice(PREFIX_BYTES..));
        let invalid = |status| from_decode_status(&status).unwrap_or_else(|| Failure::new(Reason::Invalid, status.message()));
        Ok(Some((message.map_err(invalid)?, held)))
    }

    /// The message of a call that has only one, with its prefix. The body is read to its end first, or a client could make the
    /// node hold the decoded message indefinitely.
    pub(super) async fn only(mut self) -> Result<Bytes, Failure> {
        let first = self.frame(STALL_MAX, Duration::ZERO).await?;
        while self.fill(STALL_MAX).await? {
            self.rest.clear();
        }
        Ok(first.map(|(frame, _held)| frame).unwrap_or_default())
    }

    /// Receives a message with its prefix. `idle_max` limits the wait for its first byte, and `wait_max` the wait for memory.
    async fn frame(&mut self, idle_max: Duration, wait_max: Duration) -> Result<Option<(Bytes, Held)>, Failure> {
        if !self.fill(idle_max).await? {
            return Ok(None);
        }
        let mut frame = Vec::with_capacity(PREFIX_BYTES);
        self.append(&mut frame, PREFIX_BYTES).await?;
        let length = declared_length(&frame)?;
        let held = if length > self.rest.len() { Some(self.reserve(length, wait_max).await?) } else { None };
        frame.reserve_exact(length);
        self.append(&mut frame, length).await?;
        Ok(Some((frame.into(), held)))
    }

    async fn reserve(&mut self, bytes: usize, wait_max: Duration) -> Result<Reservation, Failure> {
        let deadline = Instant::now() + wait_max;
        loop {
            match self.account.reserve_request(bytes) {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(STREAM_RETRY_INTERVAL).await,
                reserved => return reserved,
            }
        }
    }

    /// Moves the next `bytes` of the body to `frame`.
    async fn append(&mut self, frame: &mut Vec<u8>, mut bytes: usize) -> Result<(), Failure> {
        while bytes > 0 {
            if !self.fill(STALL_MAX).await? {
                return Err(Failure::new(Reason::Invalid, "the request ends inside a message"));
            }
            let taken = bytes.min(self.rest.len());
            frame.extend_from_slice(&self.rest[..taken]);
            self.rest.advance(taken);
            bytes -= taken;
        }
        Ok(())
    }

    /// Waits for more bytes if none are left. Returns false at the end of the body.
    async fn fill(&mut self, wait_max: Duration) -> Result<bool, Failure> {
        while self.rest.is_empty() {
            // An empty slice would keep the connection's read buffer alive.
            self.rest = Bytes::new();
            let frame = match wait_max {
                Duration::MAX => self.body.frame().await,
                _ => tokio::time::timeout(wait_max, self.body.frame()).await.map_err(|_| stalled(wait_max))?,
            };
            match frame {
                None => return Ok(false),
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                Some(Err(status)) => {
                    return Err(Failure::new(Reason::Unavailable, format!("the request was interrupted: {}", status.message())));
                }
            }
        }
        Ok(true)
    }
}

fn stalled(time: Duration) -> Failure {
    Failure::new(Reason::Unavailable, format!("timed out: no part of the request arrived for {} s", time.as_secs()))
}

fn declared_length(mut prefix: &[u8]) -> Result<usize, Failure> {
    if prefix.get_u8() != 0 {
        return Err(Failure::new(Reason::Invalid, "the message is compressed: turn compression off in the client"));
    }
    match prefix.get_u32() as usize {
        length @ ..=MESSAGE_BYTES_MAX => Ok(length),
        length => {
            Err(Failure::new(Reason::TooLarge, format!("the message has {length} bytes, and the limit is {MESSAGE_BYTES_MAX}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::UploadRequest;
    use futures::StreamExt;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use prost::Message;

    use super::*;

    fn upload(bytes: usize) -> UploadRequest {
        UploadRequest { data: vec![7; bytes].into(), ..UploadRequest::default() }
    }

    fn framed(message: &UploadRequest) -> Vec<u8> {
        [&[0][..], &u32::try_from(message.encoded_len()).unwrap().to_be_bytes(), &message.encode_to_vec()].concat()
    }

    /// A body that arrives in pieces, and then ends or stalls.
    fn requests(bytes: &[u8], piece_bytes: usize, ends: bool) -> Requests {
        let pieces: Vec<_> = bytes.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
        let frames = futures::stream::iter(pieces).map(|piece| Ok::<_, tonic::Status>(Frame::data(piece)));
        let frames = frames.chain(futures::stream::pending().take(usize::from(!ends)));
        Requests::new(Body::new(StreamBody::new(frames)), Account::for_test())
    }

    #[tokio::test]
    async fn messages_are_received_however_the_body_is_split() {
        let sent = [0, 3, 1_000, 0, 70].map(upload);
        for piece_bytes in [1, 2, 5, 6, 999, 10_000] {
            let mut requests = requests(&sent.iter().flat_map(framed).collect::<Vec<_>>(), piece_bytes, true);
            for message in &sent {
                assert_eq!(requests.next().await.unwrap().map(|(received, _)| received).as_ref(), Some(message));
            }
            assert!(requests.next::<UploadRequest>().await.unwrap().is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_message_is_invalid_if_the_body_ends_and_times_out_if_it_stalls() {
        let whole = framed(&upload(10));
        for length in 1..whole.len() {
            for (ends, reason) in [(true, Reason::Invalid), (false, Reason::Unavailable)] {
                assert_eq!(requests(&whole[..length], 3, ends).only().await.unwrap_err().reason(), reason);
            }
        }
        assert_eq!(requests(&whole, 3, false).only().await.unwrap_err().reason(), Reason::Unavailable);
    }
}
