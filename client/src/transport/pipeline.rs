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

mod body;
mod caller;
mod frame;
mod waiting;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::pipeline_response::response;
use futures::Stream;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::limits::{
    LEADER_CHECK_AFTER, PIPELINE_MESSAGE_BYTES_TARGET, PIPELINE_MESSAGE_REQUESTS_MAX, PIPELINE_WAITING_MAX,
    PIPELINE_WATCH_INTERVAL,
};
use crate::transport::attempt::Failed;
use crate::transport::connector::RpcChannel;
use caller::Call;
use frame::{Frame, PipelineCodec};
use waiting::Waiting;

pub(crate) use body::Body;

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

    /// Prefetches any memory outside `self` that handling a response will touch.
    fn prefetch(&self) {}
}

/// The recipient of one response.
pub(crate) struct Waiter {
    pub(crate) handler: Arc<dyn ResponseHandler>,
    pub(crate) ticket: u64,
}

impl Waiter {
    fn complete(self, reply: AttemptResult) {
        self.handler.on_response(self.ticket, reply);
    }
}

/// A request that is queued for sending.
pub(crate) struct Submission {
    pub(crate) kind: RequestKind,
    pub(crate) body: Body,
    pub(crate) waiter: Waiter,
}

/// A handle to the pipeline. Clones are cheap.
#[derive(Clone)]
pub(crate) struct Pipeline {
    queue: mpsc::UnboundedSender<Submission>,
    /// Whether any command has been submitted.
    wants_leader: Arc<AtomicBool>,
}

impl Pipeline {
    /// Opens the stream in the background. A request times out after `attempt_timeout` without a response. The stream closes, and
    /// all its requests are rerouted, if the node sends nothing for that long, or is unresponsive and no longer leads any shard.
    pub(crate) fn open(calls: RpcChannel, attempt_timeout: Duration, is_deposed: IsDeposed) -> Self {
        // The queue is bounded elsewhere: writes by admission, and saves by their permits. Other requests are small, and there is
        // one per waiting caller.
        let (queue, submissions) = mpsc::unbounded_channel();
        let waiting = Arc::new(Mutex::new(Waiting::default()));
        let (ended, end) = oneshot::channel();
        let unsent = Arc::new(Mutex::new(Unsent { submissions, spilled: VecDeque::new() }));
        let outbound = Outbound { unsent: unsent.clone(), waiting: waiting.clone(), end: Some(end), was_polled: false };
        let wants_leader = Arc::new(AtomicBool::new(false));
        let timeouts = Timeouts { attempt_timeout, is_deposed, wants_leader: wants_leader.clone() };
        let failed = Failed::Lost("the runtime has shut down".to_owned());
        tokio::spawn(run(calls, outbound, CloseGuard { unsent, waiting, ended: Some(ended), failed }, timeouts));
        Self { queue, wants_leader }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Submits a request, or returns it if the pipeline is closed.
    pub(crate) fn submit(&self, submission: Submission) -> Result<(), Submission> {
        if submission.kind.is_command() {
            self.wants_leader.store(true, Ordering::Relaxed);
        }
        self.queue.send(submission).map_err(|refused| refused.0)
    }

    /// Submits a request immediately, and returns a future for its response.
    pub(crate) fn call(&self, kind: RequestKind, body: Body) -> impl Future<Output = AttemptResult> + Unpin + use<> {
        let (call, waiter) = Call::new();
        if let Err(refused) = self.submit(Submission { kind, body, waiter }) {
            refused.waiter.complete(Err(Failed::NotSent("the connection is closed".to_owned())));
        }
        call
    }
}

/// Determines when to stop waiting for a node.
struct Timeouts {
    attempt_timeout: Duration,
    is_deposed: IsDeposed,
    /// See [`Pipeline`].
    wants_leader: Arc<AtomicBool>,
}

/// Drives the stream until it closes.
async fn run(calls: RpcChannel, outbound: Outbound, mut guard: CloseGuard, timeouts: Timeouts) {
    guard.failed = dispatch_responses(calls, outbound, &guard.waiting, timeouts).await;
    tracing::debug!(reason = guard.failed.message(), "pipeline closed");
}

/// A guard that fails all outstanding requests when dropped. This includes runtime shutdown, which a writer may outlive.
struct CloseGuard {
    unsent: Arc<Mutex<Unsent>>,
    waiting: Arc<Mutex<Waiting>>,
    /// Dropping this closes the outbound half.
    ended: Option<oneshot::Sender<()>>,
    /// The failure reported for requests that were already sent.
    failed: Failed,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        // Close the outbound half first, so that nothing is sent after a waiter has been notified.
        self.ended = None;
        let left = lock(&self.waiting).close();
        for waiter in left {
            waiter.complete(Err(self.failed.clone()));
        }
        // Fail the queued requests here. A connection blocked by flow control does not poll the outbound half, and would not
        // notice the close.
        match &self.failed {
            Failed::NotSent(why) => end(&self.unsent, why),
            failed => end(&self.unsent, &format!("{CLOSED_BEFORE_SEND}: {}", failed.message())),
        }
    }
}

/// Opens the stream and dispatches responses until it fails. Returns the failure.
async fn dispatch_responses(calls: RpcChannel, outbound: Outbound, waiting: &Mutex<Waiting>, timeouts: Timeouts) -> Failed {
    let mut client = tonic::client::Grpc::new(calls).max_decoding_message_size(MESSAGE_BYTES_MAX);
    if let Err(error) = client.ready().await {
        return Failed::NotSent(error.to_string());
    }
    let path = PathAndQuery::from_static("/cairn.v1.Journal/Pipeline");
    let opening = client.streaming(tonic::Request::new(outbound), path, PipelineCodec);
    let mut watchdog = Watchdog::new(waiting, timeouts);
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
    loop {
        match watchdog.supervise(responses.message()).await {
            Ok(Ok(Some(message))) => {
                lock(waiting).prefetch(message.responses.iter().map(|response| response.request_id));
                for response in message.responses {
                    let Ok(waiter) = lock(waiting).take(response.request_id) else {
                        return Failed::Lost(format!("received a response to unknown request {}", response.request_id));
                    };
                    // The request has already timed out.
                    let Some(waiter) = waiter else { continue };
                    waiter.complete(match response.kind {
                        Some(response::Kind::Failure(failure)) => Err(failure.into()),
                        Some(kind) => Ok(kind),
                        None => {
                            Err(Failed::Lost("received a response type that this client version does not support".to_owned()))
                        }
                    });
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
    waiting: &'a Mutex<Waiting>,
    timeouts: Timeouts,
    /// Whether the node has accepted the stream. Until then, requests may be waiting for a connection.
    is_open: bool,
    next_check_at: Instant,
    last_response_at: Instant,
    /// The pending check of whether the node has lost all its leaderships.
    leader_check: Option<BoxFuture<'static, bool>>,
}

/// The reason for abandoning a stream.
struct Abandoned(&'static str);

impl<'a> Watchdog<'a> {
    fn new(waiting: &'a Mutex<Waiting>, timeouts: Timeouts) -> Self {
        let now = Instant::now();
        Self {
            waiting,
            timeouts,
            is_open: false,
            next_check_at: now + PIPELINE_WATCH_INTERVAL,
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
                            () = tokio::time::sleep_until(self.next_check_at) => None,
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
        let before = |time: Duration| now.checked_sub(time);
        let (late, count, needs_leader_check) = {
            let mut waiting = lock(self.waiting);
            let late = before(self.timeouts.attempt_timeout).map(|since| waiting.expire_before(since)).unwrap_or_default();
            let waits_for_leader = if self.is_open {
                before(LEADER_CHECK_AFTER).is_some_and(|since| waiting.has_command_sent_before(since))
            } else {
                self.timeouts.wants_leader.load(Ordering::Relaxed)
            };
            (late, waiting.count(), waits_for_leader && idle_for >= LEADER_CHECK_AFTER)
        };
        // If the node still responds for other shards, keep the stream and reroute only the timed-out requests.
        let is_unresponsive = !late.is_empty() && idle_for >= self.timeouts.attempt_timeout;
        for waiter in late {
            waiter.complete(Err(Failed::Lost("timed out waiting for a response".to_owned())));
        }
        if is_unresponsive {
            return Err(Abandoned("timed out waiting for a response"));
        }
        if count > PIPELINE_WAITING_MAX {
            return Err(Abandoned("too many requests are waiting for a response"));
        }
        if needs_leader_check && self.leader_check.is_none() {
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

fn lock(waiting: &Mutex<Waiting>) -> std::sync::MutexGuard<'_, Waiting> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The requests that have not been sent yet.
struct Unsent {
    submissions: mpsc::UnboundedReceiver<Submission>,
    /// Dequeued requests that did not fit into the previous message.
    spilled: VecDeque<Submission>,
}

/// The failure message for unsent requests, if a connection had been made.
const CLOSED_BEFORE_SEND: &str = "the connection closed before the request was sent";

/// Closes the queue, and fails every request in it as not sent.
fn end(unsent: &Mutex<Unsent>, why: &str) {
    let left = {
        let mut unsent = unsent.lock().unwrap_or_else(PoisonError::into_inner);
        unsent.submissions.close();
        let mut left = std::mem::take(&mut unsent.spilled);
        loop {
            match unsent.submissions.try_recv() {
                Ok(submission) => left.push_back(submission),
                Err(TryRecvError::Disconnected) => break left,
                // Another thread saw the queue open, and is about to push its submission.
                Err(TryRecvError::Empty) => std::thread::yield_now(),
            }
        }
    };
    for submission in left {
        submission.waiter.complete(Err(Failed::NotSent(why.to_owned())));
    }
}

/// The outbound half of the stream. Each message batches the requests that are queued when the connection is ready to send.
struct Outbound {
    unsent: Arc<Mutex<Unsent>>,
    waiting: Arc<Mutex<Waiting>>,
    /// Resolves when the inbound half closes. `None` afterward.
    end: Option<oneshot::Receiver<()>>,
    /// Whether a connection has ever polled this stream.
    was_polled: bool,
}

impl Stream for Outbound {
    type Item = Frame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        let outbound = self.get_mut();
        outbound.was_polled = true;
        let Some(end) = &mut outbound.end else { return Poll::Ready(None) };
        if Pin::new(end).poll(context).is_ready() {
            outbound.end = None;
            return Poll::Ready(None);
        }
        let mut unsent = outbound.unsent.lock().unwrap_or_else(PoisonError::into_inner);
        let Unsent { submissions, spilled } = &mut *unsent;
        loop {
            if spilled.is_empty() {
                let mut batch = Vec::new();
                match submissions.poll_recv_many(context, &mut batch, PIPELINE_MESSAGE_REQUESTS_MAX) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(0) => return Poll::Ready(None),
                    Poll::Ready(_) => spilled.extend(batch),
                }
            }
            match next_frame(spilled, &outbound.waiting) {
                Some(frame) if frame.is_empty() => {}
                batch => return Poll::Ready(batch),
            }
        }
    }
}

/// Builds the next message, which is empty if all dequeued requests were canceled. Returns `None` if the inbound half has closed,
/// because no response could be received.
fn next_frame(spilled: &mut VecDeque<Submission>, waiting: &Mutex<Waiting>) -> Option<Frame> {
    let mut frame = Frame::default();
    let mut waiting = lock(waiting);
    if waiting.is_closed() {
        return None;
    }
    let now = Instant::now();
    while let Some(submission) = spilled.pop_front() {
        if submission.waiter.handler.is_canceled() {
            continue;
        }
        if !frame.is_empty() && frame.encoded_len() + submission.body.len() > PIPELINE_MESSAGE_BYTES_TARGET {
            spilled.push_front(submission);
            break;
        }
        let request_id = waiting.put(submission.waiter, submission.kind.is_command(), now);
        frame.push(request_id, submission.kind, submission.body);
    }
    Some(frame)
}

impl Drop for Outbound {
    /// Fails the unsent requests. If there was no connection, the inbound half fails them instead, with the connection error.
    fn drop(&mut self) {
        if self.was_polled {
            end(&self.unsent, CLOSED_BEFORE_SEND);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn canceled_request_is_not_sent() {
        let (queue, submissions) = mpsc::unbounded_channel();
        let submit = |waiter| {
            let submission = Submission { kind: RequestKind::Write, body: Vec::new().into(), waiter };
            assert!(queue.send(submission).is_ok());
        };
        let unsent = Arc::new(Mutex::new(Unsent { submissions, spilled: VecDeque::new() }));
        let (_ended, end) = oneshot::channel();
        let waiting = Arc::new(Mutex::new(Waiting::default()));
        let mut outbound = Outbound { unsent, waiting: waiting.clone(), end: Some(end), was_polled: false };
        submit(Call::new().1);
        assert!(outbound.next().now_or_never().is_none(), "there is no message without a request");
        let (_call, waiter) = Call::new();
        submit(Call::new().1);
        submit(waiter);
        assert!(outbound.next().now_or_never().flatten().is_some());
        assert_eq!(lock(&waiting).count(), 1);
    }

    #[tokio::test]
    async fn closed_pipeline_rejects_requests_before_its_connection_notices() {
        let (queue, submissions) = mpsc::unbounded_channel();
        let pipeline = Pipeline { queue, wants_leader: Arc::default() };
        let unsent = Arc::new(Mutex::new(Unsent { submissions, spilled: VecDeque::new() }));
        let (_ended, end_of_stream) = oneshot::channel();
        let _outbound = Outbound { unsent: unsent.clone(), waiting: Arc::default(), end: Some(end_of_stream), was_polled: true };
        let waiting = tokio::spawn({
            let pipeline = pipeline.clone();
            async move { pipeline.call(RequestKind::Write, Vec::new().into()).await }
        });
        tokio::task::yield_now().await;
        end(&unsent, CLOSED_BEFORE_SEND);
        assert!(matches!(waiting.await, Ok(Err(Failed::NotSent(_)))));
        assert!(pipeline.is_closed());
        assert!(matches!(pipeline.call(RequestKind::Write, Vec::new().into()).await, Err(Failed::NotSent(_))));
    }

    /// Counts responses.
    #[derive(Default)]
    struct CountingHandler(AtomicUsize);

    impl ResponseHandler for CountingHandler {
        fn on_response(self: Arc<Self>, _: u64, _: AttemptResult) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn is_canceled(&self) -> bool {
            false
        }
    }

    /// Races two threads many times, because the window between checking that the queue is open and pushing to it is short. The
    /// total is capped because one round accepts far more requests on a busy machine.
    #[test]
    fn every_request_accepted_during_close_is_completed() {
        let mut total_accepted = 0;
        for _ in 0..5_000 {
            if total_accepted > 1_000_000 {
                break;
            }
            let (queue, submissions) = mpsc::unbounded_channel();
            let pipeline = Pipeline { queue, wants_leader: Arc::default() };
            let unsent = Mutex::new(Unsent { submissions, spilled: VecDeque::new() });
            let counter = Arc::new(CountingHandler::default());
            let has_started = AtomicBool::new(false);
            let accepted = std::thread::scope(|scope| {
                let submitting = scope.spawn(|| {
                    let submit = |ticket| {
                        let waiter = Waiter { handler: counter.clone(), ticket };
                        pipeline.submit(Submission { kind: RequestKind::Highest, body: Vec::new().into(), waiter })
                    };
                    has_started.store(true, Ordering::Release);
                    (0..).take_while(|ticket| submit(*ticket).is_ok()).count()
                });
                while !has_started.load(Ordering::Acquire) {
                    std::hint::spin_loop();
                }
                end(&unsent, CLOSED_BEFORE_SEND);
                submitting.join().expect("nothing here panics")
            });
            assert_eq!(counter.0.load(Ordering::Relaxed), accepted);
            total_accepted += accepted;
        }
    }
}
