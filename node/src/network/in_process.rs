//! In-process transport for embedded nodes and tests. Opens no port.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use tokio::sync::mpsc;

use super::{Io, Listener, Network};

/// Buffer size per direction of a connection.
const PIPE_BYTES: usize = 256 * 1024;
const BACKLOG: usize = 128;

type Listeners = Arc<Mutex<BTreeMap<String, mpsc::Sender<Io>>>>;

/// An in-process network. Addresses are keys in a table that clones share.
#[derive(Clone, Debug, Default)]
pub struct DuplexNetwork {
    listeners: Listeners,
}

impl DuplexNetwork {
    /// An empty network.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

fn locked(listeners: &Listeners) -> MutexGuard<'_, BTreeMap<String, mpsc::Sender<Io>>> {
    listeners.lock().expect("lock is not poisoned")
}

#[async_trait]
impl Network for DuplexNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let mut listeners = locked(&self.listeners);
        if listeners.get(address).is_some_and(|listener| !listener.is_closed()) {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, format!("{address} is already in use")));
        }
        let (sender, accepted) = mpsc::channel(BACKLOG);
        listeners.insert(address.to_owned(), sender);
        Ok(Box::new(DuplexListener { address: address.to_owned(), accepted }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        let refused = || io::Error::new(io::ErrorKind::ConnectionRefused, format!("no listener at {address}"));
        let listener = locked(&self.listeners).get(address).cloned().ok_or_else(refused)?;
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        listener.send(Box::new(far)).await.map_err(|_| refused())?;
        Ok(Box::new(near))
    }
}

struct DuplexListener {
    address: String,
    accepted: mpsc::Receiver<Io>,
}

#[async_trait]
impl Listener for DuplexListener {
    fn address(&self) -> String {
        self.address.clone()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        match self.accepted.recv().await {
            Some(io) => Ok(io),
            // A newer listener has replaced this one, so no more connections arrive.
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn bytes_written_at_one_end_are_read_at_the_other() {
        let network = DuplexNetwork::new();
        let mut listener = network.listen("a:1").await.expect("listens");
        let mut near = network.connect("a:1").await.expect("connects");
        let mut far = listener.accept().await.expect("accepts");
        near.write_all(b"hello").await.expect("writes");
        let mut read = [0; 5];
        far.read_exact(&mut read).await.expect("reads");
        assert_eq!(&read, b"hello");
    }

    #[tokio::test]
    async fn address_is_in_use_until_its_listener_is_dropped() {
        let network = DuplexNetwork::new();
        let listener = network.listen("a:1").await.expect("listens");
        let taken = network.listen("a:1").await.err().expect("is taken");
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        let refused = network.connect("a:1").await.map(drop).expect_err("no listener");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        network.listen("a:1").await.expect("listens again");
    }
}
