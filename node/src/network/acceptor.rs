//! What stands between a port and the server behind it: a bound on connections, a deadline for the first bytes, and an accept
//! loop that survives errors.
//!
//! Invariants
//! - Where every place is taken, the connection that has said nothing for longest makes room for a new one: whoever only connects holds no
//!   place for long. Behind a secret nobody says anything who does not know it.
//! - A connection that has greeted keeps its place until it ends, or has taken nothing for long: a server that gives up a frozen client
//!   waits without end until its last words are written.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_raft::LogThrottle;
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::{Io, Listener};

/// Pause after a failed accept: file descriptors may have run out, and spinning would not bring them back.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Length of the words with which every HTTP/2 connection begins.
const PREFACE_BYTES: usize = 24;

/// How a port is guarded.
#[derive(Clone, Debug)]
pub(crate) struct GuardSettings {
    /// Connections at the same time. One more takes the place of one that has not greeted; where all have, it is closed.
    pub connections_max: usize,
    /// How long a connection may take to bring its first bytes.
    pub handshake_deadline: Duration,
    /// How long a connection may take nothing of what is written to it.
    pub stall_max: Duration,
    /// Cuts every connection, whatever is still going on in it: the last step of a stop.
    pub cut: CancellationToken,
}

/// A guarded port.
pub(crate) struct Guard {
    listener: Box<dyn Listener>,
    settings: GuardSettings,
    places: Arc<Semaphore>,
    /// Oldest first. Of those that have greeted or ended nothing is left but an empty handle, until the next sweep.
    silent: VecDeque<Weak<Silent>>,
    crowds: LogThrottle,
    failures: LogThrottle,
}

/// A connection that has not greeted yet.
struct Silent {
    /// None once it has made room.
    place: Mutex<Option<OwnedSemaphorePermit>>,
    cut: CancellationToken,
}

impl Silent {
    /// Gives its place to another connection, unless it has just greeted, and ends.
    fn make_room(&self) -> Option<OwnedSemaphorePermit> {
        let place = self.take_place()?;
        self.cut.cancel();
        Some(place)
    }

    fn take_place(&self) -> Option<OwnedSemaphorePermit> {
        self.place.lock().expect("no one panics while holding it").take()
    }
}

impl Guard {
    pub(crate) fn new(listener: Box<dyn Listener>, settings: GuardSettings) -> Self {
        let places = Arc::new(Semaphore::new(settings.connections_max));
        Self {
            listener,
            settings,
            places,
            silent: VecDeque::new(),
            crowds: LogThrottle::default(),
            failures: LogThrottle::default(),
        }
    }

    /// The next connection that has a place.
    pub(crate) async fn accept(&mut self) -> Guarded {
        loop {
            match self.listener.accept().await {
                Ok(io) => {
                    if let Some(place) = self.place() {
                        return self.admit(io, place);
                    }
                }
                Err(error) => {
                    if self.failures.is_due() {
                        tracing::warn!(address = self.listener.address(), %error, "accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// A free place, or that of whoever has been silent for longest.
    fn place(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(place) = Arc::clone(&self.places).try_acquire_owned() {
            return Some(place);
        }
        if self.crowds.is_due() {
            let (address, limit) = (self.listener.address(), self.settings.connections_max);
            tracing::warn!(address, limit, "close a connection: there are too many");
        }
        std::iter::from_fn(|| self.silent.pop_front()).find_map(|silent| silent.upgrade()?.make_room())
    }

    fn admit(&mut self, io: Io, place: OwnedSemaphorePermit) -> Guarded {
        // Most have greeted soon: at most as many as there are places are silent.
        if self.silent.len() >= 2 * self.settings.connections_max {
            self.silent.retain(|silent| silent.strong_count() > 0);
        }
        let silent = Arc::new(Silent { place: Mutex::new(Some(place)), cut: self.settings.cut.child_token() });
        self.silent.push_back(Arc::downgrade(&silent));
        Guarded::new(io, silent, &self.settings)
    }

    /// All connections, for a gRPC server.
    pub(crate) fn into_stream(self) -> impl Stream<Item = io::Result<Guarded>> {
        futures::stream::unfold(self, |mut guard| async move {
            let io = guard.accept().await;
            Some((Ok(io), guard))
        })
    }

    pub(crate) fn address(&self) -> String {
        self.listener.address()
    }
}

/// A connection that has a place, and must say something soon.
pub(crate) struct Guarded {
    io: Io,
    /// None until it has greeted.
    _place: Option<OwnedSemaphorePermit>,
    handshake: Option<Handshake>,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    stall_max: Duration,
    /// While a write waits: when it has waited for too long.
    stalled: Option<Pin<Box<Sleep>>>,
}

struct Handshake {
    bytes_missing: usize,
    deadline: Pin<Box<Sleep>>,
    silent: Arc<Silent>,
}

impl Guarded {
    fn new(io: Io, silent: Arc<Silent>, settings: &GuardSettings) -> Self {
        let deadline = Box::pin(tokio::time::sleep_until(Instant::now() + settings.handshake_deadline));
        let cut = Box::pin(silent.cut.clone().cancelled_owned());
        let handshake = Some(Handshake { bytes_missing: PREFACE_BYTES, deadline, silent });
        Self { io, _place: None, handshake, cut, stall_max: settings.stall_max, stalled: None }
    }

    /// The same as [`Self::unless_over`] for a write, which does not wait for ever either.
    fn unless_stalled<T>(&mut self, poll: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.stalled = None;
        } else if self.stalled.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.stall_max))).as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the connection takes nothing")));
        }
        self.unless_over(poll, cx)
    }

    /// What has not happened yet never does in a connection that is over.
    fn unless_over<T>(&mut self, poll: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if poll.is_pending() { self.poll_over(cx).map(Err) } else { poll }
    }

    /// Why a connection that waits is over.
    fn poll_over(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.cut.as_mut().poll(cx).is_ready() {
            return Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection was cut"));
        }
        let Some(handshake) = &mut self.handshake else { return Poll::Pending };
        let late = || io::Error::new(io::ErrorKind::TimedOut, "the connection said nothing in time");
        handshake.deadline.as_mut().poll(cx).map(|()| late())
    }
}

impl Connected for Guarded {
    type ConnectInfo = ();

    fn connect_info(&self) -> Self::ConnectInfo {}
}

impl AsyncRead for Guarded {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buf.filled().len();
        let read = Pin::new(&mut this.io).poll_read(cx, buf);
        if read.is_pending() {
            return this.unless_over(read, cx);
        }
        if let Some(handshake) = &mut this.handshake {
            let bytes = buf.filled().len() - before;
            handshake.bytes_missing = handshake.bytes_missing.saturating_sub(bytes);
            if handshake.bytes_missing == 0 {
                let Some(place) = handshake.silent.take_place() else {
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection has made room")));
                };
                this._place = Some(place);
                this.handshake = None;
            }
        }
        read
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.unless_stalled(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.unless_stalled(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.unless_stalled(flushed, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut = Pin::new(&mut self.io).poll_shutdown(cx);
        self.unless_stalled(shut, cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::network::{DuplexNetwork, Network, Secured};

    const STALL_MAX: Duration = Duration::from_secs(30);

    async fn guarded(connections_max: usize, deadline_ms: u64) -> (DuplexNetwork, Guard) {
        let network = DuplexNetwork::new();
        let guard = guarded_on(&network, connections_max, deadline_ms).await;
        (network, guard)
    }

    async fn guarded_on(network: &dyn Network, connections_max: usize, deadline_ms: u64) -> Guard {
        let listener = network.listen("a:1").await.expect("listens");
        let handshake_deadline = Duration::from_millis(deadline_ms);
        let settings = GuardSettings { connections_max, handshake_deadline, stall_max: STALL_MAX, cut: CancellationToken::new() };
        Guard::new(listener, settings)
    }

    /// Both ends of a connection that has said its first words.
    async fn greeted(network: &DuplexNetwork, guard: &mut Guard) -> (Io, Guarded) {
        let mut near = network.connect("a:1").await.expect("connects");
        let mut far = guard.accept().await;
        near.write_all(&[7; PREFACE_BYTES]).await.expect("writes");
        far.read_exact(&mut [0; PREFACE_BYTES]).await.expect("reads");
        (near, far)
    }

    /// A server that speaks first waits in a write for the greeting of whoever called.
    #[tokio::test(start_paused = true)]
    async fn a_caller_that_never_greets_is_let_go_also_by_a_server_that_speaks_first() {
        let network = DuplexNetwork::new();
        let secured = Secured::new(Arc::new(network.clone()), "known to the nodes alone", "");
        let mut guard = guarded_on(&secured, 2, 100).await;
        let _silent = network.connect("a:1").await.expect("connects");
        let error = guard.accept().await.write_all(b"welcome").await.expect_err("it says nothing");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let _silent = network.connect("a:1").await.expect("connects");
        let (mut held, cut) = (guard.accept().await, guard.settings.cut.clone());
        let (written, ()) = tokio::join!(held.write_all(b"welcome"), async { cut.cancel() });
        assert_eq!(written.expect_err("is cut").kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_says_nothing_is_closed() {
        let (network, mut guard) = guarded(1, 100).await;
        let _near = network.connect("a:1").await.expect("connects");
        let mut far = guard.accept().await;
        let error = far.read_u8().await.expect_err("times out");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn after_its_first_words_a_connection_may_be_silent() {
        let (network, mut guard) = guarded(1, 100).await;
        let (_near, mut far) = greeted(&network, &mut guard).await;
        let silence = tokio::time::timeout(Duration::from_secs(60), far.read_u8()).await;
        assert!(silence.is_err(), "it is still open");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_kept_while_it_takes_a_little_and_given_up_when_it_takes_nothing() {
        let (network, mut guard) = guarded(1, 100).await;
        let (mut near, mut far) = greeted(&network, &mut guard).await;
        let (begun, much) = (Instant::now(), vec![0; 64 << 20]);
        let takes_thrice = async {
            for _ in 0..3 {
                tokio::time::sleep(STALL_MAX * 2 / 3).await;
                near.read_exact(&mut [0; 1024]).await.expect("reads");
            }
        };
        let (written, ()) = tokio::join!(tokio::time::timeout(10 * STALL_MAX, far.write_all(&much)), takes_thrice);
        assert_eq!(written.expect("it ends").expect_err("it is given up").kind(), io::ErrorKind::TimedOut);
        assert_eq!(begun.elapsed(), 3 * STALL_MAX);
    }

    #[tokio::test]
    async fn a_cut_ends_a_connection_that_waits() {
        let (network, mut guard) = guarded(1, 10_000).await;
        let _near = network.connect("a:1").await.expect("connects");
        let mut far = guard.accept().await;
        let cut = guard.settings.cut.clone();
        let (read, ()) = tokio::join!(far.read_u8(), async { cut.cancel() });
        assert_eq!(read.expect_err("is cut").kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn one_connection_too_many_is_closed_and_a_place_is_given_again() {
        let (network, mut guard) = guarded(1, 10_000).await;
        let first = greeted(&network, &mut guard).await;
        let mut second = network.connect("a:1").await.expect("connects");
        let mut byte = [0; 1];
        tokio::select! {
            _ = guard.accept() => panic!("there is no place"),
            read = second.read(&mut byte) => assert_eq!(read.expect("is closed"), 0),
        }
        drop(first);
        let _third = network.connect("a:1").await.expect("connects");
        guard.accept().await;
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_has_been_silent_for_longest_makes_room_and_whoever_has_greeted_does_not() {
        let (network, mut guard) = guarded(2, 10_000).await;
        let (mut near, mut served) = greeted(&network, &mut guard).await;
        let mut silent = Vec::new();
        for _ in 0..10 {
            silent.push((network.connect("a:1").await.expect("connects"), guard.accept().await));
        }
        let (_, newest) = silent.last_mut().expect("there are ten");
        assert!(tokio::time::timeout(Duration::from_secs(1), newest.read_u8()).await.is_err(), "it may greet yet");
        for (_, older) in &mut silent[..9] {
            assert_eq!(older.read_u8().await.expect_err("it made room").kind(), io::ErrorKind::ConnectionAborted);
        }
        near.write_all(&[8]).await.expect("writes");
        assert_eq!(served.read_u8().await.expect("it is served on"), 8);
    }
}
