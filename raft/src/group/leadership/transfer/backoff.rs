//! Exponential backoff for nodes that failed to take over leadership. Each failed transfer leaves the shard without a leader for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use tokio::time::Instant;

/// The pause after a hand-over that has failed doubles so often at most.
const PAUSE_DOUBLINGS_MAX: u32 = 9;

/// A hand-over has failed after all if the successor loses the shard within so many intervals: a minute by default.
const AWAY_INTERVALS_MIN: u32 = 30;

/// The nodes that did not take over: how often in a row, and until when they are left alone.
#[derive(Debug, Default)]
pub struct TransferBackoff {
    of_nodes: BTreeMap<NodeId, (u32, Instant)>,
    /// Shards that were handed over lately: to whom, and when.
    on_trial: BTreeMap<ShardId, (NodeId, Instant)>,
}

impl TransferBackoff {
    /// A node has not taken over, or not for long: its pause doubles, from two `interval`s on. Shards that fail together are one failure.
    pub fn note(&mut self, successor: NodeId, interval: Duration, now: Instant) {
        if self.is_left_alone(successor, now) {
            return;
        }
        let times = self.of_nodes.get(&successor).map_or(1, |(times, _)| (times + 1).min(PAUSE_DOUBLINGS_MAX));
        self.of_nodes.insert(successor, (times, now + interval * 2_u32.pow(times)));
    }

    pub(crate) fn handed_over(&mut self, shard: ShardId, successor: NodeId, now: Instant) {
        self.on_trial.insert(shard, (successor, now));
    }

    /// Judges hand-overs by who leads their shards now.
    pub(crate) fn look(&mut self, leader: impl Fn(ShardId) -> Option<NodeId>, interval: Duration, now: Instant) {
        for (shard, (successor, since)) in std::mem::take(&mut self.on_trial) {
            if leader(shard).is_some_and(|leader| leader != successor) {
                self.note(successor, interval, now);
            } else if now - since < interval * AWAY_INTERVALS_MIN {
                self.on_trial.insert(shard, (successor, since));
            } else {
                self.of_nodes.remove(&successor);
            }
        }
    }

    /// Whether its pause lasts.
    #[must_use]
    pub fn is_left_alone(&self, successor: NodeId, now: Instant) -> bool {
        self.of_nodes.get(&successor).is_some_and(|(_, until)| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BalanceSettings;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_never_takes_over_is_tried_more_and_more_seldom_and_no_other_waits_for_it() {
        let (mut failures, interval, begun) = (TransferBackoff::default(), BalanceSettings::default().interval, Instant::now());
        let mut tried_at = Vec::new();
        for now in (0..1_800).map(|look| begun + interval * look) {
            assert!(!failures.is_left_alone(NodeId(2), now));
            if !failures.is_left_alone(NodeId(1), now) {
                failures.note(NodeId(1), interval, now);
                tried_at.push((now - begun).as_secs());
            }
        }
        assert_eq!(tried_at, [0, 4, 12, 28, 60, 124, 252, 508, 1_020, 2_044, 3_068]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_loses_what_it_is_handed_is_tried_more_and_more_seldom_until_it_keeps_it() {
        let (mut failures, interval, mut now) = (TransferBackoff::default(), BalanceSettings::default().interval, Instant::now());
        let mut pause_after = |away_looks| {
            failures.handed_over(ShardId(0), NodeId(1), now);
            for look in 1..=away_looks + 1 {
                now += interval;
                failures.look(|_| Some(NodeId(if look > away_looks { 3 } else { 1 })), interval, now);
            }
            let back = now;
            while failures.is_left_alone(NodeId(1), now) {
                now += interval;
            }
            (now - back).as_secs()
        };
        assert_eq!([2, 2, 2, AWAY_INTERVALS_MIN, 2].map(&mut pause_after), [4, 8, 16, 0, 4]);
    }
}
