//! Tells a node that says nothing from a message that takes long.
//!
//! A message may be many windows long. On a slow link, or for a reader that polls its stream only now and then, it takes any time, and a
//! stream that is opened anew for that begins the same message again. The transport wakes its reader for each part that comes, an HTTP/2 frame
//! of up to 64 KiB: that is heard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};

use crate::routing::attempt::Failed;
use crate::timer::deadline_in;
use crate::timer::lazy::LazyTimer;

/// Notes that a stream has woken its reader.
#[derive(Default)]
struct Ear {
    has_heard: AtomicBool,
    reader: AtomicWaker,
}

impl Wake for Ear {
    fn wake(self: Arc<Self>) {
        self.has_heard.store(true, Ordering::Release);
        self.reader.wake();
    }
}

/// The next message of the node at an address, unless no part of one comes for so long.
pub(crate) async fn next_unless_silent<S: Stream + Unpin>(
    messages: &mut S,
    address: &str,
    silence_max: Duration,
) -> Result<Option<S::Item>, Failed> {
    if let Poll::Ready(next) = futures::poll!(messages.next()) {
        return Ok(next);
    }
    let ear = Arc::<Ear>::default();
    let waker = Waker::from(ear.clone());
    // No plain timer: this may be polled on after the runtime of its last poll has ended.
    let (mut silence, mut deadline) = (LazyTimer::default(), deadline_in(silence_max));
    std::future::poll_fn(|cx| {
        ear.reader.register(cx.waker());
        if let Poll::Ready(next) = messages.poll_next_unpin(&mut Context::from_waker(&waker)) {
            return Poll::Ready(Ok(next));
        }
        if ear.has_heard.swap(false, Ordering::Acquire) {
            deadline = deadline_in(silence_max);
        }
        silence.poll_until(deadline, cx).map(|()| Err(Failed::Lost(format!("{address} has said nothing for {silence_max:?}"))))
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::channel::mpsc;
    use tokio::time::{Instant, sleep};

    use super::*;

    const SILENCE_MAX: Duration = Duration::from_secs(15);

    /// A stream whose message is whole with the part that says so.
    fn in_parts() -> (mpsc::UnboundedSender<bool>, impl Stream<Item = bool> + Unpin) {
        let (parts, come) = mpsc::unbounded();
        (parts, come.filter(|is_last| std::future::ready(*is_last)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_polls_seldom_gets_a_message_of_many_windows() {
        let (parts, mut messages) = in_parts();
        let mut next = pin!(next_unless_silent(&mut messages, "node", SILENCE_MAX));
        for is_last in [false, false, false, true] {
            assert!(futures::poll!(&mut next).is_pending());
            parts.unbounded_send(is_last).unwrap();
            sleep(2 * SILENCE_MAX).await;
        }
        assert!(matches!(next.await, Ok(Some(true))));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_from_the_last_part() {
        let ((parts, mut messages), began) = (in_parts(), Instant::now());
        let sending = async {
            sleep(SILENCE_MAX / 3).await;
            parts.unbounded_send(false).unwrap();
        };
        let (next, ()) = tokio::join!(next_unless_silent(&mut messages, "node", SILENCE_MAX), sending);
        assert!(next.is_err());
        assert_eq!(began.elapsed(), SILENCE_MAX / 3 + SILENCE_MAX);
    }

    #[test]
    fn a_reader_waits_on_when_the_runtime_of_its_last_poll_has_ended() {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let (_parts, mut messages) = in_parts();
        let mut next = pin!(next_unless_silent(&mut messages, "node", SILENCE_MAX));
        for _ in 0..2 {
            assert!(runtime().block_on(async { futures::poll!(&mut next).is_pending() }));
        }
    }
}
