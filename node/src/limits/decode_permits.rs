//! Makes large request messages take turns at being decoded.
//!
//! Clients may share the thread that runs Raft, and decoding a write with tens of thousands of tags takes milliseconds. The runtime runs dozens of
//! ready tasks between two looks at its sockets and timers. So a burst of such writes would delay heartbeats until the leader's
//! lease expires, before admission control has seen any of them.
//!
//! The last bytes of a large message are therefore withheld until its turn. The runtime polls for I/O between two turns, and a
//! slow turn is followed by a pause as long as itself. A stream whose last large message was quick needs no turn, so a pipeline
//! of plain writes does not queue behind a burst.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Frame;
use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tower::util::MapRequestLayer;

/// A shorter message is decoded in about a millisecond at worst, and needs no turn.
const LARGE_BYTES: usize = 32 * 1024;
/// A message that takes this long is slow. Copying the largest plain write takes less.
const SLOW: Duration = Duration::from_millis(4);
/// The limit of a pause. A longer turn is more likely a stall of the whole process.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A gRPC message starts with a flag byte and its length.
const PREFIX_BYTES: usize = 5;

/// A layer for a gRPC server. All of its requests share one queue.
pub(crate) fn layer() -> MapRequestLayer<impl Fn(http::Request<Body>) -> http::Request<Body> + Clone> {
    let lock = Arc::new(Mutex::new(()));
    MapRequestLayer::new(move |request: http::Request<Body>| request.map(|body| Body::new(Serialized::new(body, &lock))))
}

/// A request body whose large messages wait for their turn.
struct Serialized {
    body: Body,
    lock: Arc<Mutex<()>>,
    framing: Framing,
    /// Resolves to the withheld frame.
    waiting: Option<BoxFuture<'static, Frame<Bytes>>>,
    /// When the end of a large message was handed over. The reader returns once it has decoded it.
    delivered: Option<Instant>,
    was_quick: bool,
}

impl Serialized {
    fn new(body: Body, lock: &Arc<Mutex<()>>) -> Self {
        Self { body, lock: Arc::clone(lock), framing: Framing::default(), waiting: None, delivered: None, was_quick: false }
    }
}

impl http_body::Body for Serialized {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(delivered) = self.delivered.take() {
            self.was_quick = delivered.elapsed() < SLOW;
        }
        loop {
            if let Some(waiting) = &mut self.waiting {
                let frame = ready!(waiting.poll_unpin(cx));
                (self.waiting, self.delivered) = (None, Some(Instant::now()));
                return Poll::Ready(Some(Ok(frame)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.data_ref().is_some_and(|data| self.framing.ends_large_message(data)) => {
                    let (begin, permit) = oneshot::channel();
                    if self.was_quick {
                        drop(begin);
                    } else {
                        // A task of its own, because a reader that pauses must not keep the turn from others.
                        tokio::spawn(hold_lock(Arc::clone(&self.lock), begin));
                    }
                    self.waiting = Some(permit.map(|_| frame).boxed());
                }
                other => return Poll::Ready(other),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }
}

async fn hold_lock(lock: Arc<Mutex<()>>, begin: oneshot::Sender<()>) {
    let _guard = lock.lock().await;
    let started = Instant::now();
    if begin.send(()).is_ok() {
        // Tokio resumes a task that yields after it has run the reader and polled for I/O.
        tokio::task::yield_now().await;
        if started.elapsed() >= SLOW {
            tokio::time::sleep(started.elapsed().min(PAUSE_MAX)).await;
        }
    }
}

/// Follows the message boundaries of a gRPC body.
#[derive(Default)]
struct Framing {
    prefix_read: usize,
    /// The length of the current message, once its prefix is complete.
    length: u32,
    read: usize,
}

impl Framing {
    /// Consumes the next bytes of the body. Returns whether a large message ends in them.
    fn ends_large_message(&mut self, mut data: &[u8]) -> bool {
        let mut found = false;
        while let [byte, rest @ ..] = data {
            if self.prefix_read < PREFIX_BYTES {
                // The flag byte is shifted out again.
                (self.length, data) = (self.length << 8 | u32::from(*byte), rest);
                self.prefix_read += 1;
            } else {
                let taken = data.len().min(self.length as usize - self.read);
                (self.read, data) = (self.read + taken, &data[taken..]);
            }
            if self.prefix_read == PREFIX_BYTES && self.read == self.length as usize {
                found |= self.read >= LARGE_BYTES;
                *self = Self::default();
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http_body_util::{BodyExt, Full, StreamBody};

    use super::*;

    fn message(bytes: usize) -> Vec<u8> {
        [&[0][..], &u32::try_from(bytes).expect("fits").to_be_bytes(), &vec![0xff; bytes]].concat()
    }

    fn body(bytes: usize, lock: &Arc<Mutex<()>>) -> Serialized {
        Serialized::new(Body::new(Full::new(Bytes::from(message(bytes)))), lock)
    }

    #[test]
    fn ends_of_large_messages_are_found_however_the_body_is_split() {
        let messages = [0, LARGE_BYTES, 7, LARGE_BYTES - 1, 0, 3 * LARGE_BYTES, 1].map(message);
        let last_bytes = [2, 6].map(|count| messages[..count].concat().len() - 1);
        for frame_bytes in [1, 2, 3, 5, 4096, LARGE_BYTES] {
            let (mut framing, body) = (Framing::default(), messages.concat());
            let found = body.chunks(frame_bytes).enumerate().filter(|(_, frame)| framing.ends_large_message(frame));
            assert_eq!(found.map(|(index, _)| index).collect::<Vec<_>>(), last_bytes.map(|at| at / frame_bytes));
        }
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_messages_of_a_burst() {
        const BURST: usize = 100;
        let (lock, decoded) = (Arc::default(), Arc::new(AtomicUsize::new(0)));
        for _ in 0..BURST {
            let (body, decoded) = (body(LARGE_BYTES, &lock), Arc::clone(&decoded));
            tokio::spawn(async move {
                assert_eq!(body.collect().await.expect("is read").to_bytes(), message(LARGE_BYTES));
                decoded.fetch_add(1, Ordering::Relaxed);
            });
        }
        let mut seen = 0;
        while seen < BURST {
            assert!(body(LARGE_BYTES - 1, &lock).collect().now_or_never().is_some(), "a short message never waits");
            tokio::task::yield_now().await;
            let before = std::mem::replace(&mut seen, decoded.load(Ordering::Relaxed));
            assert!(seen - before <= 2, "{} messages in a row", seen - before);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_needs_a_permit_at_first_and_after_a_slow_message() {
        let frames = futures::stream::repeat_with(|| Ok::<_, Status>(Frame::data(Bytes::from(message(LARGE_BYTES)))));
        let mut stream = Serialized::new(Body::new(StreamBody::new(frames)), &Arc::default());
        for (took, waits) in [(SLOW, true), (SLOW / 2, false), (SLOW / 2, false), (SLOW, true)] {
            tokio::time::advance(took).await;
            assert_eq!(stream.frame().now_or_never().is_none(), waits, "after {took:?}");
            if waits {
                stream.frame().await.expect("continues").expect("is read");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn paused_reader_does_not_block_others() {
        let lock = Arc::default();
        let mut paused = body(LARGE_BYTES, &lock);
        assert!(paused.frame().now_or_never().is_none());
        let other = tokio::time::timeout(Duration::from_secs(1), body(LARGE_BYTES, &lock).collect());
        other.await.expect("gets its turn").expect("is read");
    }
}
