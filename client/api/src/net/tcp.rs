//! TCP connect with Happy Eyeballs (RFC 8305), used by both clients and peers.

use std::error::Error;
use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::net::{TcpStream, lookup_host};
use tower::{ServiceExt, service_fn};

use crate::net::dns_cache::DnsCache;

/// Process-wide, like the system resolver.
static DNS_CACHE: LazyLock<DnsCache> = LazyLock::new(DnsCache::default);

/// Delay before trying the next address while the previous attempt is still pending (RFC 8305).
const CONNECT_STAGGER: Duration = Duration::from_millis(250);

/// Connects to `host:port` with `TCP_NODELAY`, so that small requests are sent immediately. If the name has several addresses,
/// the first to connect wins. If the resolver is slow or fails, the last lookup result is used.
///
/// # Errors
/// If the address is malformed or does not resolve, or the first connection error if every address fails.
pub async fn connect_tcp(address: String) -> io::Result<TcpStream> {
    // The connector would default to port 80.
    let uri = format!("http://{address}").parse::<tonic::transport::Uri>().ok().filter(|uri| uri.port().is_some());
    let uri = uri.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the address is not host:port"))?;
    let mut connector = HttpConnector::new_with_resolver(service_fn(|host: Name| async move {
        let addresses = DNS_CACHE.resolve(host.to_string(), async move { Ok(lookup_host((host.as_str(), 0)).await?.collect()) });
        addresses.await.map(Vec::into_iter)
    }));
    connector.set_nodelay(true);
    connector.set_connection_attempt_delay(Some(CONNECT_STAGGER));
    let connected = connector.oneshot(uri).await.map_err(|error| match error.source().and_then(|cause| cause.downcast_ref()) {
        // The connector's own message names only the step that failed.
        Some(cause) => io::Error::new(io::Error::kind(cause), cause.to_string()),
        None => io::Error::other(error),
    });
    Ok(connected?.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connection_disables_nagle() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        for host in ["127.0.0.1", "localhost"] {
            let stream = connect_tcp(format!("{host}:{}", listener.local_addr().expect("is bound").port())).await.expect(host);
            assert!(stream.nodelay().expect("the option is readable"));
        }
    }

    #[tokio::test]
    async fn error_keeps_its_cause() {
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let error = connect_tcp(socket.local_addr().expect("is bound").to_string()).await.expect_err("it does not listen");
        assert!(error.kind() == io::ErrorKind::ConnectionRefused && error.to_string().contains("refused"), "{error}");
    }
}
