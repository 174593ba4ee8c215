//! Tells a call that too much work holds up from one that reaches nobody.
//!
//! An error cannot say that: whoever has less patience than the client, as a circuit breaker has, drops the call before there is one. So the
//! caller looks on, through whatever is wrapped around the client (decision 76).
//!
//! Invariants
//! - What is noted is of the watched call alone: the crowd behind a call that reaches nobody does not excuse it.
//! - A call that waits for no room and is answered at its first try notes nothing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::Either;
use tokio::time::Instant;

tokio::task_local! {
    static WATCHED: Congestion;
}

/// Whether too much work has held one call up: a node has answered that it is overloaded, or the call has waited for room within this client.
/// Streams of events and the writes of a [`JournalWriter`](crate::JournalWriter) are tried again in the background, which it does not see.
#[derive(Clone, Debug, Default)]
pub struct Congestion(Arc<Mutex<Seen>>);

#[derive(Clone, Copy, Debug, Default)]
enum Seen {
    #[default]
    Never,
    At(Instant),
    Still,
}

impl Congestion {
    /// Makes a call, and looks on.
    pub fn watch<Call: Future>(&self, call: Call) -> impl Future<Output = Call::Output> + use<Call> {
        WATCHED.scope(self.clone(), call)
    }

    /// When the call was last held up; now, if it waits for room still or was dropped there.
    #[must_use]
    pub fn seen_at(&self) -> Option<Instant> {
        match *self.lock() {
            Seen::Never => None,
            Seen::At(moment) => Some(moment),
            Seen::Still => Some(Instant::now()),
        }
    }

    /// Says from within a call that too much work has just held it up: for a store of your own behind a circuit breaker.
    pub fn note() {
        Self::tell(|| Seen::At(Instant::now()));
    }

    /// Waits for room.
    pub(crate) async fn during<T>(wait: impl Future<Output = T>) -> T {
        let mut wait = std::pin::pin!(wait);
        if let std::task::Poll::Ready(at_once) = futures::poll!(&mut wait) {
            return at_once;
        }
        Self::tell(|| Seen::Still);
        let outcome = wait.await;
        Self::note();
        outcome
    }

    /// A part of the call that runs in a task of its own.
    pub(crate) fn passed_on<Part: Future>(part: Part) -> impl Future<Output = Part::Output> {
        match WATCHED.try_with(Self::clone) {
            Ok(congestion) => Either::Left(congestion.watch(part)),
            Err(_) => Either::Right(part),
        }
    }

    fn tell(seen: impl FnOnce() -> Seen) {
        // Most calls are not watched.
        let _ = WATCHED.try_with(|congestion| *congestion.lock() = seen());
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
