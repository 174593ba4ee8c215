//! How a node is reached over TCP, by clients and by its peers alike.

use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpStream, lookup_host};

use crate::net::dns_cache::Names;

/// For the whole process, as its resolver is.
static NAMES: LazyLock<Names> = LazyLock::new(Names::default);

/// Of a name with several addresses the next one is tried after the one before has said nothing for so long (RFC 8305).
const CONNECT_STAGGER: Duration = Duration::from_millis(250);

/// TCP without Nagle's delay: small requests leave at once. Of a name with several addresses the first that answers is taken. Where the
/// resolver is slow or fails, what it said of the name last stands in.
///
/// # Errors
/// If the name has no address, or the last refusal where none answers.
pub async fn connect_tcp(address: String) -> io::Result<TcpStream> {
    let addresses = NAMES.resolve(address.clone(), async { Ok(lookup_host(address).await?.collect()) }).await?;
    let stream = first_connected(families_in_turn(addresses), TcpStream::connect).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// IPv6 and IPv4 in turn, each in its order, the first address first (RFC 8305, section 4): a family that is not routed may have more addresses
/// than there is time for.
fn families_in_turn(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let mut placed: Vec<_> = addresses
        .into_iter()
        .map(|address| {
            let count = &mut counts[usize::from(address.is_ipv4())];
            *count += 1;
            (*count, address)
        })
        .collect();
    placed.sort_by_key(|(place, _)| *place);
    placed.into_iter().map(|(_, address)| address).collect()
}

/// Tries addresses in their order, the next one when those before it have failed or said nothing for a while: one that is silent does
/// not keep the others from being reached.
async fn first_connected<Connected, Stream>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> Connected,
) -> io::Result<Stream>
where
    Connected: Future<Output = io::Result<Stream>>,
{
    let mut left = addresses.into_iter();
    let mut tries = FuturesUnordered::new();
    let mut error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        let next = left.next();
        let is_last = next.is_none();
        tries.extend(next.map(&connect));
        tokio::select! {
            biased;
            tried = tries.next() => match tried {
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

    /// The port says what becomes of it: 1 is silent, 2 refuses, others answer.
    async fn connected(address: SocketAddr) -> io::Result<u16> {
        match address.port() {
            1 => std::future::pending().await,
            2 => Err(io::ErrorKind::ConnectionRefused.into()),
            port => Ok(port),
        }
    }

    #[tokio::test]
    async fn small_requests_do_not_wait_for_a_packet_to_fill() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let stream = connect_tcp(listener.local_addr().expect("it has one").to_string()).await.expect("connects");
        assert!(stream.nodelay().expect("it is told"));
    }

    async fn first(ports: &[u16]) -> (io::Result<u16>, Duration) {
        let begun = Instant::now();
        let addresses = ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect();
        (first_connected(addresses, connected).await, begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_holds_up_the_next_one_for_a_moment_and_one_that_refuses_does_not() {
        let cases: [(&[u16], u32); 4] = [(&[3, 4], 0), (&[2, 2, 3], 0), (&[1, 3], 1), (&[1, 2, 1, 3], 2)];
        for (ports, staggers) in cases {
            let (connected, time) = first(ports).await;
            assert_eq!((connected.unwrap(), time), (3, CONNECT_STAGGER * staggers), "{ports:?}");
        }
    }

    #[test]
    fn the_other_family_comes_second_however_many_addresses_the_first_one_has() {
        let addresses = ["[::1]:1", "[::1]:2", "[::1]:3", "127.0.0.1:4"].map(|text| text.parse().expect("an address"));
        assert_eq!(families_in_turn(addresses.into()).iter().map(SocketAddr::port).collect::<Vec<_>>(), [1, 4, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn where_no_address_answers_the_last_refusal_is_told() {
        assert_eq!(first(&[2, 2]).await.0.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(first(&[]).await.0.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
