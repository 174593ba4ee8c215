//! What the agent needs from a cluster. Tests substitute a model, and the simulation wraps it.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_api::v1::{EntriesResponse, MarkResponse, ShardPoint};
use cairn_client::internals::Backup;
use cairn_client::{Cairn, Error};
use cairn_machine::ShardId;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use uuid::Uuid;

/// The frames of a base.
pub type FrameStream = BoxStream<'static, Result<Bytes, Error>>;

/// See [`Backup`] for the meaning of the calls. A `deadline` replaces the client's.
#[async_trait]
pub trait Source: Send + Sync {
    /// The cluster's id and its number of shards.
    async fn identity(&self) -> Result<(Uuid, u16), Error>;
    /// Opens a base.
    async fn base(&self, shard: u16, is_deferrable: bool) -> Result<(ShardPoint, FrameStream), Error>;
    /// Reads entries, and acknowledges earlier ones.
    async fn entries(
        &self,
        shard: u16,
        after: u64,
        acknowledged: u64,
        wait: Duration,
        deadline: Option<Duration>,
    ) -> Result<EntriesResponse, Error>;
    /// Takes a restore point.
    async fn mark(&self, deadline: Option<Duration>) -> Result<MarkResponse, Error>;
}

pub(super) struct ClusterSource {
    cairn: Cairn,
    agent_id: u64,
}

impl ClusterSource {
    pub(super) fn new(cairn: Cairn, agent_id: u64) -> Self {
        Self { cairn, agent_id }
    }

    fn backup(&self, deadline: Option<Duration>) -> Backup {
        deadline.map_or_else(|| self.cairn.clone(), |deadline| self.cairn.with_deadline(deadline)).backup(self.agent_id)
    }
}

#[async_trait]
impl Source for ClusterSource {
    async fn identity(&self) -> Result<(Uuid, u16), Error> {
        // After this, the client talks to one cluster only.
        let shards = self.cairn.shards().await?;
        let status = self.cairn.cluster().status().await?;
        if status.nodes.is_empty() {
            return Err(Error::Unavailable { message: format!("node {} is not a member of a cluster yet", status.node_id) });
        }
        let id = status.cluster_id.parse().map_err(|_| Error::Protocol { message: "the cluster id is not a UUID".to_owned() })?;
        Ok((id, shards))
    }

    async fn base(&self, shard: u16, is_deferrable: bool) -> Result<(ShardPoint, FrameStream), Error> {
        let (backup, shard) = (self.backup(None), ShardId(shard));
        let base = if is_deferrable { backup.deferrable_base(shard).await? } else { backup.base(shard).await? };
        let point = base.point().clone();
        let frames = stream::try_unfold(base, |mut base| async { Ok(base.next_frame().await?.map(|frame| (frame, base))) });
        Ok((point, frames.boxed()))
    }

    async fn entries(
        &self,
        shard: u16,
        after: u64,
        acknowledged: u64,
        wait: Duration,
        deadline: Option<Duration>,
    ) -> Result<EntriesResponse, Error> {
        self.backup(deadline).entries(ShardId(shard), after, acknowledged, wait).await
    }

    async fn mark(&self, deadline: Option<Duration>) -> Result<MarkResponse, Error> {
        self.backup(deadline).mark().await
    }
}
