//! Injectable wall clock, so that the simulation can control it. Everything else measures time with `tokio::time`.

mod cluster;

use cairn_machine::Timestamp;

pub(crate) use cluster::{Certainty, ClusterClock};

/// A source of wall-clock time. Nodes compare theirs, and a leader replicates the median in each log entry.
pub trait Clock: Send + Sync + 'static {
    /// Microseconds since the Unix epoch. The value may jump: the state machine keeps stored timestamps non-decreasing.
    fn now(&self) -> Timestamp;
}

/// The operating system's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "this component is the only source of wall-clock time")]
    fn now(&self) -> Timestamp {
        // Clamps times before 1970 or after the year 294,000.
        let elapsed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        Timestamp(i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX))
    }
}
