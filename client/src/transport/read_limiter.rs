//! Turns of the short reads at one node. In a crowd the others wait for theirs: as calls they would cost more, and all be under way at
//! once, with each acknowledgement of a write behind them (decision 61).
//!
//! Invariants
//! - No more than [`SHORT_READS_MAX`] have a turn.
//! - Nobody waits while the turns stand still, as when a shard that has no quorum holds them all.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use crate::limits::{SHORT_READS_MAX, SHORT_READS_STILL_MAX};

/// The turns, in the order of the calls.
pub(crate) struct ReadTurns {
    free: Semaphore,
    /// When one was taken last.
    moved_at: Mutex<Instant>,
}

impl ReadTurns {
    pub(crate) fn new() -> Self {
        Self { free: Semaphore::new(SHORT_READS_MAX), moved_at: Mutex::new(Instant::now()) }
    }

    /// A turn, until it is dropped; none if a call is the better way. Most of the time that the try has is left for the answer.
    pub(crate) async fn take(&self, try_time: Duration) -> Option<SemaphorePermit<'_>> {
        let turn = match self.free.try_acquire() {
            Ok(turn) => turn,
            Err(_) => self.wait(Instant::now() + try_time / 4).await?,
        };
        *self.moved_at() = Instant::now();
        Some(turn)
    }

    async fn wait(&self, end: Instant) -> Option<SemaphorePermit<'_>> {
        let mut turn = std::pin::pin!(self.free.acquire());
        loop {
            let until = end.min(*self.moved_at() + SHORT_READS_STILL_MAX);
            if until <= Instant::now() {
                return None;
            }
            if let Ok(turn) = timeout_at(until, &mut turn).await {
                return Some(turn.expect("it is never closed"));
            }
        }
    }

    fn moved_at(&self) -> MutexGuard<'_, Instant> {
        self.moved_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const TRY_TIME: Duration = Duration::from_secs(4);

    /// So many times more reads than there are turns come at once, and each takes so long: how long each has waited, and whether it got one.
    async fn crowd(turns: &ReadTurns, times: usize, read_time: Duration) -> Vec<(Duration, bool)> {
        let begun = Instant::now();
        let read = || async {
            let turn = turns.take(TRY_TIME).await;
            let waited = begun.elapsed();
            tokio::time::sleep(read_time).await;
            (waited, turn.is_some())
        };
        join_all((0..times * SHORT_READS_MAX).map(|_| read())).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_goes_turn_by_turn_while_the_turns_move_and_most_of_a_try_is_left() {
        let read_time = Duration::from_millis(60);
        let reads = crowd(&ReadTurns::new(), 20, read_time).await;
        for (round, reads) in (0..).zip(reads.chunks(SHORT_READS_MAX)) {
            let expected = if round <= 16 { (read_time * round, true) } else { (Duration::from_secs(1), false) };
            assert!(reads.iter().all(|read| *read == expected), "round {round}: {reads:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn turns_that_stand_still_hold_up_the_first_for_a_moment_and_later_ones_not_at_all() {
        let turns = ReadTurns::new();
        let held = join_all((0..SHORT_READS_MAX).map(|_| turns.take(TRY_TIME))).await;
        for waited in [SHORT_READS_STILL_MAX, Duration::ZERO] {
            assert_eq!(crowd(&turns, 1, Duration::ZERO).await, [(waited, false); SHORT_READS_MAX]);
        }
        drop(held);
        assert!(crowd(&turns, 2, Duration::from_millis(1)).await.iter().all(|(_, has_turn)| *has_turn));
    }
}
