//! Helpers for a node's status response.

use crate::v1::{NotReadyKind, StatusResponse};

impl StatusResponse {
    /// The sum of the committed indexes of all shards, for comparing how recent two responses are. It only grows, and grows with
    /// every membership change. A removed or partitioned node still reports its stale membership, but with a lower sum.
    #[must_use]
    pub fn committed_index_sum(&self) -> u64 {
        self.shard_states.iter().map(|shard| shard.committed_index).fold(0, u64::saturating_add)
    }

    /// Each reason why the node is not ready, with its text. The kind is unspecified if the node is of release 0.3.0, or has a newer
    /// reason than this release knows.
    pub fn not_ready_reasons(&self) -> impl Iterator<Item = (NotReadyKind, &str)> {
        let kinds = self.not_ready_kinds.iter().map(|kind| NotReadyKind::try_from(*kind).unwrap_or_default());
        kinds.chain(std::iter::repeat(NotReadyKind::Unspecified)).zip(self.not_ready.iter().map(String::as_str))
    }

    /// Whether this node reports that its probes of the member `node_id` fail.
    #[must_use]
    pub fn cannot_reach(&self, node_id: u64) -> bool {
        self.peers.iter().any(|peer| peer.node_id == node_id && !peer.reachable)
    }
}
