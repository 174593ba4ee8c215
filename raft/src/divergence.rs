//! Finds replicas that hold different things at the same entry, without anybody asking (decision 64).
//!
//! Consensus cannot see that: it compares terms, and files that were put back from different moments can have the same ones. So a follower
//! says in its answer to a heartbeat what it has applied, with the hash over every decision so far. Under load it is seldom at its leader's very
//! entry; but a hash that differs does so for ever, and the next quiet moment shows it.
//!
//! Invariants
//! - Nothing stops, and nothing is mended: which of the two is right only an operator knows.
//! - Each follower is told of once in a life of the leader's node.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use cairn_machine::NodeId;
use cairn_storage::Tables;

use crate::proto::AppliedState;

/// What a replica has come to; none before its first entry.
pub(crate) fn applied_state(tables: &Tables) -> Option<AppliedState> {
    let (applied, hash) = tables.state_hash();
    Some(AppliedState { index: applied?.index, hash_low: hash as u64, hash_high: (hash >> 64) as u64 })
}

/// See the module.
pub(crate) struct Divergence {
    tables: Tables,
    differing: Mutex<BTreeSet<NodeId>>,
}

impl Divergence {
    pub fn new(tables: Tables) -> Self {
        Self { tables, differing: Mutex::default() }
    }

    /// Holds what a follower says against this replica.
    pub fn compare(&self, follower: NodeId, theirs: AppliedState) {
        let differs = applied_state(&self.tables).is_some_and(|own| own.index == theirs.index && own != theirs);
        if differs && self.differing().insert(follower) {
            tracing::error!(
                shard = %self.tables.shard(),
                %follower,
                index = theirs.index,
                "replicas differ: this node and a follower hold different states at the same entry; stop the programs that write"
            );
        }
    }

    /// The followers that were found to differ, ascending.
    pub fn found(&self) -> Vec<NodeId> {
        self.differing().iter().copied().collect()
    }

    fn differing(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.differing.lock().expect("no one panics while holding it")
    }
}
