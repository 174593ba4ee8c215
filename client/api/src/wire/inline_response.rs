//! Inline read responses (`cairn.v1.ShortAnswer`): all messages of a stream in one pipeline response.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::v1::ShortAnswer;
use crate::wire::bounded_codec::malformed;

/// The maximum total size of the messages in an inline response. For larger reads, the overhead of a separate RPC is small.
pub const INLINE_RESPONSE_BYTES_MAX: usize = 128 * 1024;

/// The stream exceeds [`INLINE_RESPONSE_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLong;

impl ShortAnswer {
    /// Appends the next message of the stream.
    ///
    /// # Errors
    /// [`TooLong`] if the message does not fit. The inline read must then be [declined](Self::declined).
    pub fn push(&mut self, message: &impl Message) -> Result<(), TooLong> {
        if self.bytes() + message.encoded_len() > INLINE_RESPONSE_BYTES_MAX {
            return Err(TooLong);
        }
        self.messages.push(message.encode_to_vec().into());
        Ok(())
    }

    /// Drops the messages, so that the caller falls back to the streaming RPC.
    #[must_use]
    pub fn declined(self) -> Self {
        Self { messages: Vec::new(), ..self }
    }

    /// Whether the inline read was [declined](Self::declined). A complete stream has at least one message.
    #[must_use]
    pub fn is_declined(&self) -> bool {
        self.messages.is_empty()
    }

    /// The total size of the messages in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.messages.iter().map(Bytes::len).sum()
    }

    /// Decodes the messages that the streaming RPC would have returned. Returns `None` if the inline read was declined.
    #[must_use]
    pub fn into_messages<M: Message + Default>(self) -> Option<impl Iterator<Item = Result<M, Status>>> {
        let decode = |message| M::decode(message).map_err(|error| malformed(&error));
        (!self.is_declined()).then(|| self.messages.into_iter().map(decode))
    }
}
