//! Answers of the services in memory, and how they fail where they shall.

use std::pin::Pin;

use bytes::Bytes;
use cairn_api::v1::ShortAnswer;
use cairn_api::wire::event::event_len;
use cairn_machine::StoredEvent;
use futures::{Stream, StreamExt};
use tonic::{Response, Status};

use super::world::{StreamEnd, Trouble, World};

/// Events in one message.
pub(super) const MESSAGE_EVENTS_MAX: usize = 256;
/// A message ends with the event with which it reaches so many bytes: far below what a receiver takes, with the largest event too.
const MESSAGE_BYTES_TARGET: usize = 1024 * 1024;
/// Bytes of a snapshot in one message.
const MESSAGE_BYTES: usize = 256 * 1024;

pub(super) type Messages<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// A stream that ends where it shall.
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

/// All messages of a stream in one answer, if they are little and nothing goes wrong.
pub(super) fn short_answer(mut messages: impl Iterator<Item = Result<impl prost::Message, Status>>) -> ShortAnswer {
    let mut answer = ShortAnswer::default();
    let is_whole = messages.all(|message| message.is_ok_and(|message| answer.push(&message).is_ok()));
    if is_whole { answer } else { answer.declined() }
}

/// What the caller of a broken connection sees: a status that no node has written.
pub(super) fn broken() -> Status {
    Status::unknown("the connection broke")
}

/// The answer to a unary call.
pub(super) async fn answered<T>(answer: Result<T, Trouble>) -> Result<Response<T>, Status> {
    match answer {
        Ok(answer) => Ok(Response::new(answer)),
        Err(Trouble::Failure(failure)) => Err((*failure).into()),
        Err(Trouble::Break) => Err(broken()),
        Err(Trouble::Silence) => std::future::pending().await,
    }
}

/// Keeps of some events those that fit one message; whether these are all.
pub(super) fn cut<T>(events: &mut Vec<T>, stored: impl Fn(&T) -> &StoredEvent) -> bool {
    let mut bytes = 0;
    let past_target = events.iter().position(|event| {
        bytes += event_len(&stored(event).event);
        bytes >= MESSAGE_BYTES_TARGET
    });
    let kept = past_target.map_or(events.len(), |last| last + 1);
    let is_whole = kept == events.len();
    events.truncate(kept);
    is_whole
}

/// A snapshot's bytes in pieces for messages.
pub(super) fn data_messages(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(MESSAGE_BYTES))))
}
