//! Log lines that would come in crowds: whoever causes them could fill the disk with them.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Between two such lines.
const INTERVAL: Duration = Duration::from_secs(60);

/// When a line was written last.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    /// Whether the line is due again; it is written then.
    pub fn is_due(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| last.elapsed() >= INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_line_comes_at_once_and_then_once_a_minute() {
        let seldom = LogThrottle::default();
        assert!(seldom.is_due() && !seldom.is_due());
        tokio::time::advance(INTERVAL).await;
        assert!(seldom.is_due() && !seldom.is_due());
    }
}
