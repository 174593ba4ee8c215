//! A way between clients and nodes that changes a bit now and then.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use cairn_client::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// One of so many large pieces is damaged.
const DAMAGES_ONE_OF: u32 = 8;
/// Which pieces are large: most of their bytes are the padding of events.
const LARGE_BYTES: usize = 600;

/// As [`crate::network::connect`], over a bad wire.
pub(crate) async fn connect(address: String) -> io::Result<impl Io> {
    let mut large: u32 = 0;
    let edit = move |piece: &mut [u8]| {
        if piece.len() >= LARGE_BYTES {
            large += 1;
            if large.is_multiple_of(DAMAGES_ONE_OF) {
                piece[piece.len() / 2] ^= 1;
            }
        }
    };
    Ok(Edited { stream: crate::network::connect(address).await?, edit })
}

/// A connection on which each piece that is read is edited.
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
