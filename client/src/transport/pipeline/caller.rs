//! A oneshot channel for the response to one request.
//!
//! Tokio's oneshot does not expose the address of its state or of the waiting task. Both have been evicted from the CPU cache
//! when the response arrives, so this version lets the pipeline prefetch them.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use cairn_machine::prefetch_at;

use super::{AttemptResult, ResponseHandler, Waiter};

/// Approximate size of the part of a task that each wakeup touches: the runtime's header and the outermost future.
const TASK_BYTES: usize = 512;

/// Resolves to the response. Dropping it cancels the request.
pub(crate) struct Call(Arc<Caller>);

struct Caller(Mutex<State>);

enum State {
    Waits(Waker),
    Responded(AttemptResult),
    Gone,
}

impl Call {
    /// Returns the future, and the waiter through which the pipeline completes it.
    pub(super) fn new() -> (Self, Waiter) {
        let caller = Arc::new(Caller(Mutex::new(State::Waits(Waker::noop().clone()))));
        (Self(Arc::clone(&caller)), Waiter { handler: caller, ticket: 0 })
    }
}

impl Future for Call {
    type Output = AttemptResult;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<AttemptResult> {
        let mut state = self.0.lock();
        if let State::Waits(task) = &mut *state {
            task.clone_from(context.waker());
            return Poll::Pending;
        }
        let State::Responded(reply) = std::mem::replace(&mut *state, State::Gone) else { panic!("polled after completion") };
        Poll::Ready(reply)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        *self.0.lock() = State::Gone;
    }
}

impl Caller {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResponseHandler for Caller {
    fn on_response(self: Arc<Self>, _: u64, reply: AttemptResult) {
        let before = std::mem::replace(&mut *self.lock(), State::Responded(reply));
        if let State::Waits(task) = before {
            task.wake();
        }
    }

    fn is_canceled(&self) -> bool {
        matches!(*self.lock(), State::Gone)
    }

    fn prefetch(&self) {
        if let State::Waits(task) = &*self.lock() {
            prefetch_at(task.data().cast(), TASK_BYTES);
        }
    }
}
