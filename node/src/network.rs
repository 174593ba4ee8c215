//! The network: two methods, listen and connect, so that the same node runs over TCP, inside one process, and in a simulation.

use std::io;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;

mod duplex;
mod guard;
mod secured;

pub use duplex::DuplexNetwork;
pub(crate) use guard::{Guard, GuardSettings};
pub(crate) use secured::Secured;

/// How bytes travel between nodes and clients.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Listens at an address: host:port; port 0 = any.
    ///
    /// # Errors
    /// If the address is taken or is none of ours.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;

    /// Connects to an address: host:port.
    ///
    /// # Errors
    /// If nobody listens there, or it cannot be reached.
    async fn connect(&self, address: &str) -> io::Result<Io>;
}

/// What listens at one address.
#[async_trait]
pub trait Listener: Send + 'static {
    /// Where it listens, with the port that was chosen.
    fn address(&self) -> String;

    /// The next connection. Dropping the future loses none.
    ///
    /// # Errors
    /// The failure of one connection, or a passing shortage (of file descriptors): the caller goes on accepting.
    async fn accept(&mut self) -> io::Result<Io>;
}

/// Anything that reads and writes.
pub trait ReadWrite: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> ReadWrite for T {}

/// One connection.
pub type Io = Box<dyn ReadWrite>;

/// TCP, without waiting to fill packets.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpNetwork;

#[async_trait]
impl Network for TcpNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?.to_string();
        Ok(Box::new(Tcp { listener, address }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        Ok(Box::new(cairn_api::connect_tcp(address.to_owned()).await?))
    }
}

struct Tcp {
    listener: TcpListener,
    address: String,
}

#[async_trait]
impl Listener for Tcp {
    fn address(&self) -> String {
        self.address.clone()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        let (stream, _) = self.listener.accept().await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}
