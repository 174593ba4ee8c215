//! TCP connect with Happy Eyeballs (RFC 8305), used by both clients and peers.

use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpStream, lookup_host};

use crate::net::dns_cache::DnsCache;

/// Process-wide, like the system resolver.
static DNS_CACHE: LazyLock<DnsCache> = LazyLock::new(DnsCache::default);

/// Delay before trying the next address while the previous attempt is still pending (RFC 8305).
const CONNECT_STAGGER: Duration = Duration::from_millis(250);

/// Connects with `TCP_NODELAY`, so that small requests are sent immediately. If the name has several addresses, the first to
/// connect wins. If the resolver is slow or fails, the last lookup result is used.
///
/// # Errors
/// If the name does not resolve, or the last connection error if every address fails.
pub async fn connect_tcp(address: String) -> io::Result<TcpStream> {
    let addresses = DNS_CACHE.resolve(address.clone(), async { Ok(lookup_host(address).await?.collect()) }).await?;
    let stream = first_connected(interleave_families(addresses), TcpStream::connect).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Interleaves IPv6 and IPv4 addresses, keeping the order within each family and the first address first (RFC 8305, section 4).
/// Otherwise an unroutable family with many addresses could use up the connect timeout.
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let mut ranked: Vec<_> = addresses
        .into_iter()
        .map(|address| {
            let count = &mut counts[usize::from(address.is_ipv4())];
            *count += 1;
            (*count, address)
        })
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// Tries the addresses in order. The next attempt starts when an earlier one fails or after `CONNECT_STAGGER`, so an unresponsive
/// address does not block the others.
async fn first_connected<Connected, Stream>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> Connected,
) -> io::Result<Stream>
where
    Connected: Future<Output = io::Result<Stream>>,
{
    let mut remaining = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut error = io::Error::new(io::ErrorKind::NotFound, "the host name resolved to no addresses");
    loop {
        let next = remaining.next();
        let is_last = next.is_none();
        attempts.extend(next.map(&connect));
        tokio::select! {
            biased;
            result = attempts.next() => match result {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(failed)) => error = failed,
                None => return Err(error),
            },
            () = tokio::time::sleep(CONNECT_STAGGER), if !is_last => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Fake connect: port 1 hangs, port 2 is refused, other ports succeed.
    async fn connected(address: SocketAddr) -> io::Result<u16> {
        match address.port() {
            1 => std::future::pending().await,
            2 => Err(io::ErrorKind::ConnectionRefused.into()),
            port => Ok(port),
        }
    }

    #[tokio::test]
    async fn connection_disables_nagle() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let stream = connect_tcp(listener.local_addr().expect("has a local address").to_string()).await.expect("connects");
        assert!(stream.nodelay().expect("the option is readable"));
    }

    async fn first(ports: &[u16]) -> (io::Result<u16>, Duration) {
        let start = Instant::now();
        let addresses = ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect();
        (first_connected(addresses, connected).await, start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unresponsive_address_delays_the_next_attempt() {
        let cases: [(&[u16], u32); 4] = [(&[3, 4], 0), (&[2, 2, 3], 0), (&[1, 3], 1), (&[1, 2, 1, 3], 2)];
        for (ports, staggers) in cases {
            let (connected, time) = first(ports).await;
            assert_eq!((connected.unwrap(), time), (3, CONNECT_STAGGER * staggers), "{ports:?}");
        }
    }

    #[test]
    fn second_address_family_is_tried_second() {
        let addresses = ["[::1]:1", "[::1]:2", "[::1]:3", "127.0.0.1:4"].map(|text| text.parse().expect("an address"));
        assert_eq!(interleave_families(addresses.into()).iter().map(SocketAddr::port).collect::<Vec<_>>(), [1, 4, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn last_error_is_returned_if_all_addresses_fail() {
        assert_eq!(first(&[2, 2]).await.0.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(first(&[]).await.0.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
