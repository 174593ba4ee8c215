//! A connection whose first reads and writes drive its handshake, so that the accept loop does not wait for it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Io;

pub(super) enum Lazy {
    Opening(BoxFuture<'static, io::Result<Lazy>>),
    /// Closed with the error that `revoked` yields.
    Open {
        io: Io,
        revoked: Option<BoxFuture<'static, io::Error>>,
    },
    Failed,
}

impl Lazy {
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Io>>> {
        if let Self::Opening(opening) = self {
            let opened = ready!(opening.as_mut().poll(cx));
            *self = Self::Failed;
            *self = opened?;
        }
        // Checked before every read, so that a peer cannot stay connected by never pausing.
        if let Self::Open { revoked: Some(revoked), .. } = self
            && let Poll::Ready(error) = revoked.as_mut().poll(cx)
        {
            *self = Self::Failed;
            return Poll::Ready(Err(error));
        }
        match self {
            Self::Open { io, .. } => Poll::Ready(Ok(Pin::new(io))),
            Self::Opening(_) | Self::Failed => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl AsyncRead for Lazy {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for Lazy {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Open { io, .. } => Pin::new(io).poll_flush(cx),
            Self::Opening(_) | Self::Failed => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Open { io, .. } => Pin::new(io).poll_shutdown(cx),
            Self::Opening(_) | Self::Failed => Poll::Ready(Ok(())),
        }
    }
}
