//! The `Maintenance` service: scans of many journals. `cairn journal stats` and `cairn journal prune` are built on it.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{self, ScanProgress};
use tonic::{Response, Status, Streaming};

use crate::client::Client;
use crate::error::Error;
use crate::routing::router::{Effect, Target};
use crate::stream::idle_timeout::next_with_idle_timeout;
use crate::transport::attempt::{Failed, classify_new_call};
use crate::transport::node_channels::Node;

/// A node reports progress twice a second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle for scans of many journals. Returned by [`Cairn::maintenance`](crate::Cairn::maintenance).
///
/// The client's deadline applies to the start of a scan, which may then take any time. Dropping the future stops it. Nodes of release
/// 0.2.0 and a [`MemoryCairn`](crate::memory::MemoryCairn) refuse it with [`Error::Invalid`].
#[derive(Clone, Debug)]
pub struct Maintenance {
    client: Client,
}

impl Maintenance {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Counts the stored events of the journals that the caller may read.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the node stops during the scan, which cannot be resumed.
    pub async fn stats(&self, request: v1::StatsRequest, progress: impl FnMut(ScanProgress)) -> Result<v1::Stats, Error> {
        let open = |node: Arc<Node>| {
            let request = node.request(request.clone());
            async move { node.maintenance().stats(request).await }
        };
        let (messages, node) = self.open(Effect::Read, open).await?;
        read(messages, &node, |message| (message.progress, message.result), progress).await
    }

    /// Permanently deletes the old events of many journals.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if it may have deleted some of them. It is safe to repeat.
    pub async fn prune(&self, request: v1::PruneRequest, progress: impl FnMut(ScanProgress)) -> Result<v1::Pruned, Error> {
        let open = |node: Arc<Node>| {
            let request = node.request(request.clone());
            async move { node.maintenance().prune(request).await }
        };
        let (messages, node) = self.open(if request.dry_run { Effect::Read } else { Effect::Command }, open).await?;
        let pruned = read(messages, &node, |message| (message.progress, message.result), progress).await;
        pruned.map_err(|error| match request.dry_run {
            true => error,
            false => Error::Unknown { message: format!("some journals may be pruned, and it is safe to repeat: {error}") },
        })
    }

    async fn open<Message, Opened: Future<Output = Result<Response<Streaming<Message>>, Status>>>(
        &self,
        effect: Effect,
        open: impl Fn(Arc<Node>) -> Opened,
    ) -> Result<(Streaming<Message>, Arc<Node>), Error> {
        let attempt = |node: Arc<Node>| {
            let opened = open(Arc::clone(&node));
            async move {
                match opened.await {
                    Ok(messages) => Ok((messages.into_inner(), node)),
                    Err(status) => Err(classify_new_call(&node, status, "statistics or pruning").await),
                }
            }
        };
        self.client.router().call(&Target::Any, effect, self.client.deadline(), attempt).await
    }
}

async fn read<Message, T>(
    mut messages: Streaming<Message>,
    node: &Node,
    parts: impl Fn(Message) -> (Option<ScanProgress>, Option<T>),
    mut progress: impl FnMut(ScanProgress),
) -> Result<T, Error> {
    let failed = loop {
        match next_with_idle_timeout(&mut messages, node.address(), IDLE_TIMEOUT).await {
            Ok(Some(Ok(message))) => match parts(message) {
                (_, Some(result)) => return Ok(result),
                (so_far, None) => progress(so_far.unwrap_or_default()),
            },
            Ok(Some(Err(status))) => break status.into(),
            Ok(None) => break Failed::Lost(format!("{} ended a scan without its result", node.address())),
            Err(failed) => break failed,
        }
    };
    Err(failed.into_read_error())
}
