//! In-memory test network whose links can be cut, throttled, delayed or silently held.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use crate::PeerConnector;

/// Links between nodes, by peer address.
#[derive(Clone, Default)]
pub struct Network {
    state: Arc<Mutex<NetworkState>>,
}

#[derive(Default)]
struct NetworkState {
    listeners: BTreeMap<String, mpsc::Sender<std::io::Result<DuplexStream>>>,
    /// (caller, callee) pairs whose new and open connections fail.
    cut: BTreeSet<(String, String)>,
    /// (caller, callee) pairs whose outgoing bytes are silently held.
    calls_held: BTreeSet<(String, String)>,
    /// (caller, callee) pairs whose incoming bytes are silently held.
    responses_held: BTreeSet<(String, String)>,
    /// Connections that wait for a release.
    waiting: Vec<Waker>,
    /// The last reader of each connection.
    readers: Vec<Waker>,
    /// Bandwidth limits from caller to callee, in bytes per second.
    rates: BTreeMap<(String, String), u32>,
    /// The round-trip time of a node's connections, in either direction.
    delays: BTreeMap<String, Duration>,
    /// The time to establish a connection.
    connect_time: Option<Duration>,
    connects: BTreeMap<(String, String), u64>,
    cuts: u64,
}

impl Network {
    pub fn listen(&self, address: &str) -> ReceiverStream<std::io::Result<DuplexStream>> {
        let (sender, incoming) = mpsc::channel(64);
        self.state.lock().unwrap().listeners.insert(address.to_owned(), sender);
        ReceiverStream::new(incoming)
    }

    fn connect(&self, from: &str, to: &str) -> std::io::Result<Wire> {
        let mut state = self.state.lock().unwrap();
        let pair = (from.to_owned(), to.to_owned());
        *state.connects.entry(pair.clone()).or_default() += 1;
        let refused = || std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        if state.cut.contains(&pair) {
            return Err(refused());
        }
        let (near, far) = tokio::io::duplex(256 * 1024);
        state.listeners.get(to).ok_or_else(refused)?.try_send(Ok(far)).map_err(|_| refused())?;
        let number = state.readers.len();
        state.readers.push(Waker::noop().clone());
        Ok(Wire { stream: near, network: self.clone(), number, pair, pause: None, late: VecDeque::new() })
    }

    /// Partitions a node from all others, in both directions.
    pub fn isolate(&self, address: &str) {
        let mut state = self.state.lock().unwrap();
        let others: Vec<String> = state.listeners.keys().filter(|other| *other != address).cloned().collect();
        for other in others {
            state.cut.insert((address.to_owned(), other.clone()));
            state.cut.insert((other, address.to_owned()));
        }
        state.cuts += 1;
    }

    /// Like [`Self::isolate`], but idle connections also close immediately, as when a process exits.
    pub fn disconnect(&self, address: &str) {
        self.isolate(address);
        self.state.lock().unwrap().readers.iter().for_each(Waker::wake_by_ref);
    }

    /// Partitions two nodes from each other, in both directions.
    pub fn partition(&self, one: &str, other: &str) {
        let mut state = self.state.lock().unwrap();
        state.cut.insert((one.to_owned(), other.to_owned()));
        state.cut.insert((other.to_owned(), one.to_owned()));
    }

    /// Silently holds all traffic of a node, as when its machine freezes.
    pub fn hold(&self, address: &str) {
        let others: Vec<String> =
            self.state.lock().unwrap().listeners.keys().filter(|other| *other != address).cloned().collect();
        for other in others {
            self.hold_calls(address, &other);
            self.hold_calls(&other, address);
        }
    }

    /// Holds the requests from `from` to `to` and their responses. RPCs in the other direction continue.
    pub fn hold_calls(&self, from: &str, to: &str) {
        let mut state = self.state.lock().unwrap();
        let pair = (from.to_owned(), to.to_owned());
        state.calls_held.insert(pair.clone());
        state.responses_held.insert(pair);
    }

    /// Releases the responses to `from`'s earlier requests. Its new requests stay held.
    pub fn release_responses(&self, from: &str, to: &str) {
        let mut state = self.state.lock().unwrap();
        state.responses_held.remove(&(from.to_owned(), to.to_owned()));
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Limits the bandwidth from one node to another.
    pub fn throttle(&self, from: &str, to: &str, bytes_per_second: Option<u32>) {
        let mut state = self.state.lock().unwrap();
        let pair = (from.to_owned(), to.to_owned());
        match bytes_per_second {
            Some(rate) => drop(state.rates.insert(pair, rate)),
            None => drop(state.rates.remove(&pair)),
        }
    }

    /// Sets the round-trip time of all connections from and to a node.
    pub fn delay(&self, address: &str, round_trip: Duration) {
        self.state.lock().unwrap().delays.insert(address.to_owned(), round_trip);
    }

    /// Sets the time to establish a connection.
    pub fn delay_connects(&self, time: Duration) {
        self.state.lock().unwrap().connect_time = Some(time);
    }

    /// Releases all held traffic.
    pub fn release(&self) {
        let mut state = self.state.lock().unwrap();
        state.calls_held.clear();
        state.responses_held.clear();
        state.waiting.drain(..).for_each(Waker::wake);
    }

    pub fn heal(&self) {
        self.state.lock().unwrap().cut.clear();
    }

    /// The number of connection attempts from one node to another.
    pub fn connects(&self, from: &str, to: &str) -> u64 {
        self.state.lock().unwrap().connects.get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0)
    }
}

/// Maximum bytes per write on a throttled link.
const THROTTLED_WRITE_BYTES: usize = 16 * 1024;

/// The caller's end of a connection. It fails when its link is cut.
struct Wire {
    stream: DuplexStream,
    network: Network,
    /// Index among all connections made.
    number: usize,
    pair: (String, String),
    /// The transmission time of the last write.
    pause: Option<Pin<Box<tokio::time::Sleep>>>,
    /// Delayed incoming data, with arrival times. An empty chunk marks the end of the stream.
    late: VecDeque<(Pin<Box<tokio::time::Sleep>>, Bytes)>,
}

/// A direction on a connection.
#[derive(Clone, Copy)]
enum Direction {
    Request,
    Response,
}

impl Wire {
    fn poll_open(&self, direction: Direction, context: &Context<'_>) -> Poll<std::io::Result<()>> {
        let mut state = self.network.state.lock().unwrap();
        if state.cut.contains(&self.pair) {
            return Poll::Ready(Err(std::io::ErrorKind::ConnectionReset.into()));
        }
        let held = match direction {
            Direction::Request => &state.calls_held,
            Direction::Response => &state.responses_held,
        };
        if !held.contains(&self.pair) {
            return Poll::Ready(Ok(()));
        }
        state.waiting.push(context.waker().clone());
        Poll::Pending
    }

    fn delay(&self) -> Duration {
        let state = self.network.state.lock().unwrap();
        state.delays.get(&self.pair.0).max(state.delays.get(&self.pair.1)).copied().unwrap_or_default()
    }

    fn poll_read_late(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<std::io::Result<()>> {
        let mut chunk = [0; 4096];
        while self.late.back().is_none_or(|(_, bytes)| !bytes.is_empty()) {
            let mut read = ReadBuf::new(&mut chunk);
            if Pin::new(&mut self.stream).poll_read(context, &mut read)?.is_pending() {
                break;
            }
            self.late.push_back((Box::pin(tokio::time::sleep(self.delay())), Bytes::copy_from_slice(read.filled())));
        }
        let Some((arrival, bytes)) = self.late.front_mut() else { return Poll::Pending };
        std::task::ready!(arrival.as_mut().poll(context));
        buffer.put_slice(&bytes.split_to(buffer.remaining().min(bytes.len())));
        if bytes.is_empty() {
            self.late.pop_front();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<std::io::Result<()>> {
        self.network.state.lock().unwrap().readers[self.number].clone_from(context.waker());
        std::task::ready!(self.poll_open(Direction::Response, context))?;
        if !self.delay().is_zero() || !self.late.is_empty() {
            return self.poll_read_late(context, buffer);
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        std::task::ready!(self.poll_open(Direction::Request, context))?;
        if let Some(pause) = &mut self.pause {
            std::task::ready!(pause.as_mut().poll(context));
            self.pause = None;
        }
        let rate = self.network.state.lock().unwrap().rates.get(&self.pair).copied();
        let bytes = if rate.is_some() { &bytes[..bytes.len().min(THROTTLED_WRITE_BYTES)] } else { bytes };
        let written = std::task::ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        if let Some(rate) = rate {
            let takes = Duration::from_secs(1) * u32::try_from(written).unwrap() / rate;
            self.pause = Some(Box::pin(tokio::time::sleep(takes)));
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        std::task::ready!(self.poll_open(Direction::Request, context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

pub struct Connector {
    pub network: Network,
    pub from: String,
}

impl PeerConnector for Connector {
    fn channel(&self, address: &str) -> Result<Channel, String> {
        let (network, from, to) = (self.network.clone(), self.from.clone(), address.to_owned());
        let service = tower::service_fn(move |_| {
            let wire = network.connect(&from, &to).map(TokioIo::new);
            let connect_time = network.state.lock().unwrap().connect_time;
            async move {
                if let Some(time) = connect_time {
                    tokio::time::sleep(time).await;
                }
                wire
            }
        });
        Ok(Endpoint::from_static("http://peer").connect_with_connector_lazy(service))
    }
}
