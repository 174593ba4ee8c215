//! Time-based replica lag check. An entry count is not enough: a few entries can hold gigabytes, or require a checkpoint.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A leader's commit index, and when it was requested.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitSample {
    pub index: u64,
    pub requested_at: Instant,
}

/// Tracks whether a replica is caught up.
pub(crate) struct LagTracker {
    behind_max: Duration,
    /// Recent samples, oldest first. Under load the replica may never reach the newest.
    samples: VecDeque<CommitSample>,
}

impl LagTracker {
    /// Tolerates a lag of up to `behind_max`.
    pub fn within(behind_max: Duration) -> Self {
        Self { behind_max, samples: VecDeque::new() }
    }

    /// Records the newest sample, if any. Returns whether a replica with commit index `held` has everything that was committed at
    /// some recent time. After startup it must catch up once.
    pub fn poll(&mut self, held: u64, newest: Option<CommitSample>) -> bool {
        self.samples.extend(newest);
        self.samples.retain(|sample| sample.requested_at.elapsed() < self.behind_max);
        self.samples.front().is_some_and(|oldest| held >= oldest.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slightly_lagging_replica_is_caught_up_and_a_stalled_one_is_not() {
        let (mut lag_tracker, mut seen) = (LagTracker::within(Duration::from_secs(10)), Vec::new());
        for (held, index) in [(0, 10), (5, 20), (10, 30), (20, 40), (20, 41), (41, 41)] {
            tokio::time::advance(Duration::from_secs(4)).await;
            seen.push(lag_tracker.poll(held, Some(CommitSample { index, requested_at: Instant::now() })));
        }
        assert_eq!(seen, [false, false, true, true, false, true]);
    }
}
