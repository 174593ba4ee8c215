//! Injected network bugs: connections that edit the bytes that they receive.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use cairn_client::Io;
use cairn_node::{Listener, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Bug, clocks, read_index};

/// One in this many large chunks is corrupted.
const CORRUPTS_ONE_OF: u32 = 8;
/// Minimum size of a large chunk. Most bytes of such a chunk are event padding.
const LARGE_BYTES: usize = 600;

/// Like [`crate::network::connect`], but with bit flips.
pub(crate) async fn connect(address: String) -> io::Result<impl Io> {
    let mut large: u32 = 0;
    let edit = move |piece: &mut [u8]| {
        if piece.len() >= LARGE_BYTES {
            large += 1;
            if large.is_multiple_of(CORRUPTS_ONE_OF) {
                piece[piece.len() / 2] ^= 1;
            }
        }
    };
    Ok(Edited { stream: crate::network::connect(address).await?, edit })
}

/// Wraps a node's network if the bug edits the responses of its peers.
pub(super) fn wrap(bug: Bug, real: Arc<dyn Network>) -> Arc<dyn Network> {
    match bug {
        Bug::PeerClocksIgnored => Arc::new(EditedResponses { real, edit: clocks::hide_clocks }),
        Bug::ReadIndexOneLess => Arc::new(EditedResponses { real, edit: read_index::lower_read_indexes }),
        _ => real,
    }
}

struct EditedResponses {
    real: Arc<dyn Network>,
    edit: fn(&mut [u8]),
}

#[async_trait]
impl Network for EditedResponses {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.real.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<cairn_node::Io> {
        Ok(Box::new(Edited { stream: self.real.connect(address).await?, edit: self.edit }))
    }
}

/// A connection that edits each chunk that is read.
pub(super) struct Edited<Stream, Edit> {
    pub stream: Stream,
    pub edit: Edit,
}

impl<Stream: Io, Edit: FnMut(&mut [u8]) + Unpin> AsyncRead for Edited<Stream, Edit> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        (self.edit)(&mut buffer.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<Stream: Io, Edit: Unpin> AsyncWrite for Edited<Stream, Edit> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
