//! A leader that has handed over leaves its successor time (decision 77).
//!
//! openraft's stands for election again after one draw. By then a successor with a slow disk has hardly synced the log's end and its vote,
//! and a leader that stops, or makes way, would win its shard back.
//!
//! Invariant: it stands again in the end. A successor may answer and be unable to call; where the two are needed for a quorum nobody would lead.

use std::time::Duration;

use super::Group;
use crate::runtime;

impl Group {
    /// Stands for no election until a leader of a later term is known, or for so long at most.
    pub(super) fn stand_back(&self, term: u64, patience: Duration) {
        let (raft, mut leadership) = (self.inner.raft.clone(), self.watch());
        raft.runtime_config().elect(false);
        self.life().spawn(async move {
            tokio::select! {
                biased;
                // Also when the group has ended.
                _ = leadership.wait_for(|now| now.term > term && now.leader.is_some()) => {}
                () = runtime::sleep(patience) => {}
            }
            raft.runtime_config().elect(true);
        });
    }
}
