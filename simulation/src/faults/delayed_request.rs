//! A gate on a client's way to the nodes: a request is held there until its sender has given it up, and comes then.
//!
//! The network's own late delivery seldom strikes between the two steps of one call, and within a world nobody goes on at the same snapshot
//! before it ends. What keeps a late command from undoing a later one would never be asked.
//!
//! Invariant: what has left the client arrives in order, also if the client has closed its connection meanwhile.

use std::io;
use std::time::Duration;

use cairn_client::{Connector, Io};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;

/// What passes at a time at most, in bytes.
const PIECE_BYTES_MAX: usize = 64 * 1024;
/// So long a node has to act upon what came late.
const LINGER: Duration = Duration::from_millis(100);

/// See the module; clones are the same gate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gate {
    /// How many more pieces may pass; none while it is open.
    passes: watch::Sender<Option<u32>>,
}

impl Gate {
    /// Lets one more request pass, and holds all after it.
    pub(crate) fn close_behind_the_next(&self) {
        self.passes.send_replace(Some(1));
    }

    /// Lets go what was held, and waits until that had its time to arrive.
    pub(crate) async fn open(&self) {
        self.passes.send_replace(None);
        tokio::time::sleep(LINGER).await;
    }

    /// Connections that lead through this gate.
    pub(crate) fn before(self, connector: impl Connector) -> impl Connector {
        move |address| {
            let (gate, connecting) = (self.clone(), connector.connect(address));
            async move {
                let (client, near) = tokio::io::duplex(PIECE_BYTES_MAX);
                tokio::spawn(gate.carry(near, connecting.await?));
                Ok(client)
            }
        }
    }

    /// Until the client has closed its end, and all that it sent has passed.
    async fn carry(self, client: DuplexStream, node: impl Io) -> io::Result<()> {
        let (mut from_client, mut to_client) = tokio::io::split(client);
        let (mut from_node, mut to_node) = tokio::io::split(node);
        let requests = async {
            let mut piece = Vec::with_capacity(PIECE_BYTES_MAX);
            while from_client.read_buf(&mut piece).await? > 0 {
                self.pass().await;
                to_node.write_all(&piece).await?;
                piece.clear();
            }
            // A node gives up what it has read when it reads the end.
            tokio::time::sleep(LINGER).await;
            Ok(())
        };
        let answers = async {
            // However it ends, the client hears that it has.
            let _ = tokio::io::copy(&mut from_node, &mut to_client).await;
            let _ = to_client.shutdown().await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            ended = requests => ended,
            never = answers => never,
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
    async fn what_is_held_comes_when_the_gate_opens_though_its_sender_is_gone() {
        let (gate, (mut client, near), (far, mut node)) = (Gate::default(), tokio::io::duplex(8), tokio::io::duplex(8));
        tokio::spawn(gate.clone().carry(near, far));
        gate.close_behind_the_next();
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
