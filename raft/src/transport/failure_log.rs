//! Decides when repeated RPC failures to a peer are worth a log line.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use crate::log_throttle::LogThrottle;

/// How long failures must persist to be logged: longer than a restart takes. Failures further apart count as unrelated, because
/// successful stream traffic between them is not seen here.
const LOG_AFTER: Duration = Duration::from_secs(20);

/// Tracks consecutive failures.
#[derive(Default)]
pub(crate) struct FailureLog {
    /// The times of the first and the last failure.
    failures: Mutex<Option<(Instant, Instant)>>,
    throttle: LogThrottle,
}

impl FailureLog {
    /// Records a response from the peer.
    pub fn note_success(&self) {
        *self.failures() = None;
    }

    /// Records a failure. Returns how long the failures have lasted, if that should be logged now.
    pub fn note_failure(&self) -> Option<Duration> {
        let (mut failures, now) = (self.failures(), Instant::now());
        let first = failures.filter(|(_, last)| now - *last < LOG_AFTER).map_or(now, |(first, _)| first);
        *failures = Some((first, now));
        Some(now - first).filter(|lasts| *lasts >= LOG_AFTER && self.throttle.is_due())
    }

    fn failures(&self) -> MutexGuard<'_, Option<(Instant, Instant)>> {
        self.failures.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_persistent_failures_are_logged_and_rate_limited() {
        let failure_log = FailureLog::default();
        let fails_after = async |seconds| {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            failure_log.note_failure().map(|lasts| lasts.as_secs())
        };
        assert_eq!([fails_after(0).await, fails_after(300).await, fails_after(15).await], [None; 3]);
        failure_log.note_success();
        assert_eq!([fails_after(15).await, fails_after(15).await], [None; 2]);
        assert_eq!([fails_after(15).await, fails_after(15).await], [Some(30), None]);
    }
}
