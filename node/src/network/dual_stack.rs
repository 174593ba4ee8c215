//! Dual-stack listening: a port on `0.0.0.0` also gets a socket on `[::]` if the node's advertised host has an IPv6 address.
//!
//! Always binding both would open the ports on a network that the operator may not filter. The lookup runs in the background,
//! because a pod's name resolves only some time after its start, and probes must be answered meanwhile.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::Fuse;
use tokio::net::{TcpSocket, lookup_host};
use tokio_util::task::AbortOnDropHandle;

use super::{Io, Listener, Network, Tcp, TcpNetwork};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// [`TcpNetwork`], with some of its IPv4 wildcard listeners extended to IPv6.
#[derive(Clone, Debug)]
pub struct DualStackNetwork {
    /// The host name that others connect to. Without an IPv6 address for it, nothing is extended.
    pub advertised_host: String,
    /// The listen addresses to extend.
    pub wildcards: Vec<String>,
}

#[async_trait]
impl Network for DualStackNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let ipv4 = TcpNetwork.listen(address).await?;
        if !self.wildcards.iter().any(|wildcard| wildcard == address) {
            return Ok(ipv4);
        }
        let port = ipv4.address().parse::<SocketAddr>().map_err(io::Error::other)?.port();
        let opening = tokio::spawn(open_ipv6(self.advertised_host.clone(), port));
        Ok(Box::new(DualStack { ipv4, opening: AbortOnDropHandle::new(opening).fuse(), ipv6: None }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        TcpNetwork.connect(address).await
    }
}

/// Waits until `host` resolves, and listens on IPv6 if it has such an address.
async fn open_ipv6(host: String, port: u16) -> Option<Tcp> {
    loop {
        if let Ok(mut addresses) = lookup_host((host.as_str(), port)).await {
            addresses.find(SocketAddr::is_ipv6)?;
            match listen_on_ipv6_only(port) {
                Ok(listener) => return Some(listener),
                // A predecessor is closing it.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => {
                    tracing::warn!(host, port, %error, "cannot listen on IPv6, although the advertised host has such an address");
                    return None;
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn listen_on_ipv6_only(port: u16) -> io::Result<Tcp> {
    let socket = TcpSocket::new_v6()?;
    socket2::SockRef::from(&socket).set_only_v6(true)?;
    Tcp::listen(socket, (Ipv6Addr::UNSPECIFIED, port).into())
}

struct DualStack {
    ipv4: Box<dyn Listener>,
    opening: Fuse<AbortOnDropHandle<Option<Tcp>>>,
    ipv6: Option<Tcp>,
}

#[async_trait]
impl Listener for DualStack {
    fn address(&self) -> String {
        self.ipv4.address()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        loop {
            // Not biased, so that a flood on one family does not starve the other. The simulation does not use this network.
            tokio::select! {
                opened = &mut self.opening => self.ipv6 = opened.ok().flatten(),
                Some(accepted) = async { Some(self.ipv6.as_mut()?.accept().await) } => return accepted,
                accepted = self.ipv4.accept() => return accepted,
            }
        }
    }
}
