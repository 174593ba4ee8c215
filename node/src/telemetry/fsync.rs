//! What a node tells of the syncs of its log: all of them in its metrics, and in a line that they are too slow for an election.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairn_raft::LogThrottle;
use cairn_storage::log::LogObserver;

use crate::telemetry::metrics::Metrics;

/// So many slow syncs in a row are no mere hiccup.
const SLOW_IN_A_ROW_MIN: u32 = 3;

/// Hears of every sync.
pub(crate) struct SyncMeter {
    metrics: Metrics,
    slow: SlowSyncs,
}

impl SyncMeter {
    /// A vote counts only if it is synced within the shortest election time-out.
    pub(crate) fn new(metrics: Metrics, election_timeout_min: Duration) -> Self {
        Self { metrics, slow: SlowSyncs { from: election_timeout_min, ..SlowSyncs::default() } }
    }
}

impl LogObserver for SyncMeter {
    fn synced(&self, took: Duration, bytes: usize, _records: usize) {
        self.metrics.sync_duration.observe(took.as_secs_f64());
        self.metrics.sync_bytes.inc_by(bytes as u64);
        if self.slow.is_to_be_told(took) {
            tracing::warn!(?took, "syncs take longer than raft.election_timeout_ms_min: where all do, no leader can be elected");
        }
    }
}

#[derive(Default)]
struct SlowSyncs {
    /// From which time on one is slow.
    from: Duration,
    in_a_row: AtomicU32,
    told: LogThrottle,
}

impl SlowSyncs {
    fn is_to_be_told(&self, took: Duration) -> bool {
        let in_a_row = if took >= self.from { self.in_a_row.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        self.in_a_row.store(in_a_row, Ordering::Relaxed);
        in_a_row >= SLOW_IN_A_ROW_MIN && self.told.is_due()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_that_are_steadily_slow_are_told_once_and_a_hiccup_is_not() {
        let slow = SlowSyncs { from: Duration::from_millis(180), ..SlowSyncs::default() };
        let told = [900, 900, 179, 180, 200, 200, 200].map(|millis| slow.is_to_be_told(Duration::from_millis(millis)));
        assert_eq!(told, [false, false, false, false, false, true, false]);
    }
}
