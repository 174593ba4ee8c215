//! Who waits for the answer to one request.
//!
//! Not a channel of tokio's: that does not tell where its memory is, nor its task's, and both have left the processor's cache when the answer
//! comes (decision 74).

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use cairn_machine::prefetch_at;

use super::{Answer, Hears, Waiter};

/// So much of a task is used whenever it is woken, in bytes, about: what the runtime keeps of it, and the outermost of its futures.
const TASK_BYTES: usize = 512;

/// Resolves to the answer; dropped, it gives the request up.
pub(crate) struct Call(Arc<Caller>);

struct Caller(Mutex<State>);

enum State {
    Waits(Waker),
    Answered(Answer),
    Gone,
}

impl Call {
    /// With what the pipeline answers it by.
    pub(super) fn new() -> (Self, Waiter) {
        let caller = Arc::new(Caller(Mutex::new(State::Waits(Waker::noop().clone()))));
        (Self(Arc::clone(&caller)), Waiter { hears: caller, ticket: 0 })
    }
}

impl Future for Call {
    type Output = Answer;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Answer> {
        let mut state = self.0.lock();
        if let State::Waits(task) = &mut *state {
            task.clone_from(context.waker());
            return Poll::Pending;
        }
        let State::Answered(answer) = std::mem::replace(&mut *state, State::Gone) else { panic!("polled after its answer") };
        Poll::Ready(answer)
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

impl Hears for Caller {
    fn hear(self: Arc<Self>, _: u64, answer: Answer) {
        let before = std::mem::replace(&mut *self.lock(), State::Answered(answer));
        if let State::Waits(task) = before {
            task.wake();
        }
    }

    fn is_gone(&self) -> bool {
        matches!(*self.lock(), State::Gone)
    }

    fn prefetch(&self) {
        if let State::Waits(task) = &*self.lock() {
            prefetch_at(task.data().cast(), TASK_BYTES);
        }
    }
}
