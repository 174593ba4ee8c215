//! Server streams with back-pressure: a task produces messages and the connection consumes them. A reader that stalls for too
//! long loses its stream.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::Failure;
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::mpsc;
use tonic::Status;

use crate::admission::stream_permits::Permit;
use crate::rpc_error::RETRY_SOON;
use crate::shards::Core;

/// Messages buffered per stream: enough to read ahead, and few enough for many readers.
const READY_MAX: usize = 2;

/// A reader that has stalled for this long is evicted as soon as another request finds no permit.
const EVICTABLE_AFTER: Duration = Duration::from_secs(10);

/// The response of a streaming RPC.
pub(crate) type ResponseStream<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A message, and its share of the unread count.
type Ready<T> = (T, Option<Arc<()>>);

/// A producer's end of a stream. Holds the stream's permit.
pub(crate) struct Sink<T> {
    messages: mpsc::Sender<Ready<T>>,
    stalled: Duration,
    permit: Permit,
}

/// Why a producer stopped early.
pub(crate) enum End {
    /// The error is sent to the reader.
    Failed(Failure),
    /// The reader is gone, or accepts no more.
    Gone,
}

impl From<Failure> for End {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// The destination of a response's messages: a stream, or an [inline read](super::inline_read).
pub(crate) trait Outlet<T>: Send {
    /// Sends the next message.
    fn put(&mut self, message: T) -> impl Future<Output = Result<(), End>> + Send;
}

impl<T: Send> Outlet<T> for Sink<T> {
    async fn put(&mut self, message: T) -> Result<(), End> {
        self.send(message).await
    }
}

impl<T> Sink<T> {
    /// The number of unread messages in all streams of this kind, plus one.
    pub(crate) fn unread(&self) -> usize {
        self.permit.unread.strong_count().max(1)
    }

    /// Sends a message, waiting for buffer space.
    pub(crate) async fn send(&self, message: T) -> Result<(), End> {
        let ready = (message, self.permit.unread.upgrade());
        let evicted = async {
            tokio::time::sleep(EVICTABLE_AFTER).await;
            // Discards a signal from before this reader could be evicted. A caller that still needs a permit will retry.
            let _ = self.permit.wanted.notified().now_or_never();
            self.permit.wanted.notified().await;
        };
        tokio::select! {
            biased;
            sent = self.messages.send(ready) => sent.map_err(|_| End::Gone),
            // The client resumes from its position when it reads again.
            _ = tokio::time::timeout(self.stalled, evicted) => {
                Err(End::Failed(Failure::overloaded("unread responses", RETRY_SOON)))
            }
        }
    }
}

/// Spawns a producer and returns its stream. Dropping the stream stops the producer and releases its permit.
pub(crate) fn produce<T, F, Fut>(core: &Core, permit: Permit, producer: F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: FnOnce(Sink<T>) -> Fut,
    Fut: Future<Output = Result<(), End>> + Send + 'static,
{
    produce_with_timeout(Duration::from_millis(core.settings.limits.stalled_reader_ms), permit, producer)
}

/// Like [`produce`], with an explicit stall timeout.
fn produce_with_timeout<T, F, Fut>(stalled: Duration, permit: Permit, producer: F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: FnOnce(Sink<T>) -> Fut,
    Fut: Future<Output = Result<(), End>> + Send + 'static,
{
    let (messages, ready) = mpsc::channel(READY_MAX);
    let sink = Sink { messages: messages.clone(), stalled, permit };
    let work = producer(sink);
    let (end, ended) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let outcome = tokio::select! {
            biased;
            () = messages.closed() => Err(End::Gone),
            outcome = work => outcome,
        };
        // The final status has its own channel, so that it is delivered even if the message buffer is full.
        let _ = end.send(match outcome {
            Err(End::Failed(failure)) => Err(Status::from(failure)),
            Ok(()) | Err(End::Gone) => Ok(()),
        });
    });
    let messages = tokio_stream::wrappers::ReceiverStream::new(ready).map(|(message, _unread)| Ok(message));
    // No status means that the producer panicked, which must not look like a complete stream.
    let end = futures::stream::once(ended)
        .filter_map(async |end| end.unwrap_or_else(|_| Err(Status::internal("the response stream was aborted"))).err().map(Err));
    Box::pin(messages.chain(end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::stream_permits::PermitPool;

    #[tokio::test]
    async fn stream_fails_if_its_producer_panics() {
        let permit = PermitPool::new(1).take().expect("is free");
        let responses = produce_with_timeout(Duration::from_secs(1), permit, |sink: Sink<u8>| async move {
            sink.send(1).await?;
            panic!("in the middle")
        });
        let responses: Vec<_> = responses.collect().await;
        assert!(matches!(&responses[..], [Ok(1), Err(status)] if status.code() == tonic::Code::Internal), "{responses:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_stalled_reader_is_evicted_per_rejected_request() {
        let permits = PermitPool::new(2);
        let _unread = [(); 2].map(|()| {
            let permit = permits.take().expect("is free");
            produce_with_timeout(EVICTABLE_AFTER * 10, permit, |sink: Sink<u8>| async move {
                loop {
                    sink.send(1).await?;
                }
            })
        });
        assert!(permits.take().is_none());
        tokio::time::sleep(EVICTABLE_AFTER * 2).await;
        assert_eq!(permits.free(), 0, "no request has arrived since they became evictable");
        assert!(permits.take().is_none());
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(permits.free(), 1);
    }
}
