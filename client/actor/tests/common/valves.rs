//! Connections whose bytes can be stopped on their way, in either direction by itself.
//!
//! What was stopped never arrives: a connection that has met a closed valve breaks when that is opened.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use cairn_node::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Who calls, where it is no node.
pub const CLIENT: u64 = 0;

/// A direction of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// From the caller to the address.
    There,
    /// From the address to the caller.
    Back,
}

/// The valves of all connections that were fitted with them; clones share these.
#[derive(Clone, Default)]
pub struct Valves(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// By caller and address.
    closed: BTreeSet<(u64, String, Way)>,
    stopped: Vec<Waker>,
}

impl Valves {
    /// Stops what goes one way on the connections of a caller to an address.
    pub fn close(&self, caller: u64, address: String, way: Way) {
        self.state().closed.insert((caller, address, way));
    }

    /// Whether somebody has met a closed valve.
    pub fn have_stopped_somebody(&self) -> bool {
        !self.state().stopped.is_empty()
    }

    pub fn open_all(&self) {
        let State { stopped, .. } = std::mem::take(&mut *self.state());
        stopped.into_iter().for_each(Waker::wake);
    }

    /// A connection that a caller has made to an address.
    pub fn fit(&self, caller: u64, address: String, io: Io) -> Io {
        Io::new(Connection { io, valves: self.clone(), caller, address, was_stopped: None })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no one panics while holding it")
    }
}

/// Lets a call go on until it has come to some point; false if it is answered before.
pub async fn comes_to(is_there: impl Fn() -> bool, call: impl Future<Output = ()>) -> bool {
    let there = async {
        while !is_there() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        biased;
        () = call => false,
        () = there => true,
    }
}

struct Connection {
    io: Io,
    valves: Valves,
    caller: u64,
    address: String,
    was_stopped: Option<Way>,
}

impl Connection {
    /// The connection below, when bytes may go that way.
    fn poll_open(&mut self, way: Way, context: &Context<'_>) -> Poll<io::Result<Pin<&mut Io>>> {
        let mut state = self.valves.state();
        let is_closed = |way| state.closed.contains(&(self.caller, self.address.clone(), way));
        if self.was_stopped.is_some_and(|way| !is_closed(way)) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if is_closed(way) {
            self.was_stopped = Some(way);
            state.stopped.push(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(Pin::new(&mut self.io)))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(Way::Back, context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(Way::There, context))?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
