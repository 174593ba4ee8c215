//! Idle timeout for streams, which distinguishes a stalled node from a slowly arriving message.
//!
//! A message may span many flow-control windows. On a slow link, or with a reader that polls infrequently, it can take
//! arbitrarily long, and reopening the stream would only restart the same message. The transport wakes its reader for each HTTP/2
//! frame (up to 64 KiB), so every wakeup resets the timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};

use crate::timer::deadline_in;
use crate::timer::lazy::LazyTimer;
use crate::transport::attempt::Failed;

/// A waker that records that the stream woke its reader.
#[derive(Default)]
struct ActivityWaker {
    was_woken: AtomicBool,
    reader: AtomicWaker,
}

impl Wake for ActivityWaker {
    fn wake(self: Arc<Self>) {
        self.was_woken.store(true, Ordering::Release);
        self.reader.wake();
    }
}

/// Returns the next message from the node at `address`, or fails if no data arrives for `idle_timeout`.
pub(crate) async fn next_with_idle_timeout<S: Stream + Unpin>(
    messages: &mut S,
    address: &str,
    idle_timeout: Duration,
) -> Result<Option<S::Item>, Failed> {
    if let Poll::Ready(next) = futures::poll!(messages.next()) {
        return Ok(next);
    }
    let activity = Arc::<ActivityWaker>::default();
    let waker = Waker::from(activity.clone());
    // Not a plain `Sleep`: this future may be polled again after the runtime of its previous poll has shut down.
    let (mut timer, mut deadline) = (LazyTimer::default(), deadline_in(idle_timeout));
    std::future::poll_fn(|cx| {
        activity.reader.register(cx.waker());
        if let Poll::Ready(next) = messages.poll_next_unpin(&mut Context::from_waker(&waker)) {
            return Poll::Ready(Ok(next));
        }
        if activity.was_woken.swap(false, Ordering::Acquire) {
            deadline = deadline_in(idle_timeout);
        }
        timer
            .poll_until(deadline, cx)
            .map(|()| Err(Failed::Lost(format!("received nothing from {address} for {idle_timeout:?}"))))
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::channel::mpsc;
    use tokio::time::{Instant, sleep};

    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

    /// A stream that is fed in parts, and yields a message for the part `true`.
    fn in_parts() -> (mpsc::UnboundedSender<bool>, impl Stream<Item = bool> + Unpin) {
        let (parts, received) = mpsc::unbounded();
        (parts, received.filter(|is_last| std::future::ready(*is_last)))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_receives_a_message_spanning_many_windows() {
        let (parts, mut messages) = in_parts();
        let mut next = pin!(next_with_idle_timeout(&mut messages, "node", IDLE_TIMEOUT));
        for is_last in [false, false, false, true] {
            assert!(futures::poll!(&mut next).is_pending());
            parts.unbounded_send(is_last).unwrap();
            sleep(2 * IDLE_TIMEOUT).await;
        }
        assert!(matches!(next.await, Ok(Some(true))));
    }

    #[tokio::test(start_paused = true)]
    async fn idle_timeout_counts_from_the_last_frame() {
        let ((parts, mut messages), began) = (in_parts(), Instant::now());
        let sending = async {
            sleep(IDLE_TIMEOUT / 3).await;
            parts.unbounded_send(false).unwrap();
        };
        let (next, ()) = tokio::join!(next_with_idle_timeout(&mut messages, "node", IDLE_TIMEOUT), sending);
        assert!(next.is_err());
        assert_eq!(began.elapsed(), IDLE_TIMEOUT / 3 + IDLE_TIMEOUT);
    }

    #[test]
    fn reader_survives_the_shutdown_of_its_previous_runtime() {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let (_parts, mut messages) = in_parts();
        let mut next = pin!(next_with_idle_timeout(&mut messages, "node", IDLE_TIMEOUT));
        for _ in 0..2 {
            assert!(runtime().block_on(async { futures::poll!(&mut next).is_pending() }));
        }
    }
}
