//! A shared timer for waits that almost always finish within milliseconds.
//!
//! Registering and canceling a Tokio timer costs about 1,000 instructions, and touches neighboring entries of the timer wheel
//! that are no longer in the CPU cache. The waits on one thread therefore share a single short timer. Only those still pending
//! when it fires create their own.
//!
//! Invariants:
//! - A wait expires exactly when it would with its own timer. It joins a shared timer only if that fires by its deadline, and the
//!   firing itself expires nothing.
//! - A wait only joins a shared timer of the runtime on which it starts, because another runtime may not be driven.
//! - A shared timer retains nothing of a finished wait. It is freed after it fires, which happens at the latest when its runtime
//!   shuts down.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::FutureExt;
use slab::Slab;
use tokio::runtime::{Handle, Id};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::limits::LEADER_CHECK_AFTER;
use crate::timer::lazy::LazyTimer;

/// Delay of a shared timer. Only a few percent of waits that last several milliseconds are pending when it fires.
const FIRES_AFTER: Duration = Duration::from_millis(250);
const _: () =
    assert!(FIRES_AFTER.as_millis() < LEADER_CHECK_AFTER.as_millis(), "otherwise no request could use the shared timer");

thread_local! {
    static CURRENT_TIMER: RefCell<Weak<SharedTimer>> = const { RefCell::new(Weak::new()) };
}

/// Waits for `response` until `deadline`, and returns `None` on timeout.
///
/// This is a cheaper [`tokio::time::timeout_at`] for futures that usually complete within milliseconds.
///
/// # Panics
///
/// Panics if it has to wait outside a Tokio runtime with timers enabled.
pub fn response_by<F: Future + Unpin>(deadline: Instant, mut response: F) -> impl Future<Output = Option<F::Output>> {
    let mut timer = WaitTimer::default();
    poll_fn(move |context| match response.poll_unpin(context) {
        Poll::Ready(response) => Poll::Ready(Some(response)),
        Poll::Pending => timer.poll_until(deadline, context).map(|()| None),
    })
}

/// The timer of one wait. It starts on the shared timer and falls back to its own.
#[derive(Default)]
pub(crate) struct WaitTimer(State);

#[derive(Default)]
enum State {
    #[default]
    Unset,
    Shared(Listener),
    Own(LazyTimer),
}

impl WaitTimer {
    /// Returns `Ready` once `deadline` has passed. The deadline may differ between calls.
    pub(crate) fn poll_until(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        let shared = match &mut self.0 {
            State::Unset => SharedTimer::of_this_runtime(),
            State::Shared(listener) => Some(Arc::clone(&listener.shared)),
            State::Own(timer) => return timer.poll_until(deadline, context),
        };
        if let Some(listener) =
            shared.filter(|shared| shared.fires_at <= deadline).and_then(|shared| shared.listen(context.waker()))
        {
            self.0 = State::Shared(listener);
            return Poll::Pending;
        }
        self.0 = State::Own(LazyTimer::default());
        self.poll_until(deadline, context)
    }
}

/// One timer for many waits. The waker of its `Sleep` keeps it alive until it fires.
struct SharedTimer {
    runtime: Id,
    fires_at: Instant,
    timer: OnceLock<Pin<Box<Sleep>>>,
    /// `None` after the timer has fired.
    listeners: Mutex<Option<Slab<Waker>>>,
}

impl SharedTimer {
    /// Returns this thread's current shared timer, creating one if necessary. `None` if the thread is exiting.
    fn of_this_runtime() -> Option<Arc<Self>> {
        let runtime = Handle::current().id();
        let newest = CURRENT_TIMER.try_with(|newest| newest.borrow().upgrade()).ok()?;
        // A wait that is not being polled can keep a fired timer alive.
        Some(newest.filter(|shared| shared.runtime == runtime && !shared.has_fired()).unwrap_or_else(|| Self::set(runtime)))
    }

    #[cold]
    fn set(runtime: Id) -> Arc<Self> {
        let fires_at = Instant::now() + FIRES_AFTER;
        let shared = Arc::new(Self { runtime, fires_at, timer: OnceLock::new(), listeners: Mutex::new(Some(Slab::new())) });
        let (mut timer, fire) = (Box::pin(sleep_until(fires_at)), Waker::from(Arc::clone(&shared)));
        // Unconstrained, because a task with no cooperative budget left would not register the timer.
        match tokio::task::unconstrained(&mut timer).poll_unpin(&mut Context::from_waker(&fire)) {
            // Do not store the `Sleep`: it would never release its waker.
            Poll::Ready(()) => fire.wake(),
            Poll::Pending => drop(shared.timer.set(timer)),
        }
        CURRENT_TIMER.set(Arc::downgrade(&shared));
        shared
    }

    fn has_fired(&self) -> bool {
        self.timer.get().is_none_or(|timer| timer.is_elapsed())
    }

    /// Returns `None` if the timer has already fired.
    fn listen(self: Arc<Self>, waker: &Waker) -> Option<Listener> {
        let key = self.listeners().as_mut()?.insert(waker.clone());
        Some(Listener { shared: self, key })
    }

    fn listeners(&self) -> MutexGuard<'_, Option<Slab<Waker>>> {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for SharedTimer {
    fn wake(self: Arc<Self>) {
        let listeners = self.listeners().take();
        listeners.into_iter().flatten().for_each(|(_, waker)| waker.wake());
    }
}

/// A waker's registration with a shared timer. Dropping it deregisters the waker.
struct Listener {
    shared: Arc<SharedTimer>,
    key: usize,
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Drop the waker after unlocking: it may hold the last reference to a task that owns another listener.
        let _waker = self.shared.listeners().as_mut().map(|listeners| listeners.remove(self.key));
    }
}

#[cfg(test)]
mod tests;
