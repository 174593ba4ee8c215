//! Retention floor: the log prefix that every member of a shard holds. No member will request those entries again, so they can be
//! purged once they are flushed.
//!
//! Followers report what they hold in their heartbeat responses. The leader sends the minimum in later heartbeats, because any of
//! them may lead next.
//!
//! Invariants
//! - A member holds an entry once its disk records that the entry is committed, in its log or its state store. No later leader
//!   then truncates it, and the member can apply it after a restart without a quorum. It can therefore serve a node that has
//!   purged the entry and lost its state store, and that does not vote until it is served.
//! - Learners count, and a member that has not reported holds nothing.
//! - A sole member keeps its log up to the retention limits, because nothing else could restore its state store.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use cairn_machine::NodeId;

/// A node's latest knowledge of one shard's floor. An *end* is the index of the first entry that is not held.
#[derive(Default)]
pub(crate) struct RetentionFloor {
    end: AtomicU64,
    followers: Mutex<BTreeMap<NodeId, u64>>,
}

impl RetentionFloor {
    /// The end of the prefix that all members hold.
    pub fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    /// Sets the floor, as reported by the leader.
    pub fn set_end(&self, end: u64) {
        self.end.store(end, Ordering::Relaxed);
    }

    /// Records a follower's report.
    pub fn note(&self, follower: NodeId, end: u64) {
        self.followers().insert(follower, end);
    }

    /// Recomputes the floor on the leader.
    pub fn update(&self, own_end: u64, other_members: impl Iterator<Item = NodeId>) {
        let followers = self.followers();
        let least = other_members.map(|member| followers.get(&member).copied().unwrap_or(0)).min();
        self.set_end(least.unwrap_or(0).min(own_end));
    }

    fn followers(&self) -> MutexGuard<'_, BTreeMap<NodeId, u64>> {
        self.followers.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_is_the_minimum_and_zero_for_an_unreported_or_sole_member() {
        let floor = RetentionFloor::default();
        floor.note(NodeId(2), 7);
        floor.note(NodeId(3), 5);
        for (own_end, others, expected) in [(9, &[2, 3][..], 5), (4, &[2, 3], 4), (9, &[2], 7), (9, &[2, 4], 0), (9, &[], 0)] {
            floor.update(own_end, others.iter().copied().map(NodeId));
            assert_eq!(floor.end(), expected, "{own_end} with {others:?}");
        }
    }
}
