//! Dates restore points by the median of three clocks.
//!
//! A point that is dated too early is restored for a time before its last write. One in the future passes its date on to all later
//! points, because times in an archive never decrease.

use std::time::Duration;

use cairn_api::CLOCK_SKEW_MAX;
use cairn_api::v1::MarkResponse;
use tokio::time::Instant;

use crate::agent::micros;

/// With only two clocks, the later one counts if it is at most this far ahead.
const AHEAD_MAX: Duration = Duration::from_secs(300);

/// When a restore point was taken.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    /// Microseconds since the Unix epoch, in whole milliseconds.
    pub time: i64,
    pub taken: Instant,
}

impl Stamp {
    /// The clocks are the agent's, the node's, and the node's witness or else the time that has passed since `previous`.
    pub(super) fn new(agent: i64, mark: &MarkResponse, previous: Option<Self>) -> Self {
        let node = mark.unix_millis.saturating_mul(1_000);
        let third = mark.witness_unix_millis.map(|millis| millis.saturating_mul(1_000)).or(previous.map(Self::now));
        let (earlier, later) = (agent.min(node), agent.max(node));
        let (trusted, tolerance) = third.map_or((earlier, AHEAD_MAX), |third| (third.clamp(earlier, later), CLOCK_SKEW_MAX));
        // Of clocks that agree the latest counts, so that the point has no later write by any of them.
        let agrees = |time: &i64| time.saturating_sub(trusted) <= micros(tolerance);
        let time = [agent, node].into_iter().filter(agrees).fold(trusted, i64::max);
        let ahead = agent.saturating_sub(time);
        if ahead.saturating_abs() > micros(AHEAD_MAX) {
            tracing::warn!(
                ahead_seconds = ahead / 1_000_000,
                "this machine's clock differs from the cluster's and is ignored; synchronize the clocks"
            );
        }
        Self { time, taken: Instant::now() }
    }

    /// The current time, carried forward on the monotonic clock.
    pub(super) fn now(self) -> i64 {
        self.time.saturating_add(micros(self.taken.elapsed()) / 1_000 * 1_000)
    }
}
