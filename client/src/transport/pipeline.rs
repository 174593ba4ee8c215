//! Request pipelining: one stream to a node that multiplexes the in-flight requests of all journals in the process.
//!
//! Queued requests are batched into one message, with no linger delay. The sender encodes each request once, and its bytes are
//! copied into the message unchanged, so a retry needs no re-encoding.
//!
//! Invariants:
//! - Requests are sent in submission order.
//! - Every submitted request completes exactly once: with the server's response, as not sent, or as lost.
//! - A failed pipeline stays closed, and is replaced by a new one.
//! - A request that is canceled while queued is not sent. On a slow connection it would only delay the others.
//! - A request's timeout starts when it is sent.
//! - A command waits for an unresponsive node only while that node may be a leader. If the other nodes report that it leads no
//!   shard, its pipeline closes. This does not apply to a relay.

mod frame;
mod table;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::pipeline_response::response;
use futures::Stream;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use tokio::time::Instant;

use crate::limits::{LEADER_CHECK_AFTER, PIPELINE_WAITING_MAX, PIPELINE_WATCH_INTERVAL};
use crate::timer::lazy::LazyTimer;
use crate::transport::attempt::Failed;
use crate::transport::connector::RpcChannel;
use frame::{Frame, PipelineCodec};
use table::{Call, Notices, Table};

/// An encoded request. Unlike `Bytes`, it can be shared without a second allocation.
pub(crate) type Body = Arc<[u8]>;

/// The server's response, or the reason why there is none.
pub(crate) type AttemptResult = Result<response::Kind, Failed>;

/// The type of an encoded request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RequestKind {
    Write,
    Claim,
    Highest,
    Replay,
    /// A recovery that claims its journal.
    Recover,
    RecoverWithoutClaim,
    DeleteTo,
    Save,
    DeleteSnapshots,
}

impl RequestKind {
    /// Whether the request changes state, and so must go to the leader.
    pub(crate) fn is_command(self) -> bool {
        match self {
            Self::Write | Self::Claim | Self::Recover | Self::DeleteTo | Self::Save | Self::DeleteSnapshots => true,
            Self::Highest | Self::Replay | Self::RecoverWithoutClaim => false,
        }
    }
}

/// Checks with the other nodes whether this node has lost all its leaderships.
pub(crate) type IsDeposed = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// Receives the responses to requests that it identifies by its own ticket numbers.
pub(crate) trait ResponseHandler: Send + Sync {
    /// Handles the response to the request with this ticket. Must not block.
    fn on_response(self: Arc<Self>, ticket: u64, reply: AttemptResult);

    /// Whether all of this handler's requests have been canceled.
    fn is_canceled(&self) -> bool;
}

/// The recipient of one response.
pub(crate) struct Waiter {
    pub(crate) handler: Arc<dyn ResponseHandler>,
    pub(crate) ticket: u64,
}

/// A handle to the pipeline. Clones are cheap.
#[derive(Clone)]
pub(crate) struct Pipeline(Arc<Open>);

/// Ends the stream after its queued requests, once the last handle is dropped.
struct Open(Table);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Pipeline {
    /// Opens the stream in the background. A request times out after `attempt_timeout` without a response. The stream closes, and
    /// all its requests are rerouted, if the node sends nothing for that long, or is unresponsive and no longer leads any shard.
    pub(crate) fn open(calls: RpcChannel, attempt_timeout: Duration, is_deposed: IsDeposed) -> Self {
        // The table is bounded elsewhere: writes by admission, and saves by their permits. Other requests are small, and there is
        // one per waiting caller.
        let table = Table::default();
        let guard = CloseGuard { table: table.clone(), failed: Failed::Lost("the runtime has shut down".to_owned()) };
        tokio::spawn(run(calls, guard, Timeouts { attempt_timeout, is_deposed }));
        Self(Arc::new(Open(table)))
    }

    fn table(&self) -> &Table {
        &self.0.0
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.table().is_closed()
    }

    /// Submits a request whose response goes to a handler. Returns false, and never calls the handler, if the pipeline is closed.
    pub(crate) fn submit(&self, kind: RequestKind, body: Body, waiter: Waiter) -> bool {
        self.table().submit(kind, body, waiter)
    }

    /// Submits a request immediately, and returns a future for its response.
    pub(crate) fn call(&self, kind: RequestKind, body: Body) -> Call {
        self.table().call(kind, body)
    }
}

/// Determines when to stop waiting for a node.
struct Timeouts {
    attempt_timeout: Duration,
    is_deposed: IsDeposed,
}

/// Drives the stream until it closes.
async fn run(calls: RpcChannel, mut guard: CloseGuard, timeouts: Timeouts) {
    guard.failed = dispatch_responses(calls, &guard.table, timeouts).await;
    tracing::debug!(reason = guard.failed.message(), "pipeline closed");
}

/// A guard that fails all outstanding requests when dropped. This includes runtime shutdown, which a writer may outlive.
struct CloseGuard {
    table: Table,
    /// The failure reported for requests that were already sent.
    failed: Failed,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        // Fail the queued requests here too. A connection blocked by flow control does not poll the outbound half, and would not
        // notice the close.
        let why = match &self.failed {
            Failed::NotSent(why) => why,
            failed => &format!("{CLOSED_BEFORE_SEND}: {}", failed.message()),
        };
        self.table.fail_all(&self.failed, why);
    }
}

/// Opens the stream and dispatches responses until it fails. Returns the failure.
async fn dispatch_responses(calls: RpcChannel, table: &Table, timeouts: Timeouts) -> Failed {
    let mut client = tonic::client::Grpc::new(calls).max_decoding_message_size(MESSAGE_BYTES_MAX);
    if let Err(error) = client.ready().await {
        return Failed::NotSent(error.to_string());
    }
    let path = PathAndQuery::from_static("/cairn.v1.Journal/Pipeline");
    let outbound = Outbound { table: table.clone(), was_polled: false };
    let opening = client.streaming(tonic::Request::new(outbound), path, PipelineCodec);
    let mut watchdog = Watchdog::new(table, timeouts);
    let mut responses = match watchdog.supervise(opening).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => {
            return match Failed::from(status) {
                // The node rejected the stream, and with it every request already sent.
                refused @ (Failed::Responded(_) | Failed::Refused(_)) if refused.is_not_applied() => refused,
                failed => lost(failed),
            };
        }
        Err(Abandoned(why)) => return Failed::Lost(why.to_owned()),
    };
    watchdog.is_open = true;
    let mut notices = Notices::default();
    loop {
        match watchdog.supervise(responses.message()).await {
            Ok(Ok(Some(message))) => {
                if let Err(failed) = table.respond(message.responses, &mut notices) {
                    return failed;
                }
            }
            Ok(Ok(None)) => return Failed::Lost("the node closed the stream".to_owned()),
            Ok(Err(status)) => return lost(status.into()),
            Err(Abandoned(why)) => return Failed::Lost(why.to_owned()),
        }
    }
}

/// A stream failure leaves the outcome of each request unknown, unless no connection was ever made.
fn lost(failed: Failed) -> Failed {
    match failed {
        Failed::NotSent(_) => failed,
        other => Failed::Lost(other.message().to_owned()),
    }
}

/// Times out slow requests, and closes the stream if the node is completely unresponsive.
struct Watchdog<'a> {
    table: &'a Table,
    timeouts: Timeouts,
    /// Whether the node has accepted the stream. Until then, requests may be waiting for a connection.
    is_open: bool,
    next_check_at: Instant,
    /// Stays armed from one message to the next.
    timer: LazyTimer,
    last_response_at: Instant,
    /// The pending check of whether the node has lost all its leaderships.
    leader_check: Option<BoxFuture<'static, bool>>,
}

/// The reason for abandoning a stream.
struct Abandoned(&'static str);

impl<'a> Watchdog<'a> {
    fn new(table: &'a Table, timeouts: Timeouts) -> Self {
        let now = Instant::now();
        Self {
            table,
            timeouts,
            is_open: false,
            next_check_at: now + PIPELINE_WATCH_INTERVAL,
            timer: LazyTimer::default(),
            last_response_at: now,
            leader_check: None,
        }
    }

    /// Awaits `step`, unless the stream is abandoned first.
    async fn supervise<T>(&mut self, step: impl Future<Output = T>) -> Result<T, Abandoned> {
        let mut step = std::pin::pin!(step);
        loop {
            let done = tokio::select! {
                biased;
                done = &mut step => Some(done),
                is_deposed = await_leader_check(&mut self.leader_check) => {
                    self.leader_check = None;
                    if is_deposed {
                        return Err(Abandoned("the node is not responding, and other nodes now lead its shards"));
                    }
                    None
                }
                () = poll_fn(|context| self.timer.poll_until(self.next_check_at, context)) => None,
            };
            let now = Instant::now();
            if done.is_some() {
                self.last_response_at = now;
                self.leader_check = None;
            }
            if now >= self.next_check_at {
                self.next_check_at = now + PIPELINE_WATCH_INTERVAL;
                self.check_timeouts(now)?;
            }
            if let Some(done) = done {
                return Ok(done);
            }
        }
    }

    /// Fails timed-out requests. Returns an error if the stream should be closed.
    fn check_timeouts(&mut self, now: Instant) -> Result<(), Abandoned> {
        let idle_for = now.duration_since(self.last_response_at);
        let swept = self.table.sweep(now.checked_sub(self.timeouts.attempt_timeout));
        // If the node still responds for other shards, keep the stream and reroute only the timed-out requests.
        if swept.has_timed_out && idle_for >= self.timeouts.attempt_timeout {
            return Err(Abandoned("timed out waiting for a response"));
        }
        if swept.unanswered > PIPELINE_WAITING_MAX {
            return Err(Abandoned("too many requests are waiting for a response"));
        }
        let waits_for_leader = match self.is_open {
            true => swept.oldest_command.is_some_and(|since| now.duration_since(since) > LEADER_CHECK_AFTER),
            false => swept.wants_leader,
        };
        if waits_for_leader && idle_for >= LEADER_CHECK_AFTER && self.leader_check.is_none() {
            self.leader_check = Some((self.timeouts.is_deposed)());
        }
        Ok(())
    }
}

/// Awaits the pending leadership check. Never resolves if there is none.
async fn await_leader_check(leader_check: &mut Option<BoxFuture<'static, bool>>) -> bool {
    match leader_check {
        Some(leader_check) => leader_check.await,
        None => std::future::pending().await,
    }
}

/// The failure message for unsent requests, if a connection had been made.
const CLOSED_BEFORE_SEND: &str = "the connection closed before the request was sent";

/// The outbound half of the stream. Each message batches the requests that are queued when the connection is ready to send.
struct Outbound {
    table: Table,
    /// Whether a connection has ever polled this stream.
    was_polled: bool,
}

impl Stream for Outbound {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        self.was_polled = true;
        loop {
            match self.table.poll_frame(context) {
                Poll::Ready(Some(frame)) if frame.is_empty() => {}
                polled => return polled,
            }
        }
    }
}

impl Drop for Outbound {
    /// Fails the unsent requests. If there was no connection, the inbound half fails them instead, with the connection error.
    fn drop(&mut self) {
        if self.was_polled {
            self.table.fail_queued(CLOSED_BEFORE_SEND);
        }
    }
}
