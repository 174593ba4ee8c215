//! Tells a cluster that has too much to do from one that is out of reach.
//!
//! An error cannot say that: whoever has less patience than the client, as a circuit breaker has, drops the call before there is one. So the
//! caller looks on, through whatever is wrapped around the client (decision 76).
//!
//! Invariant: only what a node has said is a sign. A wait for room in the client is none: in an outage nearly every call has one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::Either;
use tokio::time::Instant;

tokio::task_local! {
    static WATCHED: ServerActivity;
}

/// What some calls have heard before their end: that a node is overloaded, or that a chunk of a snapshot has arrived. Clones share it.
/// Streams of events and the writes of a [`JournalWriter`](crate::JournalWriter) are tried again in the background, which it does not see.
#[derive(Clone, Debug, Default)]
pub struct ServerActivity(Arc<Mutex<Option<Instant>>>);

impl ServerActivity {
    /// Makes a call, and looks on.
    pub fn watch<Call: Future>(&self, call: Call) -> impl Future<Output = Call::Output> + use<Call> {
        WATCHED.scope(self.clone(), call)
    }

    /// When there was the last one.
    #[must_use]
    pub fn last_at(&self) -> Option<Instant> {
        *self.lock()
    }

    /// Says from within a call that its server has just been heard; a store of your own does so for a circuit breaker before it.
    pub fn note() {
        // Most calls are not watched.
        let _ = WATCHED.try_with(|signs| *signs.lock() = Some(Instant::now()));
    }

    /// A part of the call that runs in a task of its own.
    pub(crate) fn passed_on<Part: Future>(part: Part) -> impl Future<Output = Part::Output> {
        match WATCHED.try_with(Self::clone) {
            Ok(signs) => Either::Left(signs.watch(part)),
            Err(_) => Either::Right(part),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
