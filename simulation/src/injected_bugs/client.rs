//! Injected client bugs: weakened read consistency, dropped events, and misreported outcomes.

use cairn_client::Freshness;

use super::Bug;
use crate::history::Outcome;

/// `ClientSkips` drops one in this many events.
const SKIPS_ONE_OF: u64 = 50;

/// The consistency that the client requests when the caller wants `wanted`.
pub(crate) fn freshness(bug: Option<Bug>, wanted: Freshness) -> Freshness {
    match (bug, wanted) {
        (Some(Bug::FreshnessDropped), _) | (Some(Bug::AtLeastIgnored), Freshness::AtLeast(_)) => Freshness::Local,
        _ => wanted,
    }
}

/// Whether a subscribing client delivers the event at `position`.
pub(crate) fn shows(bug: Option<Bug>, position: u64) -> bool {
    bug != Some(Bug::ClientSkips) || !position.is_multiple_of(SKIPS_ONE_OF)
}

/// The outcome that the client reports.
pub(crate) fn reported_outcome(bug: Option<Bug>, outcome: Outcome) -> Outcome {
    match (bug, outcome) {
        (Some(Bug::UnknownIsRefused), Outcome::Unknown(why)) => Outcome::NotApplied(why),
        (_, outcome) => outcome,
    }
}
