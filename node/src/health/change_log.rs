//! Flap damping for log lines that report a state: a token bucket per state.
//!
//! Changes are logged immediately until the bucket is empty. After that they are counted, and the current state is logged with
//! each new token. So the last line is never out of date for longer than [`REFILL_INTERVAL`].

use std::time::Duration;

use tokio::time::Instant;

/// Lines that may be logged without delay.
const BURST: u32 = 10;
/// The time to earn another line.
const REFILL_INTERVAL: Duration = Duration::from_secs(30);

/// Decides when the changes of one state are logged.
pub(crate) struct ChangeLog<T> {
    state: T,
    /// Changes since the last line.
    changes: u64,
    /// When the bucket will be full again.
    full_at: Instant,
}

/// Permission to log the current state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// The number of changes that got no line, if any.
    pub suppressed: Option<u64>,
}

impl<T: PartialEq> ChangeLog<T> {
    /// Starts from a state that needs no line.
    pub(crate) fn new(state: T) -> Self {
        Self { state, changes: 0, full_at: Instant::now() }
    }

    /// The state last observed.
    pub(crate) fn state(&self) -> &T {
        &self.state
    }

    /// Records the current state, and says whether to log it. Call this regularly, also while nothing changes.
    pub(crate) fn observe(&mut self, state: T) -> Option<Line> {
        self.changes += u64::from(state != self.state);
        self.state = state;
        let now = Instant::now();
        if self.changes == 0 || self.full_at > now + REFILL_INTERVAL * (BURST - 1) {
            return None;
        }
        self.full_at = self.full_at.max(now) + REFILL_INTERVAL;
        let suppressed = std::mem::take(&mut self.changes) - 1;
        Some(Line { suppressed: (suppressed > 0).then_some(suppressed) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_change_is_logged_once() {
        let mut log = ChangeLog::new(true);
        let logged = [true, false, false, true, true].map(|state| log.observe(state).map(|line| line.suppressed));
        assert_eq!(logged, [None, Some(None), None, Some(None), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn flapping_is_damped_and_the_final_state_is_logged() {
        let (mut log, mut lines) = (ChangeLog::new(true), Vec::new());
        // Ten minutes with a change every second, then ten without.
        for second in 0..1_200 {
            let is_up = second >= 600 || second % 2 == 1;
            lines.extend(log.observe(is_up).map(|line| (is_up, 1 + line.suppressed.unwrap_or(0))));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(lines.len(), 10 + 20);
        assert_eq!(lines.iter().map(|(_, changes)| changes).sum::<u64>(), 600);
        assert_eq!(lines.last().map(|(is_up, _)| *is_up), Some(true));
        assert!((0..10).all(|change| log.observe(change % 2 == 1).is_some()), "the bucket is full again");
    }
}
