//! Finds replicas that hold different things at the same entry, without anybody asking (decision 64).
//!
//! Consensus cannot see that: it compares terms, and files that were put back from different moments can have the same ones. So a follower
//! says in its answer to a heartbeat what it has applied, with the hash over every decision so far. Under load it is seldom at its leader's very
//! entry; but a hash that differs does so for ever, and the next quiet moment shows it.
//!
//! Nor does consensus see a follower that has applied what its leader lacks, as where the two older ones of three copies have elected that. It takes
//! every entry up to the committed index for one that it has: such a follower would acknowledge entries that it never stores. So it holds the
//! ids that it is sent against its own. Where the same ballot was elected twice those are alike: then the leader sees that the follower has applied
//! more than its own log holds, and tells it.
//!
//! Invariants
//! - No node ends, and nothing is mended: which of the two is right only an operator knows.
//! - A replica that is found to be ahead of its leader [takes no part](crate::replication::state::Replicating::check_sound) for the rest of this life of its node.
//! - Each follower is told of once in a life of the leader's node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, OnceLock};

use cairn_machine::NodeId;
use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use tonic::Status;

use crate::entry::{ballot_of, is_superseded};
use crate::proto::AppliedState;
use crate::store::log_store::{entry_id, raft_log_id};
use crate::type_config::{Ballot, RaftLogId};

/// What a replica has come to; none before its first entry.
pub(crate) fn applied_state(tables: &ShardStore) -> Option<AppliedState> {
    let (applied, hash) = tables.state_hash();
    Some(AppliedState { index: applied?.index, hash_low: hash as u64, hash_high: (hash >> 64) as u64 })
}

/// See the module.
pub(crate) struct Divergence {
    log: ShardLog,
    tables: ShardStore,
    differing: Mutex<BTreeSet<NodeId>>,
    /// The followers that have answered a ballot with an index behind the end of this leader's log.
    beyond: Mutex<BTreeMap<NodeId, (Ballot, u64)>>,
    /// How this replica is ahead of a leader.
    ahead: OnceLock<String>,
}

impl Divergence {
    pub fn new(log: ShardLog, tables: ShardStore) -> Self {
        Self { log, tables, differing: Mutex::default(), beyond: Mutex::default(), ahead: OnceLock::new() }
    }

    /// Holds against this replica what a follower had come to before it accepted a heartbeat of this ballot.
    pub fn compare(&self, follower: NodeId, ballot: &Ballot, theirs: AppliedState) {
        let own = applied_state(&self.tables);
        // One that is deposed may have cut its log.
        let state = self.log.state();
        let is_beyond = state.last.is_some_and(|last| last.index < theirs.index) && ballot_of(&state) == Some(*ballot);
        if is_beyond {
            lock(&self.beyond).insert(follower, (*ballot, theirs.index));
        }
        let differs = is_beyond || own.is_some_and(|own| own.index == theirs.index && own != theirs);
        if differs && lock(&self.differing).insert(follower) {
            tracing::error!(
                shard = %self.tables.shard(),
                %follower,
                index = theirs.index,
                "replicas differ: a follower holds a state that this node does not have at that entry; stop the programs that write"
            );
        }
    }

    /// The index that a follower has answered this ballot with, if this leader's log did not reach so far then.
    pub fn beyond(&self, follower: NodeId, ballot: &Ballot) -> Option<u64> {
        lock(&self.beyond).get(&follower).filter(|(answered, _)| answered == ballot).map(|(_, index)| *index)
    }

    /// The leader says that its log did not reach an index that was applied here. Both may have gone on since.
    pub fn hear_beyond(&self, index: u64) {
        if self.tables.applied().is_some_and(|applied| applied.index >= index) {
            self.note_ahead(format_args!("index {index} before its leader had it"));
        }
    }

    /// Holds the ids that a leader sends, of entries or of a checkpoint, against what this replica has applied. That is in the log of every later
    /// leader, whose ids rise with the index.
    pub fn compare_with_leader(&self, leader: &Ballot, sent: impl IntoIterator<Item = RaftLogId>) {
        let Some(applied) = self.tables.applied() else { return };
        let is_out_of_order = |id: &RaftLogId| id.cmp(&raft_log_id(applied)) != id.index.cmp(&applied.index);
        let Some(other) = sent.into_iter().find(is_out_of_order) else { return };
        // A deposed leader may have such entries. The vote is read last: that for its successor is in the log before anything is applied under it.
        if !is_superseded(leader, ballot_of(&self.log.state())) {
            self.note_ahead(format_args!("entry {applied}, and its leader has entry {}", entry_id(&other)));
        }
    }

    fn note_ahead(&self, applied: std::fmt::Arguments<'_>) {
        self.ahead.get_or_init(|| {
            let ahead = format!("replicas differ: this node has applied {applied}");
            tracing::error!(shard = %self.tables.shard(), "{ahead}; stop the programs that write, and keep this data directory");
            ahead
        });
    }

    /// Refuses once this replica was found to be ahead of a leader.
    pub fn check_not_ahead(&self) -> Result<(), Status> {
        self.ahead.get().map_or(Ok(()), |ahead| Err(Status::data_loss(ahead)))
    }

    /// The followers that were found to differ, ascending.
    pub fn found(&self) -> Vec<NodeId> {
        lock(&self.differing).iter().copied().collect()
    }
}

fn lock<T>(guarded: &Mutex<T>) -> MutexGuard<'_, T> {
    guarded.lock().expect("no one panics while holding it")
}
