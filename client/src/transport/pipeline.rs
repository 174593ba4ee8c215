//! One stream to one node that carries many requests in flight, for all journals of the process.
//!
//! What waits is gathered into one message without lingering; a request is encoded once, by its sender, and its bytes are laid
//! into the message as they are, so that sending it again costs nothing.
//!
//! Invariants
//! - Requests leave in the order in which they were submitted.
//! - Every submitted request is answered exactly once: by the server, as not sent, or as lost.
//! - A pipeline that broke stays closed; its successor is a new one.
//! - What nobody waits for any more when its turn comes does not leave: on a slow connection it would only hold up the others.
//! - How long a request may take counts from when it left.
//! - A command waits for a silent node no longer than that node may lead: if others say that it leads nothing, its pipeline ends.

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
    PIPELINE_MESSAGE_BYTES_TARGET, PIPELINE_MESSAGE_REQUESTS_MAX, PIPELINE_WAITING_MAX, PIPELINE_WATCH_INTERVAL, SILENCE_DOUBTED,
};
use crate::routing::attempt::Failed;
use crate::transport::connector::Calls;
use caller::Call;
use frame::{Frame, PipelineCodec};
use waiting::Waiting;

pub(crate) use body::Body;

/// What the server answered, or why there is no answer.
pub(crate) type Answer = Result<response::Kind, Failed>;

/// Which kind of request the bytes are.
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
    /// Whether it changes something: only a leader carries it out then.
    pub(crate) fn is_command(self) -> bool {
        match self {
            Self::Write | Self::Claim | Self::Recover | Self::DeleteTo | Self::Save | Self::DeleteSnapshots => true,
            Self::Highest | Self::Replay | Self::RecoverWithoutClaim => false,
        }
    }
}

/// Asks the other nodes whether this one leads nothing any more.
pub(crate) type IsDeposed = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// Hears the answers to the requests that it numbered by itself.
pub(crate) trait Hears: Send + Sync {
    /// The answer to the request with this ticket. Must not block.
    fn hear(self: Arc<Self>, ticket: u64, answer: Answer);

    /// Whether it has given up all of them.
    fn is_gone(&self) -> bool;

    /// Asks for the memory beside its own that an answer is about to need.
    fn prefetch(&self) {}
}

/// Who waits for an answer.
pub(crate) struct Waiter {
    pub(crate) hears: Arc<dyn Hears>,
    pub(crate) ticket: u64,
}

impl Waiter {
    fn answer(self, answer: Answer) {
        self.hears.hear(self.ticket, answer);
    }
}

/// One request on its way.
pub(crate) struct Submission {
    pub(crate) kind: RequestKind,
    pub(crate) body: Body,
    pub(crate) waiter: Waiter,
}

/// A handle on the stream; cheap to clone.
#[derive(Clone)]
pub(crate) struct Pipeline {
    queue: mpsc::UnboundedSender<Submission>,
    /// Whether anything was submitted that only a leader carries out.
    wants_leader: Arc<AtomicBool>,
}

impl Pipeline {
    /// Opens the stream in the background. A request that has no answer after `attempt_timeout` is given up. The stream ends if its node
    /// has said nothing for so long, or says nothing and leads nothing any more: then all its requests go elsewhere.
    pub(crate) fn open(calls: Calls, attempt_timeout: Duration, is_deposed: IsDeposed) -> Self {
        // Writes are bounded by the bytes in flight that the client admits, saves by their turns. The other requests are small, and as many as
        // there are callers that wait for one.
        let (queue, submissions) = mpsc::unbounded_channel();
        let waiting = Arc::new(Mutex::new(Waiting::default()));
        let (ended, end) = oneshot::channel();
        let unsent = Arc::new(Mutex::new(Unsent { submissions, spilled: VecDeque::new() }));
        let outbound = Outbound { unsent: unsent.clone(), waiting: waiting.clone(), end: Some(end), was_polled: false };
        let wants_leader = Arc::new(AtomicBool::new(false));
        let patience = Patience { attempt_timeout, is_deposed, wants_leader: wants_leader.clone() };
        let failed = Failed::Lost("the runtime has ended".to_owned());
        tokio::spawn(run(calls, outbound, Ending { unsent, waiting, ended: Some(ended), failed }, patience));
        Self { queue, wants_leader }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Submits a request; gives it back if the pipeline is closed.
    pub(crate) fn submit(&self, submission: Submission) -> Result<(), Submission> {
        if submission.kind.is_command() {
            self.wants_leader.store(true, Ordering::Relaxed);
        }
        self.queue.send(submission).map_err(|refused| refused.0)
    }

    /// Submits a request at once, and gives what waits for its answer.
    pub(crate) fn call(&self, kind: RequestKind, body: Body) -> impl Future<Output = Answer> + Unpin + use<> {
        let (call, waiter) = Call::new();
        if let Err(refused) = self.submit(Submission { kind, body, waiter }) {
            refused.waiter.answer(Err(Failed::NotSent("the connection is closed".to_owned())));
        }
        call
    }
}

/// How long a node is waited for.
struct Patience {
    attempt_timeout: Duration,
    is_deposed: IsDeposed,
    /// See [`Pipeline`].
    wants_leader: Arc<AtomicBool>,
}

/// Carries the stream from its opening to its end.
async fn run(calls: Calls, outbound: Outbound, mut ending: Ending, patience: Patience) {
    ending.failed = converse(calls, outbound, &ending.waiting, patience).await;
    tracing::debug!(reason = ending.failed.message(), "pipeline ended");
}

/// Answers whatever is left of a stream when it is dropped: also with its runtime, which a writer may outlive.
struct Ending {
    unsent: Arc<Mutex<Unsent>>,
    waiting: Arc<Mutex<Waiting>>,
    /// Ends the outbound half.
    ended: Option<oneshot::Sender<()>>,
    /// What those hear whose requests have left.
    failed: Failed,
}

impl Drop for Ending {
    fn drop(&mut self) {
        // From here on nothing is sent any more: the outbound half ends first, then those who wait hear of it.
        self.ended = None;
        let left = lock(&self.waiting).close();
        for waiter in left {
            waiter.answer(Err(self.failed.clone()));
        }
        // A connection that has no room does not ask for the next message, and would not learn that there is none.
        match &self.failed {
            Failed::NotSent(why) => end(&self.unsent, why),
            failed => end(&self.unsent, &format!("{NOT_LEFT}: {}", failed.message())),
        }
    }
}

/// Opens the stream and hands out answers until it breaks; says why it did.
async fn converse(calls: Calls, outbound: Outbound, waiting: &Mutex<Waiting>, patience: Patience) -> Failed {
    let mut client = tonic::client::Grpc::new(calls).max_decoding_message_size(MESSAGE_BYTES_MAX);
    if let Err(error) = client.ready().await {
        return Failed::NotSent(error.to_string());
    }
    let path = PathAndQuery::from_static("/cairn.v1.Journal/Pipeline");
    let opening = client.streaming(tonic::Request::new(outbound), path, PipelineCodec);
    let mut watch = Watch::new(waiting, patience);
    let mut answers = match watch.over(opening).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => {
            return match Failed::from(status) {
                // The node has refused the stream, and with it all that has left already.
                refused @ Failed::Answered(_) if refused.is_not_applied() => refused,
                failed => lost(failed),
            };
        }
        Err(GivenUp(why)) => return Failed::Lost(why.to_owned()),
    };
    watch.is_open = true;
    loop {
        match watch.over(answers.message()).await {
            Ok(Ok(Some(message))) => {
                lock(waiting).prefetch(message.responses.iter().map(|response| response.request_id));
                for response in message.responses {
                    let Ok(waiter) = lock(waiting).take(response.request_id) else {
                        return Failed::Lost(format!("an answer to request {} which is not there", response.request_id));
                    };
                    // Nobody: it was given up as late.
                    let Some(waiter) = waiter else { continue };
                    waiter.answer(match response.kind {
                        Some(response::Kind::Failure(failure)) => Err(Failed::Answered(Box::new(failure))),
                        Some(kind) => Ok(kind),
                        None => Err(Failed::Lost("an answer of a kind that this version does not know".to_owned())),
                    });
                }
            }
            Ok(Ok(None)) => return Failed::Lost("the node ended the stream".to_owned()),
            Ok(Err(status)) => return lost(status.into()),
            Err(GivenUp(why)) => return Failed::Lost(why.to_owned()),
        }
    }
}

/// A stream's end says nothing definite about each of its requests, unless there was no connection at all.
fn lost(failed: Failed) -> Failed {
    match failed {
        Failed::NotSent(_) => failed,
        other => Failed::Lost(other.message().to_owned()),
    }
}

/// Gives up requests that wait too long for an answer, and the stream if it is silent altogether.
struct Watch<'a> {
    waiting: &'a Mutex<Waiting>,
    patience: Patience,
    /// Whether the node has answered at all; before that its requests may wait for a connection.
    is_open: bool,
    look_at: Instant,
    heard_at: Instant,
    /// The question under way whether the node leads nothing any more.
    doubt: Option<BoxFuture<'static, bool>>,
}

/// A stream is not waited for any more: why.
struct GivenUp(&'static str);

impl<'a> Watch<'a> {
    fn new(waiting: &'a Mutex<Waiting>, patience: Patience) -> Self {
        let now = Instant::now();
        Self { waiting, patience, is_open: false, look_at: now + PIPELINE_WATCH_INTERVAL, heard_at: now, doubt: None }
    }

    /// Waits for the next step of the stream, unless the stream is given up.
    async fn over<T>(&mut self, step: impl Future<Output = T>) -> Result<T, GivenUp> {
        let mut step = std::pin::pin!(step);
        loop {
            let done = tokio::select! {
                biased;
                done = &mut step => Some(done),
                is_deposed = answer(&mut self.doubt) => {
                    self.doubt = None;
                    if is_deposed {
                        return Err(GivenUp("the node says nothing, and others lead by now"));
                    }
                    None
                }
                () = tokio::time::sleep_until(self.look_at) => None,
            };
            let now = Instant::now();
            if done.is_some() {
                self.heard_at = now;
                self.doubt = None;
            }
            if now >= self.look_at {
                self.look_at = now + PIPELINE_WATCH_INTERVAL;
                self.look(now)?;
            }
            if let Some(done) = done {
                return Ok(done);
            }
        }
    }

    /// Gives up what is late; an error if the stream is good for no more.
    fn look(&mut self, now: Instant) -> Result<(), GivenUp> {
        let silent_for = now.duration_since(self.heard_at);
        let before = |time: Duration| now.checked_sub(time);
        let (late, count, is_doubtful) = {
            let mut waiting = lock(self.waiting);
            let late = before(self.patience.attempt_timeout).map(|since| waiting.give_up_before(since)).unwrap_or_default();
            let waits_for_leader = if self.is_open {
                before(SILENCE_DOUBTED).is_some_and(|since| waiting.has_one_for_leader_before(since))
            } else {
                self.patience.wants_leader.load(Ordering::Relaxed)
            };
            (late, waiting.count(), waits_for_leader && silent_for >= SILENCE_DOUBTED)
        };
        // A node whose other shards answer is not silent: only what is late goes elsewhere.
        let is_silent = !late.is_empty() && silent_for >= self.patience.attempt_timeout;
        for waiter in late {
            waiter.answer(Err(Failed::Lost("no answer in time".to_owned())));
        }
        if is_silent {
            return Err(GivenUp("no answer in time"));
        }
        if count > PIPELINE_WAITING_MAX {
            return Err(GivenUp("too much has no answer"));
        }
        if is_doubtful && self.doubt.is_none() {
            self.doubt = Some((self.patience.is_deposed)());
        }
        Ok(())
    }
}

/// The answer to a question; none comes if none is asked.
async fn answer(doubt: &mut Option<BoxFuture<'static, bool>>) -> bool {
    match doubt {
        Some(doubt) => doubt.await,
        None => std::future::pending().await,
    }
}

fn lock(waiting: &Mutex<Waiting>) -> std::sync::MutexGuard<'_, Waiting> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The requests that did not leave yet.
struct Unsent {
    submissions: mpsc::UnboundedReceiver<Submission>,
    /// Taken from the queue, but too much for the message before.
    spilled: VecDeque<Submission>,
}

/// What they hear where there was a connection.
const NOT_LEFT: &str = "the connection ended before the request left";

/// Closes the queue: what is in it never leaves, and is told why.
fn end(unsent: &Mutex<Unsent>, why: &str) {
    let left = {
        let mut unsent = unsent.lock().unwrap_or_else(PoisonError::into_inner);
        unsent.submissions.close();
        let mut left = std::mem::take(&mut unsent.spilled);
        loop {
            match unsent.submissions.try_recv() {
                Ok(submission) => left.push_back(submission),
                Err(TryRecvError::Disconnected) => break left,
                // Another thread found the queue open, and is about to lay its submission into it.
                Err(TryRecvError::Empty) => std::thread::yield_now(),
            }
        }
    };
    for submission in left {
        submission.waiter.answer(Err(Failed::NotSent(why.to_owned())));
    }
}

/// The requests as a stream of messages: each takes what waits at the moment when the connection can send.
struct Outbound {
    unsent: Arc<Mutex<Unsent>>,
    waiting: Arc<Mutex<Waiting>>,
    /// Ends the stream when its other half has ended; none once it has.
    end: Option<oneshot::Receiver<()>>,
    /// Whether a connection has ever asked for a message.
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
                let mut gathered = Vec::new();
                match submissions.poll_recv_many(context, &mut gathered, PIPELINE_MESSAGE_REQUESTS_MAX) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(0) => return Poll::Ready(None),
                    Poll::Ready(_) => spilled.extend(gathered),
                }
            }
            match gather(spilled, &outbound.waiting) {
                Some(frame) if frame.is_empty() => {}
                gathered => return Poll::Ready(gathered),
            }
        }
    }
}

/// The next message, empty if nobody waits for what was there; none if the other half has ended, as nobody would hear the answers.
fn gather(spilled: &mut VecDeque<Submission>, waiting: &Mutex<Waiting>) -> Option<Frame> {
    let mut frame = Frame::default();
    let mut waiting = lock(waiting);
    if waiting.is_closed() {
        return None;
    }
    let now = Instant::now();
    while let Some(submission) = spilled.pop_front() {
        if submission.waiter.hears.is_gone() {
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
    /// What was not taken into a message never left. Where there was no connection the other half is about to hear why, and tells them.
    fn drop(&mut self) {
        if self.was_polled {
            end(&self.unsent, NOT_LEFT);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn a_request_that_nobody_waits_for_any_more_does_not_leave() {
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
    async fn a_pipeline_that_has_ended_takes_nothing_though_its_connection_has_not_noticed() {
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
        end(&unsent, NOT_LEFT);
        assert!(matches!(waiting.await, Ok(Err(Failed::NotSent(_)))));
        assert!(pipeline.is_closed());
        assert!(matches!(pipeline.call(RequestKind::Write, Vec::new().into()).await, Err(Failed::NotSent(_))));
    }

    /// Counts the answers.
    #[derive(Default)]
    struct Heard(AtomicUsize);

    impl Hears for Heard {
        fn hear(self: Arc<Self>, _: u64, _: Answer) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn is_gone(&self) -> bool {
            false
        }
    }

    /// Of two threads, and many times: the instant between the look whether the queue is open and the place in it is a short one. On a busy
    /// machine one round takes what many take elsewhere.
    #[test]
    fn whatever_a_pipeline_takes_while_it_ends_is_answered() {
        let mut taken_in_all = 0;
        for _ in 0..5_000 {
            if taken_in_all > 1_000_000 {
                break;
            }
            let (queue, submissions) = mpsc::unbounded_channel();
            let pipeline = Pipeline { queue, wants_leader: Arc::default() };
            let unsent = Mutex::new(Unsent { submissions, spilled: VecDeque::new() });
            let heard = Arc::new(Heard::default());
            let has_begun = AtomicBool::new(false);
            let taken = std::thread::scope(|scope| {
                let submitting = scope.spawn(|| {
                    let submit = |ticket| {
                        let waiter = Waiter { hears: heard.clone(), ticket };
                        pipeline.submit(Submission { kind: RequestKind::Highest, body: Vec::new().into(), waiter })
                    };
                    has_begun.store(true, Ordering::Release);
                    (0..).take_while(|ticket| submit(*ticket).is_ok()).count()
                });
                while !has_begun.load(Ordering::Acquire) {
                    std::hint::spin_loop();
                }
                end(&unsent, NOT_LEFT);
                submitting.join().expect("nothing here panics")
            });
            assert_eq!(heard.0.load(Ordering::Relaxed), taken);
            taken_in_all += taken;
        }
    }
}
