//! Cancels RPCs to a follower when their leadership ends.
//!
//! openraft does not abort RPCs to a follower that it no longer replicates to; it waits for them to end. If that peer is frozen,
//! a stopped node would keep its state store open. And if the transport stopped polling in the middle of a [log
//! read](crate::transport::revocable_stream), a purge would wait for that read and block the whole core.

use cairn_machine::NodeId;
use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::SetOnce;

use crate::type_config::{Types, Vote};

type ServerMetrics = WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// Watches one shard's Raft core.
#[derive(Default)]
pub(crate) struct Cancellation(SetOnce<ServerMetrics>);

impl Cancellation {
    /// Connects the started core. Its peer clients are created earlier, so this cannot be done at construction.
    pub fn listen_to(&self, metrics_watch: ServerMetrics) {
        assert!(self.0.set(metrics_watch).is_ok(), "a shard has one core");
    }

    /// Waits until this node no longer leads under `vote`, the follower has left the membership, or the core has stopped.
    pub async fn closed(&self, vote: Vote, NodeId(follower): NodeId) {
        // The core may publish its election, or a new member, only after the first RPC has started.
        let (mut metrics_watch, mut was_member) = (self.0.wait().await.clone(), false);
        loop {
            {
                let now = metrics_watch.borrow_and_update();
                let is_member = now.membership_config.get_node(&follower).is_some();
                if now.vote > vote || now.vote == vote && now.state != ServerState::Leader || was_member && !is_member {
                    return;
                }
                was_member = is_member;
            }
            if metrics_watch.changed().await.is_err() {
                return;
            }
        }
    }
}
