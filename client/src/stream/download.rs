//! What comes over a stream and is handed out whole or not at all: a snapshot, and what a recovery has before its events.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::Reason;
use tokio::time::Instant;

use crate::error::Error;
use crate::routing::attempt::Failed;
use crate::routing::router::{Effect, Router, Target};
use crate::stream::idle_timeout::next_unless_silent;
use crate::stream::resumable::Messages;
use crate::transport::node_channels::Node;

/// A stream that is being read.
pub(crate) struct Incoming<M> {
    pub(crate) messages: Messages<M>,
    /// Of the node that sends it.
    pub(crate) address: String,
    silence_max: Duration,
}

/// Why something did not come whole.
pub(crate) enum Incomplete {
    /// The stream broke: another one may bring it.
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
    /// As from a node that sends these, and ends the stream as if all were well.
    #[cfg(test)]
    pub(crate) fn of(messages: impl Iterator<Item = M> + Send + 'static) -> Self
    where
        M: 'static,
    {
        Self { messages: Box::pin(futures::stream::iter(messages.map(Ok))), address: String::new(), silence_max: Duration::MAX }
    }

    /// The next message; none at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<M>, Failed> {
        Ok(next_unless_silent(&mut self.messages, &self.address, self.silence_max).await?.transpose()?)
    }
}

impl Router {
    /// Opens a stream and reads what is wanted of it; again, also at other nodes, if it breaks or its node says nothing more before that is
    /// whole. A command is carried out by the time at which its stream is open.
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
        let silence_max = self.silence_max(deadline - Instant::now());
        let mut retry = None;
        let mut may_be_applied = false;
        loop {
            let attempt = |node: Arc<Node>| {
                let address = node.address().to_owned();
                let opening = open(node);
                async move { Ok(Incoming { messages: opening.await?, address, silence_max }) }
            };
            let incoming = self.call_as_part(target, effect, &mut may_be_applied, deadline, attempt).await?;
            may_be_applied |= effect == Effect::Command;
            let address = incoming.address.clone();
            let failed = match tokio::time::timeout_at(deadline, read(incoming)).await {
                Ok(Ok(whole)) => return Ok(whole),
                Ok(Err(Incomplete::Error(error))) => return Err(error),
                Ok(Err(Incomplete::Failed(failed))) => failed,
                Err(_) => Failed::Lost(format!("{address} did not send all in time")),
            };
            self.note(target, &address, &failed);
            let failed = match failed {
                // It was superseded while it travelled, and nothing of it was handed out: there is something newer.
                Failed::Answered(gone) if gone.reason() == Reason::Gone => Failed::Lost(gone.message),
                failed => failed,
            };
            self.wait_for_next_try(&failed, effect, &mut may_be_applied, &mut retry, deadline).await?;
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
    async fn what_is_replaced_while_it_travels_is_asked_for_again() {
        let client = MemoryCairn::new().client();
        let mut tries = [Err(Failure::new(Reason::Gone, "replaced").into()), Ok(7)].into_iter();
        let open = |_| std::future::ready(Ok(futures::stream::iter(tries.next()).boxed()));
        let read = |mut incoming: Incoming<u64>| async move { Ok(incoming.next().await?) };
        assert_eq!(client.router().receive(&Target::Any, Effect::Read, client.deadline(), open, read).await, Ok(Some(7)));
    }
}
