//! Circuit breaker: while a store is unreachable, calls fail fast instead of each waiting for its deadline.
//!
//! [`CircuitBreaker`] is the pure state machine; the caller supplies time and randomness. [`Guard`] runs calls through a breaker.
//! [`GuardedStore`] wraps a store with separate guards for journals and snapshots, optionally one pair per shard.
//!
//! Only errors that indicate an unreachable store count as failures. A conflict, a fenced writer or a full disk is a response
//! from a reachable store. A call that fails while the store reports overload, or while it is serving other calls, is not
//! counted.
//!
//! # Guarantees
//!
//! - No call starts while the breaker is open. While it is half-open, one call runs at a time.
//! - A call's outcome is ignored if the breaker has changed state since the call started.
//! - A refused call was never started, so it had no effect.

mod guard;
mod store;

use std::time::Duration;

use cairn_client::Error;
use tokio::time::Instant;

use crate::store::is_outage;

pub use guard::Guard;
pub use store::GuardedStore;

/// When a circuit breaker opens, and for how long.
///
/// Akka: `journal-plugin-fallback.circuit-breaker`, `snapshot-store-plugin-fallback.circuit-breaker`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CircuitBreakerSettings {
    /// The number of consecutive failures that opens the breaker.
    ///
    /// Akka: `circuit-breaker.max-failures`.
    pub failures_max: u32,
    /// The timeout of a call. Zero disables it.
    ///
    /// Akka: `circuit-breaker.call-timeout`.
    pub call_timeout: Duration,
    /// How long the breaker stays open the first time.
    ///
    /// Akka: `circuit-breaker.reset-timeout`.
    pub reset_timeout: Duration,
    /// The factor by which the open time grows each time the breaker reopens, until a call succeeds.
    ///
    /// Akka: `circuit-breaker.exponential-backoff-factor`, `withExponentialBackoff`, `circuit-breaker.exponential-backoff`.
    pub backoff_factor: f64,
    /// Jitter: the maximum random fraction added to the open time as it grows, so that clients do not all retry together.
    ///
    /// Akka: `circuit-breaker.random-factor`.
    pub random_factor: f64,
    /// The open time stops growing when its next value would reach this limit.
    ///
    /// Akka: `circuit-breaker.max-reset-timeout`.
    pub reset_timeout_max: Duration,
}

impl CircuitBreakerSettings {
    /// The defaults for journals: a call timeout of 10 s, and an open time of 30 s after 10 consecutive failures. The open time
    /// grows but stays below 60 s, which bounds how long a recovered cluster goes unnoticed.
    #[must_use]
    pub const fn journal() -> Self {
        Self {
            failures_max: 10,
            call_timeout: Duration::from_secs(10),
            reset_timeout: Duration::from_secs(30),
            backoff_factor: 1.5,
            random_factor: 0.2,
            reset_timeout_max: Duration::from_secs(60),
        }
    }

    /// The defaults for snapshots: a call timeout of 20 s, and a constant open time of 60 s after 5 consecutive failures.
    #[must_use]
    pub const fn snapshots() -> Self {
        Self { failures_max: 5, call_timeout: Duration::from_secs(20), reset_timeout: Duration::from_secs(60), ..Self::journal() }
    }

    /// Disables backoff and jitter, so that the breaker always stays open for exactly `reset_timeout`, as in Akka.
    #[must_use]
    pub const fn without_backoff(self) -> Self {
        Self { backoff_factor: 1.0, random_factor: 0.0, ..self }
    }
}

/// The state of a circuit breaker.
///
/// Akka: `CircuitBreaker.isClosed`, `isOpen`, `isHalfOpen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CircuitState {
    /// Calls are allowed.
    Closed,
    /// Calls are refused.
    Open,
    /// One probe call is allowed at a time.
    HalfOpen,
}

/// Error returned when an open breaker refuses a call.
///
/// Akka: `CircuitBreakerOpenException`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the circuit breaker is open for another {remaining:?}")]
pub struct CircuitOpen {
    /// The remaining open time. Zero if the breaker is half-open and a probe is in flight.
    ///
    /// Akka: `CircuitBreakerOpenException.remainingDuration`.
    pub remaining: Duration,
}

/// The outcome of a call, as far as the breaker is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CallOutcome {
    /// The store responded, possibly with an error.
    Reached,
    /// The store was unreachable or did not respond in time.
    NotReached,
    /// The call was canceled, or its result says nothing about the store's availability.
    Abandoned,
}

impl CallOutcome {
    /// Classifies a result without regard to other calls.
    pub(crate) fn of<T>(result: &Result<T, Error>) -> Self {
        if result.as_ref().is_err_and(is_outage) { Self::NotReached } else { Self::Reached }
    }
}

/// Permission to start a call. Pass it to [`CircuitBreaker::settle`] when the call ends.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "a call that is not settled blocks a half-open breaker"]
pub struct Permit {
    period: u64,
}

/// `until` is `None` if it would overflow `Instant`.
#[derive(Clone, Copy, Debug)]
enum State {
    Closed { failures: u32 },
    Open { until: Option<Instant> },
    HalfOpen { is_probing: bool },
}

/// The circuit breaker state machine.
///
/// Akka: `CircuitBreaker`.
#[derive(Debug)]
pub struct CircuitBreaker {
    settings: CircuitBreakerSettings,
    state: State,
    /// Incremented on every state change.
    period: u64,
    /// The open time to use next.
    reset_timeout: Duration,
}

impl CircuitBreaker {
    /// Creates a closed breaker.
    ///
    /// # Panics
    /// If `failures_max` is 0, `backoff_factor` is below 1, `random_factor` is negative, or either factor is not finite.
    #[must_use]
    pub fn new(settings: CircuitBreakerSettings) -> Self {
        assert!(settings.failures_max > 0, "failures_max must be at least 1");
        assert!(
            settings.backoff_factor >= 1.0 && settings.backoff_factor.is_finite(),
            "backoff_factor must be finite and at least 1"
        );
        assert!(
            settings.random_factor >= 0.0 && settings.random_factor.is_finite(),
            "random_factor must be finite and at least 0"
        );
        Self { settings, state: State::Closed { failures: 0 }, period: 0, reset_timeout: settings.reset_timeout }
    }

    /// Requests permission to start a call.
    ///
    /// # Errors
    /// [`CircuitOpen`] if the breaker is open, or half-open with a probe in flight.
    pub fn begin(&mut self, now: Instant) -> Result<Permit, CircuitOpen> {
        if let State::Open { until } = self.state {
            let remaining = until.map_or(Duration::MAX, |until| until.saturating_duration_since(now));
            if !remaining.is_zero() {
                return Err(CircuitOpen { remaining });
            }
            self.enter(State::HalfOpen { is_probing: false });
        }
        if let State::HalfOpen { is_probing } = &mut self.state
            && std::mem::replace(is_probing, true)
        {
            return Err(CircuitOpen { remaining: Duration::ZERO });
        }
        Ok(Permit { period: self.period })
    }

    /// Records the outcome of a call. `chance` must return a random number in `[0, 1)`, which is used for jitter.
    pub fn settle(&mut self, permit: Permit, outcome: CallOutcome, now: Instant, chance: impl FnOnce() -> f64) {
        if permit.period != self.period {
            return;
        }
        match (&mut self.state, outcome) {
            (State::Closed { failures }, CallOutcome::Reached) => *failures = 0,
            (State::Closed { failures }, CallOutcome::NotReached) => {
                *failures += 1;
                if *failures >= self.settings.failures_max {
                    self.open(now, chance());
                }
            }
            (State::HalfOpen { .. }, CallOutcome::Reached) => {
                self.reset_timeout = self.settings.reset_timeout;
                self.enter(State::Closed { failures: 0 });
            }
            (State::HalfOpen { .. }, CallOutcome::NotReached) => self.open(now, chance()),
            // The probe was inconclusive, so allow another.
            (State::HalfOpen { is_probing }, CallOutcome::Abandoned) => *is_probing = false,
            (State::Closed { .. }, CallOutcome::Abandoned) => {}
            (State::Open { .. }, _) => unreachable!("no permit is issued while the breaker is open"),
        }
    }

    /// Returns the state at `now`.
    #[must_use]
    pub fn state(&self, now: Instant) -> CircuitState {
        match self.state {
            State::Closed { .. } => CircuitState::Closed,
            State::Open { until } if until.is_none_or(|until| now < until) => CircuitState::Open,
            State::Open { .. } | State::HalfOpen { .. } => CircuitState::HalfOpen,
        }
    }

    /// Returns the number of consecutive failures, or 0 if the breaker is not closed.
    ///
    /// Akka: `CircuitBreaker.currentFailureCount`.
    #[must_use]
    pub fn failures(&self) -> u32 {
        match self.state {
            State::Closed { failures } => failures,
            State::Open { .. } | State::HalfOpen { .. } => 0,
        }
    }

    fn open(&mut self, now: Instant, chance: f64) {
        self.enter(State::Open { until: now.checked_add(self.reset_timeout) });
        let lengthened = self.settings.backoff_factor * (1.0 + chance * self.settings.random_factor);
        let next = Duration::try_from_secs_f64(self.reset_timeout.as_secs_f64() * lengthened);
        // Not clamped to the maximum: growth stops at the last value below it.
        self.reset_timeout = next.ok().filter(|next| *next < self.settings.reset_timeout_max).unwrap_or(self.reset_timeout);
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        self.period += 1;
    }
}

#[cfg(test)]
mod tests;
