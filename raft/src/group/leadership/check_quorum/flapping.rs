//! Leader step-down for a flapping quorum: the leader suspends, as it does when its quorum is lost.
//!
//! When links fail repeatedly, each new connection delivers a response or two before it dies. The leader never goes long without
//! a response, but holds a lease only briefly. Its followers still hear it, so they do not hold an election.
//!
//! Invariants
//! - A single outage never triggers this, however long it is, and neither does its end.
//! - Slow disks never trigger this, because the probe needs no disk I/O.
//! - A response does not end this suspension, so it is never longer than the shortest of the other suspensions.

use super::{Cause, QuorumWatch, SUSPENSION_ELECTIONS};
use crate::runtime;

/// Minimum number of samples in which the quorum was unreachable.
const UNREACHABLE_SAMPLES_MIN: u32 = 3;
/// A lease in this many consecutive samples is useful to clients, and resets the history.
const LEASED_SAMPLES_MIN: u32 = 2;

/// The leader's state at one sample.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sample {
    /// The leader has a lease.
    Leased,
    /// No lease, but a quorum has responded since the last sample or responds to a probe.
    Reachable,
    /// No lease, and no quorum responds.
    Unreachable,
}

/// The samples since the leader last held a stable lease.
#[derive(Default)]
struct History {
    unreachable: u32,
    leased_in_a_row: u32,
    has_recovered: bool,
}

impl History {
    /// Records a sample. Returns whether the quorum is flapping and currently unreachable.
    fn is_flapping_after(&mut self, sample: Sample) -> bool {
        self.leased_in_a_row = if sample == Sample::Leased { self.leased_in_a_row + 1 } else { 0 };
        match sample {
            Sample::Leased if self.leased_in_a_row >= LEASED_SAMPLES_MIN => *self = Self::default(),
            Sample::Leased | Sample::Reachable => self.has_recovered |= self.unreachable > 0,
            Sample::Unreachable => self.unreachable = self.unreachable.saturating_add(1),
        }
        sample == Sample::Unreachable && self.has_recovered && self.unreachable >= UNREACHABLE_SAMPLES_MIN
    }
}

impl QuorumWatch {
    /// Runs until the group stops.
    pub(super) async fn watch_flapping(&self) {
        let (election_max, mut logged_term) = (self.timing.election_max, None);
        while let Some(term) = self.leading().await {
            if self.detect_flapping(term).await {
                if logged_term.replace(term) != Some(term) {
                    tracing::warn!(
                        shard = %self.shard,
                        term,
                        "this leader's quorum is flapping: suspending heartbeats so that a leader with stable links can be \
                         elected"
                    );
                }
                self.replication
                    .suspension
                    .suspend(Cause::FlappingQuorum, term, election_max, runtime::sleep(election_max * SUSPENSION_ELECTIONS))
                    .await;
            }
        }
    }

    /// Samples until the quorum is found to flap (true), or this node no longer leads in `term` (false).
    async fn detect_flapping(&self, term: u64) -> bool {
        let (mut history, mut acked) = (History::default(), self.acked());
        while self.leads_in(term) {
            runtime::sleep(self.timing.election_max).await;
            let acked_before = std::mem::replace(&mut acked, self.acked());
            let sample = if !self.lacks_lease(term) {
                Sample::Leased
            } else if acked != acked_before || self.is_quorum_reachable().await {
                Sample::Reachable
            } else {
                Sample::Unreachable
            };
            if history.is_flapping_after(sample) && self.lacks_lease(term) {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::Sample::{Leased, Reachable, Unreachable};
    use super::*;

    /// The index of the sample at which the leader suspends.
    fn suspends_at(seen: &[Sample]) -> Option<usize> {
        let mut history = History::default();
        seen.iter().position(|sample| history.is_flapping_after(*sample))
    }

    #[test]
    fn quorum_lost_again_before_a_stable_lease_is_flapping() {
        assert_eq!(suspends_at(&[Unreachable, Unreachable, Reachable, Unreachable]), Some(3));
        assert_eq!(suspends_at(&[Unreachable, Leased, Unreachable, Leased, Unreachable]), Some(4));
    }

    #[test]
    fn single_outage_slow_disks_and_separate_outages_are_not_flapping() {
        assert_eq!(suspends_at(&[Reachable, Unreachable, Unreachable, Unreachable, Unreachable, Reachable, Leased]), None);
        assert_eq!(suspends_at(&[Reachable; 20]), None);
        assert_eq!(
            suspends_at(&[Unreachable, Unreachable, Unreachable, Leased, Leased, Unreachable, Unreachable, Unreachable]),
            None
        );
    }
}
