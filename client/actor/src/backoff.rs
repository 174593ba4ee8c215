//! Exponential backoff with jitter, so that callers that failed together do not retry together.

use std::time::Duration;

/// A zero delay would busy-loop on an immediate failure, and a paused clock would never reach the retry deadline.
const DELAY_MIN: Duration = Duration::from_millis(1);

/// Exponential backoff settings. The delay doubles with each retry.
///
/// Akka: `BackoffOpts`, `SupervisorStrategy.restartWithBackoff`
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// The delay before the first retry.
    pub first: Duration,
    /// The maximum delay, before jitter is added.
    pub longest: Duration,
    /// The maximum random fraction of the delay to add, from 0 to 1.
    pub jitter: f64,
}

impl Backoff {
    /// Panics if a setting is out of range.
    pub(crate) fn check(&self) {
        assert!((0.0..=1.0).contains(&self.jitter), "the jitter of a backoff must be from 0 to 1");
    }

    /// Returns the delay before a retry, given the number of earlier retries and a uniformly distributed `random` value. The
    /// delay is at least 1 ms.
    pub(crate) fn delay(&self, retries_before: u32, random: u64) -> Duration {
        let doubled = self.first.saturating_mul(2_u32.saturating_pow(retries_before));
        // An `f64` has 53 bits of precision.
        let fraction = (random >> 11) as f64 / (1_u64 << 53) as f64;
        let seconds = doubled.min(self.longest).as_secs_f64() * (1.0 + self.jitter * fraction);
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX).max(DELAY_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff { first: Duration::from_millis(100), longest: Duration::from_secs(1), jitter: 0.2 };

    #[test]
    fn delay_doubles_up_to_maximum() {
        let delays: Vec<_> = (0..6).map(|retries| BACKOFF.delay(retries, 0).as_millis()).collect();
        assert_eq!(delays, [100, 200, 400, 800, 1000, 1000]);
        assert_eq!(BACKOFF.delay(u32::MAX, 0), Duration::from_secs(1));
        assert_eq!(Backoff { first: Duration::MAX, longest: Duration::MAX, ..BACKOFF }.delay(1, u64::MAX), Duration::MAX);
    }

    #[test]
    fn jitter_adds_at_most_its_fraction() {
        assert!(BACKOFF.delay(0, u64::MAX) <= Duration::from_millis(120));
        assert!(BACKOFF.delay(0, u64::MAX) > Duration::from_millis(119));
    }

    #[test]
    fn out_of_range_jitter_is_refused() {
        let is_refused = |jitter| std::panic::catch_unwind(|| Backoff { jitter, ..BACKOFF }.check()).is_err();
        assert_eq!([f64::NAN, -0.1, 0.0, 1.0, 20.0].map(is_refused), [true, true, false, false, true]);
    }
}
