//! Finds the positions for a time, and checks stored ones against the history of the cluster.

use std::sync::Arc;

use cairn_api::{Offset, v1};
use cairn_machine::{Position, ShardId, Timestamp};
use uuid::Uuid;

use super::Cairn;
use crate::error::Error;
use crate::offset::SubscriptionOffset;
use crate::routing::router::{Effect, Target};
use crate::transport::node_channels::{Node, rpc_attempt};

impl Cairn {
    /// Returns the offset just before the first event at or after `time`. Where imported times are not in order, earlier events can
    /// follow it: [`since`](crate::SubscribeRequest::since) leaves those out.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if a shard has no quorum.
    pub async fn offset_at(&self, time: Timestamp) -> Result<SubscriptionOffset, Error> {
        let request = v1::OffsetAtRequest { time_micros: time.0 };
        let attempt = rpc_attempt(request, |node, request| async move { node.reads().offset_at(request).await });
        let response = self.client.router().call(&Target::Any, Effect::Read, self.client.deadline(), attempt).await?;
        Ok(SubscriptionOffset::received(&response.offset))
    }

    /// Returns the cluster's id. Store it with a shard's position, because a restored cluster assigns positions again.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no member responds before the deadline.
    pub async fn cluster_id(&self) -> Result<Uuid, Error> {
        self.shards().await?;
        let id = self.client.router().cluster_id().and_then(|id| id.parse().ok());
        id.ok_or_else(|| Error::protocol("the cluster's id is not a UUID"))
    }

    /// Checks that positions which the cluster `assigned_by` returned name the same events in this one. Call it before you pass
    /// a stored position to [`Cairn::follow_shard`] or [`Cairn::follow_beginnings`].
    ///
    /// # Errors
    ///
    /// [`Error::Rewind`] if this cluster was restored from that one at an earlier position, and [`Error::Invalid`] if it is
    /// unrelated or has no such shard. [`Error::Unavailable`] if a shard has no quorum.
    pub async fn check_positions(
        &self,
        assigned_by: Uuid,
        positions: impl IntoIterator<Item = (ShardId, Position)>,
    ) -> Result<(), Error> {
        let deadline = self.client.deadline();
        if assigned_by == self.cluster_id().await? {
            return Ok(());
        }
        let mut all = vec![Position(0); self.shards().await?.into()];
        for (shard, position) in positions {
            let unknown = || Error::Invalid { message: format!("shard: the cluster has no shard {}", shard.0) };
            *all.get_mut(usize::from(shard.0)).ok_or_else(unknown)? = position;
        }
        // A node judges the offset of a subscription before it opens the stream.
        let request =
            v1::SubscribeRequest { offset: Offset::new(assigned_by, all).to_bytes(), current: true, ..Default::default() };
        let open = |node: Arc<Node>| {
            let request = node.request(request.clone());
            async move {
                let (mut subscriptions, _permit) = node.subscriptions();
                subscriptions.subscribe(request).await.map(drop).map_err(Into::into)
            }
        };
        self.client.router().call(&Target::Any, Effect::Read, deadline, open).await
    }
}
