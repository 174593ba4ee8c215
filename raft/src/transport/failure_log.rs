//! When it is worth a log line that calls to a peer fail.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use crate::log_throttle::LogThrottle;

/// Longer than a restart takes. Failures that are as far apart have nothing to do with each other: what a stream carries between them is not seen here.
const TOLD_AFTER: Duration = Duration::from_secs(20);

/// Failures in a row.
#[derive(Default)]
pub(crate) struct PeerSilence {
    /// When the first and the last one were.
    failures: Mutex<Option<(Instant, Instant)>>,
    told: LogThrottle,
}

impl PeerSilence {
    /// The peer has answered.
    pub fn end(&self) {
        *self.failures() = None;
    }

    /// Another call has failed. Gives how long that has been so, if it is to be told now.
    pub fn goes_on(&self) -> Option<Duration> {
        let (mut failures, now) = (self.failures(), Instant::now());
        let first = failures.filter(|(_, last)| now - *last < TOLD_AFTER).map_or(now, |(first, _)| first);
        *failures = Some((first, now));
        Some(now - first).filter(|lasts| *lasts >= TOLD_AFTER && self.told.is_due())
    }

    fn failures(&self) -> MutexGuard<'_, Option<(Instant, Instant)>> {
        self.failures.lock().expect("no one panics while holding it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_failures_that_go_on_without_an_answer_or_a_pause_are_told_and_those_seldom() {
        let silence = PeerSilence::default();
        let fails_after = async |seconds| {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            silence.goes_on().map(|lasts| lasts.as_secs())
        };
        assert_eq!([fails_after(0).await, fails_after(300).await, fails_after(15).await], [None; 3]);
        silence.end();
        assert_eq!([fails_after(15).await, fails_after(15).await], [None; 2]);
        assert_eq!([fails_after(15).await, fails_after(15).await], [Some(30), None]);
    }
}
