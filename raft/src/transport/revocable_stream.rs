//! A revocable stream: dropping its owner drops the inner stream, even while the transport holds it.
//!
//! The transport keeps an RPC's request stream until it has sent its end, and sends nothing to a peer that is not reading. An
//! abandoned append stream may be in the middle of a log read. openraft lets no other stream to that peer read meanwhile, and its
//! core blocks on the next purge.
//!
//! Invariant: once the [`StreamOwner`] is dropped, the inner stream is dropped too and the reader sees the end of the stream.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};

/// Revokes the stream when dropped.
pub(crate) struct StreamOwner<T>(Arc<Mutex<Shared<T>>>);

/// The reader's side of the stream.
pub(crate) struct RevocableStream<T>(Arc<Mutex<Shared<T>>>);

struct Shared<T> {
    /// `None` once it has ended or was revoked.
    stream: Option<BoxStream<'static, T>>,
    /// The task that waits for the next item.
    reader: Option<Waker>,
}

/// Wraps a stream so that it lives only as long as the returned owner.
pub(crate) fn revocable<T>(stream: impl Stream<Item = T> + Send + 'static) -> (StreamOwner<T>, RevocableStream<T>) {
    let shared = Arc::new(Mutex::new(Shared { stream: Some(stream.boxed()), reader: None }));
    (StreamOwner(shared.clone()), RevocableStream(shared))
}

fn lock<T>(shared: &Mutex<Shared<T>>) -> MutexGuard<'_, Shared<T>> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Drop for StreamOwner<T> {
    fn drop(&mut self) {
        let Shared { stream, reader } = std::mem::replace(&mut *lock(&self.0), Shared { stream: None, reader: None });
        drop(stream);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl<T> Stream for RevocableStream<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        let mut shared = lock(&self.0);
        let Some(stream) = &mut shared.stream else { return Poll::Ready(None) };
        let next = stream.poll_next_unpin(context);
        match &next {
            Poll::Ready(Some(_)) => {}
            Poll::Ready(None) => shared.stream = None,
            Poll::Pending => match &mut shared.reader {
                Some(reader) => reader.clone_from(context.waker()),
                None => shared.reader = Some(context.waker().clone()),
            },
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    #[tokio::test]
    async fn dropping_the_owner_drops_the_stream_and_wakes_the_reader() {
        let (items, stream) = mpsc::channel(1);
        let (owner, mut borrowed) = revocable(ReceiverStream::new(stream));
        items.send(1).await.expect("it is read");
        assert_eq!(borrowed.next().await, Some(1));
        let waits = tokio::spawn(async move { (borrowed.next().await, borrowed) });
        tokio::time::sleep(Duration::from_millis(10)).await;
        drop(owner);
        assert!(items.is_closed(), "the stream is dropped with its owner, not its reader");
        let (next, _borrowed) = waits.await.expect("no panic");
        assert_eq!(next, None);
    }
}
