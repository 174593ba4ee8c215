//! Delayed request injection: a gate between a client and the nodes holds a request until its sender has timed out, then delivers
//! it.
//!
//! The network's late-delivery fault rarely hits between the two steps of one call, and no client touches the same snapshot
//! before that fault ends. Without this gate, the protection against a late command undoing a newer one would never be exercised.
//!
//! Invariant: bytes that the client has sent arrive in order, even if it has since closed the connection.

use std::io;
use std::time::Duration;

use cairn_client::{Connector, Io};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;

/// Maximum bytes forwarded at a time.
const PIECE_BYTES_MAX: usize = 64 * 1024;
/// Time that a node gets to process a late request.
const LINGER: Duration = Duration::from_millis(100);

/// Holds and releases a client's requests. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gate {
    /// How many more chunks may pass. `None` while the gate is open.
    passes: watch::Sender<Option<u32>>,
}

impl Gate {
    /// Lets one more request pass, and holds all later ones.
    pub(crate) fn close_after_next_request(&self) {
        self.passes.send_replace(Some(1));
    }

    /// Releases the held requests, and waits for them to arrive.
    pub(crate) async fn open(&self) {
        self.passes.send_replace(None);
        tokio::time::sleep(LINGER).await;
    }

    /// Wraps a connector so that its connections pass through this gate.
    pub(crate) fn before(self, connector: impl Connector) -> impl Connector {
        move |address| {
            let (gate, connecting) = (self.clone(), connector.connect(address));
            async move {
                let (client, near) = tokio::io::duplex(PIECE_BYTES_MAX);
                tokio::spawn(gate.proxy(near, connecting.await?));
                Ok(client)
            }
        }
    }

    /// Proxies a connection until the client has closed it and all its bytes are forwarded.
    async fn proxy(self, client: DuplexStream, node: impl Io) -> io::Result<()> {
        let (mut from_client, mut to_client) = tokio::io::split(client);
        let (mut from_node, mut to_node) = tokio::io::split(node);
        let requests = async {
            let mut piece = Vec::with_capacity(PIECE_BYTES_MAX);
            while from_client.read_buf(&mut piece).await? > 0 {
                self.pass().await;
                to_node.write_all(&piece).await?;
                piece.clear();
            }
            // A node cancels its pending requests when it sees the connection close.
            tokio::time::sleep(LINGER).await;
            Ok(())
        };
        let responses = async {
            // On any error or end of stream, close the client's side.
            let _ = tokio::io::copy(&mut from_node, &mut to_client).await;
            let _ = to_client.shutdown().await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            ended = requests => ended,
            never = responses => never,
        }
    }

    async fn pass(&self) {
        let mut passes = self.passes.subscribe();
        drop(passes.wait_for(|passes| *passes != Some(0)).await);
        self.passes.send_modify(|passes| *passes = passes.map(|passes| passes.saturating_sub(1)));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn held_request_is_delivered_when_the_gate_opens_even_if_its_sender_is_gone() {
        let (gate, (mut client, near), (far, mut node)) = (Gate::default(), tokio::io::duplex(8), tokio::io::duplex(8));
        tokio::spawn(gate.clone().proxy(near, far));
        gate.close_after_next_request();
        client.write_u8(1).await.unwrap();
        assert_eq!(node.read_u8().await.unwrap(), 1);
        client.write_u8(2).await.unwrap();
        drop(client);
        tokio::time::sleep(100 * LINGER).await;
        assert!(node.read_u8().now_or_never().is_none());
        gate.open().await;
        assert_eq!(node.read_u8().await.unwrap(), 2);
    }
}
