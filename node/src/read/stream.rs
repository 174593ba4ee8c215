//! Server streams with back-pressure: a task produces messages and the connection consumes them. A reader that stalls for too
//! long loses its stream.

use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::Failure;
use cairn_api::wire::bounded_codec::ServiceMessage;
use cairn_machine::limits::ATOMIC_WRITE_BYTES_MAX;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tonic::Status;

use crate::core::Core;
use crate::error::rpc_error::RETRY_SOON;
pub(crate) use crate::limits::memory::ResponseStream;
use crate::limits::memory::{Account, Frames, Reservation};
use crate::limits::stream_permits::Permit;

/// Messages buffered per stream: enough to read ahead, and few enough for many readers.
const READY_MAX: usize = 2;

/// A reader that has stalled for this long is evicted as soon as another request finds no permit.
const EVICTABLE_AFTER: Duration = Duration::from_secs(10);

/// The most memory that reading a page of events takes: a page may consist of one event of the largest size.
pub(crate) const PAGE_MEMORY_BYTES: usize = ATOMIC_WRITE_BYTES_MAX + 256 * 1024;

/// A subscriber this close to the newest position is usually served from the memtable.
const TAIL_POSITIONS: u64 = 4_096;

/// A producer's end of a stream. Holds the stream's permit.
pub(crate) struct Sink<T> {
    frames: mpsc::Sender<Bytes>,
    account: Account,
    stalled: Duration,
    permit: Permit,
    message: PhantomData<fn(T)>,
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
    /// Waits until the reader and the memory budget have room for a message of at most `bytes`. Hold the result while the message
    /// is read, and do not wait between dropping it and sending the message.
    fn reserve(&self, bytes: usize) -> impl Future<Output = Result<Reservation, End>> + Send;

    /// The size to aim for in the next page: `target`, or less while memory is short.
    fn page_bytes(&self, target: usize) -> usize;

    /// Sends the next message.
    fn put(&mut self, message: T) -> impl Future<Output = Result<(), End>> + Send;
}

impl<T: ServiceMessage> Outlet<T> for Sink<T> {
    async fn reserve(&self, bytes: usize) -> Result<Reservation, End> {
        self.wait_for_slot().await?;
        Ok(self.account.reserve_response(bytes).await)
    }

    fn page_bytes(&self, target: usize) -> usize {
        self.account.page_bytes(target)
    }

    async fn put(&mut self, message: T) -> Result<(), End> {
        self.send(message).await
    }
}

impl<T: ServiceMessage> Sink<T> {
    /// Like [`Outlet::reserve`], for a page of a shard whose reader is `behind` positions from the newest.
    pub(crate) async fn reserve_shard_page(&self, behind: u64) -> Result<Reservation, End> {
        if behind <= TAIL_POSITIONS {
            return self.reserve(PAGE_MEMORY_BYTES).await;
        }
        self.wait_for_slot().await?;
        Ok(self.account.reserve_scan(PAGE_MEMORY_BYTES).await)
    }

    async fn wait_for_slot(&self) -> Result<(), End> {
        let slots = if self.account.is_tight() { READY_MAX } else { 1 };
        self.wait_for_reader(self.frames.reserve_many(slots)).await.map(drop)
    }

    /// Sends a message, waiting for buffer space.
    pub(crate) async fn send(&self, message: T) -> Result<(), End> {
        let frame = self.account.frame(&message);
        drop(message);
        self.wait_for_reader(self.frames.send(frame)).await
    }

    /// Waits for buffer space, unless the reader is gone or has stalled.
    async fn wait_for_reader<R, Closed>(&self, space: impl Future<Output = Result<R, Closed>>) -> Result<R, End> {
        let evicted = async {
            tokio::time::sleep(EVICTABLE_AFTER).await;
            // Discards a signal from before this reader could be evicted. A caller that still needs a permit will retry.
            let _ = self.permit.wanted.notified().now_or_never();
            self.permit.wanted.notified().await;
        };
        tokio::select! {
            biased;
            space = space => space.map_err(|_| End::Gone),
            // The client resumes from its position when it reads again.
            _ = tokio::time::timeout(self.stalled, evicted) => {
                Err(End::Failed(Failure::overloaded("unread responses", RETRY_SOON)))
            }
        }
    }
}

/// The stream of a producer, which runs in a task of its own. Dropping the stream stops the producer and releases its permit.
pub(crate) fn produce<T, F, Fut>(core: &Core, permit: Permit, producer: F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: FnOnce(Sink<T>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<(), End>> + Send + 'static,
{
    produce_with_timeout(Duration::from_millis(core.settings.limits.stalled_reader_ms), permit, producer)
}

/// Like [`produce`], with an explicit stall timeout.
pub(crate) fn produce_with_timeout<T, F, Fut>(stalled: Duration, permit: Permit, producer: F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: FnOnce(Sink<T>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<(), End>> + Send + 'static,
{
    ResponseStream::new(move |account| {
        let (frames, ready) = mpsc::channel(READY_MAX);
        let work = producer(Sink { frames: frames.clone(), account, stalled, permit, message: PhantomData });
        spawn(work, frames, ready)
    })
}

fn spawn(
    work: impl Future<Output = Result<(), End>> + Send + 'static,
    messages: mpsc::Sender<Bytes>,
    ready: mpsc::Receiver<Bytes>,
) -> Frames {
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
    let messages = tokio_stream::wrappers::ReceiverStream::new(ready).map(Ok);
    // No status means that the producer panicked, which must not look like a complete stream.
    let end = futures::stream::once(ended)
        .filter_map(async |end| end.unwrap_or_else(|_| Err(Status::internal("the response stream was aborted"))).err().map(Err));
    Box::pin(messages.chain(end))
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::UploadResponse;

    use super::*;
    use crate::limits::stream_permits::PermitPool;

    #[tokio::test]
    async fn stream_fails_if_its_producer_panics() {
        let permit = PermitPool::new(1).take().expect("is free");
        let responses = produce_with_timeout(Duration::from_secs(1), permit, |sink: Sink<UploadResponse>| async move {
            sink.send(1.into()).await?;
            panic!("in the middle")
        });
        let responses: Vec<_> = responses.messages().collect().await;
        assert!(matches!(&responses[..], [Ok(_), Err(status)] if status.code() == tonic::Code::Internal), "{responses:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_stalled_reader_is_evicted_per_rejected_request() {
        let permits = PermitPool::new(2);
        let _unread = [(); 2].map(|()| {
            let permit = permits.take().expect("is free");
            produce_with_timeout(EVICTABLE_AFTER * 10, permit, |sink: Sink<UploadResponse>| async move {
                loop {
                    sink.send(1.into()).await?;
                }
            })
            .messages()
        });
        assert!(permits.take().is_none());
        tokio::time::sleep(EVICTABLE_AFTER * 2).await;
        assert_eq!(permits.free(), 0, "no request has arrived since they became evictable");
        assert!(permits.take().is_none());
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(permits.free(), 1);
    }
}
