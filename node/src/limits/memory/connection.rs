//! A client connection with its account, which gRPC passes to each of its calls.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Semaphore;
use tonic::transport::server::Connected;

use super::{Account, Budget};
use crate::network::{Connection, ConnectionSecurity};

/// Anyone may check health, so those calls are few.
const HEALTH_CALLS_PER_CONNECTION_MAX: usize = 16;

/// What every call knows about its connection.
#[derive(Clone)]
pub(crate) struct ConnectionInfo {
    pub account: Account,
    pub remote: Arc<Remote>,
}

impl ConnectionInfo {
    pub(crate) fn of(extensions: &http::Extensions) -> &Self {
        extensions.get().expect("every client connection has its info")
    }
}

/// What access control knows about a connection.
pub(crate) struct Remote {
    pub security: ConnectionSecurity,
    pub is_authenticated: Arc<AtomicBool>,
    pub health_calls: Arc<Semaphore>,
}

impl Remote {
    fn of(connection: &Connection) -> Self {
        Self {
            security: connection.security(),
            is_authenticated: connection.authenticated_flag(),
            health_calls: Arc::new(Semaphore::new(HEALTH_CALLS_PER_CONNECTION_MAX)),
        }
    }
}

/// Counts the bytes that it writes, which show that the client is reading.
pub(crate) struct MeteredConnection {
    connection: Connection,
    account: Account,
}

impl MeteredConnection {
    pub(crate) fn new(connection: Connection, budget: &Arc<Budget>) -> Self {
        Self { account: budget.account(connection.abort_token()), connection }
    }

    fn count(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = written {
            self.account.count_written(bytes);
        }
        written
    }
}

impl Connected for MeteredConnection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        ConnectionInfo { account: self.account.clone(), remote: Arc::new(Remote::of(&self.connection)) }
    }
}

impl AsyncRead for MeteredConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(cx, buf)
    }
}

impl AsyncWrite for MeteredConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.connection).poll_write(cx, bytes);
        self.count(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.connection).poll_write_vectored(cx, slices);
        self.count(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}
