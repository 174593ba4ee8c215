//! Concurrency limit for the inline reads to one node.
//!
//! In a burst, excess reads queue for a permit. Separate RPCs would cost more and all run at once, delaying every write
//! acknowledgment.
//!
//! Invariants:
//! - At most [`INLINE_READS_MAX`] reads hold a permit.
//! - No read keeps waiting while permits are not being released, as when a shard without a quorum holds them all.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use crate::limits::{INLINE_READS_MAX, INLINE_READS_STALL_MAX};

/// Grants permits in FIFO order.
pub(crate) struct ReadLimiter {
    free: Semaphore,
    /// When a permit was last granted.
    granted_at: Mutex<Instant>,
}

impl ReadLimiter {
    pub(crate) fn new() -> Self {
        Self { free: Semaphore::new(INLINE_READS_MAX), granted_at: Mutex::new(Instant::now()) }
    }

    /// Acquires a permit, or returns `None` if the read should use a separate RPC. Waits for at most a quarter of the attempt, to
    /// leave time for the response.
    pub(crate) async fn take(&self, attempt_time: Duration) -> Option<SemaphorePermit<'_>> {
        let permit = match self.free.try_acquire() {
            Ok(permit) => permit,
            Err(_) => self.wait(Instant::now() + attempt_time / 4).await?,
        };
        *self.granted_at() = Instant::now();
        Some(permit)
    }

    async fn wait(&self, end: Instant) -> Option<SemaphorePermit<'_>> {
        let mut permit = std::pin::pin!(self.free.acquire());
        loop {
            let until = end.min(*self.granted_at() + INLINE_READS_STALL_MAX);
            if until <= Instant::now() {
                return None;
            }
            if let Ok(permit) = timeout_at(until, &mut permit).await {
                return Some(permit.expect("it is never closed"));
            }
        }
    }

    fn granted_at(&self) -> MutexGuard<'_, Instant> {
        self.granted_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const ATTEMPT_TIME: Duration = Duration::from_secs(4);

    /// Starts `times` as many concurrent reads as there are permits. Returns how long each waited and whether it got a permit.
    async fn burst(limiter: &ReadLimiter, times: usize, read_time: Duration) -> Vec<(Duration, bool)> {
        let started = Instant::now();
        let read = || async {
            let permit = limiter.take(ATTEMPT_TIME).await;
            let waited = started.elapsed();
            tokio::time::sleep(read_time).await;
            (waited, permit.is_some())
        };
        join_all((0..times * INLINE_READS_MAX).map(|_| read())).await
    }

    #[tokio::test(start_paused = true)]
    async fn burst_queues_for_permits_for_at_most_a_quarter_of_the_attempt() {
        let read_time = Duration::from_millis(60);
        let reads = burst(&ReadLimiter::new(), 20, read_time).await;
        for (round, reads) in (0..).zip(reads.chunks(INLINE_READS_MAX)) {
            let expected = if round <= 16 { (read_time * round, true) } else { (Duration::from_secs(1), false) };
            assert!(reads.iter().all(|read| *read == expected), "round {round}: {reads:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_permits_delay_only_the_first_reads() {
        let limiter = ReadLimiter::new();
        let held = join_all((0..INLINE_READS_MAX).map(|_| limiter.take(ATTEMPT_TIME))).await;
        for waited in [INLINE_READS_STALL_MAX, Duration::ZERO] {
            assert_eq!(burst(&limiter, 1, Duration::ZERO).await, [(waited, false); INLINE_READS_MAX]);
        }
        drop(held);
        assert!(burst(&limiter, 2, Duration::from_millis(1)).await.iter().all(|(_, has_permit)| *has_permit));
    }
}
