//! Tracks the time of the last server response, to distinguish an overloaded cluster from an unreachable one.
//!
//! An error cannot convey this, because a caller with a shorter timeout than the client's, such as a circuit breaker, drops the
//! call before it fails. The caller therefore observes the call through a task-local, which works across any wrappers around the
//! client.
//!
//! Invariant: only a response from a node counts as activity. Waiting for the client's in-flight limit does not, because nearly
//! every call does that during an outage.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::Either;
use tokio::time::Instant;

tokio::task_local! {
    static WATCHED: ServerActivity;
}

/// Records when pending calls last received a response from a server. Clones share the record.
///
/// An overload response and a transferred snapshot chunk both count as activity. A circuit breaker can use this to distinguish a
/// busy cluster from an unreachable one.
///
/// Event streams and the writes of a [`JournalWriter`](crate::JournalWriter) are retried in background tasks, which are not
/// observed.
#[derive(Clone, Debug, Default)]
pub struct ServerActivity(Arc<Mutex<Option<Instant>>>);

impl ServerActivity {
    /// Runs `call` and records its server activity in `self`.
    pub fn watch<Call: Future>(&self, call: Call) -> impl Future<Output = Call::Output> + use<Call> {
        WATCHED.scope(self.clone(), call)
    }

    /// Returns the time of the most recent activity, if any.
    #[must_use]
    pub fn last_at(&self) -> Option<Instant> {
        *self.lock()
    }

    /// Records server activity for the call that is being [watched](Self::watch), if any.
    ///
    /// A custom store calls this to inform a circuit breaker that wraps it.
    pub fn note() {
        // Most calls are not watched.
        let _ = WATCHED.try_with(|activity| *activity.lock() = Some(Instant::now()));
    }

    /// Propagates the current watcher to a part of the call that runs in another task.
    pub(crate) fn propagate<Part: Future>(part: Part) -> impl Future<Output = Part::Output> {
        match WATCHED.try_with(Self::clone) {
            Ok(activity) => Either::Left(activity.watch(part)),
            Err(_) => Either::Right(part),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
