//! Streams of answers, and their places: a task produces, the connection takes; a reader that takes nothing for too long loses its stream.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_api::v1::Failure;
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

use crate::rpc_error::RETRY_SOON;
use crate::shards::Core;

/// Messages that are ready before the reader takes them: enough to read ahead, little enough to hold for many readers.
const READY_MAX: usize = 2;

/// A reader that has taken nothing for so long gives way as soon as somebody else finds no place.
const GIVES_WAY_AFTER: Duration = Duration::from_secs(10);

/// The stream with which a call answers.
pub(crate) type ResponseStream<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The places for streams of one kind.
pub(crate) struct Places {
    free: Arc<Semaphore>,
    wanted: Arc<Notify>,
    /// Each message that nobody has taken yet holds it.
    unread: Arc<()>,
}

/// A place that was taken, until it is dropped.
pub(crate) struct Place {
    _permit: OwnedSemaphorePermit,
    wanted: Arc<Notify>,
    unread: Weak<()>,
}

impl Places {
    pub(crate) fn new(max: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), wanted: Arc::default(), unread: Arc::default() }
    }

    /// A place. Where there is none, one reader that has stood still for long gives way, for whoever comes next.
    pub(crate) fn take(&self) -> Option<Place> {
        let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() else {
            self.wanted.notify_one();
            return None;
        };
        Some(Place { _permit: permit, wanted: Arc::clone(&self.wanted), unread: Arc::downgrade(&self.unread) })
    }

    /// How many are free.
    pub(crate) fn free(&self) -> usize {
        self.free.available_permits()
    }
}

/// A message, and what it holds until it is taken.
type Ready<T> = (T, Option<Arc<()>>);

/// Where a producer puts its messages, and its place.
pub(crate) struct Sink<T> {
    messages: mpsc::Sender<Ready<T>>,
    stalled: Duration,
    place: Place,
}

/// Why a producer ends before it is done.
pub(crate) enum End {
    /// The reader is told why.
    Failed(Failure),
    /// The reader is gone, or takes no more.
    Gone,
}

impl From<Failure> for End {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// What takes the messages of an answer, in order: a stream, or a [short answer](super::inline_read).
pub(crate) trait Outlet<T>: Send {
    /// Hands over the next one.
    fn put(&mut self, message: T) -> impl Future<Output = Result<(), End>> + Send;
}

impl<T: Send> Outlet<T> for Sink<T> {
    async fn put(&mut self, message: T) -> Result<(), End> {
        self.send(message).await
    }
}

impl<T> Sink<T> {
    /// How many messages of all streams of this kind are ready and not taken, and one.
    pub(crate) fn unread(&self) -> usize {
        self.place.unread.strong_count().max(1)
    }

    /// Hands over a message, waiting until there is room for it.
    pub(crate) async fn send(&self, message: T) -> Result<(), End> {
        let ready = (message, self.place.unread.upgrade());
        let gives_way = async {
            tokio::time::sleep(GIVES_WAY_AFTER).await;
            // Who found no place when nobody could give way is not waited for any more: whoever still wants one comes again.
            let _ = self.place.wanted.notified().now_or_never();
            self.place.wanted.notified().await;
        };
        tokio::select! {
            biased;
            sent = self.messages.send(ready) => sent.map_err(|_| End::Gone),
            // It goes on from where it was when it reads again.
            _ = tokio::time::timeout(self.stalled, gives_way) => {
                Err(End::Failed(Failure::overloaded("answers that nobody takes", RETRY_SOON)))
            }
        }
    }
}

/// Starts a producer and gives the stream of what it produces. Dropping the stream ends the producer, and frees its place.
pub(crate) fn produce<T, F, Fut>(core: &Core, place: Place, producer: F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: FnOnce(Sink<T>) -> Fut,
    Fut: Future<Output = Result<(), End>> + Send + 'static,
{
    produced(Duration::from_millis(core.settings.limits.stalled_reader_ms), place, producer)
}

/// As [`produce`], for a reader that may take nothing for so long.
fn produced<T, F, Fut>(stalled: Duration, place: Place, producer: F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: FnOnce(Sink<T>) -> Fut,
    Fut: Future<Output = Result<(), End>> + Send + 'static,
{
    let (messages, ready) = mpsc::channel(READY_MAX);
    let sink = Sink { messages: messages.clone(), stalled, place };
    let work = producer(sink);
    let (end, ended) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let outcome = tokio::select! {
            biased;
            () = messages.closed() => Err(End::Gone),
            outcome = work => outcome,
        };
        // The end has a way of its own, so that it reaches also a reader whose messages had no room.
        let _ = end.send(match outcome {
            Err(End::Failed(failure)) => Err(Status::from(failure)),
            Ok(()) | Err(End::Gone) => Ok(()),
        });
    });
    let messages = tokio_stream::wrappers::ReceiverStream::new(ready).map(|(message, _unread)| Ok(message));
    // Without a word it has panicked: a reader must not take that for the end of what there is.
    let end = futures::stream::once(ended)
        .filter_map(async |end| end.unwrap_or_else(|_| Err(Status::internal("the answer broke off"))).err().map(Err));
    Box::pin(messages.chain(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_that_breaks_off_does_not_look_whole() {
        let place = Places::new(1).take().expect("is free");
        let answers = produced(Duration::from_secs(1), place, |sink: Sink<u8>| async move {
            sink.send(1).await?;
            panic!("in the middle")
        });
        let answers: Vec<_> = answers.collect().await;
        assert!(matches!(&answers[..], [Ok(1), Err(status)] if status.code() == tonic::Code::Internal), "{answers:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn of_readers_that_stand_still_one_gives_way_to_each_that_finds_no_place_then() {
        let places = Places::new(2);
        let _unread = [(); 2].map(|()| {
            let place = places.take().expect("is free");
            produced(GIVES_WAY_AFTER * 10, place, |sink: Sink<u8>| async move {
                loop {
                    sink.send(1).await?;
                }
            })
        });
        assert!(places.take().is_none());
        tokio::time::sleep(GIVES_WAY_AFTER * 2).await;
        assert_eq!(places.free(), 0, "nobody has come since they could give way");
        assert!(places.take().is_none());
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(places.free(), 1);
    }
}
