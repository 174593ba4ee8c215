//! How far every member of a shard holds its log: none of them will ask for those entries again, so they may go once they are flushed.
//!
//! Followers say what they hold in their answers to heartbeats. The leader tells the least of it in the next ones, as any of them may lead
//! next (decision 50).
//!
//! Invariants
//! - A member holds an entry once its disk says that the entry is committed, in its log or by its tables. Then no later leader cuts it, and the member applies it after
//!   a restart without any quorum: so it can serve one that has purged the entry and lost its tables, and does not vote until it is served.
//! - Learners count, and a member that has said nothing holds nothing.
//! - An only member keeps its log as far as the bounds go: nothing else could make good its tables.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use cairn_machine::NodeId;

/// What a node has last seen or heard of one shard. An *end* is the index of the first entry that is not held.
#[derive(Default)]
pub(crate) struct HeldByAll {
    end: AtomicU64,
    followers: Mutex<BTreeMap<NodeId, u64>>,
}

impl HeldByAll {
    /// The end of what all hold.
    pub fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    /// Takes a leader's word.
    pub fn set_end(&self, end: u64) {
        self.end.store(end, Ordering::Relaxed);
    }

    /// Takes a follower's word.
    pub fn note(&self, follower: NodeId, end: u64) {
        self.followers().insert(follower, end);
    }

    /// As the leader, finds what all hold by now.
    pub fn look(&self, own_end: u64, other_members: impl Iterator<Item = NodeId>) {
        let followers = self.followers();
        let least = other_members.map(|member| followers.get(&member).copied().unwrap_or(0)).min();
        self.set_end(least.unwrap_or(0).min(own_end));
    }

    fn followers(&self) -> MutexGuard<'_, BTreeMap<NodeId, u64>> {
        self.followers.lock().expect("no one panics while holding it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_hold_the_least_of_what_members_said_and_nothing_where_one_is_silent_or_alone() {
        let held = HeldByAll::default();
        held.note(NodeId(2), 7);
        held.note(NodeId(3), 5);
        for (own_end, others, expected) in [(9, &[2, 3][..], 5), (4, &[2, 3], 4), (9, &[2], 7), (9, &[2, 4], 0), (9, &[], 0)] {
            held.look(own_end, others.iter().copied().map(NodeId));
            assert_eq!(held.end(), expected, "{own_end} beside {others:?}");
        }
    }
}
