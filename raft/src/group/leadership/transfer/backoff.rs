//! Exponential backoff for nodes that failed to take over leadership. Each failed transfer leaves the shard without a leader for
//! a while.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use tokio::time::Instant;

/// The backoff after a failed transfer doubles at most this many times.
const PAUSE_DOUBLINGS_MAX: u32 = 9;

/// A transfer also counts as failed if the successor loses the shard within this many intervals: one minute by default.
const PROBATION_INTERVALS: u32 = 30;

/// Tracks nodes that failed to take over leadership: their consecutive failures, and when their backoff ends.
#[derive(Debug, Default)]
pub struct TransferBackoff {
    failures_by_node: BTreeMap<NodeId, (u32, Instant)>,
    /// Recently transferred shards, with the successor and the time.
    on_probation: BTreeMap<ShardId, (NodeId, Instant)>,
}

impl TransferBackoff {
    /// Records that a node did not take over, or soon lost the shard. Its backoff starts at two `interval`s and doubles. Failures
    /// during a backoff are ignored, so shards that fail together count once.
    pub fn record_failure(&mut self, successor: NodeId, interval: Duration, now: Instant) {
        if self.is_backed_off(successor, now) {
            return;
        }
        let times = self.failures_by_node.get(&successor).map_or(1, |(times, _)| (times + 1).min(PAUSE_DOUBLINGS_MAX));
        self.failures_by_node.insert(successor, (times, now + interval * 2_u32.pow(times)));
    }

    pub(crate) fn note_transfer(&mut self, shard: ShardId, successor: NodeId, now: Instant) {
        self.on_probation.insert(shard, (successor, now));
    }

    /// Evaluates recent transfers against the current leaders of their shards.
    pub(crate) fn evaluate(&mut self, leader: impl Fn(ShardId) -> Option<NodeId>, interval: Duration, now: Instant) {
        for (shard, (successor, since)) in std::mem::take(&mut self.on_probation) {
            if leader(shard).is_some_and(|leader| leader != successor) {
                self.record_failure(successor, interval, now);
            } else if now - since < interval * PROBATION_INTERVALS {
                self.on_probation.insert(shard, (successor, since));
            } else {
                self.failures_by_node.remove(&successor);
            }
        }
    }

    /// Whether the node is in its backoff period.
    #[must_use]
    pub fn is_backed_off(&self, successor: NodeId, now: Instant) -> bool {
        self.failures_by_node.get(&successor).is_some_and(|(_, until)| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BalanceSettings;

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_per_node_for_failed_transfers() {
        let (mut failures, interval, start) = (TransferBackoff::default(), BalanceSettings::default().interval, Instant::now());
        let mut tried_at = Vec::new();
        for now in (0..1_800).map(|round| start + interval * round) {
            assert!(!failures.is_backed_off(NodeId(2), now));
            if !failures.is_backed_off(NodeId(1), now) {
                failures.record_failure(NodeId(1), interval, now);
                tried_at.push((now - start).as_secs());
            }
        }
        assert_eq!(tried_at, [0, 4, 12, 28, 60, 124, 252, 508, 1_020, 2_044, 3_068]);
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_until_the_successor_keeps_the_shard() {
        let (mut failures, interval, mut now) = (TransferBackoff::default(), BalanceSettings::default().interval, Instant::now());
        let mut pause_after = |rounds_kept| {
            failures.note_transfer(ShardId(0), NodeId(1), now);
            for round in 1..=rounds_kept + 1 {
                now += interval;
                failures.evaluate(|_| Some(NodeId(if round > rounds_kept { 3 } else { 1 })), interval, now);
            }
            let back = now;
            while failures.is_backed_off(NodeId(1), now) {
                now += interval;
            }
            (now - back).as_secs()
        };
        assert_eq!([2, 2, 2, PROBATION_INTERVALS, 2].map(&mut pause_after), [4, 8, 16, 0, 4]);
    }
}
