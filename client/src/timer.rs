//! Deadlines, and cheap timers for them.

pub(crate) mod lazy;
pub(crate) mod shared;

use std::time::Duration;

use tokio::time::Instant;

/// Returns the instant `time` from now, or one in the far future if that overflows.
#[must_use]
pub fn deadline_in(time: Duration) -> Instant {
    let now = Instant::now();
    now.checked_add(time).unwrap_or_else(|| now + FAR_FUTURE)
}

/// Thirty years: longer than any call waits, and still representable by the clock.
const FAR_FUTURE: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
