//! WAL fsync monitoring: records every sync in the metrics, and warns when syncs are too slow for elections to succeed.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairn_raft::LogThrottle;
use cairn_storage::log::LogObserver;

use super::metrics::Metrics;

/// Consecutive slow syncs before a warning.
const SLOW_IN_A_ROW_MIN: u32 = 3;

/// Observes every WAL sync.
pub(crate) struct SyncMeter {
    metrics: Metrics,
    slow: SlowSyncs,
}

impl SyncMeter {
    /// A vote counts only if it is synced within the minimum election timeout.
    pub(crate) fn new(metrics: Metrics, election_timeout_min: Duration) -> Self {
        Self { metrics, slow: SlowSyncs { from: election_timeout_min, ..SlowSyncs::default() } }
    }
}

impl LogObserver for SyncMeter {
    fn synced(&self, took: Duration, bytes: usize, _records: usize) {
        self.metrics.sync_duration.observe(took.as_secs_f64());
        self.metrics.sync_bytes.inc_by(bytes as u64);
        if self.slow.should_warn(took) {
            tracing::warn!(
                ?took,
                "fsync takes longer than raft.election_timeout_ms_min; if it does on all nodes, no leader can be elected"
            );
        }
    }
}

#[derive(Default)]
struct SlowSyncs {
    /// Syncs that take at least this long are slow.
    from: Duration,
    in_a_row: AtomicU32,
    warnings: LogThrottle,
}

impl SlowSyncs {
    fn should_warn(&self, took: Duration) -> bool {
        let in_a_row = if took >= self.from { self.in_a_row.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        self.in_a_row.store(in_a_row, Ordering::Relaxed);
        in_a_row >= SLOW_IN_A_ROW_MIN && self.warnings.is_due()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_slow_syncs_are_logged_and_only_once() {
        let slow = SlowSyncs { from: Duration::from_millis(180), ..SlowSyncs::default() };
        let warnings = [900, 900, 179, 180, 200, 200, 200].map(|millis| slow.should_warn(Duration::from_millis(millis)));
        assert_eq!(warnings, [false, false, false, false, false, true, false]);
    }
}
