//! When to try again, and when not.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio::time::Instant;

use crate::limits::{
    HINTS_FOLLOWED_MAX, RETRIES_UNSENT_QUICK_MAX, RETRY_DELAY_ASKED_FACTOR, RETRY_DELAY_MAX, RETRY_DELAY_MIN,
    RETRY_DELAY_UNSENT_MAX,
};
use crate::routing::attempt::Failed;

/// Delays between tries: growing, with jitter from a seed, and never beyond the deadline.
pub(crate) struct Retry {
    delays: ExponentialBackoff,
    /// While there is nobody to send to. They grow by themselves: a new leader refuses writes until a quorum has heard of it, and who
    /// comes within those milliseconds must not be sent away for the longest delay.
    unsent_delays: ExponentialBackoff,
    unsent: u32,
    hints_followed: u32,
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
        Self { delays: delays.build(), unsent_delays: delays.build(), unsent: 0, hints_followed: 0 }
    }

    /// How long to wait after this failure.
    pub(crate) fn delay(&mut self, failed: &Failed) -> Duration {
        let asked = match failed {
            Failed::Answered(failure) if failure.leader.is_some() && self.hints_followed < HINTS_FOLLOWED_MAX => {
                self.hints_followed += 1;
                return Duration::ZERO;
            }
            Failed::Answered(failure) => {
                failure.retry_after().unwrap_or_default().min(RETRY_DELAY_MAX * RETRY_DELAY_ASKED_FACTOR)
            }
            Failed::NotSent(_) => {
                self.unsent = self.unsent.saturating_add(1);
                let delay = next(&mut self.unsent_delays);
                return if self.unsent <= RETRIES_UNSENT_QUICK_MAX { delay.min(RETRY_DELAY_UNSENT_MAX) } else { delay };
            }
            Failed::Lost(_) => Duration::ZERO,
        };
        next(&mut self.delays).max(asked)
    }

    /// Waits before the next try; false if the deadline leaves no time for one.
    pub(crate) async fn wait(&mut self, failed: &Failed, deadline: Instant) -> bool {
        let next_try = Instant::now() + self.delay(failed);
        if next_try >= deadline {
            return false;
        }
        tokio::time::sleep_until(next_try).await;
        true
    }
}

fn next(delays: &mut ExponentialBackoff) -> Duration {
    delays.next().unwrap_or(RETRY_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::{Failure, Reason};

    use super::*;

    #[test]
    fn the_first_refusal_after_an_outage_costs_the_shortest_delay_and_many_cost_the_longest() {
        let mut retry = Retry::new(1);
        let unsent = Failed::NotSent("nobody leads".to_owned());
        assert!((0..20).all(|_| retry.delay(&unsent) <= RETRY_DELAY_UNSENT_MAX));
        let refused = Failed::Answered(Box::new(Failure::new(Reason::NoLeader, "not yet")));
        let delays: Vec<_> = (0..10).map(|_| retry.delay(&refused)).collect();
        assert!(delays[0] <= 2 * RETRY_DELAY_MIN && delays[9] >= RETRY_DELAY_MAX, "{delays:?}");
    }

    #[test]
    fn in_a_long_outage_a_call_tries_a_few_times_a_second() {
        let mut retry = Retry::new(1);
        let unsent = Failed::NotSent("nobody leads".to_owned());
        let delays: Vec<_> = (0..100).map(|_| retry.delay(&unsent)).collect();
        assert!(delays[49] <= RETRY_DELAY_UNSENT_MAX && delays[50..].iter().all(|delay| *delay >= RETRY_DELAY_MAX), "{delays:?}");
    }
}
