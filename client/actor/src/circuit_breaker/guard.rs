//! Runs async calls through a circuit breaker.

use std::borrow::Cow;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::Error;
use cairn_client::internals::ServerActivity;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::{CallOutcome, CircuitBreaker, CircuitBreakerSettings, CircuitState, Permit};

/// Whether a call that timed out may have changed the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// The call changes nothing.
    Read,
    /// The call may have taken effect.
    Write,
}

/// A circuit breaker that runs calls. Its state changes are logged and can be [watched](Self::watch).
///
/// A call that its caller cancels counts as a failure if it had already run for `call_timeout`, and is ignored otherwise. Keep
/// [`recovery_idle`](crate::ActorKind::recovery_idle) above that timeout.
///
/// A failure is also ignored if, during the second half of the call, the store responded to another call through this guard or
/// showed [activity](ServerActivity) on any of them.
///
/// Akka: `CircuitBreaker.withCircuitBreaker`.
#[derive(Debug)]
pub struct Guard {
    name: Cow<'static, str>,
    settings: CircuitBreakerSettings,
    inner: Mutex<Inner>,
    activity: ServerActivity,
    /// The last published state. Locked for the whole of a change, so that changes are published in order.
    published: Mutex<CircuitState>,
    states: watch::Sender<CircuitState>,
}

#[derive(Debug)]
struct Inner {
    breaker: CircuitBreaker,
    random: StdRng,
    /// The error of the first of the consecutive failures.
    first_cause: Option<String>,
    /// When a call last reached the store.
    reached_at: Option<Instant>,
}

impl Guard {
    /// Creates a closed breaker. `name` appears in logs and errors, and `seed` seeds the jitter.
    ///
    /// # Panics
    /// If the settings are invalid. See [`CircuitBreaker::new`].
    #[must_use]
    pub fn new(name: impl Into<Cow<'static, str>>, settings: CircuitBreakerSettings, seed: u64) -> Self {
        let inner = Inner {
            breaker: CircuitBreaker::new(settings),
            random: StdRng::seed_from_u64(seed),
            first_cause: None,
            reached_at: None,
        };
        let (published, states) = (Mutex::new(CircuitState::Closed), watch::Sender::new(CircuitState::Closed));
        Self { name: name.into(), settings, inner: Mutex::new(inner), activity: ServerActivity::default(), published, states }
    }

    /// Returns the name used in logs and errors.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn settings(&self) -> CircuitBreakerSettings {
        self.settings
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> CircuitState {
        self.lock().breaker.state(Instant::now())
    }

    /// Returns the number of consecutive failures, or 0 if the breaker is not closed.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.lock().breaker.failures()
    }

    /// Subscribes to state changes. Calls drive the changes, so half-open is published on the first call after the open time has
    /// elapsed.
    ///
    /// Akka: `CircuitBreaker.onOpen`, `onClose`, `onHalfOpen`.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<CircuitState> {
        self.states.subscribe()
    }

    pub(super) async fn call<T>(&self, access: Access, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.call_within(self.settings.call_timeout, access, call).await
    }

    /// Runs a call with its own timeout. Zero disables the timeout.
    pub(super) async fn call_within<T>(
        &self,
        call_timeout: Duration,
        access: Access,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut in_flight = InFlightCall { guard: self, permit: Some(self.begin()?), at: Instant::now() };
        let call = self.activity.watch(call);
        let result = if call_timeout.is_zero() {
            call.await
        } else {
            timeout(call_timeout, call).await.unwrap_or_else(|_| {
                let message = format!("no response within {call_timeout:?}");
                Err(match access {
                    Access::Read => Error::Unavailable { message },
                    Access::Write => Error::Unknown { message },
                })
            })
        };
        in_flight.end(CallOutcome::of(&result), result.as_ref().err().map(|error| error as &dyn Display));
        result
    }

    fn begin(&self) -> Result<Permit, Error> {
        self.change(|inner, now| inner.breaker.begin(now))
            .map_err(|open| Error::Unavailable { message: format!("{}: {open}", self.name) })
    }

    fn record(&self, permit: Permit, started_at: Instant, mut outcome: CallOutcome, cause: Option<&dyn Display>) {
        self.change(|Inner { breaker, random, first_cause, reached_at }, now| {
            // A queued burst can time out back to back between two responses of a healthy store.
            let middle = Some(started_at + (now - started_at) / 2);
            match outcome {
                CallOutcome::Reached => *reached_at = Some(now),
                CallOutcome::NotReached if *reached_at > middle || self.activity.last_at() >= middle => {
                    outcome = CallOutcome::Abandoned
                }
                CallOutcome::NotReached => *first_cause = first_cause.take().or_else(|| cause.map(ToString::to_string)),
                CallOutcome::Abandoned => {}
            }
            breaker.settle(permit, outcome, now, || random.random());
        });
    }

    /// Applies a change and publishes the new state. Publishing happens outside the breaker's lock, which a watcher may request
    /// while it borrows the state.
    fn change<T>(&self, change: impl FnOnce(&mut Inner, Instant) -> T) -> T {
        let now = Instant::now();
        let mut published = self.published.lock().unwrap_or_else(PoisonError::into_inner);
        let mut inner = self.lock();
        let result = change(&mut inner, now);
        let state = inner.breaker.state(now);
        if state == CircuitState::Closed && inner.breaker.failures() == 0 {
            inner.first_cause = None;
        }
        let first_cause = (*published != state).then(|| inner.first_cause.clone()).flatten();
        drop(inner);
        if std::mem::replace(&mut *published, state) != state {
            self.states.send_replace(state);
            let name = &*self.name;
            match state {
                CircuitState::Closed => tracing::info!(name, "circuit breaker: closed"),
                CircuitState::HalfOpen => tracing::info!(name, "circuit breaker: half-open"),
                CircuitState::Open => tracing::warn!(name, first_cause, "circuit breaker: open"),
            }
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No panic can leave the state half updated.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A call in flight. Settles its permit even if the call is canceled.
struct InFlightCall<'a> {
    guard: &'a Guard,
    permit: Option<Permit>,
    at: Instant,
}

impl InFlightCall<'_> {
    fn end(&mut self, outcome: CallOutcome, cause: Option<&dyn Display>) {
        if let Some(permit) = self.permit.take() {
            self.guard.record(permit, self.at, outcome, cause);
        }
    }
}

impl Drop for InFlightCall<'_> {
    fn drop(&mut self) {
        // A call with an extended timeout, such as a recovery with a snapshot, may be canceled earlier by its caller.
        let allowed = self.guard.settings.call_timeout;
        if self.permit.is_some() && !allowed.is_zero() && self.at.elapsed() >= allowed {
            self.end(CallOutcome::NotReached, Some(&format_args!("no response within {allowed:?}")));
        }
        self.end(CallOutcome::Abandoned, None);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn canceled_call_counts_once_overdue_and_first_cause_is_kept_until_success() {
        let settings = CircuitBreakerSettings::journal();
        let (guard, allowed) = (Guard::new("test", settings, 1), settings.call_timeout);
        for (caller_timeout, failures) in [(allowed / 2, 0), (2 * allowed, 1), (4 * allowed, 2)] {
            let call = guard.call_within(3 * allowed, Access::Read, std::future::pending::<Result<(), Error>>());
            drop(timeout(caller_timeout, call).await);
            assert_eq!(guard.failures(), failures, "after {caller_timeout:?}");
        }
        assert_eq!(guard.lock().first_cause, Some(format!("no response within {allowed:?}")));
        guard.call(Access::Read, async { Ok(()) }).await.expect("the breaker is closed");
        assert_eq!(guard.lock().first_cause, None);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_burst_opens_breaker_unless_store_responded_recently() {
        let settings = CircuitBreakerSettings::journal();
        for (response_at_tenths, expected) in [(1, CircuitState::Open), (4, CircuitState::Open), (6, CircuitState::Closed)] {
            let guard = Guard::new("test", settings, 1);
            let call = |tenths| {
                guard.call(Access::Write, async move {
                    tokio::time::sleep(settings.call_timeout * tenths / 10).await;
                    Ok(())
                })
            };
            futures::future::join_all((0..settings.failures_max).map(|_| 20).chain([response_at_tenths]).map(call)).await;
            assert_eq!(guard.state(), expected, "with a response after {response_at_tenths} tenths of the call timeout");
        }
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test needs several threads")]
    async fn watcher_can_query_breaker_while_it_opens() {
        let guard =
            Arc::new(Guard::new("test", CircuitBreakerSettings { failures_max: 1, ..CircuitBreakerSettings::journal() }, 1));
        let (states, permit) = (guard.watch(), guard.begin().expect("the breaker is closed"));
        let (failing, asking, (open, is_open)) = (Arc::clone(&guard), Arc::clone(&guard), mpsc::channel());
        let borrowed = states.borrow();
        tokio::task::spawn_blocking(move || failing.record(permit, Instant::now(), CallOutcome::NotReached, None));
        tokio::task::spawn_blocking(move || {
            while asking.state() == CircuitState::Closed {}
            open.send(())
        });
        let answered = is_open.recv_timeout(Duration::from_secs(20));
        drop(borrowed);
        assert_eq!(answered, Ok(()));
    }
}
