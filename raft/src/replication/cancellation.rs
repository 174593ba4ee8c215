//! When a call to a follower is of no use any more.
//!
//! openraft does not give up what is on its way to one whom it no longer replicates to: it waits for the end. Where that peer has frozen, a node
//! that has stopped would still hold its tables. And where the transport has left off in the middle of a [read of the log](crate::transport::revocable_stream), a purge
//! would wait for that, and the whole core behind the purge.

use cairn_machine::NodeId;
use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::SetOnce;

use crate::type_config::{Ballot, Types};

type Told = WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// Listens to one shard's core.
#[derive(Default)]
pub(crate) struct Closing(SetOnce<Told>);

impl Closing {
    /// The core has started: it gets its clients of the peers before.
    pub fn listen_to(&self, told: Told) {
        assert!(self.0.set(told).is_ok(), "a shard has one core");
    }

    /// Waits until this node leads under a ballot no more, a follower has left the members, or the core has ended.
    pub async fn closed(&self, ballot: Ballot, NodeId(follower): NodeId) {
        // The core may tell of its election, and of a new member, only after the first call.
        let (mut told, mut was_member) = (self.0.wait().await.clone(), false);
        loop {
            {
                let now = told.borrow_and_update();
                let is_member = now.membership_config.get_node(&follower).is_some();
                if now.vote > ballot || now.vote == ballot && now.state != ServerState::Leader || was_member && !is_member {
                    return;
                }
                was_member = is_member;
            }
            if told.changed().await.is_err() {
                return;
            }
        }
    }
}
