//! Rate limiter for log lines that would otherwise come in bursts and could fill the disk.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between two lines.
const INTERVAL: Duration = Duration::from_secs(60);

/// Limits a log line to one per minute.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    /// Whether the line may be logged now. If so, records it as logged.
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
    async fn first_line_is_due_immediately_then_once_a_minute() {
        let throttle = LogThrottle::default();
        assert!(throttle.is_due() && !throttle.is_due());
        tokio::time::advance(INTERVAL).await;
        assert!(throttle.is_due() && !throttle.is_due());
    }
}
