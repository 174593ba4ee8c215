//! Connections whose bytes can be stopped on their way, in either direction by itself.
//!
//! What was stopped never arrives: a connection that has met a closed valve breaks when that is opened.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use cairn_actor::tck::Hook;
use cairn_node::{Io, Node};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Who calls, where it is no node.
pub const CLIENT: u64 = 0;

/// The steps of a write that its client's connection tells apart.
pub const SENT: &str = "on its way to the leader";
pub const APPLIED: &str = "applied by the leader, its answer on the way";
pub const ANSWERED: &str = "answered";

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

    /// Lets a write come as far as [`SENT`], [`APPLIED`] or [`ANSWERED`]; false if it goes further.
    pub async fn stop_at(&self, step: &str, leader: &Node, write: Hook<'_>) -> bool {
        let (address, applied) = (leader.addresses().client.clone(), || leader.status()[0].applied);
        let before = applied();
        match step {
            SENT => {
                self.close(CLIENT, address, Way::There);
                self.comes_to(leader, || !self.state().stopped.is_empty(), write, || ()).await
            }
            APPLIED => {
                self.close(CLIENT, address, Way::Back);
                self.comes_to(leader, || applied() > before, write, || ()).await
            }
            _ => {
                write.await;
                true
            }
        }
    }

    /// Lets a call go on until it has come to some point; false if it is answered instead. If the node does not lead until then, the valves
    /// are opened and whatever else stops the call is released.
    pub async fn comes_to(&self, leader: &Node, is_there: impl Fn() -> bool, call: Hook<'_>, release: impl FnOnce()) -> bool {
        let there = async {
            loop {
                let has_come = is_there();
                if leader.leads().is_empty() {
                    break;
                } else if has_come {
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

    /// A connection that a caller has made to an address.
    pub fn fit(&self, caller: u64, address: String, io: Io) -> Io {
        Box::new(Connection { io, valves: self.clone(), caller, address, was_stopped: None })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no one panics while holding it")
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
