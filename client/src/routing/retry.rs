//! Retry policy: exponential backoff with jitter.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use cairn_api::v1::Reason;
use tokio::time::Instant;

use crate::error::Error;
use crate::limits::{
    HINTS_FOLLOWED_MAX, RETRIES_UNSENT_QUICK_MAX, RETRY_AFTER_FACTOR_MAX, RETRY_DELAY_MAX, RETRY_DELAY_MIN,
    RETRY_DELAY_UNSENT_MAX,
};
use crate::transport::attempt::Failed;

/// Computes the delays between the attempts of one call. The jitter is seeded.
pub(crate) struct Retry {
    delays: ExponentialBackoff,
    /// Used while no leader is reachable. It is a separate backoff because a new leader rejects writes for a few milliseconds,
    /// until a quorum acknowledges it, and that rejection must not incur the maximum delay.
    unsent_delays: ExponentialBackoff,
    unsent: u32,
    hints_followed: u32,
    /// What a node responded to the previous attempt, unless that was a redirect.
    response: Option<String>,
}

impl Retry {
    pub(crate) fn new(seed: u64) -> Self {
        let delays = ExponentialBuilder::new()
            .with_min_delay(RETRY_DELAY_MIN)
            .with_max_delay(RETRY_DELAY_MAX)
            .with_factor(2.0)
            .with_jitter()
            .with_jitter_seed(seed)
            .without_max_times();
        Self { delays: delays.build(), unsent_delays: delays.build(), unsent: 0, hints_followed: 0, response: None }
    }

    /// Returns the delay to apply after this failure.
    pub(crate) fn delay(&mut self, failed: &Failed) -> Duration {
        let requested = match failed {
            Failed::Responded(failure) if failure.leader.is_some() && self.hints_followed < HINTS_FOLLOWED_MAX => {
                self.hints_followed += 1;
                return Duration::ZERO;
            }
            Failed::Responded(failure) => failure.retry_after().unwrap_or_default().min(RETRY_DELAY_MAX * RETRY_AFTER_FACTOR_MAX),
            Failed::NotSent(_) => {
                self.unsent = self.unsent.saturating_add(1);
                let delay = next(&mut self.unsent_delays);
                return if self.unsent <= RETRIES_UNSENT_QUICK_MAX { delay.min(RETRY_DELAY_UNSENT_MAX) } else { delay };
            }
            Failed::Refused(_) | Failed::Lost(_) => Duration::ZERO,
        };
        next(&mut self.delays).max(requested)
    }

    /// Sleeps until the next attempt. Returns `false` immediately if that would be at or after the deadline.
    pub(crate) async fn wait(&mut self, failed: &Failed, deadline: Instant) -> bool {
        let next_attempt = Instant::now() + self.delay(failed);
        if next_attempt >= deadline {
            return false;
        }
        self.response = match failed {
            Failed::Responded(failure) if failure.reason() != Reason::NotLeader => Some(failure.message.clone()),
            _ => None,
        };
        tokio::time::sleep_until(next_attempt).await;
        true
    }

    /// The error of a call that has run out of time. If the deadline has cut its last attempt short, the previous one names the cause.
    pub(crate) fn deadline_error(&self, failed: &Failed, may_be_applied: bool) -> Error {
        match (failed, &self.response) {
            (Failed::Lost(last) | Failed::NotSent(last), Some(cause)) => {
                Failed::Lost(format!("{cause}; the last attempt: {last}")).deadline_error(may_be_applied)
            }
            _ => failed.deadline_error(may_be_applied),
        }
    }
}

fn next(delays: &mut ExponentialBackoff) -> Duration {
    delays.next().unwrap_or(RETRY_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::Failure;

    use super::*;

    #[test]
    fn backoff_starts_from_the_minimum_after_an_outage() {
        let mut retry = Retry::new(1);
        let unsent = Failed::NotSent("no leader".to_owned());
        assert!((0..20).all(|_| retry.delay(&unsent) <= RETRY_DELAY_UNSENT_MAX));
        let refused = Failed::Responded(Box::new(Failure::new(Reason::NoLeader, "not yet")));
        let delays: Vec<_> = (0..10).map(|_| retry.delay(&refused)).collect();
        assert!(delays[0] <= 2 * RETRY_DELAY_MIN && delays[9] >= RETRY_DELAY_MAX, "{delays:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_during_an_attempt_keeps_the_cause_of_the_previous_one() {
        let (mut retry, timed_out) = (Retry::new(1), Failed::Lost("timed out".to_owned()));
        for (reason, expected) in
            [(Reason::Unavailable, "the cause; the last attempt: timed out"), (Reason::NotLeader, "timed out")]
        {
            let deadline = Instant::now() + Duration::from_secs(60);
            assert!(retry.wait(&Failure::new(reason, "the cause").into(), deadline).await);
            assert!(!retry.wait(&timed_out, Instant::now()).await);
            assert_eq!(retry.deadline_error(&timed_out, false), Error::Unavailable { message: expected.to_owned() });
            assert_eq!(retry.deadline_error(&timed_out, true), Error::Unknown { message: expected.to_owned() });
        }
    }

    #[test]
    fn retries_slow_down_in_a_long_outage() {
        let mut retry = Retry::new(1);
        let unsent = Failed::NotSent("no leader".to_owned());
        let delays: Vec<_> = (0..100).map(|_| retry.delay(&unsent)).collect();
        assert!(delays[49] <= RETRY_DELAY_UNSENT_MAX && delays[50..].iter().all(|delay| *delay >= RETRY_DELAY_MAX), "{delays:?}");
    }
}
