//! Deadlines, and cheap timers for them.

pub(crate) mod lazy;
pub(crate) mod shared;

use std::time::Duration;

use tokio::time::Instant;

/// So far from now, or as good as never.
#[must_use]
pub fn deadline_in(time: Duration) -> Instant {
    let now = Instant::now();
    now.checked_add(time).unwrap_or_else(|| now + FAR)
}

/// Thirty years: further than any call can wait, and still a moment that clocks can express.
const FAR: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
