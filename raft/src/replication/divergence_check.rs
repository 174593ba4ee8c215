//! Divergence check: detects replicas that hold different state at the same index.
//!
//! Raft cannot detect this: it compares terms, and files restored from different points in time can have equal terms. So each
//! heartbeat response carries the follower's applied index and a hash of all decisions so far. Under load a follower is rarely at
//! exactly its leader's index, but hashes that differ stay different, and the next idle moment reveals them.
//!
//! Raft also cannot detect a follower that has applied entries which its leader lacks, as when the two older of three restored
//! copies elected that leader. openraft assumes that a node holds every entry up to its commit index, so such a follower would
//! acknowledge entries that it never stores. The follower therefore compares the log ids it receives with its own. If the same
//! vote was elected twice the ids are equal. The leader then sees that the follower has applied beyond the leader's log, and
//! notifies it.
//!
//! Invariants
//! - No node exits and nothing is repaired: only an operator can know which replica is right.
//! - A replica found to be ahead of its leader [does not
//!   participate](crate::replication::state::ReplicationState::check_consistent) until its node restarts.
//! - The leader logs each divergent follower once per process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, OnceLock};

use cairn_machine::NodeId;
use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use tonic::Status;

use crate::entry::{is_superseded, vote_of};
use crate::proto::AppliedState;
use crate::store::log_store::{entry_id, raft_log_id};
use crate::type_config::{RaftLogId, Vote};

/// A replica's applied index and state hash; `None` before its first entry.
pub(crate) fn applied_state(store: &ShardStore) -> Option<AppliedState> {
    let (applied, hash) = store.state_hash();
    Some(AppliedState { index: applied?.index, hash_low: hash as u64, hash_high: (hash >> 64) as u64 })
}

/// One shard's divergence detector.
pub(crate) struct Divergence {
    log: ShardLog,
    store: ShardStore,
    differing: Mutex<BTreeSet<NodeId>>,
    /// Followers that responded, under the given vote, with an applied index beyond this leader's log.
    beyond: Mutex<BTreeMap<NodeId, (Vote, u64)>>,
    /// Describes how this replica is ahead of a leader.
    ahead: OnceLock<String>,
}

impl Divergence {
    pub fn new(log: ShardLog, store: ShardStore) -> Self {
        Self { log, store, differing: Mutex::default(), beyond: Mutex::default(), ahead: OnceLock::new() }
    }

    /// Compares this replica with the state that a follower had before it accepted a heartbeat of `vote`.
    pub fn compare(&self, follower: NodeId, vote: &Vote, theirs: AppliedState) {
        let own = applied_state(&self.store);
        // Check the vote too: a deposed leader may have truncated its log.
        let state = self.log.state();
        let is_beyond = state.last.is_some_and(|last| last.index < theirs.index) && vote_of(&state) == Some(*vote);
        if is_beyond {
            lock(&self.beyond).insert(follower, (*vote, theirs.index));
        }
        let differs = is_beyond || own.is_some_and(|own| own.index == theirs.index && own != theirs);
        if differs && lock(&self.differing).insert(follower) {
            tracing::error!(
                shard = %self.store.shard(),
                %follower,
                index = theirs.index,
                "replicas differ: a follower's state does not match this node's at that index; stop all writers"
            );
        }
    }

    /// The applied index that a follower reported under `vote`, if it was beyond this leader's log at the time.
    pub fn beyond(&self, follower: NodeId, vote: &Vote) -> Option<u64> {
        lock(&self.beyond).get(&follower).filter(|(reported_under, _)| reported_under == vote).map(|(_, index)| *index)
    }

    /// Handles the leader's report that its log did not reach an index applied here. Both nodes may have advanced since.
    pub fn note_beyond(&self, index: u64) {
        if self.store.applied().is_some_and(|applied| applied.index >= index) {
            self.note_ahead(format_args!("index {index} before its leader had it"));
        }
    }

    /// Compares the log ids in a leader's append or checkpoint with the last entry applied here. Every later leader has that
    /// entry, and its ids increase with the index.
    pub fn compare_with_leader(&self, leader: &Vote, sent: impl IntoIterator<Item = RaftLogId>) {
        let Some(applied) = self.store.applied() else { return };
        let is_out_of_order = |id: &RaftLogId| id.cmp(&raft_log_id(applied)) != id.index.cmp(&applied.index);
        let Some(other) = sent.into_iter().find(is_out_of_order) else { return };
        // A deposed leader may have such entries. Read the vote last: the vote for its successor is saved before anything is
        // applied under that vote.
        if !is_superseded(leader, vote_of(&self.log.state())) {
            self.note_ahead(format_args!("entry {applied}, and its leader has entry {}", entry_id(&other)));
        }
    }

    fn note_ahead(&self, applied: std::fmt::Arguments<'_>) {
        self.ahead.get_or_init(|| {
            let ahead = format!("replicas differ: this node has applied {applied}");
            tracing::error!(shard = %self.store.shard(), "{ahead}; stop all writers and keep this data directory");
            ahead
        });
    }

    /// Fails once this replica has been found to be ahead of a leader.
    pub fn check_not_ahead(&self) -> Result<(), Status> {
        self.ahead.get().map_or(Ok(()), |ahead| Err(Status::data_loss(ahead)))
    }

    /// The followers found to differ, in ascending order.
    pub fn found(&self) -> Vec<NodeId> {
        lock(&self.differing).iter().copied().collect()
    }
}

fn lock<T>(guarded: &Mutex<T>) -> MutexGuard<'_, T> {
    guarded.lock().expect("lock is not poisoned")
}
