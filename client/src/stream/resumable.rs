//! Streams of events that go on by themselves after a broken connection.
//!
//! Invariants
//! - What was delivered is never delivered again, and nothing is left out: the cursor moves with what is handed out.
//! - A mark never runs ahead of what was handed out.
//! - An outage longer than the client's deadline ends the stream with an error, and never silently. A reader that polls seldom makes none longer.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::cairn::Cairn;
use crate::error::Error;
use crate::routing::attempt::Failed;
use crate::routing::router::{Effect, Target};
use crate::stream::idle_timeout::next_unless_silent;
use crate::transport::node_channels::Node;

/// Messages from a server.
pub(crate) type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// Where a stream stands, and how to open it there.
pub(crate) trait Cursor: Send + Sync + 'static {
    /// A message of the server.
    type Message: Send + 'static;
    /// What is handed out.
    type Item: Send + 'static;
    /// What can be asked about the stream while it runs.
    type Mark: Clone + Send + Unpin;

    fn client(&self) -> &Cairn;
    fn target(&self) -> Target;
    /// Opens the stream at a node, where the cursor stands.
    fn open(&mut self, node: Arc<Node>) -> BoxFuture<'static, Result<Messages<Self::Message>, Failed>>;
    /// Reads a message and moves behind it.
    fn take(&mut self, message: Self::Message) -> Result<Vec<Self::Item>, Error>;
    /// Whether the stream has come to its proper end.
    fn is_done(&self) -> bool;
    /// Where it stands behind all that it has read.
    fn mark(&self) -> Self::Mark;
    /// Where it stands behind an item that others follow; none: where it stood before.
    fn mark_behind(item: &Self::Item) -> Option<Self::Mark>;
    /// How long a node may say nothing before it is taken for one that does not answer.
    fn silence_max(&self) -> Duration;
    /// The stream has broken: it will be opened anew where the cursor stands.
    fn broken(&mut self) {}
}

/// A stream that was opened anew cannot come to the end of the state in which it began: nothing that was committed is ever taken back.
pub(crate) fn shorter_history(found: std::fmt::Arguments<'_>) -> Error {
    Error::Damaged {
        message: format!("replicas differ, or the cluster has gone back to a copy: {found} before the connection broke"),
    }
}

/// A cursor with its open stream.
struct Running<C: Cursor> {
    cursor: C,
    open: Option<(Messages<C::Message>, String)>,
}

/// The cursor behind the next items, and those: perhaps no more than how far it is; none at the proper end.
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
        attended(self.open_until_it_speaks(failed)).await
    }

    /// Opens the stream, after a failure if there was one, and again, until a message comes or the outage has lasted too long.
    async fn open_until_it_speaks(mut self: Box<Self>, mut failed: Option<Failed>) -> Fetched<C> {
        let (client, mut retry) = (self.cursor.client().clone(), None);
        let deadline = client.deadline();
        loop {
            if let Some(failed) = failed.take() {
                client.router().wait_for_next_try(&failed, Effect::Read, &mut false, &mut retry, deadline).await?;
            }
            match self.open_anew(deadline).await {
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

    /// None if the stream is not open; one that fails is closed.
    async fn next_message(&mut self) -> Option<Result<C::Message, Failed>> {
        let (messages, address) = self.open.as_mut()?;
        let failed = match next_unless_silent(messages, address, self.cursor.silence_max()).await {
            Ok(Some(Ok(message))) => return Some(Ok(message)),
            Ok(Some(Err(status))) => Failed::from(status),
            Ok(None) => Failed::Lost("the node ended the stream".to_owned()),
            Err(silent) => silent,
        };
        self.cursor.client().router().note(&self.cursor.target(), address, &failed);
        self.open = None;
        self.cursor.broken();
        Some(Err(failed))
    }

    async fn open_anew(&mut self, deadline: Instant) -> Result<(Messages<C::Message>, String), Failed> {
        let (router, target) = (self.cursor.client().router().clone(), self.cursor.target());
        let attempt = |node: Arc<Node>| {
            let address = node.address().to_owned();
            let opening = self.cursor.open(node);
            async move { Ok((opening.await?, address)) }
        };
        router.try_once(router.attempt_timeout(), &target, deadline, attempt).await
    }

    fn take(mut self: Box<Self>, message: C::Message) -> Fetched<C> {
        let items = self.cursor.take(message)?;
        Ok((self, Some(items)))
    }
}

/// Makes a read in a task of its own, which ends when this is dropped: its tries and pauses take their time, however seldom its caller polls.
///
/// # Errors
/// Those of the read; [`Error::Unavailable`] if its runtime ends.
pub async fn attended<T: Send + 'static>(read: impl Future<Output = Result<T, Error>> + Send + 'static) -> Result<T, Error> {
    let ended = AbortOnDropHandle::new(tokio::spawn(read)).await;
    ended.unwrap_or_else(|ended| Err(Error::Unavailable { message: ended.to_string() }))
}

/// A running stream of items.
pub(crate) struct Flow<C: Cursor> {
    /// None while a fetch is under way, and after the end.
    idle: Option<Box<Running<C>>>,
    fetching: Option<BoxFuture<'static, Fetched<C>>>,
    buffer: std::vec::IntoIter<C::Item>,
    /// Behind what was handed out.
    mark: C::Mark,
    /// Behind what was read: where it stands once the buffer is empty.
    read_to: C::Mark,
}

impl<C: Cursor> Flow<C> {
    pub(crate) fn new(cursor: C) -> Self {
        Self::running(cursor, None)
    }

    /// A flow whose stream is open already.
    pub(crate) fn opened(cursor: C, messages: Messages<C::Message>, address: String) -> Self {
        Self::running(cursor, Some((messages, address)))
    }

    fn running(cursor: C, open: Option<(Messages<C::Message>, String)>) -> Self {
        let mark = cursor.mark();
        let idle = Some(Box::new(Running { cursor, open }));
        Self { idle, fetching: None, buffer: Vec::new().into_iter(), read_to: mark.clone(), mark }
    }

    /// As of what was handed out last.
    pub(crate) fn mark(&self) -> &C::Mark {
        &self.mark
    }

    /// Hands out the next item that is there; none at the end, once [`Self::poll_filled`] is ready.
    ///
    /// Apart from the wait, so that an item goes from here straight to its reader: an event is too large to be wrapped and unwrapped on its way.
    #[inline]
    pub(crate) fn take_item(&mut self) -> Option<C::Item> {
        match self.buffer.as_slice() {
            [] => {}
            [_] => self.mark = self.read_to.clone(),
            [item, ..] => {
                if let Some(mark) = C::mark_behind(item) {
                    self.mark = mark;
                }
            }
        }
        self.buffer.next()
    }

    /// Ready when an item is there to be taken, or none will come any more.
    pub(crate) fn poll_filled(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        while self.buffer.len() == 0 {
            if let Some(fetching) = &mut self.fetching {
                let fetched = std::task::ready!(fetching.as_mut().poll(context));
                self.fetching = None;
                let (running, items) = fetched?;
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

/// Makes a public type with a `Flow` in its field `flow` a stream.
macro_rules! stream_of {
    ($stream:ident $(<$parameter:ident: $bound:path>)?, $item:ty) => {
        impl $(<$parameter: $bound>)? futures::Stream for $stream $(<$parameter>)? {
            type Item = Result<$item, $crate::error::Error>;

            fn poll_next(
                self: std::pin::Pin<&mut Self>,
                context: &mut std::task::Context<'_>,
            ) -> std::task::Poll<Option<Self::Item>> {
                let flow = &mut self.get_mut().flow;
                std::task::ready!(flow.poll_filled(context))?;
                std::task::Poll::Ready(flow.take_item().map(Ok))
            }
        }

        impl $(<$parameter: $bound>)? $stream $(<$parameter>)? {
            /// The next one; none at the end.
            ///
            /// # Errors
            /// [`Error`](crate::Error): the stream is over then.
            pub async fn next(&mut self) -> Result<Option<$item>, $crate::error::Error> {
                std::future::poll_fn(|context| self.flow.poll_filled(context)).await?;
                Ok(self.flow.take_item())
            }
        }
    };
}

pub(crate) use stream_of;

impl<C: Cursor> Unpin for Flow<C> {}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::StreamExt;

    use super::*;
    use crate::memory::MemoryCairn;

    /// Of a node that says nothing the first time.
    struct Hesitant {
        client: Cairn,
        opened: Arc<AtomicUsize>,
    }

    impl Cursor for Hesitant {
        type Message = u64;
        type Item = u64;
        type Mark = ();

        fn client(&self) -> &Cairn {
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

        fn mark_behind(_: &u64) -> Option<()> {
            None
        }

        fn silence_max(&self) -> Duration {
            Duration::from_secs(3)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_says_nothing_is_not_waited_for_for_ever() {
        let opened = Arc::new(AtomicUsize::new(0));
        let mut flow = Flow::new(Hesitant { client: MemoryCairn::new().client(), opened: opened.clone() });
        assert_eq!(std::future::poll_fn(|context| flow.poll_filled(context)).await, Ok(()));
        assert_eq!(flow.take_item(), Some(7));
        assert_eq!(opened.load(Ordering::Relaxed), 2);
    }
}
