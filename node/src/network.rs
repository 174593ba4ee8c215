//! The network: two methods, listen and connect, so that the same node runs over TCP, inside one process, and in a simulation.

use std::io;
use std::net::SocketAddr;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, lookup_host};

mod acceptor;
pub(crate) mod connector;
mod in_process;
mod tls;

pub(crate) use acceptor::{Guard, GuardSettings};
pub use in_process::DuplexNetwork;
pub(crate) use tls::Secured;

/// So many connections wait to be accepted, as far as the system allows. After a failover all clients come at once, and one that finds no room
/// tries again only a second later.
const UNACCEPTED_MAX: u32 = 4096;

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
        let mut listening = Err(io::Error::new(io::ErrorKind::InvalidInput, "the name has no address"));
        for address in lookup_host(address).await? {
            listening = listening.or_else(|_| listen_at(address));
        }
        let listener = listening?;
        let address = listener.local_addr()?.to_string();
        Ok(Box::new(Tcp { listener, address }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        Ok(Box::new(cairn_api::connect_tcp(address.to_owned()).await?))
    }
}

/// As [`TcpListener::bind`], whose queue holds 128.
fn listen_at(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // On Windows that would let others take a port that is in use.
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind(address)?;
    socket.listen(UNACCEPTED_MAX)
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

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn hundreds_of_clients_get_their_connections_while_the_node_is_busy() {
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").ok().and_then(|text| text.trim().parse().ok());
        let listener = TcpNetwork.listen("127.0.0.1:0").await.expect("a port");
        for _ in 0..allowed.unwrap_or(128).min(500) {
            let connected = tokio::time::timeout(Duration::from_secs(20), TcpNetwork.connect(&listener.address())).await;
            connected.expect("there is room in the queue").expect("connects");
        }
    }
}
