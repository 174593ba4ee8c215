//! Network abstraction (listen and connect), so that the same node runs over TCP, in process and in the simulation.

use std::io;
use std::net::SocketAddr;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, lookup_host};

mod acceptor;
pub(crate) mod connector;
mod dual_stack;
mod in_process;
mod lazy;
mod peer_keys;
pub(crate) mod port_tls;
pub(crate) mod proto;
mod refusal;
mod security;
mod tls;

pub(crate) use acceptor::{Acceptor, AcceptorSettings, Connection, REFUSALS_MAX, keep_serving};
pub use dual_stack::DualStackNetwork;
pub use in_process::DuplexNetwork;
pub(crate) use security::ConnectionSecurity;
pub(crate) use tls::{CurrentPeerTls, PeerTls, TlsNetwork};

/// The listen backlog, capped by the OS. After a failover all clients connect together, and one that finds the backlog full
/// retries only after 1 s.
const LISTEN_BACKLOG: u32 = 4096;

/// The transport between nodes and clients.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Listens on `host:port`. Port 0 picks a free port.
    ///
    /// # Errors
    /// If the address is in use or is not local.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;

    /// Connects to `host:port`.
    ///
    /// # Errors
    /// If the connection is refused or the host is unreachable.
    async fn connect(&self, address: &str) -> io::Result<Io>;
}

/// A bound listener.
#[async_trait]
pub trait Listener: Send + 'static {
    /// The bound address, with the actual port.
    fn address(&self) -> String;

    /// Accepts the next connection. This method is cancel safe.
    ///
    /// # Errors
    /// If one connection fails, or a resource such as file descriptors is temporarily exhausted. The caller keeps accepting.
    async fn accept(&mut self) -> io::Result<Io>;
}

/// A bidirectional byte stream.
pub trait ReadWrite: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> ReadWrite for T {}

/// One connection.
pub type Io = Box<dyn ReadWrite>;

/// TCP with `TCP_NODELAY`.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpNetwork;

#[async_trait]
impl Network for TcpNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let mut listening = Err(io::Error::new(io::ErrorKind::InvalidInput, "the host name resolves to no address"));
        for address in lookup_host(address).await? {
            listening = listening
                .or_else(|_| Tcp::listen(if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?, address));
        }
        Ok(Box::new(listening?))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        Ok(Box::new(cairn_api::connect_tcp(address.to_owned()).await?))
    }
}

struct Tcp {
    listener: TcpListener,
    address: String,
}

impl Tcp {
    /// Like [`TcpListener::bind`], but with a backlog larger than 128.
    fn listen(socket: TcpSocket, address: SocketAddr) -> io::Result<Self> {
        // On Windows, `SO_REUSEADDR` would let other processes bind a port that is in use.
        socket.set_reuseaddr(cfg!(unix))?;
        socket.bind(address)?;
        let listener = socket.listen(LISTEN_BACKLOG)?;
        Ok(Self { address: listener.local_addr()?.to_string(), listener })
    }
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

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn backlog_holds_hundreds_of_unaccepted_connections() {
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").ok().and_then(|text| text.trim().parse().ok());
        let listener = TcpNetwork.listen("127.0.0.1:0").await.expect("a port");
        for _ in 0..allowed.unwrap_or(128).min(500) {
            let connected = tokio::time::timeout(Duration::from_secs(20), TcpNetwork.connect(&listener.address())).await;
            connected.expect("the backlog is not full").expect("connects");
        }
    }
}
