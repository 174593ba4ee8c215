//! Adapts turmoil's network for nodes and clients, and injects faults within connections.
//!
//! Invariant: a connection that has lost a byte is dead. No later byte is delivered on it.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use async_trait::async_trait;
use cairn_node::{Io, Listener, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use turmoil::net::{TcpListener, TcpStream};
use xxhash_rust::xxh3::xxh3_64;

use crate::check::invariants::{PeerConnection, PeerTap};

/// Every node's client port.
pub const CLIENT_PORT: u16 = 7101;
/// Every node's peer port.
pub const PEER_PORT: u16 = 7201;

/// During a late delivery, how long a connection is silent before its sender sees it close.
const CLOSE_DELAY: Duration = Duration::from_millis(500);
/// How long a connection stays open after a late delivery, so that the node can process the requests.
const LINGER: Duration = Duration::from_millis(300);
/// The gap between the chunks of a forwarding connection that was held. Without it, the relay's cancellation of the stream would
/// arrive together with the commands, and the node would discard them.
const TRICKLE_GAP: Duration = Duration::from_millis(1);

/// One machine's network. Clones share their fault state.
#[derive(Clone, Debug, Default)]
pub struct SimulatedNetwork {
    state: Arc<Mutex<State>>,
    /// Observes peer requests and responses.
    tap: Option<PeerTap>,
}

#[derive(Debug, Default)]
struct State {
    wires: ConnectionFaults,
    /// Number of connections so far.
    count: u64,
    /// Blocked readers of accepted connections, by connection number.
    readers: BTreeMap<u64, Waker>,
}

/// The connection faults of a machine.
#[derive(Clone, Copy, Debug, Default)]
struct ConnectionFaults {
    /// Number of resets so far. A connection opened before the latest one fails at its next write.
    resets: u64,
    /// Maximum number of bytes of that write that are still delivered.
    bytes_sent_max: usize,
    /// Whether responses to clients are dropped.
    responses_lost: bool,
    /// Number of late deliveries so far. A connection accepted before the latest one appears closed to its sender.
    holds: u64,
    /// Whether requests are currently being held.
    is_holding: bool,
    /// Whether forwarded commands are currently being held.
    is_holding_forwarded: bool,
    /// If set, connections accepted from peers are read only at this interval.
    peer_delay: Option<Duration>,
}

impl SimulatedNetwork {
    /// Creates a network whose peer traffic `tap` observes.
    pub(crate) fn with_tap(tap: PeerTap) -> Self {
        Self { state: Arc::default(), tap: Some(tap) }
    }

    /// Resets every open connection during its next write, after at most `bytes_sent_max` bytes.
    pub fn reset_all(&self, bytes_sent_max: usize) {
        let wires = &mut self.lock().wires;
        wires.resets += 1;
        wires.bytes_sent_max = bytes_sent_max;
    }

    /// Starts or stops silently dropping responses to clients. When it stops, connections that lost data are reset.
    pub fn lose_responses(&self, lost: bool) {
        self.lock().wires.responses_lost = lost;
    }

    /// Makes every accepted connection appear closed to its sender, and holds the requests on it. A retry on a new connection
    /// then becomes a duplicate.
    pub fn hold_requests(&self) {
        let mut state = self.lock();
        state.wires.holds += 1;
        state.wires.is_holding = true;
        state.wake_readers();
    }

    /// Delivers the held requests, after everything that was sent since.
    pub fn deliver(&self) {
        let mut state = self.lock();
        state.wires.is_holding = false;
        state.wake_readers();
    }

    /// Starts or stops holding the requests on connections that carry forwarded commands. Their senders notice only the delay.
    pub fn hold_forwarded(&self, holds: bool) {
        let mut state = self.lock();
        if std::mem::replace(&mut state.wires.is_holding_forwarded, holds) {
            state.wake_readers();
        }
    }

    /// Delays requests from peers by up to `delay`, or no longer if it is `None`.
    pub fn delay_peer_requests(&self, delay: Option<Duration>) {
        self.lock().wires.peer_delay = delay;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wire(&self, stream: TcpStream, end: End) -> Wire {
        let mut state = self.lock();
        state.count += 1;
        let (number, before) = (state.count, state.wires);
        Wire {
            number,
            stream: Some(stream),
            network: self.clone(),
            before,
            end,
            is_mute: false,
            close_delay: None,
            is_shut: false,
            lingers: None,
            is_trickling: false,
            read_pause: None,
            tapped: self.tap.as_ref().filter(|_| end == End::AcceptedFromPeer).map(PeerTap::accepted),
        }
    }
}

impl State {
    fn wake_readers(&mut self) {
        std::mem::take(&mut self.readers).into_values().for_each(Waker::wake);
    }
}

#[async_trait]
impl Network for SimulatedNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        let port = port.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("{address}: no port")))?;
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
        let end = if port == CLIENT_PORT { End::AcceptedFromClient } else { End::AcceptedFromPeer };
        Ok(Box::new(Bound { listener, address: address.to_owned(), network: self.clone(), end }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        Ok(Box::new(self.wire(connect(address.to_owned()).await?, End::Opened)))
    }
}

struct Bound {
    listener: TcpListener,
    address: String,
    network: SimulatedNetwork,
    end: End,
}

#[async_trait]
impl Listener for Bound {
    fn address(&self) -> String {
        self.address.clone()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        let (stream, _) = self.listener.accept().await?;
        Ok(Box::new(self.network.wire(stream, self.end)))
    }
}

/// Which end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The end that connected.
    Opened,
    /// The end that accepted a peer.
    AcceptedFromPeer,
    /// The end that accepted a client, and writes responses.
    AcceptedFromClient,
}

/// One end of a connection.
struct Wire {
    number: u64,
    /// `None` after a reset.
    stream: Option<TcpStream>,
    network: SimulatedNetwork,
    /// The machine's fault state when this connection was opened.
    before: ConnectionFaults,
    end: End,
    /// Whether written bytes were dropped.
    is_mute: bool,
    /// Timer until the sender sees the connection close. Requests sent until then are held too.
    close_delay: Option<Pin<Box<Sleep>>>,
    /// Whether the write side has been shut down.
    is_shut: bool,
    /// Timer that keeps this end open after the sender has closed it.
    lingers: Option<Pin<Box<Sleep>>>,
    /// Whether forwarded commands were held, and are not all delivered yet.
    is_trickling: bool,
    /// Timer until the next read.
    read_pause: Option<Pin<Box<Sleep>>>,
    /// The tap's decoder, for a peer connection.
    tapped: Option<PeerConnection>,
}

impl Wire {
    fn wires(&self) -> ConnectionFaults {
        self.network.lock().wires
    }

    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        if self.is_mute && !self.wires().responses_lost {
            self.stream = None;
        }
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::ConnectionReset.into())
    }

    /// Every connection has a node at one end, so the trace covers every byte that a node sends or receives.
    fn trace(&self, what: &str, bytes: &[u8]) {
        tracing::debug!(target: "simulator", wire = self.number, bytes = bytes.len(), hash = %format_args!("{:016x}", xxh3_64(bytes)), "{what}");
    }

    /// Whether this connection is subject to a late delivery: reads are delayed and writes are dropped.
    fn is_late(&self) -> bool {
        self.end != End::Opened && self.wires().holds > self.before.holds
    }

    /// Reads a chunk, subject to the faults that delay requests from peers.
    fn poll_read_paced(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let wires = self.wires();
        if wires.is_holding_forwarded && self.tapped.as_ref().is_some_and(PeerConnection::is_forwarding) {
            self.is_trickling = true;
            return Poll::Pending;
        }
        if let Some(pause) = &mut self.read_pause {
            ready!(pause.as_mut().poll(context));
        }
        let read = self.stream()?.poll_read(context, buffer);
        self.is_trickling &= read.is_ready();
        let pause = match read {
            Poll::Ready(_) => self.is_trickling.then_some(TRICKLE_GAP),
            // The next chunk wakes this reader, which then waits for the rest of the pause.
            Poll::Pending => wires.peer_delay.filter(|_| self.end == End::AcceptedFromPeer),
        };
        self.read_pause = pause.map(|pause| Box::pin(tokio::time::sleep(pause)));
        read
    }

    /// Reads the held bytes once they are released. Delays the end of the stream, which would cancel the pending requests.
    fn poll_read_late(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let is_holding = self.wires().is_holding;
        if !self.is_shut {
            let close_delay = self.close_delay.get_or_insert_with(|| Box::pin(tokio::time::sleep(CLOSE_DELAY)));
            if close_delay.as_mut().poll(context).is_ready() || !is_holding {
                self.is_shut = true;
                // The other end may already have closed it.
                let _ = self.stream()?.poll_shutdown(context);
            }
        }
        if is_holding {
            return Poll::Pending;
        }
        if let Some(lingers) = &mut self.lingers {
            return lingers.as_mut().poll(context).map(Ok);
        }
        let before = buffer.filled().len();
        ready!(self.stream()?.poll_read(context, buffer))?;
        let bytes = buffer.filled().len() - before;
        if bytes > 0 {
            tracing::debug!(target: "simulator", bytes, end = ?self.end, "held bytes delivered");
            return Poll::Ready(Ok(()));
        }
        self.lingers.insert(Box::pin(tokio::time::sleep(LINGER))).as_mut().poll(context).map(Ok)
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.network.lock().readers.remove(&self.number);
    }
}

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.end != End::Opened {
            self.network.lock().readers.insert(self.number, context.waker().clone());
        }
        let before = buffer.filled().len();
        if self.is_late() {
            ready!(self.poll_read_late(context, buffer))?;
        } else {
            ready!(self.poll_read_paced(context, buffer))?;
            if let Some(tapped) = &mut self.tapped {
                tapped.on_request_bytes(&buffer.filled()[before..]);
            }
        }
        self.trace("read", &buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.trace("write", bytes);
        let wires = self.wires();
        if self.is_late() {
            return Poll::Ready(Ok(bytes.len()));
        }
        if self.end == End::AcceptedFromClient && wires.responses_lost {
            self.is_mute = true;
            return Poll::Ready(Ok(bytes.len()));
        }
        if wires.resets == self.before.resets {
            let written = ready!(self.stream()?.poll_write(context, bytes))?;
            if let Some(tapped) = &mut self.tapped {
                tapped.on_response_bytes(&bytes[..written]);
            }
            return Poll::Ready(Ok(written));
        }
        // Send at most half, so that the message is cut off.
        let sent = wires.bytes_sent_max.min(bytes.len() / 2);
        let written = if sent == 0 { 0 } else { ready!(self.stream()?.poll_write(context, &bytes[..sent]))? };
        tracing::debug!(target: "simulator", written, of = bytes.len(), "connection reset in the middle of a message");
        self.stream = None;
        Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_shut {
            return Poll::Ready(Ok(()));
        }
        self.stream()?.poll_shutdown(context)
    }
}

/// The connector of simulated clients. Connects to `host:port`.
///
/// # Errors
/// If nothing listens there, or the hosts are partitioned.
pub async fn connect(address: String) -> io::Result<TcpStream> {
    TcpStream::connect(address).await
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::trace::{Detail, LogCapture};

    /// Reads each accepted connection to its end, and records the data in arrival order.
    async fn serve(network: SimulatedNetwork, received: Rc<RefCell<Vec<String>>>) -> turmoil::Result {
        let mut listener = network.listen("server:7201").await?;
        loop {
            let mut connection = listener.accept().await?;
            let received = received.clone();
            tokio::task::spawn_local(async move {
                let mut bytes = [0; 100];
                while let Ok(count @ 1..) = connection.read(&mut bytes).await {
                    received.borrow_mut().push(String::from_utf8_lossy(&bytes[..count]).into_owned());
                }
            });
        }
    }

    #[test]
    fn trace_depends_on_the_last_byte_of_a_long_message() {
        let trace = |last: u8| {
            let log = LogCapture::new(Detail::TraceHash, Vec::new());
            log.record(|| {
                let mut sim = turmoil::Builder::new().rng_seed(1).build();
                sim.host("server", || serve(SimulatedNetwork::default(), Rc::default()));
                sim.client("client", async move {
                    let mut connection = connect("server:7201".to_owned()).await?;
                    connection.write_all(&[[0; 1_000].as_slice(), &[last]].concat()).await?;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    Ok(())
                });
                sim.run().expect("the client is done");
            });
            log.take().trace
        };
        assert_eq!(trace(1), trace(1));
        assert_ne!(trace(1), trace(2));
    }

    #[test]
    fn held_bytes_arrive_after_those_sent_later_on_another_connection() {
        let (network, received) = (SimulatedNetwork::default(), Rc::new(RefCell::new(Vec::new())));
        let mut sim = turmoil::Builder::new().rng_seed(1).build();
        let (serving, seen) = (network.clone(), received.clone());
        sim.host("server", move || serve(serving.clone(), seen.clone()));
        sim.client("client", async move {
            let mut first = connect("server:7201".to_owned()).await?;
            first.write_all(b"at once").await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            first.write_all(b"late").await?;
            network.hold_requests();
            assert_eq!(first.read(&mut [0; 100]).await?, 0, "the sender sees the connection close");
            let mut second = connect("server:7201".to_owned()).await?;
            second.write_all(b"again").await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            network.deliver();
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(())
        });
        sim.run().expect("the client is done");
        assert_eq!(*received.borrow(), ["at once", "again", "late"]);
    }
}
