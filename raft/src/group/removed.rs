//! Whether this node was removed from the shard.
//!
//! A leader sends nothing to whom it has removed, not even that. So a node that hears of no leader asks the members that it knew.
//!
//! Invariants
//! - That a node was removed is said only by one that has applied all that was committed before it was asked. It is final, as no id is given twice.

use cairn_machine::NodeId;

use super::Group;
use crate::error::ReadError;
use crate::identity::NodeInfo;
use crate::limits::QUESTION_MAX;
use crate::proto;
use crate::proto::peer_client::PeerClient;

impl Group {
    /// Whether this node was removed, as far as it has applied the log itself.
    #[must_use]
    pub fn was_removed(&self) -> bool {
        self.inner.shared.has_removed(self.node_id())
    }

    /// Asks the voters that this node knew whether it was removed, one after the other. No answer is none: it may be asked again.
    pub async fn ask_whether_removed(&self) -> bool {
        let me = self.node_id();
        let voters = self.inner.leadership.borrow().members.voters.clone();
        for voter in voters.iter().filter(|voter| voter.node_id != me) {
            if self.ask_one(voter).await {
                return true;
            }
        }
        false
    }

    async fn ask_one(&self, voter: &NodeInfo) -> bool {
        let message = proto::WasRemovedRequest { shard: u32::from(self.shard().0) };
        let question = |mut client: PeerClient<_>, request| async move { client.was_removed(request).await };
        self.inner.peers.ask(voter, 2 * QUESTION_MAX, message, question).await.is_ok_and(|reply| reply.removed)
    }

    /// Whether a node was removed before this call.
    pub(crate) async fn has_removed(&self, node_id: NodeId) -> Result<bool, ReadError> {
        self.read_barrier(QUESTION_MAX).await?;
        Ok(self.inner.shared.has_removed(node_id))
    }
}
