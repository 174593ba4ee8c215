//! Connection acceptor: a connection limit, a handshake timeout, and an accept loop that survives errors.
//!
//! Invariants
//! - At the limit, a new connection evicts the oldest one that has not completed its handshake, so idle connects cannot hold
//!   permits for long. With TLS, only a peer that knows the secret can complete it. With access control, it takes an authenticated
//!   call.
//! - A refused connection holds no permit. At most [`REFUSALS_MAX`] of them are open, each for a short time.
//! - An established connection keeps its permit until it closes or a write stalls for too long. Without that timeout, a server
//!   that drops a frozen client would wait indefinitely to write its last frames.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_raft::LogThrottle;
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::port_tls::PortTls;
use super::{ConnectionSecurity, Io, Listener, refusal};
use crate::error::Failed;

/// Backoff after a failed accept, for example when file descriptors are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Length of the HTTP/2 connection preface.
const PREFACE_BYTES: usize = 24;
/// Connections over the limit that are being told so. A further one closes the oldest. They use the port's spare descriptors.
pub(crate) const REFUSALS_MAX: usize = 3;
/// How long such a connection stays open. Until then its client is refused, even if a permit has become free.
const REFUSAL_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct AcceptorSettings {
    /// Limit on open connections. A further one evicts a connection that is still in its handshake, or is refused if there is
    /// none.
    pub connections_max: usize,
    /// Time limit for receiving the preface.
    pub handshake_deadline: Duration,
    /// How long a write may make no progress.
    pub stall_max: Duration,
    /// Aborts every connection: the last step of shutdown.
    pub abort: CancellationToken,
}

/// A listener with connection limits.
pub(crate) struct Acceptor {
    listener: Box<dyn Listener>,
    settings: AcceptorSettings,
    tls: Option<Arc<PortTls>>,
    permits: Arc<Semaphore>,
    /// Connections in their handshake, oldest first. Entries of established or closed connections are pruned lazily.
    pending: VecDeque<Weak<PendingConnection>>,
    awaits_authentication: bool,
    /// The response to a connection over the limit. Without it, the connection is closed.
    refusal: Option<Failure>,
    /// Dropping one closes its connection.
    refused: VecDeque<DropGuard>,
    limit_log: LogThrottle,
    error_log: LogThrottle,
}

/// A connection that has not completed its handshake.
struct PendingConnection {
    /// `None` once evicted.
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    abort: CancellationToken,
    /// Whether it can still be evicted after its preface, until `is_authenticated` is set.
    awaits_authentication: bool,
    is_authenticated: Arc<AtomicBool>,
}

impl PendingConnection {
    /// Aborts the connection and returns its permit, unless it has just completed its handshake.
    fn evict(&self) -> Option<OwnedSemaphorePermit> {
        if self.is_authenticated.load(Ordering::Relaxed) {
            return None;
        }
        let permit = self.take_permit()?;
        self.abort.cancel();
        Some(permit)
    }

    fn take_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permit.lock().expect("lock is not poisoned").take()
    }
}

impl Acceptor {
    pub(crate) fn new(listener: Box<dyn Listener>, settings: AcceptorSettings) -> Self {
        let permits = Arc::new(Semaphore::new(settings.connections_max));
        Self {
            listener,
            settings,
            tls: None,
            permits,
            pending: VecDeque::new(),
            awaits_authentication: false,
            refusal: None,
            refused: VecDeque::new(),
            limit_log: LogThrottle::default(),
            error_log: LogThrottle::default(),
        }
    }

    pub(crate) fn with_tls(self, tls: Arc<PortTls>) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Sets whether a connection can be evicted until [its flag](Connection::authenticated_flag) is set.
    pub(crate) fn await_authentication(&mut self, awaits: bool) {
        self.awaits_authentication = awaits;
    }

    /// Tells clients over the limit that the node at `address` is full.
    pub(crate) fn explain_refusals(&mut self, address: &str) {
        let message = format!(
            "the node at {address} is at its limit of {} client connections: close idle ones, or raise limits.connections_max and \
             the open file limit",
            self.settings.connections_max
        );
        self.refusal = Some(Failure::new(Reason::Unavailable, message));
    }

    /// Returns the next connection that gets a permit.
    pub(crate) async fn accept(&mut self) -> Connection {
        loop {
            match self.listener.accept().await {
                Ok(io) => match self.permit() {
                    Some(permit) => return self.admit(io, permit),
                    None => self.refuse(io),
                },
                Err(error) => {
                    if self.error_log.is_due() {
                        tracing::warn!(address = self.listener.address(), %error, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Takes a free permit, or evicts the oldest connection that is still in its handshake.
    fn permit(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Some(permit);
        }
        if self.limit_log.is_due() {
            let (address, limit) = (self.listener.address(), self.settings.connections_max);
            tracing::warn!(address, limit, "connection limit reached; closing a connection");
        }
        std::iter::from_fn(|| self.pending.pop_front()).find_map(|pending| pending.upgrade()?.evict())
    }

    fn admit(&mut self, io: Io, permit: OwnedSemaphorePermit) -> Connection {
        // At most `connections_max` entries are live, so pruning at twice that is amortized.
        if self.pending.len() >= 2 * self.settings.connections_max {
            self.pending.retain(|pending| pending.strong_count() > 0);
        }
        let pending = Arc::new(PendingConnection {
            permit: Mutex::new(Some(permit)),
            abort: self.settings.abort.child_token(),
            awaits_authentication: self.awaits_authentication,
            is_authenticated: Arc::default(),
        });
        self.pending.push_back(Arc::downgrade(&pending));
        let security = ConnectionSecurity::default();
        Connection::new(self.secure(io, security.clone()), security, pending, &self.settings)
    }

    fn refuse(&mut self, io: Io) {
        let Some(failure) = self.refusal.clone() else { return };
        if self.refused.len() == REFUSALS_MAX {
            self.refused.pop_front();
        }
        let close = self.settings.abort.child_token();
        self.refused.push_back(close.clone().drop_guard());
        let refusing = refusal::serve(self.secure(io, ConnectionSecurity::default()), failure);
        tokio::spawn(close.run_until_cancelled_owned(tokio::time::timeout(REFUSAL_TIME, refusing)));
    }

    fn secure(&self, io: Io, security: ConnectionSecurity) -> Io {
        match &self.tls {
            Some(tls) => tls.secure(io, security),
            None => io,
        }
    }

    /// The accepted connections as a stream, for a gRPC server.
    pub(crate) fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> {
        futures::stream::unfold(self, |mut acceptor| async move {
            let io = acceptor.accept().await;
            Some((Ok(io), acceptor))
        })
    }

    pub(crate) fn address(&self) -> String {
        self.listener.address()
    }
}

/// An accepted connection, with handshake and write timeouts.
pub(crate) struct Connection {
    io: Io,
    security: ConnectionSecurity,
    /// `None` until the handshake completes.
    _permit: Option<OwnedSemaphorePermit>,
    /// Holds the permit until then.
    pending: Arc<PendingConnection>,
    handshake: Option<Handshake>,
    abort_token: CancellationToken,
    abort: Pin<Box<WaitForCancellationFutureOwned>>,
    stall_max: Duration,
    /// The timeout of a pending write.
    stalled: Option<Pin<Box<Sleep>>>,
}

struct Handshake {
    bytes_missing: usize,
    deadline: Pin<Box<Sleep>>,
}

impl Connection {
    fn new(io: Io, security: ConnectionSecurity, pending: Arc<PendingConnection>, settings: &AcceptorSettings) -> Self {
        let deadline = Box::pin(tokio::time::sleep_until(Instant::now() + settings.handshake_deadline));
        let (abort_token, abort) = (pending.abort.clone(), Box::pin(pending.abort.clone().cancelled_owned()));
        let handshake = Some(Handshake { bytes_missing: PREFACE_BYTES, deadline });
        Self { io, security, _permit: None, pending, handshake, abort_token, abort, stall_max: settings.stall_max, stalled: None }
    }

    /// Whether the connection uses TLS, and who the client is.
    pub(crate) fn security(&self) -> ConnectionSecurity {
        self.security.clone()
    }

    /// Set this once the client has authenticated. It protects the connection from eviction.
    pub(crate) fn authenticated_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.pending.is_authenticated)
    }

    /// A token that aborts this connection.
    pub(crate) fn abort_token(&self) -> CancellationToken {
        self.abort_token.clone()
    }

    /// Like [`Self::unless_aborted`], and also times out a stalled write.
    fn unless_stalled<T>(&mut self, poll: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.stalled = None;
        } else if self.stalled.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.stall_max))).as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "write timed out: the peer is not reading")));
        }
        self.unless_aborted(poll, cx)
    }

    /// Fails a pending operation if the connection was aborted or its handshake timed out.
    fn unless_aborted<T>(&mut self, poll: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if poll.is_pending() { self.poll_aborted(cx).map(Err) } else { poll }
    }

    fn poll_aborted(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.abort.as_mut().poll(cx).is_ready() {
            return Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection was aborted by the server"));
        }
        let Some(handshake) = &mut self.handshake else { return Poll::Pending };
        let late = || io::Error::new(io::ErrorKind::TimedOut, "handshake timed out");
        handshake.deadline.as_mut().poll(cx).map(|()| late())
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) -> Self::ConnectInfo {}
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buf.filled().len();
        let read = Pin::new(&mut this.io).poll_read(cx, buf);
        if read.is_pending() {
            return this.unless_aborted(read, cx);
        }
        if let Some(handshake) = &mut this.handshake {
            let bytes = buf.filled().len() - before;
            handshake.bytes_missing = handshake.bytes_missing.saturating_sub(bytes);
            if handshake.bytes_missing == 0 && this.pending.awaits_authentication {
                this.handshake = None;
            } else if handshake.bytes_missing == 0 {
                let Some(permit) = this.pending.take_permit() else {
                    return Poll::Ready(Err(io::Error::new(
                        io::ErrorKind::ConnectionAborted,
                        "the connection was evicted by a newer one",
                    )));
                };
                this._permit = Some(permit);
                this.handshake = None;
            }
        }
        read
    }
}

impl AsyncWrite for Connection {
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

/// Serves a port until `stop`. An earlier exit is fatal to the node.
pub(crate) async fn keep_serving(
    port: &'static str,
    serving: impl Future<Output = Result<(), tonic::transport::Error>>,
    stop: CancellationToken,
    failed: watch::Sender<Option<Failed>>,
) {
    let served = serving.await;
    if !stop.is_cancelled() {
        let reason = served.err().map_or_else(|| "it exited unexpectedly".to_owned(), |error| error.to_string());
        Failed::Port { port, reason }.report(&failed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::network::{DuplexNetwork, Network, TlsNetwork};

    const STALL_MAX: Duration = Duration::from_secs(30);

    async fn new_acceptor(connections_max: usize, deadline_ms: u64) -> (DuplexNetwork, Acceptor) {
        let network = DuplexNetwork::new();
        let acceptor = acceptor_on(&network, connections_max, deadline_ms).await;
        (network, acceptor)
    }

    async fn acceptor_on(network: &dyn Network, connections_max: usize, deadline_ms: u64) -> Acceptor {
        let listener = network.listen("a:1").await.expect("listens");
        let handshake_deadline = Duration::from_millis(deadline_ms);
        let settings =
            AcceptorSettings { connections_max, handshake_deadline, stall_max: STALL_MAX, abort: CancellationToken::new() };
        Acceptor::new(listener, settings)
    }

    /// Both ends of a connection that has sent its preface.
    async fn established(network: &DuplexNetwork, acceptor: &mut Acceptor) -> (Io, Connection) {
        let mut near = network.connect("a:1").await.expect("connects");
        let mut far = acceptor.accept().await;
        near.write_all(&[7; PREFACE_BYTES]).await.expect("writes");
        far.read_exact(&mut [0; PREFACE_BYTES]).await.expect("reads");
        (near, far)
    }

    /// A server that writes first waits for the TLS handshake inside that write.
    #[tokio::test(start_paused = true)]
    async fn handshake_timeout_applies_when_the_server_writes_first() {
        let network = DuplexNetwork::new();
        let tls = TlsNetwork::with_secrets(Arc::new(network.clone()), "known to the nodes alone", "");
        let mut acceptor = acceptor_on(&tls, 2, 100).await;
        let _idle = network.connect("a:1").await.expect("connects");
        let error = acceptor.accept().await.write_all(b"welcome").await.expect_err("the client sends nothing");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let _idle = network.connect("a:1").await.expect("connects");
        let (mut held, abort) = (acceptor.accept().await, acceptor.settings.abort.clone());
        let (written, ()) = tokio::join!(held.write_all(b"welcome"), async { abort.cancel() });
        assert_eq!(written.expect_err("is cut").kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_without_a_preface_times_out() {
        let (network, mut acceptor) = new_acceptor(1, 100).await;
        let _near = network.connect("a:1").await.expect("connects");
        let mut far = acceptor.accept().await;
        let error = far.read_u8().await.expect_err("times out");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn established_connection_may_stay_idle() {
        let (network, mut acceptor) = new_acceptor(1, 100).await;
        let (_near, mut far) = established(&network, &mut acceptor).await;
        let silence = tokio::time::timeout(Duration::from_secs(60), far.read_u8()).await;
        assert!(silence.is_err(), "it is still open");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_is_kept_and_stalled_reader_times_out() {
        let (network, mut acceptor) = new_acceptor(1, 100).await;
        let (mut near, mut far) = established(&network, &mut acceptor).await;
        let (started, much) = (Instant::now(), vec![0; 64 << 20]);
        let reads_three_times = async {
            for _ in 0..3 {
                tokio::time::sleep(STALL_MAX * 2 / 3).await;
                near.read_exact(&mut [0; 1024]).await.expect("reads");
            }
        };
        let (written, ()) = tokio::join!(tokio::time::timeout(10 * STALL_MAX, far.write_all(&much)), reads_three_times);
        assert_eq!(written.expect("it ends").expect_err("the write times out").kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), 3 * STALL_MAX);
    }

    #[tokio::test]
    async fn abort_fails_a_pending_read() {
        let (network, mut acceptor) = new_acceptor(1, 10_000).await;
        let _near = network.connect("a:1").await.expect("connects");
        let mut far = acceptor.accept().await;
        let abort = acceptor.settings.abort.clone();
        let (read, ()) = tokio::join!(far.read_u8(), async { abort.cancel() });
        assert_eq!(read.expect_err("is cut").kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn connection_over_the_limit_is_closed_until_a_permit_is_free() {
        let (network, mut acceptor) = new_acceptor(1, 10_000).await;
        let first = established(&network, &mut acceptor).await;
        let mut second = network.connect("a:1").await.expect("connects");
        let mut byte = [0; 1];
        tokio::select! {
            _ = acceptor.accept() => panic!("no permit is free"),
            read = second.read(&mut byte) => assert_eq!(read.expect("is closed"), 0),
        }
        drop(first);
        let _third = network.connect("a:1").await.expect("connects");
        acceptor.accept().await;
    }

    #[tokio::test(start_paused = true)]
    async fn connection_can_be_evicted_until_it_has_authenticated() {
        let (network, mut acceptor) = new_acceptor(2, 100).await;
        acceptor.await_authentication(true);
        let (mut near, mut authenticated) = established(&network, &mut acceptor).await;
        authenticated.authenticated_flag().store(true, Ordering::Relaxed);
        let (_near, mut unproven) = established(&network, &mut acceptor).await;
        assert!(tokio::time::timeout(Duration::from_secs(60), unproven.read_u8()).await.is_err(), "it may stay below the limit");
        let _newcomer = established(&network, &mut acceptor).await;
        assert_eq!(unproven.read_u8().await.expect_err("it was evicted").kind(), io::ErrorKind::ConnectionAborted);
        near.write_all(&[8]).await.expect("writes");
        assert_eq!(authenticated.read_u8().await.expect("it is still served"), 8);
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_pending_connection_is_evicted_and_established_ones_are_kept() {
        let (network, mut acceptor) = new_acceptor(2, 10_000).await;
        let (mut near, mut served) = established(&network, &mut acceptor).await;
        let mut pending = Vec::new();
        for _ in 0..10 {
            pending.push((network.connect("a:1").await.expect("connects"), acceptor.accept().await));
        }
        let (_, newest) = pending.last_mut().expect("there are ten");
        assert!(tokio::time::timeout(Duration::from_secs(1), newest.read_u8()).await.is_err(), "its handshake is still pending");
        for (_, older) in &mut pending[..9] {
            assert_eq!(older.read_u8().await.expect_err("it was evicted").kind(), io::ErrorKind::ConnectionAborted);
        }
        near.write_all(&[8]).await.expect("writes");
        assert_eq!(served.read_u8().await.expect("it is still served"), 8);
    }
}
