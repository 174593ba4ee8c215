//! The network of the nodes of one test: links that can be cut, slowed, and held without a word.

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
    /// Pairs of caller and called that cannot reach each other; neither new nor open connections.
    cut: BTreeSet<(String, String)>,
    /// Pairs of caller and called on whose connections nothing leaves the caller, without a word.
    calls_held: BTreeSet<(String, String)>,
    /// Pairs of caller and called on whose connections nothing reaches the caller, without a word.
    answers_held: BTreeSet<(String, String)>,
    /// Connections that wait for a release.
    waiting: Vec<Waker>,
    /// Who has last read each connection.
    readers: Vec<Waker>,
    /// Bytes a second that leave a caller for the called, where that is bounded.
    rates: BTreeMap<(String, String), u32>,
    /// How long answers take on the connections of a node, whoever calls.
    delays: BTreeMap<String, Duration>,
    /// How long it takes to make a connection.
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

    /// Cuts a node from all others, both ways.
    pub fn isolate(&self, address: &str) {
        let mut state = self.state.lock().unwrap();
        let others: Vec<String> = state.listeners.keys().filter(|other| *other != address).cloned().collect();
        for other in others {
            state.cut.insert((address.to_owned(), other.clone()));
            state.cut.insert((other, address.to_owned()));
        }
        state.cuts += 1;
    }

    /// As [`Self::isolate`], and also connections on which nothing is said end at once: as when a process ends.
    pub fn hang_up(&self, address: &str) {
        self.isolate(address);
        self.state.lock().unwrap().readers.iter().for_each(Waker::wake_by_ref);
    }

    /// Cuts two nodes from each other, both ways.
    pub fn part(&self, one: &str, other: &str) {
        let mut state = self.state.lock().unwrap();
        state.cut.insert((one.to_owned(), other.to_owned()));
        state.cut.insert((other.to_owned(), one.to_owned()));
    }

    /// Lets a node's links bring nothing, without a word: as when its machine stands still.
    pub fn hold(&self, address: &str) {
        let others: Vec<String> =
            self.state.lock().unwrap().listeners.keys().filter(|other| *other != address).cloned().collect();
        for other in others {
            self.hold_calls(address, &other);
            self.hold_calls(&other, address);
        }
    }

    /// Lets what one node calls another one for wait, and the answers; what that one calls for goes on.
    pub fn hold_calls(&self, from: &str, to: &str) {
        let mut state = self.state.lock().unwrap();
        let pair = (from.to_owned(), to.to_owned());
        state.calls_held.insert(pair.clone());
        state.answers_held.insert(pair);
    }

    /// The answers to what one node called another one for come in; what it calls for now waits on.
    pub fn release_answers(&self, from: &str, to: &str) {
        let mut state = self.state.lock().unwrap();
        state.answers_held.remove(&(from.to_owned(), to.to_owned()));
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Bounds how many bytes a second one node brings another one.
    pub fn throttle(&self, from: &str, to: &str, bytes_per_second: Option<u32>) {
        let mut state = self.state.lock().unwrap();
        let pair = (from.to_owned(), to.to_owned());
        match bytes_per_second {
            Some(rate) => drop(state.rates.insert(pair, rate)),
            None => drop(state.rates.remove(&pair)),
        }
    }

    /// Lets every round trip from and to a node take so long.
    pub fn delay(&self, address: &str, round_trip: Duration) {
        self.state.lock().unwrap().delays.insert(address.to_owned(), round_trip);
    }

    /// Lets every new connection take so long to be made.
    pub fn delay_connects(&self, time: Duration) {
        self.state.lock().unwrap().connect_time = Some(time);
    }

    /// What was held travels on.
    pub fn release(&self) {
        let mut state = self.state.lock().unwrap();
        state.calls_held.clear();
        state.answers_held.clear();
        state.waiting.drain(..).for_each(Waker::wake);
    }

    pub fn heal(&self) {
        self.state.lock().unwrap().cut.clear();
    }

    /// How often a node tried to connect to another one.
    pub fn connects(&self, from: &str, to: &str) -> u64 {
        self.state.lock().unwrap().connects.get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0)
    }
}

/// A link that is throttled takes so many bytes at a time.
const THROTTLED_WRITE_BYTES: usize = 16 * 1024;

/// The caller's end of a connection: it breaks when its link is cut.
struct Wire {
    stream: DuplexStream,
    network: Network,
    /// Among all connections that were made.
    number: usize,
    pair: (String, String),
    /// What left last is on its way until then.
    pause: Option<Pin<Box<tokio::time::Sleep>>>,
    /// Answers on their way, each with its arrival; an empty one is the end.
    late: VecDeque<(Pin<Box<tokio::time::Sleep>>, Bytes)>,
}

/// Which way something goes on a connection.
#[derive(Clone, Copy)]
enum Way {
    Call,
    Answer,
}

impl Wire {
    fn poll_open(&self, way: Way, context: &Context<'_>) -> Poll<std::io::Result<()>> {
        let mut state = self.network.state.lock().unwrap();
        if state.cut.contains(&self.pair) {
            return Poll::Ready(Err(std::io::ErrorKind::ConnectionReset.into()));
        }
        let held = match way {
            Way::Call => &state.calls_held,
            Way::Answer => &state.answers_held,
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
        let mut room = [0; 4096];
        while self.late.back().is_none_or(|(_, bytes)| !bytes.is_empty()) {
            let mut read = ReadBuf::new(&mut room);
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
        std::task::ready!(self.poll_open(Way::Answer, context))?;
        if !self.delay().is_zero() || !self.late.is_empty() {
            return self.poll_read_late(context, buffer);
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        std::task::ready!(self.poll_open(Way::Call, context))?;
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
        std::task::ready!(self.poll_open(Way::Call, context))?;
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
