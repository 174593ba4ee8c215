//! Connections whose traffic can be blocked in each direction separately.
//!
//! Blocked data never arrives: a connection that hit a closed valve is reset when the valve opens.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use cairn_actor::tck::Hook;
use cairn_node::{Io, Node};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The caller id of a client, as opposed to a node.
pub const CLIENT: u64 = 0;

/// The steps of a write that can be distinguished on the client's connection.
pub const SENT: &str = "on its way to the leader";
pub const APPLIED: &str = "applied by the leader, its answer on the way";
pub const ACKNOWLEDGED: &str = "answered";

/// A direction of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// From the caller to the address.
    Outbound,
    /// From the address to the caller.
    Inbound,
}

/// Controls all connections wrapped by [`Valves::fit`]. Clones share state.
#[derive(Clone, Default)]
pub struct Valves(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Keyed by caller, address and direction.
    closed: BTreeSet<(u64, String, Direction)>,
    stopped: Vec<Waker>,
}

impl Valves {
    /// Blocks one direction of the connections from `caller` to `address`.
    pub fn close(&self, caller: u64, address: String, direction: Direction) {
        self.state().closed.insert((caller, address, direction));
    }

    /// Drives a write up to [`SENT`], [`APPLIED`] or [`ACKNOWLEDGED`]. Returns false if it gets further.
    pub async fn stop_at(&self, step: &str, leader: &Node, write: Hook<'_>) -> bool {
        let (address, applied) = (leader.addresses().client.clone(), || leader.status()[0].applied);
        let before = applied();
        match step {
            SENT => {
                self.close(CLIENT, address, Direction::Outbound);
                self.run_until(leader, || !self.state().stopped.is_empty(), write, || ()).await
            }
            APPLIED => {
                self.close(CLIENT, address, Direction::Inbound);
                self.run_until(leader, || applied() > before, write, || ()).await
            }
            _ => {
                write.await;
                true
            }
        }
    }

    /// Drives `call` until `is_reached` is true. Returns false if the call completes first. If the node loses leadership before
    /// that, opens all valves and calls `release` to unblock the call.
    pub async fn run_until(&self, leader: &Node, is_reached: impl Fn() -> bool, call: Hook<'_>, release: impl FnOnce()) -> bool {
        let there = async {
            loop {
                let reached = is_reached();
                if leader.leads().is_empty() {
                    break;
                } else if reached {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            self.open_all();
            release();
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = call => false,
            () = there => true,
        }
    }

    pub fn open_all(&self) {
        let State { stopped, .. } = std::mem::take(&mut *self.state());
        stopped.into_iter().for_each(Waker::wake);
    }

    /// Wraps a connection from `caller` to `address`.
    pub fn fit(&self, caller: u64, address: String, io: Io) -> Io {
        Box::new(Connection { io, valves: self.clone(), caller, address, was_stopped: None })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

struct Connection {
    io: Io,
    valves: Valves,
    caller: u64,
    address: String,
    was_stopped: Option<Direction>,
}

impl Connection {
    /// Returns the inner connection if this direction is open.
    fn poll_open(&mut self, direction: Direction, context: &Context<'_>) -> Poll<io::Result<Pin<&mut Io>>> {
        let mut state = self.valves.state();
        let is_closed = |direction| state.closed.contains(&(self.caller, self.address.clone(), direction));
        if self.was_stopped.is_some_and(|direction| !is_closed(direction)) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if is_closed(direction) {
            self.was_stopped = Some(direction);
            state.stopped.push(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(Pin::new(&mut self.io)))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(Direction::Inbound, context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(Direction::Outbound, context))?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
