//! A follower withholds heartbeat responses while its fsync is stalled.
//!
//! openraft responds to a heartbeat without waiting for earlier entries, so that reads do not wait for a follower's disk. But a
//! leader treats a responding node as able to store entries. It could remove a voter that it needs, or block an election while
//! its quorum commits nothing.
//!
//! Invariant: only a log without progress is overdue. A log that syncs, however far behind, delays no response.

use std::sync::Mutex;
use std::time::Duration;

use cairn_storage::log::ShardLog;
use tokio::time::Instant;

/// Tracks one shard's fsync progress from heartbeat to heartbeat.
pub(crate) struct SyncStall {
    threshold: Duration,
    /// The durable index at which entries were last seen waiting, and since when.
    waiting: Mutex<Option<(Option<u64>, Instant)>>,
}

impl SyncStall {
    /// An fsync is overdue once it has been seen pending for `threshold`.
    pub fn new(threshold: Duration) -> Self {
        Self { threshold, waiting: Mutex::default() }
    }

    /// Waits for the log's fsync if it is overdue.
    pub async fn wait_if_overdue(&self, log: &ShardLog) {
        let (last, durable) = (log.state().last.map(|id| id.index), log.durable_index());
        if self.sample(last, durable, Instant::now()) {
            // A stopped log is reported elsewhere.
            let _ = log.durable().wait_for(|now| *now != durable).await;
        }
    }

    /// Records a sample and returns whether the fsync is overdue.
    fn sample(&self, last: Option<u64>, durable: Option<u64>, now: Instant) -> bool {
        let mut waiting = self.waiting.lock().expect("lock is not poisoned");
        let since = waiting.filter(|(behind, _)| *behind == durable).map_or(now, |(_, since)| since);
        *waiting = (last > durable).then_some((durable, since));
        waiting.is_some() && now - since >= self.threshold
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results for samples of (last index, durable index) taken 40 ms apart.
    fn overdue<const SAMPLES: usize>(found: [(u64, u64); SAMPLES]) -> [bool; SAMPLES] {
        let (sync, mut now) = (SyncStall::new(Duration::from_millis(70)), Instant::now());
        found.map(|(last, durable)| {
            now += Duration::from_millis(40);
            sync.sample(Some(last), Some(durable), now)
        })
    }

    #[test]
    fn log_without_progress_is_overdue_until_it_advances() {
        assert_eq!(overdue([(2, 1), (3, 1), (4, 1), (4, 1), (4, 2)]), [false, false, true, true, false]);
    }

    #[test]
    fn idle_or_lagging_log_is_not_overdue() {
        assert_eq!(overdue([(1, 1), (1, 1), (1, 1), (2, 1)]), [false; 4]);
        assert_eq!(overdue([(9, 1), (9, 2), (9, 3), (9, 4)]), [false; 4]);
    }
}
