//! Calls through a circuit breaker.

use std::borrow::Cow;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::Error;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::{CallOutcome, CircuitBreaker, CircuitBreakerSettings, CircuitState, Permit};
use crate::store::is_outage;

/// What a call does in the store: whether one that took too long may have changed something there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// It changes nothing.
    Read,
    /// It may have done what it was to do.
    Write,
}

/// A breaker that calls go through; its changes are logged, and can be watched.
///
/// Akka: `CircuitBreaker.withCircuitBreaker`.
#[derive(Debug)]
pub struct Guard {
    name: Cow<'static, str>,
    settings: CircuitBreakerSettings,
    inner: Mutex<Inner>,
    /// What was told last; held through a change, so that changes are told in order.
    told: Mutex<CircuitState>,
    states: watch::Sender<CircuitState>,
}

#[derive(Debug)]
struct Inner {
    breaker: CircuitBreaker,
    random: StdRng,
}

impl Guard {
    /// A closed breaker under a name for logs and errors, with the random choices of a seed.
    ///
    /// # Panics
    /// As [`CircuitBreaker::new`].
    #[must_use]
    pub fn new(name: impl Into<Cow<'static, str>>, settings: CircuitBreakerSettings, seed: u64) -> Self {
        let inner = Inner { breaker: CircuitBreaker::new(settings), random: StdRng::seed_from_u64(seed) };
        let (told, states) = (Mutex::new(CircuitState::Closed), watch::Sender::new(CircuitState::Closed));
        Self { name: name.into(), settings, inner: Mutex::new(inner), told, states }
    }

    /// What it is called in logs and errors.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn settings(&self) -> CircuitBreakerSettings {
        self.settings
    }

    /// How it stands now.
    #[must_use]
    pub fn state(&self) -> CircuitState {
        self.lock().breaker.state(Instant::now())
    }

    /// How many calls failed in a row; 0 unless it is closed.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.lock().breaker.failures()
    }

    /// Its states as calls bring them about: half-open with the first call after the time is over.
    ///
    /// Akka: `CircuitBreaker.onOpen`, `onClose`, `onHalfOpen`.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<CircuitState> {
        self.states.subscribe()
    }

    pub(super) async fn call<T>(&self, access: Access, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.call_within(self.settings.call_timeout, access, call).await
    }

    /// A call that may take another time than the breaker's settings say; zero = as long as it likes.
    pub(super) async fn call_within<T>(
        &self,
        call_timeout: Duration,
        access: Access,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let begun = Begun { guard: self, permit: Some(self.begin()?) };
        let result = if call_timeout.is_zero() {
            call.await
        } else {
            timeout(call_timeout, call).await.unwrap_or_else(|_| {
                let message = format!("no answer within {call_timeout:?}");
                Err(match access {
                    Access::Read => Error::Unavailable { message },
                    Access::Write => Error::Unknown { message },
                })
            })
        };
        begun.settle(match &result {
            Err(error) if is_outage(error) => CallOutcome::NotReached,
            _ => CallOutcome::Reached,
        });
        result
    }

    fn begin(&self) -> Result<Permit, Error> {
        self.change(|inner, now| inner.breaker.begin(now))
            .map_err(|open| Error::Unavailable { message: format!("{}: {open}", self.name) })
    }

    fn settle(&self, permit: Permit, outcome: CallOutcome) {
        self.change(|Inner { breaker, random }, now| breaker.settle(permit, outcome, now, || random.random()));
    }

    /// Tells what has changed. Not under the breaker's lock: whoever has borrowed a state may be asking for that.
    fn change<T>(&self, change: impl FnOnce(&mut Inner, Instant) -> T) -> T {
        let now = Instant::now();
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let mut inner = self.lock();
        let result = change(&mut inner, now);
        let state = inner.breaker.state(now);
        drop(inner);
        if std::mem::replace(&mut *told, state) != state {
            self.states.send_replace(state);
            let name = &*self.name;
            match state {
                CircuitState::Closed => tracing::info!(name, "circuit breaker: closed"),
                CircuitState::HalfOpen => tracing::info!(name, "circuit breaker: half-open"),
                CircuitState::Open => tracing::warn!(name, "circuit breaker: open"),
            }
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Nothing in there panics half-way.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A call that has begun: settled also if nobody waits for its end.
struct Begun<'a> {
    guard: &'a Guard,
    permit: Option<Permit>,
}

impl Begun<'_> {
    fn settle(mut self, outcome: CallOutcome) {
        self.end(outcome);
    }

    fn end(&mut self, outcome: CallOutcome) {
        if let Some(permit) = self.permit.take() {
            self.guard.settle(permit, outcome);
        }
    }
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        self.end(CallOutcome::Abandoned);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "it is about several threads")]
    async fn whoever_has_borrowed_a_state_may_ask_the_breaker_while_it_opens() {
        let guard =
            Arc::new(Guard::new("test", CircuitBreakerSettings { failures_max: 1, ..CircuitBreakerSettings::journal() }, 1));
        let (states, permit) = (guard.watch(), guard.begin().expect("it is closed"));
        let (failing, asking, (open, is_open)) = (Arc::clone(&guard), Arc::clone(&guard), mpsc::channel());
        let borrowed = states.borrow();
        tokio::task::spawn_blocking(move || failing.settle(permit, CallOutcome::NotReached));
        tokio::task::spawn_blocking(move || {
            while asking.state() == CircuitState::Closed {}
            open.send(())
        });
        let answered = is_open.recv_timeout(Duration::from_secs(20));
        drop(borrowed);
        assert_eq!(answered, Ok(()));
    }
}
