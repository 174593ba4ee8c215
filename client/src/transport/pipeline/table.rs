//! The table of a pipeline's requests, from their submission until they have been both answered and collected.
//!
//! A request lives in one slot of an array, and its caller waits and finds its response there. That needs no allocation, and a
//! whole message is sent or answered under one lock.
//!
//! Invariants:
//! - A request's id is its slot. It is reserved until the response arrives, even if the request has timed out or been canceled.
//! - A canceled request holds no body, so its caller's admission permit covers all the memory that it queues.
//! - Wakers and handlers are used and dropped only after unlocking, through [`Notices`], because both may lock the table.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use cairn_api::v1::pipeline_response::{Response, response};
use cairn_machine::{prefetch, prefetch_at};
use slab::Slab;
use tokio::time::Instant;

use super::frame::Frame;
use super::{AttemptResult, Body, RequestKind, Waiter};
use crate::limits::{PIPELINE_MESSAGE_BYTES_TARGET, PIPELINE_MESSAGE_REQUESTS_MAX};
use crate::transport::attempt::Failed;

/// Approximate size of the part of a task that each wakeup touches: the runtime's header and the outermost future.
const TASK_BYTES: usize = 512;
/// An empty table keeps at most this many slots, so that one burst does not pin megabytes permanently.
const SLOTS_KEPT_MAX: usize = 2048;

/// A handle to the table. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Table(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    slots: Slab<Slot>,
    /// The slots that have not been sent, in submission order.
    queue: VecDeque<usize>,
    /// The outbound half, while it waits for the queue.
    sender: Option<Waker>,
    /// Whether new requests are refused.
    is_closed: bool,
    /// Whether any command has been submitted.
    wants_leader: bool,
}

struct Slot {
    kind: RequestKind,
    stage: Stage,
    recipient: Recipient,
}

/// Where a request is, as the stream sees it.
enum Stage {
    Queued(Body),
    /// Still in the queue, but it will not be sent.
    Canceled,
    Sent(Instant),
    /// Its response may still arrive.
    TimedOut,
    Finished,
}

/// Who gets a request's result.
enum Recipient {
    Handler(Waiter),
    /// A [`Call`], with its task once it has been polled.
    Caller(Option<Waker>),
    /// The result, until its [`Call`] collects it.
    Ready(AttemptResult),
    Gone,
}

impl Slot {
    fn is_awaited(&self) -> bool {
        match &self.recipient {
            Recipient::Handler(waiter) => !waiter.handler.is_canceled(),
            Recipient::Caller(_) => true,
            Recipient::Ready(_) | Recipient::Gone => false,
        }
    }

    /// Gives the request its result, unless it has one.
    fn complete(&mut self, result: AttemptResult, notices: &mut Notices) {
        if let Recipient::Caller(task) = &mut self.recipient {
            notices.tasks.extend(task.take());
            self.recipient = Recipient::Ready(result);
        } else if let Recipient::Handler(_) = self.recipient
            && let Recipient::Handler(waiter) = std::mem::replace(&mut self.recipient, Recipient::Gone)
        {
            notices.results.push((waiter, result));
        }
    }
}

impl State {
    /// Completes a request that the stream is done with.
    fn finish(&mut self, key: usize, result: AttemptResult, notices: &mut Notices) {
        let slot = &mut self.slots[key];
        slot.stage = Stage::Finished;
        slot.complete(result, notices);
        if let Recipient::Gone = slot.recipient {
            self.slots.remove(key);
        }
    }

    fn fail_queued(&mut self, why: &str, notices: &mut Notices) {
        self.is_closed = true;
        notices.tasks.extend(self.sender.take());
        for key in std::mem::take(&mut self.queue) {
            self.finish(key, Err(Failed::NotSent(why.to_owned())), notices);
        }
    }
}

/// What remains to be done once the table is unlocked.
#[derive(Default)]
pub(super) struct Notices {
    tasks: Vec<Waker>,
    results: Vec<(Waiter, AttemptResult)>,
}

impl Notices {
    fn deliver(&mut self) {
        // All of them have left the CPU cache since their requests were sent.
        self.tasks.iter().for_each(|task| prefetch_at(task.data().cast(), TASK_BYTES));
        self.results.iter().for_each(|(waiter, _)| prefetch(&*waiter.handler));
        self.tasks.drain(..).for_each(Waker::wake);
        self.results.drain(..).for_each(|(waiter, result)| waiter.handler.on_response(waiter.ticket, result));
    }
}

/// What a [sweep](Table::sweep) found.
#[derive(Default)]
pub(super) struct Swept {
    pub(super) has_timed_out: bool,
    /// The requests that were sent or canceled, and that the stream is not done with.
    pub(super) unanswered: usize,
    /// When the oldest command that someone still waits for was sent.
    pub(super) oldest_command: Option<Instant>,
    /// Whether any command has been submitted.
    pub(super) wants_leader: bool,
}

impl Table {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `change` under the lock, then delivers its notices.
    fn change<T>(&self, notices: &mut Notices, change: impl FnOnce(&mut State, &mut Notices) -> T) -> T {
        let changed = change(&mut self.lock(), notices);
        notices.deliver();
        changed
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Queues a request for a handler. Returns false if the table is closed.
    pub(super) fn submit(&self, kind: RequestKind, body: Body, waiter: Waiter) -> bool {
        self.push(kind, body, Recipient::Handler(waiter)).is_some()
    }

    /// Queues a request, and returns a future for its response.
    pub(super) fn call(&self, kind: RequestKind, body: Body) -> Call {
        Call { table: self.clone(), key: self.push(kind, body, Recipient::Caller(None)) }
    }

    fn push(&self, kind: RequestKind, body: Body, recipient: Recipient) -> Option<usize> {
        let mut state = self.lock();
        if state.is_closed {
            return None;
        }
        state.wants_leader |= kind.is_command();
        let key = state.slots.insert(Slot { kind, stage: Stage::Queued(body), recipient });
        state.queue.push_back(key);
        let sender = state.sender.take();
        drop(state);
        sender.into_iter().for_each(Waker::wake);
        Some(key)
    }

    /// Takes the next message from the queue, which is empty if all its requests were canceled. `None` once there will be no more.
    pub(super) fn poll_frame(&self, context: &Context<'_>) -> Poll<Option<Frame>> {
        let mut state = self.lock();
        if state.queue.is_empty() {
            if state.is_closed {
                return Poll::Ready(None);
            }
            let _replaced = state.sender.replace(context.waker().clone());
            drop(state);
            return Poll::Pending;
        }
        let (count, now) = (state.queue.len().min(PIPELINE_MESSAGE_REQUESTS_MAX), Instant::now());
        let (mut frame, mut notices) = (Frame::with_capacity(count), Notices::default());
        for _ in 0..count {
            let key = state.queue[0];
            let slot = &mut state.slots[key];
            let is_awaited = slot.is_awaited();
            match std::mem::replace(&mut slot.stage, Stage::Sent(now)) {
                Stage::Queued(body) if is_awaited => {
                    if !frame.is_empty() && frame.encoded_len() + body.len() > PIPELINE_MESSAGE_BYTES_TARGET {
                        slot.stage = Stage::Queued(body);
                        break;
                    }
                    frame.push(key as u64, slot.kind, body);
                }
                _ => state.finish(key, Err(Failed::NotSent("the request was canceled".to_owned())), &mut notices),
            }
            state.queue.pop_front();
        }
        drop(state);
        notices.deliver();
        Poll::Ready(Some(frame))
    }

    /// Completes the requests that one message answers. Fails at a response to a request that was not sent.
    pub(super) fn respond(&self, responses: Vec<Response>, notices: &mut Notices) -> Result<(), Failed> {
        self.change(notices, |state, notices| {
            for Response { request_id, kind } in responses {
                let key = usize::try_from(request_id).unwrap_or(usize::MAX);
                if !matches!(state.slots.get(key), Some(Slot { stage: Stage::Sent(_) | Stage::TimedOut, .. })) {
                    return Err(Failed::Lost(format!("received a response to unknown request {request_id}")));
                }
                let result = match kind {
                    Some(response::Kind::Failure(failure)) => Err(failure.into()),
                    Some(kind) => Ok(kind),
                    None => Err(Failed::Lost("received a response type that this client version does not support".to_owned())),
                };
                state.finish(key, result, notices);
            }
            Ok(())
        })
    }

    /// Times out the requests that were sent before `moment`.
    pub(super) fn sweep(&self, moment: Option<Instant>) -> Swept {
        self.change(&mut Notices::default(), |state, notices| {
            if state.slots.is_empty() && state.slots.capacity() > SLOTS_KEPT_MAX {
                (state.slots, state.queue) = Default::default();
            }
            let mut swept = Swept { wants_leader: state.wants_leader, ..Swept::default() };
            for (_, slot) in &mut state.slots {
                match slot.stage {
                    Stage::Queued(_) | Stage::Finished => continue,
                    Stage::Sent(since) if Some(since) < moment => {
                        (slot.stage, swept.has_timed_out) = (Stage::TimedOut, true);
                        slot.complete(Err(Failed::Lost("timed out waiting for a response".to_owned())), notices);
                    }
                    Stage::Sent(since) if slot.kind.is_command() && slot.is_awaited() => {
                        swept.oldest_command = Some(swept.oldest_command.map_or(since, |oldest| oldest.min(since)));
                    }
                    Stage::Sent(_) | Stage::Canceled | Stage::TimedOut => {}
                }
                swept.unanswered += 1;
            }
            swept
        })
    }

    /// Refuses new requests. Those in the queue are still sent.
    pub(super) fn close(&self) {
        self.change(&mut Notices::default(), |state, notices| {
            state.is_closed = true;
            notices.tasks.extend(state.sender.take());
        });
    }

    /// Closes the table, and fails the queued requests as not sent.
    pub(super) fn fail_queued(&self, why: &str) {
        self.change(&mut Notices::default(), |state, notices| state.fail_queued(why, notices));
    }

    /// Like [`Self::fail_queued`], and fails the requests that were sent with `failed`.
    pub(super) fn fail_all(&self, failed: &Failed, why: &str) {
        self.change(&mut Notices::default(), |state, notices| {
            let sent = state.slots.iter().filter(|(_, slot)| matches!(slot.stage, Stage::Sent(_) | Stage::TimedOut));
            for key in sent.map(|(key, _)| key).collect::<Vec<_>>() {
                state.finish(key, Err(failed.clone()), notices);
            }
            state.fail_queued(why, notices);
        });
    }
}

/// Resolves to a request's response. Dropping it cancels the request.
pub(crate) struct Call {
    table: Table,
    /// `None` if the table was closed, or the response has been collected.
    key: Option<usize>,
}

impl Call {
    /// Gives up the slot, and returns what was left in it for this call.
    fn leave(mut state: MutexGuard<'_, State>, key: usize) -> Recipient {
        let slot = &mut state.slots[key];
        match slot.stage {
            Stage::Finished => return state.slots.remove(key).recipient,
            Stage::Queued(_) => slot.stage = Stage::Canceled,
            Stage::Canceled | Stage::Sent(_) | Stage::TimedOut => {}
        }
        std::mem::replace(&mut slot.recipient, Recipient::Gone)
    }
}

impl Future for Call {
    type Output = AttemptResult;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<AttemptResult> {
        let call = self.get_mut();
        let Some(key) = call.key else { return Poll::Ready(Err(Failed::NotSent("the connection is closed".to_owned()))) };
        let mut state = call.table.lock();
        if let Recipient::Caller(task) = &mut state.slots[key].recipient {
            let _replaced = task.replace(context.waker().clone());
            drop(state);
            return Poll::Pending;
        }
        call.key = None;
        let Recipient::Ready(result) = Self::leave(state, key) else { unreachable!("only this call takes its result") };
        Poll::Ready(result)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            Self::leave(self.table.lock(), key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    fn call(table: &Table) -> Call {
        table.call(RequestKind::Write, Body::default())
    }

    /// The size of the next message.
    fn send(table: &Table) -> Poll<Option<usize>> {
        table.poll_frame(&Context::from_waker(Waker::noop())).map(|frame| frame.map(|frame| frame.encoded_len()))
    }

    fn respond(table: &Table, request_id: u64) -> Result<(), Failed> {
        let kind = Some(response::Kind::Write(Default::default()));
        table.respond(vec![Response { request_id, kind }], &mut Notices::default())
    }

    #[test]
    fn canceled_request_is_not_sent_and_releases_its_body_at_once() {
        let (table, body) = (Table::default(), Body::from([7]));
        drop(table.call(RequestKind::Write, body.clone()));
        assert_eq!(Arc::strong_count(&body), 1);
        assert_eq!([send(&table), send(&table)], [Poll::Ready(Some(0)), Poll::Pending]);
        assert!(table.lock().slots.is_empty());
    }

    #[test]
    fn id_is_reserved_until_the_response_after_a_timeout_or_a_cancellation() {
        let table = Table::default();
        let [collected, uncollected, canceled] = [(); 3].map(|()| call(&table));
        assert!(send(&table).is_ready());
        drop(canceled);
        assert!(table.sweep(Some(Instant::now() + Duration::from_secs(1))).has_timed_out);
        assert!(matches!(collected.now_or_never(), Some(Err(Failed::Lost(_)))));
        assert_eq!(table.sweep(None).unanswered, 3);
        let mut later = call(&table);
        assert!((0..3).all(|id| respond(&table, id).is_ok()));
        assert!((&mut later).now_or_never().is_none(), "a late response belongs to no other request");
        assert!(matches!(uncollected.now_or_never(), Some(Err(Failed::Lost(_)))), "the first result counts");
        assert_eq!(table.lock().slots.len(), 1);
    }

    #[test]
    fn only_a_sent_request_has_a_response_and_only_one() {
        let table = Table::default();
        let call = call(&table);
        assert!(respond(&table, 0).is_err() && send(&table).is_ready());
        assert_eq!([0, 0, 1].map(|id| respond(&table, id).is_ok()), [true, false, false]);
        assert!(matches!(call.now_or_never(), Some(Ok(_))));
    }

    #[test]
    fn failure_leaves_only_sent_requests_unknown_and_nothing_is_sent_after_it() {
        let table = Table::default();
        let sent = call(&table);
        assert!(send(&table).is_ready());
        let queued = call(&table);
        table.fail_all(&Failed::Lost(String::new()), "");
        assert_eq!(send(&table), Poll::Ready(None));
        let results = [sent, queued, call(&table)].map(|call| call.now_or_never().expect("has a result"));
        assert!(matches!(results, [Err(Failed::Lost(_)), Err(Failed::NotSent(_)), Err(Failed::NotSent(_))]));
        assert!(table.lock().slots.is_empty());
    }

    #[test]
    fn closed_table_still_sends_its_queue() {
        let table = Table::default();
        let _call = call(&table);
        table.close();
        assert!(matches!([send(&table), send(&table)], [Poll::Ready(Some(1..)), Poll::Ready(None)]));
    }
}
