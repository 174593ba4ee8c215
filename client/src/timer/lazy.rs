//! A deadline timer that is re-armed lazily.

use std::pin::Pin;
use std::task::{Context, Poll};

use cairn_machine::prefetch;
use tokio::time::{Instant, Sleep, sleep_until};

/// A timer for deadlines that move often and rarely expire, such as call deadlines.
///
/// The timer stays armed for the earliest deadline, and is re-armed when it fires instead of each time the deadline moves later.
/// It allocates on first use, and keeps the allocation until [`LazyTimer::release_elapsed`] frees it.
#[derive(Debug, Default)]
pub struct LazyTimer(Option<Pin<Box<Sleep>>>);

impl LazyTimer {
    /// Frees the timer if it has fired, and returns whether it did. Firing wakes the task, which can then call this.
    pub fn release_elapsed(&mut self) -> bool {
        self.0.take_if(|timer| timer.is_elapsed()).is_some()
    }

    /// Prefetches the timer into the CPU cache.
    pub fn prefetch(&self) {
        if let Some(timer) = &self.0 {
            prefetch(&**timer);
        }
    }

    /// Returns `Ready` once `deadline` has passed. The deadline may differ between calls.
    pub fn poll_until(&mut self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if timer.is_elapsed() {
            // Replace instead of resetting: timers of a runtime that has shut down also count as elapsed, and panic when used.
            timer.set(sleep_until(deadline));
        } else if timer.deadline() > deadline {
            timer.as_mut().reset(deadline);
        }
        while timer.as_mut().poll(cx).is_ready() {
            if timer.deadline() >= deadline {
                return Poll::Ready(());
            }
            timer.as_mut().reset(deadline);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fires_at_the_current_deadline_after_it_moves_in_either_direction() {
        let (begin, second) = (Instant::now(), Duration::from_secs(1));
        let mut timer = LazyTimer::default();
        let mut is_ready_at = async |deadline: Duration| {
            let polled = poll_fn(|cx| Poll::Ready(timer.poll_until(begin + deadline, cx))).await;
            polled.is_ready()
        };
        assert!(!is_ready_at(10 * second).await);
        tokio::time::advance(5 * second).await;
        assert!(!is_ready_at(15 * second).await, "the deadline moved later");
        tokio::time::advance(6 * second).await;
        assert!(!is_ready_at(15 * second).await, "only the original deadline has passed");
        assert!(!is_ready_at(12 * second).await, "the deadline moved earlier");
        tokio::time::advance(second).await;
        assert!(is_ready_at(12 * second).await);
        assert!(!is_ready_at(13 * second).await, "the timer is reusable");
        poll_fn(|cx| timer.poll_until(begin + 13 * second, cx)).await;
        assert_eq!(Instant::now(), begin + 13 * second, "the timer wakes its task");
    }
}
