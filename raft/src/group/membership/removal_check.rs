//! Removal check: how a node finds out that it was removed from a shard.
//!
//! A leader sends nothing to a removed node, not even its removal. A node without a leader therefore asks the members that it
//! knew.
//!
//! Invariants
//! - A removal is confirmed only by a node that has applied everything committed before the request. It is final, because node
//!   ids are never reused.

use cairn_machine::NodeId;

use crate::error::ReadError;
use crate::group::Group;
use crate::limits::REQUEST_TIMEOUT;
use crate::proto;
use crate::proto::peer_client::PeerClient;

impl Group {
    /// Whether this node has applied its own removal.
    #[must_use]
    pub fn was_removed(&self) -> bool {
        self.inner.shared.has_removed(self.node_id())
    }

    /// Asks the last known voters, one after another, whether this node was removed. Returns false if none responds; the call can
    /// be repeated.
    pub async fn ask_whether_removed(&self) -> bool {
        self.voters_after_removal().await.is_some()
    }

    /// Like [`Self::ask_whether_removed`], and also checks that `successor` is a voter. This node may not have received the entry
    /// that swaps the two.
    pub async fn ask_whether_replaced_by(&self, successor: NodeId) -> bool {
        self.voters_after_removal().await.is_some_and(|voters| voters.contains(&successor.0))
    }

    /// Returns the voters as reported by the first peer that confirms this node's removal.
    async fn voters_after_removal(&self) -> Option<Vec<u64>> {
        let me = self.node_id();
        let voters = self.inner.leadership.borrow().members.voters.clone();
        for voter in voters.iter().filter(|voter| voter.node_id != me) {
            let message = proto::WasRemovedRequest { shard: u32::from(self.shard().0) };
            let rpc = |mut client: PeerClient<_>, request| async move { client.was_removed(request).await };
            let reply = self.inner.peers.call_member(voter, 2 * REQUEST_TIMEOUT, message, rpc).await;
            if let Ok(proto::WasRemovedReply { removed: true, voters }) = reply {
                return Some(voters);
            }
        }
        None
    }

    /// Reports whether a node was removed before this call, and the current voters.
    pub(crate) async fn removal_status(&self, node_id: NodeId) -> Result<proto::WasRemovedReply, ReadError> {
        self.read_barrier(REQUEST_TIMEOUT).await?;
        Ok(proto::WasRemovedReply { removed: self.inner.shared.has_removed(node_id), voters: self.inner.shared.voters() })
    }
}
