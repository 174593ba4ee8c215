//! All-or-nothing downloads over a stream: a snapshot, or the part of a recovery that precedes its events.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::Reason;
use tokio::time::Instant;

use crate::error::Error;
use crate::routing::router::{Effect, Router, Target};
use crate::stream::idle_timeout::next_with_idle_timeout;
use crate::stream::resumable::Messages;
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;

/// An open stream with an idle timeout.
pub(crate) struct Incoming<M> {
    pub(crate) messages: Messages<M>,
    /// The address of the sending node.
    pub(crate) address: String,
    idle_timeout: Duration,
}

/// Why a download did not complete.
pub(crate) enum Incomplete {
    /// The stream failed, and a retry may succeed.
    Failed(Failed),
    Error(Error),
}

impl From<Failed> for Incomplete {
    fn from(failed: Failed) -> Self {
        Self::Failed(failed)
    }
}

impl From<Error> for Incomplete {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

impl<M> Incoming<M> {
    /// A stream whose messages have all arrived.
    pub(crate) fn of(messages: impl Iterator<Item = Result<M, tonic::Status>> + Send + 'static) -> Self
    where
        M: 'static,
    {
        Self { messages: Box::pin(futures::stream::iter(messages)), address: String::new(), idle_timeout: Duration::MAX }
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<M>, Failed> {
        Ok(next_with_idle_timeout(&mut self.messages, &self.address, self.idle_timeout).await?.transpose()?)
    }
}

impl Router {
    /// Opens a stream and consumes it with `read`. Starts over, possibly on another node, if the stream fails or goes idle before
    /// `read` completes. A command has been applied by the time its stream is open.
    pub(crate) async fn receive<M, T, Opened, Received>(
        self: &Arc<Self>,
        target: &Target,
        effect: Effect,
        deadline: Instant,
        mut open: impl FnMut(Arc<Node>) -> Opened,
        mut read: impl FnMut(Incoming<M>) -> Received,
    ) -> Result<T, Error>
    where
        Opened: Future<Output = Result<Messages<M>, Failed>>,
        Received: Future<Output = Result<T, Incomplete>>,
    {
        let idle_timeout = self.idle_timeout(deadline - Instant::now());
        let mut retry = None;
        let mut may_be_applied = false;
        loop {
            let attempt = |node: Arc<Node>| {
                let address = node.address().to_owned();
                let opening = open(node);
                async move { Ok(Incoming { messages: opening.await?, address, idle_timeout }) }
            };
            let incoming = self.call_as_part(target, effect, &mut may_be_applied, deadline, attempt).await?;
            may_be_applied |= effect == Effect::Command;
            let address = incoming.address.clone();
            let failed = match tokio::time::timeout_at(deadline, read(incoming)).await {
                Ok(Ok(whole)) => return Ok(whole),
                Ok(Err(Incomplete::Error(error))) => return Err(error),
                Ok(Err(Incomplete::Failed(failed))) => failed,
                Err(_) => Failed::Lost(format!("the download from {address} did not complete before the deadline")),
            };
            self.note(target, &address, &failed);
            let failed = match failed {
                // The data was replaced during the transfer, and none of it was delivered. Retry to get the newer version.
                Failed::Responded(gone) if gone.reason() == Reason::Gone => Failed::Lost(gone.message),
                failed => failed,
            };
            self.backoff_or_fail(&failed, effect, &mut may_be_applied, &mut retry, deadline).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::Failure;
    use futures::StreamExt;

    use super::*;
    use crate::memory::MemoryCairn;

    #[tokio::test(start_paused = true)]
    async fn download_is_retried_if_the_data_is_replaced_during_transfer() {
        let client = MemoryCairn::new().client().client;
        let mut attempts = [Err(Failure::new(Reason::Gone, "replaced").into()), Ok(7)].into_iter();
        let open = |_| std::future::ready(Ok(futures::stream::iter(attempts.next()).boxed()));
        let read = |mut incoming: Incoming<u64>| async move { Ok(incoming.next().await?) };
        assert_eq!(client.router().receive(&Target::Any, Effect::Read, client.deadline(), open, read).await, Ok(Some(7)));
    }
}
