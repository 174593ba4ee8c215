//! What a node says of the cluster.

use crate::v1::StatusResponse;

impl StatusResponse {
    /// How much the node knows to be committed, of all shards together. It grows for ever, and with each change of the members: a node that
    /// was removed, or is cut off, still answers with the members of its time, and says less here.
    #[must_use]
    pub fn committed_in_all(&self) -> u64 {
        self.shard_states.iter().map(|shard| shard.committed_index).fold(0, u64::saturating_add)
    }
}
