//! A listener that limits its open sockets. Further connections wait in the kernel's backlog, where they use no descriptor.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::network::{Io, Listener};

pub(super) struct LimitedListener {
    listener: Box<dyn Listener>,
    sockets: Arc<Semaphore>,
}

impl LimitedListener {
    pub(super) fn new(listener: Box<dyn Listener>, sockets_max: usize) -> Self {
        Self { listener, sockets: Arc::new(Semaphore::new(sockets_max)) }
    }
}

#[async_trait]
impl Listener for LimitedListener {
    fn address(&self) -> String {
        self.listener.address()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        let permit = Arc::clone(&self.sockets).acquire_owned().await.expect("the semaphore is never closed");
        Ok(Box::new(Counted { io: self.listener.accept().await?, _permit: permit }))
    }
}

/// A connection that returns its permit after its socket is closed.
struct Counted {
    io: Io,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::network::{DuplexNetwork, Network};

    #[tokio::test]
    async fn next_connection_is_accepted_only_after_one_is_closed() {
        let network = DuplexNetwork::new();
        let mut listener = LimitedListener::new(network.listen("a:1").await.expect("listens"), 1);
        let _clients = (network.connect("a:1").await, network.connect("a:1").await);
        let first = listener.accept().await.expect("accepts");
        assert!(listener.accept().now_or_never().is_none());
        drop(first);
        listener.accept().await.expect("accepts");
    }
}
