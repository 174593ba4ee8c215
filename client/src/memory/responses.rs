//! Response helpers of the in-memory services, including fault injection.

use std::pin::Pin;

use bytes::Bytes;
use cairn_api::v1::ShortAnswer;
use cairn_api::wire::event::event_len;
use cairn_machine::StoredEvent;
use futures::{Stream, StreamExt};
use tonic::{Response, Status};

use super::world::{RequestError, StreamEnd, World};

/// Maximum number of events in one message.
pub(super) const MESSAGE_EVENTS_MAX: usize = 256;
/// Maximum size of the events in a message that has more than one.
const MESSAGE_BYTES_TARGET: usize = 1024 * 1024;
/// Snapshot bytes per message.
const MESSAGE_BYTES: usize = 256 * 1024;

pub(super) type Messages<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// Applies the injected stream fault, if any.
pub(super) fn until_broken<M: Send + 'static>(
    world: &World,
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Messages<M> {
    let Some((whole, end)) = world.stream_end() else { return messages.boxed() };
    let mut count = 0;
    let messages = messages.then(move |message| {
        count += 1;
        let is_whole = count <= whole;
        async move {
            match end {
                _ if is_whole => message,
                StreamEnd::Break => Err(broken()),
                StreamEnd::Silence => std::future::pending().await,
            }
        }
    });
    messages.boxed()
}

/// Packs all messages of a stream into one inline response. Declines if they are too large or one is an error.
pub(super) fn short_answer(mut messages: impl Iterator<Item = Result<impl prost::Message, Status>>) -> ShortAnswer {
    let mut answer = ShortAnswer::default();
    let is_whole = messages.all(|message| message.is_ok_and(|message| answer.push(&message).is_ok()));
    if is_whole { answer } else { answer.declined() }
}

/// The status that a caller sees when its connection fails. It carries no `Failure` from a node.
pub(super) fn broken() -> Status {
    Status::unknown("connection lost")
}

/// Converts a result into the response of a unary RPC.
pub(super) async fn unary_response<T>(answer: Result<T, RequestError>) -> Result<Response<T>, Status> {
    match answer {
        Ok(answer) => Ok(Response::new(answer)),
        Err(RequestError::Failure(failure)) => Err((*failure).into()),
        Err(RequestError::Break) => Err(broken()),
        Err(RequestError::Silence) => std::future::pending().await,
    }
}

/// Truncates `events` to fit one message. Returns `true` if none was removed.
pub(super) fn cut<T>(events: &mut Vec<T>, stored: impl Fn(&T) -> &StoredEvent) -> bool {
    let kept = fitting(events.iter().map(stored));
    let is_whole = kept == events.len();
    events.truncate(kept);
    is_whole
}

/// How many of `events` fit one message. The first always does.
pub(super) fn fitting<'a>(events: impl Iterator<Item = &'a StoredEvent>) -> usize {
    let mut bytes = 0;
    let fits = |(index, stored): &(usize, &StoredEvent)| {
        bytes += event_len(&stored.event);
        *index == 0 || bytes <= MESSAGE_BYTES_TARGET
    };
    events.enumerate().take_while(fits).count()
}

/// Splits a snapshot into message-sized pieces.
pub(super) fn data_messages(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(MESSAGE_BYTES))))
}
