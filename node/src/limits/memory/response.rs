//! Response bodies whose messages stay charged until they are written to the socket.
//!
//! Streams are framed here and not by tonic, whose buffer keeps the size of its largest message for as long as the stream lasts.

use std::convert::Infallible;
use std::marker::PhantomData;

use bytes::{BufMut, Bytes};
use cairn_api::wire::bounded_codec::ServiceMessage;
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body::Frame;
use http_body_util::StreamBody;
use tonic::Status;
use tonic::body::Body;

use super::request::PREFIX_BYTES;
use super::{Account, Charge};

/// [Framed](Account::frame) messages. An error ends the stream with its status.
pub(crate) type Frames = BoxStream<'static, Result<Bytes, Status>>;

/// A stream of `T` that starts once it has its connection's account.
pub(crate) struct ResponseStream<T> {
    pub(super) start: Start,
    message: PhantomData<fn() -> T>,
}

pub(super) type Start = Box<dyn FnOnce(Account) -> Frames + Send>;

impl<T> ResponseStream<T> {
    pub(crate) fn new(start: impl FnOnce(Account) -> Frames + Send + 'static) -> Self {
        Self { start: Box::new(start), message: PhantomData }
    }

    /// The same bytes as a stream of another message type, which must have the same wire format.
    pub(crate) fn with_same_encoding<U>(self) -> ResponseStream<U> {
        ResponseStream { start: self.start, message: PhantomData }
    }

    /// Starts the stream and decodes it again, for a reader inside the node.
    pub(crate) fn read_with(self, account: Account) -> impl futures::Stream<Item = Result<T, Status>> + Unpin
    where
        T: ServiceMessage,
    {
        let decode = |frame: Bytes| T::take(frame.slice(PREFIX_BYTES..)).map_err(|error| Status::internal(error.to_string()));
        (self.start)(account).map(move |frame| decode(frame?))
    }

    #[cfg(test)]
    pub(crate) fn messages(self) -> impl futures::Stream<Item = Result<T, Status>> + Unpin
    where
        T: ServiceMessage,
    {
        self.read_with(Account::for_test())
    }
}

struct Charged<B> {
    bytes: B,
    _charge: Charge,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Charged<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

impl Account {
    /// Encodes a message with its gRPC prefix.
    pub(crate) fn frame(&self, message: &impl ServiceMessage) -> Bytes {
        let length = message.wire_len();
        let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
        frame.put_u8(0);
        frame.put_u32(u32::try_from(length).expect("a response is far smaller than 4 GiB"));
        message.put(&mut frame);
        self.charged(frame)
    }

    /// Charges bytes for as long as they exist.
    pub(crate) fn charged(&self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(Charged { _charge: self.charge(bytes.as_ref().len()), bytes })
    }
}

/// The body of a stream: its messages, then the trailers with its status.
pub(super) fn body(frames: Frames) -> Body {
    let frames = futures::stream::unfold(Some(frames), |frames| async move {
        let mut frames = frames?;
        let status = match frames.next().await {
            Some(Ok(frame)) => return Some((Frame::data(frame), Some(frames))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = http::HeaderMap::new();
        status.add_header(&mut trailers).expect("the message and details are encoded as legal header values");
        Some((Frame::trailers(trailers), None))
    });
    Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))
}
