//! Dates restore points. Times in an archive never decrease, so one date in the future would be given to all later points.

use std::time::Duration;

use tokio::time::Instant;

use crate::agent::micros;

/// How far the agent's clock may be ahead of the other clocks.
const SKEW_MAX: Duration = Duration::from_secs(300);

/// When a restore point was taken.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    /// Microseconds since the Unix epoch, in whole milliseconds.
    pub time: i64,
    pub taken: Instant,
}

impl Stamp {
    /// Uses the agent's clock, unless it is far ahead of both the node's clock and the time that has passed since `previous`.
    pub(super) fn new(agent_time: i64, cluster_time: i64, previous: Option<Self>) -> Self {
        let taken = Instant::now();
        let expected = previous.map(|previous| previous.time.saturating_add(micros(taken - previous.taken) / 1_000 * 1_000));
        let plausible = cluster_time.max(expected.unwrap_or(i64::MIN));
        let ahead = agent_time.saturating_sub(plausible);
        if ahead <= micros(SKEW_MAX) {
            return Self { time: agent_time, taken };
        }
        tracing::warn!(
            seconds = ahead / 1_000_000,
            "this machine's clock is ahead of the cluster's and is ignored; synchronize the clocks"
        );
        Self { time: plausible, taken }
    }
}
