//! The original time and writer of an imported event, and ranges of event times.

use crate::event::Invalid;
use crate::ids::{Timestamp, WriterId};

/// How far an original time may be ahead of the cluster's. It may come from another machine's clock.
const SKEW_MICROS_MAX: i64 = 5_000_000;

/// Where an imported event comes from. Readers get these values in place of the import's own. They are only data: fencing and
/// retries use the importer's id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// When the event was first stored. `None` uses the time of the import.
    pub timestamp: Option<Timestamp>,
    /// Who first stored it. `None` uses the importer's id.
    pub writer: Option<WriterId>,
}

/// An inclusive range of event times. It is empty if `since` is after `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeRange {
    /// The earliest time.
    pub since: Timestamp,
    /// The latest time.
    pub until: Timestamp,
}

impl TimeRange {
    /// Every time.
    pub const ALL: Self = Self { since: Timestamp(i64::MIN), until: Timestamp(i64::MAX) };
    /// No time.
    pub const EMPTY: Self = Self { since: Timestamp(i64::MAX), until: Timestamp(i64::MIN) };

    /// The range between two optional bounds.
    #[must_use]
    pub fn between(since: Option<Timestamp>, until: Option<Timestamp>) -> Self {
        Self { since: since.unwrap_or(Self::ALL.since), until: until.unwrap_or(Self::ALL.until) }
    }

    /// The range of one time.
    #[must_use]
    pub fn at(time: Timestamp) -> Self {
        Self { since: time, until: time }
    }

    /// Whether `time` is in the range. An unknown time is not old, so a range with only an upper bound does not have it.
    #[must_use]
    pub fn contains(self, time: Timestamp) -> bool {
        self.since <= time && time <= self.until && (time.is_known() || self == Self::ALL || self.since != Self::ALL.since)
    }

    /// Whether some time is in both ranges.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.since.max(other.since) <= self.until.min(other.until)
    }

    /// The smallest range that includes both.
    #[must_use]
    pub fn including(self, other: Self) -> Self {
        Self { since: self.since.min(other.since), until: self.until.max(other.until) }
    }

    /// Checks original times against the time `now`.
    ///
    /// # Errors
    /// If one is before 1970 or in the future.
    pub fn check_is_past(self, now: Timestamp) -> Result<(), Invalid> {
        let reason = if self.since.0 < 0 {
            "it is before 1970"
        } else if self.until.0 > now.0.saturating_add(SKEW_MICROS_MAX) {
            "it is in the future; check its unit and the clocks"
        } else {
            return Ok(());
        };
        Err(Invalid::Field { field: "original time", reason })
    }
}
