//! The timer of one wait that is nearly always over within milliseconds.
//!
//! To set one of tokio's and to take it back costs a thousand instructions, and touches its neighbours in the wheel, which have left the
//! processor's cache. So the waits of a thread share a bell, one timer that rings soon; only those that last until then set their own (decision 74).
//!
//! Invariants
//! - A wait ends when it would with a timer of its own: it listens only to a bell that rings by its deadline, and the ringing ends nothing.
//! - It takes a bell only from the runtime on which it begins: another one may stand still.
//! - A bell keeps nothing of a wait that is over, and is gone when it has rung, which it does at the latest as its runtime ends.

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

use crate::limits::SILENCE_DOUBTED;
use crate::timer::lazy::LazyTimer;

/// How long after it was made a bell rings: of waits of some milliseconds a few in a hundred hear it.
const RINGS_AFTER: Duration = Duration::from_millis(250);
const _: () = assert!(RINGS_AFTER.as_millis() < SILENCE_DOUBTED.as_millis(), "else no request would share it");

thread_local! {
    static NEWEST_BELL: RefCell<Weak<Bell>> = const { RefCell::new(Weak::new()) };
}

/// What an answer comes to; none if the deadline comes first.
///
/// # Panics
/// If it has to wait outside of a runtime with timers.
pub fn answer_by<F: Future + Unpin>(deadline: Instant, mut answer: F) -> impl Future<Output = Option<F::Output>> {
    let mut timer = WaitTimer::default();
    poll_fn(move |context| match answer.poll_unpin(context) {
        Poll::Ready(answer) => Poll::Ready(Some(answer)),
        Poll::Pending => timer.poll_until(deadline, context).map(|()| None),
    })
}

/// See the module.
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
    /// Ready when the deadline, which may be another one at each call, has come.
    pub(crate) fn poll_until(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        let bell = match &mut self.0 {
            State::Unset => Bell::of_this_runtime(),
            State::Shared(listener) => Some(Arc::clone(&listener.bell)),
            State::Own(timer) => return timer.poll_until(deadline, context),
        };
        if let Some(listener) = bell.filter(|bell| bell.rings_at <= deadline).and_then(|bell| bell.listen(context.waker())) {
            self.0 = State::Shared(listener);
            return Poll::Pending;
        }
        self.0 = State::Own(LazyTimer::default());
        self.poll_until(deadline, context)
    }
}

/// One timer for many waits. That timer's waker is what keeps it until it rings.
struct Bell {
    runtime: Id,
    rings_at: Instant,
    timer: OnceLock<Pin<Box<Sleep>>>,
    /// None once it has rung.
    listeners: Mutex<Option<Slab<Waker>>>,
}

impl Bell {
    /// The newest of this thread, or a new one; none on a thread that is ending.
    fn of_this_runtime() -> Option<Arc<Self>> {
        let runtime = Handle::current().id();
        let newest = NEWEST_BELL.try_with(|newest| newest.borrow().upgrade()).ok()?;
        // A wait that nobody polls keeps one that has rung.
        Some(newest.filter(|bell| bell.runtime == runtime && !bell.has_rung()).unwrap_or_else(|| Self::set(runtime)))
    }

    #[cold]
    fn set(runtime: Id) -> Arc<Self> {
        let rings_at = Instant::now() + RINGS_AFTER;
        let bell = Arc::new(Self { runtime, rings_at, timer: OnceLock::new(), listeners: Mutex::new(Some(Slab::new())) });
        let (mut timer, ring) = (Box::pin(sleep_until(rings_at)), Waker::from(Arc::clone(&bell)));
        // A task that has used up its turn would leave it unset.
        match tokio::task::unconstrained(&mut timer).poll_unpin(&mut Context::from_waker(&ring)) {
            // Not kept: it would never let go of its waker.
            Poll::Ready(()) => ring.wake(),
            Poll::Pending => drop(bell.timer.set(timer)),
        }
        NEWEST_BELL.set(Arc::downgrade(&bell));
        bell
    }

    fn has_rung(&self) -> bool {
        self.timer.get().is_none_or(|timer| timer.is_elapsed())
    }

    /// None if it has rung.
    fn listen(self: Arc<Self>, waker: &Waker) -> Option<Listener> {
        let place = self.listeners().as_mut()?.insert(waker.clone());
        Some(Listener { bell: self, place })
    }

    fn listeners(&self) -> MutexGuard<'_, Option<Slab<Waker>>> {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        let listeners = self.listeners().take();
        listeners.into_iter().flatten().for_each(|(_, waker)| waker.wake());
    }
}

/// Is woken by a bell, until it is dropped.
struct Listener {
    bell: Arc<Bell>,
    place: usize,
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Dropped behind the lock: a waker may be the last to hold a task, and that another listener.
        let _waker = self.bell.listeners().as_mut().map(|listeners| listeners.remove(self.place));
    }
}

#[cfg(test)]
mod tests;
