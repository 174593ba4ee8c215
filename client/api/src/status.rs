//! What a node says of the cluster.

use crate::v1::StatusResponse;

impl StatusResponse {
    /// Whether the node is not where its members know it, and does not follow a leader either: as a copy of a member is that was started elsewhere.
    /// The addresses that it names are those of the original's cluster.
    #[must_use]
    pub fn may_be_a_copy(&self) -> bool {
        let says = |word: &str| self.not_ready.iter().any(|reason| reason.starts_with(word));
        says("wrong_address") && ["no_leader", "unreached", "lagging"].into_iter().any(says)
    }

    /// How much the node knows to be committed, of all shards together. It grows for ever, and with each change of the members: a node that
    /// was removed, or is cut off, still answers with the members of its time, and says less here.
    #[must_use]
    pub fn committed_in_all(&self) -> u64 {
        self.shard_states.iter().map(|shard| shard.committed_index).fold(0, u64::saturating_add)
    }
}
