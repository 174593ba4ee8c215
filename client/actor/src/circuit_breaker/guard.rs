//! Calls through a circuit breaker.

use std::borrow::Cow;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::{Error, SignsOfLife};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::{CallOutcome, CircuitBreaker, CircuitBreakerSettings, CircuitState, Permit};

/// What a call does in the store: whether one that took too long may have changed something there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// It changes nothing.
    Read,
    /// It may have done what it was to do.
    Write,
}

/// A breaker that calls go through; its changes are logged, and can be watched. A call that its caller gives up counts as failed once it
/// has taken the settings' `call_timeout`, and else for nothing: keep [`recovery_idle`](crate::ActorKind::recovery_idle) above that.
/// Nor does a failure count where, in the second half of its wait, the store has answered another call, or given any of them a [sign of life](SignsOfLife).
///
/// Akka: `CircuitBreaker.withCircuitBreaker`.
#[derive(Debug)]
pub struct Guard {
    name: Cow<'static, str>,
    settings: CircuitBreakerSettings,
    inner: Mutex<Inner>,
    signs_of_life: SignsOfLife,
    /// What was told last; held through a change, so that changes are told in order.
    told: Mutex<CircuitState>,
    states: watch::Sender<CircuitState>,
}

#[derive(Debug)]
struct Inner {
    breaker: CircuitBreaker,
    random: StdRng,
    /// Why the first of the calls in a row has failed.
    first_cause: Option<String>,
    /// When a call has last reached the store.
    reached_at: Option<Instant>,
}

impl Guard {
    /// A closed breaker under a name for logs and errors, with the random choices of a seed.
    ///
    /// # Panics
    /// As [`CircuitBreaker::new`].
    #[must_use]
    pub fn new(name: impl Into<Cow<'static, str>>, settings: CircuitBreakerSettings, seed: u64) -> Self {
        let inner = Inner {
            breaker: CircuitBreaker::new(settings),
            random: StdRng::seed_from_u64(seed),
            first_cause: None,
            reached_at: None,
        };
        let (told, states) = (Mutex::new(CircuitState::Closed), watch::Sender::new(CircuitState::Closed));
        Self { name: name.into(), settings, inner: Mutex::new(inner), signs_of_life: SignsOfLife::default(), told, states }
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
        let mut begun = Begun { guard: self, permit: Some(self.begin()?), at: Instant::now() };
        let call = self.signs_of_life.watch(call);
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
        begun.end(CallOutcome::of(&result), result.as_ref().err().map(|error| error as &dyn Display));
        result
    }

    fn begin(&self) -> Result<Permit, Error> {
        self.change(|inner, now| inner.breaker.begin(now))
            .map_err(|open| Error::Unavailable { message: format!("{}: {open}", self.name) })
    }

    fn settle(&self, permit: Permit, begun_at: Instant, mut outcome: CallOutcome, cause: Option<&dyn Display>) {
        self.change(|Inner { breaker, random, first_cause, reached_at }, now| {
            // A burst that has waited behind others fails in a row, between two answers of a store that is well.
            let middle = Some(begun_at + (now - begun_at) / 2);
            match outcome {
                CallOutcome::Reached => *reached_at = Some(now),
                CallOutcome::NotReached if *reached_at > middle || self.signs_of_life.last_at() >= middle => {
                    outcome = CallOutcome::Abandoned
                }
                CallOutcome::NotReached => *first_cause = first_cause.take().or_else(|| cause.map(ToString::to_string)),
                CallOutcome::Abandoned => {}
            }
            breaker.settle(permit, outcome, now, || random.random());
        });
    }

    /// Tells what has changed. Not under the breaker's lock: whoever has borrowed a state may be asking for that.
    fn change<T>(&self, change: impl FnOnce(&mut Inner, Instant) -> T) -> T {
        let now = Instant::now();
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let mut inner = self.lock();
        let result = change(&mut inner, now);
        let state = inner.breaker.state(now);
        if state == CircuitState::Closed && inner.breaker.failures() == 0 {
            inner.first_cause = None;
        }
        let first_cause = (*told != state).then(|| inner.first_cause.clone()).flatten();
        drop(inner);
        if std::mem::replace(&mut *told, state) != state {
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
        // Nothing in there panics half-way.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A call that has begun: settled also if nobody waits for its end.
struct Begun<'a> {
    guard: &'a Guard,
    permit: Option<Permit>,
    at: Instant,
}

impl Begun<'_> {
    fn end(&mut self, outcome: CallOutcome, cause: Option<&dyn Display>) {
        if let Some(permit) = self.permit.take() {
            self.guard.settle(permit, self.at, outcome, cause);
        }
    }
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        // A call that has more time than others, as a recovery with its snapshot, may have a caller with less.
        let allowed = self.guard.settings.call_timeout;
        if self.permit.is_some() && !allowed.is_zero() && self.at.elapsed() >= allowed {
            self.end(CallOutcome::NotReached, Some(&format_args!("no answer within {allowed:?}")));
        }
        self.end(CallOutcome::Abandoned, None);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_that_is_given_up_counts_once_it_is_overdue_and_the_first_cause_is_kept_until_one_succeeds() {
        let settings = CircuitBreakerSettings::journal();
        let (guard, allowed) = (Guard::new("test", settings, 1), settings.call_timeout);
        for (patience, failures) in [(allowed / 2, 0), (2 * allowed, 1), (4 * allowed, 2)] {
            let call = guard.call_within(3 * allowed, Access::Read, std::future::pending::<Result<(), Error>>());
            drop(timeout(patience, call).await);
            assert_eq!(guard.failures(), failures, "after {patience:?}");
        }
        assert_eq!(guard.lock().first_cause, Some(format!("no answer within {allowed:?}")));
        guard.call(Access::Read, async { Ok(()) }).await.expect("it is closed");
        assert_eq!(guard.lock().first_cause, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_that_fails_opens_it_unless_the_store_has_answered_others_lately() {
        let settings = CircuitBreakerSettings::journal();
        for (answered_at_tenths, expected) in [(1, CircuitState::Open), (4, CircuitState::Open), (6, CircuitState::Closed)] {
            let guard = Guard::new("test", settings, 1);
            let call = |tenths| {
                guard.call(Access::Write, async move {
                    tokio::time::sleep(settings.call_timeout * tenths / 10).await;
                    Ok(())
                })
            };
            futures::future::join_all((0..settings.failures_max).map(|_| 20).chain([answered_at_tenths]).map(call)).await;
            assert_eq!(guard.state(), expected, "with an answer after {answered_at_tenths} tenths of their time");
        }
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "it is about several threads")]
    async fn whoever_has_borrowed_a_state_may_ask_the_breaker_while_it_opens() {
        let guard =
            Arc::new(Guard::new("test", CircuitBreakerSettings { failures_max: 1, ..CircuitBreakerSettings::journal() }, 1));
        let (states, permit) = (guard.watch(), guard.begin().expect("it is closed"));
        let (failing, asking, (open, is_open)) = (Arc::clone(&guard), Arc::clone(&guard), mpsc::channel());
        let borrowed = states.borrow();
        tokio::task::spawn_blocking(move || failing.settle(permit, Instant::now(), CallOutcome::NotReached, None));
        tokio::task::spawn_blocking(move || {
            while asking.state() == CircuitState::Closed {}
            open.send(())
        });
        let answered = is_open.recv_timeout(Duration::from_secs(20));
        drop(borrowed);
        assert_eq!(answered, Ok(()));
    }
}
