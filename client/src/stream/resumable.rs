//! Resumable streams: event streams that reopen automatically after a connection failure.
//!
//! Invariants:
//! - No item is delivered twice or skipped, because the cursor advances with the items.
//! - A mark never runs ahead of the delivered items.
//! - An outage longer than the client's deadline ends the stream with an error, never silently. Infrequent polling does not count
//!   toward an outage.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::client::Client;
use crate::error::Error;
use crate::routing::router::{Effect, Target};
use crate::stream::idle_timeout::next_with_idle_timeout;
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;

/// A stream of messages from a server.
pub(crate) type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// Tracks the resume point of a stream, and reopens the stream there.
pub(crate) trait Cursor: Send + Sync + 'static {
    /// The server's message type.
    type Message: Send + 'static;
    /// The item type delivered to the reader.
    type Item: Send + 'static;
    /// Progress that the reader can query.
    type Mark: Clone + Send + Unpin;

    fn client(&self) -> &Client;
    fn target(&self) -> Target;
    /// Opens the stream on `node` at the cursor.
    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<Self::Message>, Failed>>;
    /// Decodes a message and advances the cursor past it.
    fn take(&mut self, message: Self::Message) -> Result<Vec<Self::Item>, Error>;
    /// Whether the last message moved the cursor back, so that the stream must be reopened there.
    fn take_rewind(&mut self) -> bool {
        false
    }
    /// Whether the stream has ended normally.
    fn is_done(&self) -> bool;
    /// The progress after all decoded items.
    fn mark(&self) -> Self::Mark;
    /// The progress after an item that is not the last of its message. `None` leaves the mark unchanged.
    fn mark_after(item: &Self::Item) -> Option<Self::Mark>;
    /// How long a node may send nothing before it is considered unresponsive.
    fn idle_timeout(&self) -> Duration;
    /// Called when the stream fails, before it is reopened at the cursor.
    fn broken(&mut self) {}
}

/// The error for a reopened stream that finds less history than the original one. Committed data is never rolled back, so this
/// means corruption or a restore.
pub(crate) fn shorter_history(found: std::fmt::Arguments<'_>) -> Error {
    Error::Damaged {
        message: format!(
            "replicas have diverged, or the cluster was restored from a backup: {found} before the connection was lost"
        ),
    }
}

/// A cursor with its open stream.
struct Running<C: Cursor> {
    cursor: C,
    open: Option<(Messages<C::Message>, String)>,
}

/// The advanced cursor and the next items. The list is empty for a progress message, and `None` at the end of the stream.
type Fetched<C> = Result<(Box<Running<C>>, Option<Vec<<C as Cursor>::Item>>), Error>;

impl<C: Cursor> Running<C> {
    async fn fetch(mut self: Box<Self>) -> Fetched<C> {
        if self.cursor.is_done() {
            return Ok((self, None));
        }
        let failed = match self.next_message().await {
            Some(Ok(message)) => return self.take(message),
            Some(Err(failed)) => Some(failed),
            None => None,
        };
        run_in_task(self.reopen_until_message(failed)).await
    }

    /// Reopens the stream, backing off after each failure, until a message arrives or the deadline expires.
    async fn reopen_until_message(mut self: Box<Self>, mut failed: Option<Failed>) -> Fetched<C> {
        let (client, mut retry) = (self.cursor.client().clone(), None);
        let deadline = client.deadline();
        loop {
            if let Some(failed) = failed.take() {
                client.router().backoff_or_fail(&failed, Effect::Read, &mut false, &mut retry, deadline).await?;
            }
            match self.reopen(deadline).await {
                Ok(open) => self.open = Some(open),
                Err(not_opened) => failed = Some(not_opened),
            }
            match self.next_message().await {
                Some(Ok(message)) => return self.take(message),
                Some(Err(broken)) => failed = Some(broken),
                None => {}
            }
        }
    }

    /// Returns `None` if the stream is not open. Closes the stream if it fails.
    async fn next_message(&mut self) -> Option<Result<C::Message, Failed>> {
        let (messages, address) = self.open.as_mut()?;
        let failed = match next_with_idle_timeout(messages, address, self.cursor.idle_timeout()).await {
            Ok(Some(Ok(message))) => return Some(Ok(message)),
            Ok(Some(Err(status))) => Failed::from(status),
            Ok(None) => Failed::Lost("the node closed the stream".to_owned()),
            Err(timed_out) => timed_out,
        };
        self.cursor.client().router().note(&self.cursor.target(), address, &failed);
        self.open = None;
        self.cursor.broken();
        Some(Err(failed))
    }

    async fn reopen(&mut self, deadline: Instant) -> Result<(Messages<C::Message>, String), Failed> {
        let (router, target) = (self.cursor.client().router().clone(), self.cursor.target());
        let attempt = |node: Arc<Node>| {
            let address = node.address().to_owned();
            let opening = self.cursor.open(node);
            async move { Ok((opening.await?, address)) }
        };
        router.attempt_once(router.attempt_timeout(), &target, deadline, attempt).await
    }

    fn take(mut self: Box<Self>, message: C::Message) -> Fetched<C> {
        let items = self.cursor.take(message)?;
        if self.cursor.take_rewind() {
            self.open = None;
        }
        Ok((self, Some(items)))
    }
}

/// Runs a read in its own task, so that its retries and timeouts proceed however infrequently the caller polls. Dropping the
/// future aborts the task.
///
/// # Errors
///
/// The errors of `read`, or [`Error::Unavailable`] if the task's runtime shuts down.
pub async fn run_in_task<T: Send + 'static>(read: impl Future<Output = Result<T, Error>> + Send + 'static) -> Result<T, Error> {
    let ended = AbortOnDropHandle::new(tokio::spawn(read)).await;
    ended.unwrap_or_else(|ended| Err(Error::Unavailable { message: ended.to_string() }))
}

/// A resumable stream of items.
pub(crate) struct ResumableStream<C: Cursor> {
    /// `None` during a fetch, and after the stream has ended.
    idle: Option<Box<Running<C>>>,
    fetching: Option<BoxFuture<'static, Fetched<C>>>,
    buffer: std::vec::IntoIter<C::Item>,
    /// The progress after the delivered items.
    mark: C::Mark,
    /// The progress after the buffered items. It becomes `mark` when the buffer is drained.
    read_to: C::Mark,
    /// The error that ended the stream.
    failure: Option<Box<Error>>,
}

impl<C: Cursor> ResumableStream<C> {
    pub(crate) fn new(cursor: C) -> Self {
        Self::running(cursor, None)
    }

    /// Wraps a stream that is already open.
    pub(crate) fn opened(cursor: C, messages: Messages<C::Message>, address: String) -> Self {
        Self::running(cursor, Some((messages, address)))
    }

    fn running(cursor: C, open: Option<(Messages<C::Message>, String)>) -> Self {
        let mark = cursor.mark();
        let idle = Some(Box::new(Running { cursor, open }));
        Self { idle, fetching: None, buffer: Vec::new().into_iter(), read_to: mark.clone(), mark, failure: None }
    }

    /// The progress as of the last delivered item.
    pub(crate) fn mark(&self) -> &C::Mark {
        &self.mark
    }

    /// Returns the next buffered item. After [`Self::poll_filled`] is ready, `None` means the end of the stream.
    ///
    /// This is separate from polling so that an item moves directly to the reader. Events are large, and each layer of wrapping
    /// would copy them.
    #[inline]
    pub(crate) fn take_item(&mut self) -> Option<C::Item> {
        match self.buffer.as_slice() {
            [] => {}
            [_] => self.mark = self.read_to.clone(),
            [item, ..] => {
                if let Some(mark) = C::mark_after(item) {
                    self.mark = mark;
                }
            }
        }
        self.buffer.next()
    }

    /// Repeats the error that ended the stream, so that a reader who asks again does not take it for complete.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.failure.as_deref().cloned().map_or(Ok(()), Err)
    }

    /// Ready when an item is buffered or the stream has ended.
    pub(crate) fn poll_filled(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        while self.buffer.len() == 0 {
            if let Some(fetching) = &mut self.fetching {
                let fetched = std::task::ready!(fetching.as_mut().poll(context));
                self.fetching = None;
                let (running, items) = fetched.inspect_err(|error| self.failure = Some(Box::new(error.clone())))?;
                self.read_to = running.cursor.mark();
                if items.as_ref().is_none_or(Vec::is_empty) {
                    self.mark = self.read_to.clone();
                }
                let Some(items) = items else { break };
                self.buffer = items.into_iter();
                self.idle = Some(running);
                continue;
            }
            let Some(running) = self.idle.take() else { break };
            self.fetching = Some(Box::pin(running.fetch()));
        }
        Poll::Ready(Ok(()))
    }
}

/// Implements `Stream` and an inherent `next` for a public type that has an `inner` field.
macro_rules! stream_of {
    ($stream:ident $(<$parameter:ident: $bound:path>)?, $item:ty) => {
        impl $(<$parameter: $bound>)? futures::Stream for $stream $(<$parameter>)? {
            type Item = Result<$item, $crate::error::Error>;

            fn poll_next(
                self: std::pin::Pin<&mut Self>,
                context: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Option<Self::Item>> {
                let inner = &mut self.get_mut().inner;
                std::task::ready!(inner.poll_filled(context))?;
                std::task::Poll::Ready(inner.take_item().map(Ok))
            }
        }

        impl $(<$parameter: $bound>)? $stream $(<$parameter>)? {
            /// Returns the next item, or `None` at the end of the stream.
            ///
            /// # Errors
            ///
            /// Returns the [`Error`](crate::Error) that ended the stream, at this call and every later one.
            pub async fn next(&mut self) -> Result<Option<$item>, $crate::error::Error> {
                self.inner.check()?;
                std::future::poll_fn(|context| self.inner.poll_filled(context)).await?;
                Ok(self.inner.take_item())
            }
        }
    };
}

pub(crate) use stream_of;

impl<C: Cursor> Unpin for ResumableStream<C> {}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::StreamExt;

    use super::*;
    use crate::memory::MemoryCairn;

    /// A cursor whose first stream stalls.
    struct StallsOnce {
        client: Client,
        opened: Arc<AtomicUsize>,
    }

    impl Cursor for StallsOnce {
        type Message = u64;
        type Item = u64;
        type Mark = ();

        fn client(&self) -> &Client {
            &self.client
        }

        fn target(&self) -> Target {
            Target::Any
        }

        fn open(&mut self, _: Arc<Node>) -> BoxFuture<'static, Result<Messages<u64>, Failed>> {
            let messages = match self.opened.fetch_add(1, Ordering::Relaxed) {
                0 => futures::stream::pending().boxed(),
                _ => futures::stream::iter([Ok(7)]).boxed(),
            };
            Box::pin(async { Ok(messages) })
        }

        fn take(&mut self, message: u64) -> Result<Vec<u64>, Error> {
            Ok(vec![message])
        }

        fn is_done(&self) -> bool {
            false
        }

        fn mark(&self) {}

        fn mark_after(_: &u64) -> Option<()> {
            None
        }

        fn idle_timeout(&self) -> Duration {
            Duration::from_secs(3)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_stream_is_reopened() {
        let opened = Arc::new(AtomicUsize::new(0));
        let mut inner = ResumableStream::new(StallsOnce { client: MemoryCairn::new().client().client, opened: opened.clone() });
        assert_eq!(std::future::poll_fn(|context| inner.poll_filled(context)).await, Ok(()));
        assert_eq!(inner.take_item(), Some(7));
        assert_eq!(opened.load(Ordering::Relaxed), 2);
    }
}
