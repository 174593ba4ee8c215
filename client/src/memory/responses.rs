//! Response helpers of the in-memory services, including fault injection.

use std::pin::Pin;

use bytes::Bytes;
use cairn_api::v1::ShortAnswer;
use cairn_api::wire::event::event_len;
use cairn_machine::StoredEvent;
use futures::{Stream, StreamExt};
use tonic::{Response, Status};

use super::cluster_state::{ClusterState, RequestError, StreamEnd};

/// Maximum number of events in one message.
pub(super) const MESSAGE_EVENTS_MAX: usize = 256;
/// Maximum size of the events in a message that has more than one.
const MESSAGE_BYTES_TARGET: usize = 1024 * 1024;
/// Snapshot bytes per message.
const MESSAGE_BYTES: usize = 256 * 1024;

pub(super) type Messages<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// Applies the injected stream fault, if any.
pub(super) fn until_broken<M: Send + 'static>(
    cluster: &ClusterState,
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Messages<M> {
    let Some((messages_max, end)) = cluster.stream_end() else { return messages.boxed() };
    let mut count = 0;
    let messages = messages.then(move |message| {
        count += 1;
        let is_complete = count <= messages_max;
        async move {
            match end {
                _ if is_complete => message,
                StreamEnd::Break => Err(broken()),
                StreamEnd::Silence => std::future::pending().await,
            }
        }
    });
    messages.boxed()
}

/// Packs all messages of a stream into one inline response. Declines if they are too large or one is an error.
pub(super) fn inline_response(mut messages: impl Iterator<Item = Result<impl prost::Message, Status>>) -> ShortAnswer {
    let mut response = ShortAnswer::default();
    let is_complete = messages.all(|message| message.is_ok_and(|message| response.push(&message).is_ok()));
    if is_complete { response } else { response.declined() }
}

/// The status that a caller sees when its connection fails. It carries no `Failure` from a node.
pub(super) fn broken() -> Status {
    Status::unknown("connection lost")
}

/// Converts a result into the response of a unary RPC.
pub(super) async fn unary_response<T>(response: Result<T, RequestError>) -> Result<Response<T>, Status> {
    match response {
        Ok(response) => Ok(Response::new(response)),
        Err(RequestError::Failure(failure)) => Err((*failure).into()),
        Err(RequestError::Break) => Err(broken()),
        Err(RequestError::Silence) => std::future::pending().await,
    }
}

/// Truncates `events` to fit one message. Returns `true` if none was removed.
pub(super) fn truncate_to_message<T>(events: &mut Vec<T>, stored: impl Fn(&T) -> &StoredEvent) -> bool {
    let kept = count_that_fits(events.iter().map(stored));
    let is_complete = kept == events.len();
    events.truncate(kept);
    is_complete
}

/// How many of `events` fit one message. The first always does.
pub(super) fn count_that_fits<'a>(events: impl Iterator<Item = &'a StoredEvent>) -> usize {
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
