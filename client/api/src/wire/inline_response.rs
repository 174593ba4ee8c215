//! `cairn.v1.ShortAnswer`: all messages of a stream in one answer of a pipeline.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::v1::ShortAnswer;
use crate::wire::bounded_codec::malformed;

/// What the messages of a short answer take together at most, in bytes. Beside more, a call of its own costs little.
pub const SHORT_ANSWER_BYTES_MAX: usize = 128 * 1024;

/// A stream is more than [`SHORT_ANSWER_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLong;

impl ShortAnswer {
    /// Adds the next message of the stream.
    ///
    /// # Errors
    /// [`TooLong`]: the answer is to be [declined](Self::declined).
    pub fn push(&mut self, message: &impl Message) -> Result<(), TooLong> {
        if self.bytes() + message.encoded_len() > SHORT_ANSWER_BYTES_MAX {
            return Err(TooLong);
        }
        self.messages.push(message.encode_to_vec().into());
        Ok(())
    }

    /// Without its messages: who has asked makes the call itself.
    #[must_use]
    pub fn declined(self) -> Self {
        Self { messages: Vec::new(), ..self }
    }

    /// Whether it was [declined](Self::declined): a stream has one message at least.
    #[must_use]
    pub fn is_declined(&self) -> bool {
        self.messages.is_empty()
    }

    /// What its messages take, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.messages.iter().map(Bytes::len).sum()
    }

    /// The messages, as the call would have brought them; none if it was declined.
    #[must_use]
    pub fn into_messages<M: Message + Default>(self) -> Option<impl Iterator<Item = Result<M, Status>>> {
        let decode = |message| M::decode(message).map_err(|error| malformed(&error));
        (!self.is_declined()).then(|| self.messages.into_iter().map(decode))
    }
}
