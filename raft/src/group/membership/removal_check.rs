//! Whether this node was removed from the shard.
//!
//! A leader sends nothing to whom it has removed, not even that. So a node that hears of no leader asks the members that it knew.
//!
//! Invariants
//! - That a node was removed is said only by one that has applied all that was committed before it was asked. It is final, as no id is given twice.

use cairn_machine::NodeId;

use crate::error::ReadError;
use crate::group::Group;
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
        self.ask_who_votes_instead().await.is_some()
    }

    /// The same, and whether another node votes: of the entry that swaps the two this one may not have heard.
    pub async fn ask_whether_replaced_by(&self, successor: NodeId) -> bool {
        self.ask_who_votes_instead().await.is_some_and(|voters| voters.contains(&successor.0))
    }

    /// The voters, as the first one tells them who says that this node was removed.
    async fn ask_who_votes_instead(&self) -> Option<Vec<u64>> {
        let me = self.node_id();
        let voters = self.inner.leadership.borrow().members.voters.clone();
        for voter in voters.iter().filter(|voter| voter.node_id != me) {
            let message = proto::WasRemovedRequest { shard: u32::from(self.shard().0) };
            let question = |mut client: PeerClient<_>, request| async move { client.was_removed(request).await };
            let reply = self.inner.peers.ask(voter, 2 * QUESTION_MAX, message, question).await;
            if let Ok(proto::WasRemovedReply { removed: true, voters }) = reply {
                return Some(voters);
            }
        }
        None
    }

    /// Whether a node was removed before this call, and who votes.
    pub(crate) async fn tell_whether_removed(&self, node_id: NodeId) -> Result<proto::WasRemovedReply, ReadError> {
        self.read_barrier(QUESTION_MAX).await?;
        Ok(proto::WasRemovedReply { removed: self.inner.shared.has_removed(node_id), voters: self.inner.shared.voters() })
    }
}
