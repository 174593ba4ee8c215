//! The `Backup` service: bases, log entries and restore points. `cairn backup` is built on it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{
    BaseRequest, BaseResponse, EntriesRequest, EntriesResponse, LocationRequest, LocationResponse, MarkRequest, MarkResponse,
    ShardPoint,
};
use cairn_machine::ShardId;
use tonic::Streaming;

use crate::client::Client;
use crate::error::Error;
use crate::routing::router::{Effect, Target};
use crate::stream::idle_timeout::next_with_idle_timeout;
use crate::transport::attempt::{Failed, classify_new_call};
use crate::transport::node_channels::Node;

/// How long a node may take to produce a message of a base. The first needs a flush, which may wait for compactions.
const BASE_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// A handle for taking backups. Returned by [`Cairn::backup`](crate::Cairn::backup).
///
/// Every call is retried on any node until the client's deadline, and then fails with [`Error::Unavailable`].
#[derive(Clone, Debug)]
pub struct Backup {
    client: Client,
    agent_id: u64,
}

/// A checkpoint of one shard, read frame by frame. Returned by [`Backup::base`].
#[derive(derive_more::Debug)]
#[debug("Base {{ point: {point:?}, .. }}")]
pub struct Base {
    point: ShardPoint,
    node: Arc<Node>,
    /// `None` after the last frame.
    messages: Option<Streaming<BaseResponse>>,
}

impl Backup {
    pub(crate) fn new(client: Client, agent_id: u64) -> Self {
        Self { client, agent_id }
    }

    /// Opens a checkpoint of a shard, which includes every write that was acknowledged before this call.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] if there is no such shard.
    pub async fn base(&self, shard: ShardId) -> Result<Base, Error> {
        self.open_base(shard, false).await
    }

    /// Like [`Self::base`], for a backup that can continue with an earlier base. Nodes that are low on disk space refuse it.
    ///
    /// # Errors
    ///
    /// Like [`Self::base`].
    pub async fn deferrable_base(&self, shard: ShardId) -> Result<Base, Error> {
        self.open_base(shard, true).await
    }

    async fn open_base(&self, shard: ShardId, deferrable: bool) -> Result<Base, Error> {
        let request = BaseRequest { shard: shard.0.into(), agent_id: self.agent_id, deferrable };
        let open =
            |node: Arc<Node>| async move { Ok((node.backup_streams().base(node.request(request)).await?.into_inner(), node)) };
        let (mut messages, node) = self.call(open).await?;
        let first = next_message(&mut messages, &node).await?;
        let point = first.point.ok_or_else(|| Error::protocol("the first message of a base has no index"))?;
        Ok(Base { point, node, messages: Some(messages) })
    }

    /// Returns the next committed entries after index `after`, or none if there are none within `wait`, which is at most one
    /// second. Lets the replicas drop the entries up to `acknowledged`.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if there is no such shard.
    /// - [`Error::Invalid`] if `acknowledged` exceeds `after`, or the shard has not committed `after`.
    pub async fn entries(&self, shard: ShardId, after: u64, acknowledged: u64, wait: Duration) -> Result<EntriesResponse, Error> {
        let wait = wait.min(self.client.router().attempt_timeout().min(self.client.call_deadline()) / 2);
        let wait_millis = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let request = EntriesRequest { shard: shard.0.into(), agent_id: self.agent_id, after, acknowledged, wait_millis };
        let read = |node: Arc<Node>| async move { Ok(node.backup_streams().entries(node.request(request)).await?.into_inner()) };
        let response = self.call(read).await?;
        if !response.entries.iter().zip(1..).all(|(entry, offset)| Some(entry.index) == after.checked_add(offset)) {
            return Err(Error::protocol("received log entries out of order"));
        }
        Ok(response)
    }

    /// Takes a restore point that is consistent across shards. It includes every write that was acknowledged before this call.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if some shard has no responsive leader until the deadline.
    pub async fn mark(&self) -> Result<MarkResponse, Error> {
        let mark = |node: Arc<Node>| async move { Ok(node.backup().mark(node.request(MarkRequest {})).await?.into_inner()) };
        self.call(mark).await
    }

    /// Whether the cluster has had an archive at the location with this digest. With `record`, it first tries to record that it has.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the nodes are older than 0.4.0.
    pub async fn location(&self, digest: u128, record: bool) -> Result<LocationResponse, Error> {
        let ask = |node: Arc<Node>| async move {
            let request = LocationRequest { digest: Bytes::copy_from_slice(&digest.to_be_bytes()), record };
            match node.backup().location(node.request(request)).await {
                Ok(response) => Ok(response.into_inner()),
                Err(status) => Err(classify_new_call(&node, status, "record of backup locations").await),
            }
        };
        self.call(ask).await
    }

    async fn call<T, Attempted>(&self, attempt: impl FnMut(Arc<Node>) -> Attempted) -> Result<T, Error>
    where
        Attempted: Future<Output = Result<T, Failed>>,
    {
        let deadline = self.client.deadline();
        // Discovery makes every request name the cluster, so that one backup never mixes two of them.
        self.client.shards().await?;
        self.client.router().call(&Target::Any, Effect::Read, deadline, attempt).await
    }
}

impl Base {
    /// The state that the checkpoint holds.
    #[must_use]
    pub fn point(&self) -> &ShardPoint {
        &self.point
    }

    /// Returns the next frame, or `None` after the last.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the stream broke. A base cannot be resumed: start a new one.
    pub async fn next_frame(&mut self) -> Result<Option<Bytes>, Error> {
        let Some(messages) = &mut self.messages else { return Ok(None) };
        let message = next_message(messages, &self.node).await?;
        if message.last {
            self.messages = None;
        }
        Ok(Some(message.frame))
    }
}

async fn next_message(messages: &mut Streaming<BaseResponse>, node: &Node) -> Result<BaseResponse, Error> {
    let failed = match next_with_idle_timeout(messages, node.address(), BASE_IDLE_TIMEOUT).await {
        Ok(Some(Ok(message))) => return Ok(message),
        Ok(Some(Err(status))) => status.into(),
        Ok(None) => Failed::Lost(format!("{} ended a base before its last frame", node.address())),
        Err(failed) => failed,
    };
    Err(failed.into_read_error())
}
