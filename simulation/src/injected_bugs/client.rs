//! Injected client bugs: weakened read consistency, dropped events, and misreported outcomes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_client::{Freshness, PersistenceId, v1};
use prost::Message;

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

/// With `RewindIgnored`, a follower that has resumed at event 2 stays there when it asks for event 1 again.
#[derive(Clone)]
pub(crate) struct RewindEditor {
    /// How the requests from those two events start.
    requests: Option<[Vec<u8>; 2]>,
    has_resumed: Arc<AtomicBool>,
}

impl RewindEditor {
    pub(crate) fn new(bug: Option<Bug>, id: &PersistenceId) -> Self {
        let request = |from| v1::FollowRequest { persistence_id: id.to_string(), from }.encode_to_vec();
        Self { requests: (bug == Some(Bug::RewindIgnored)).then(|| [1, 2].map(request)), has_resumed: Arc::default() }
    }

    /// Edits a chunk that the client sends.
    pub(crate) fn edit(&self, piece: &mut [u8]) {
        let Some([first, resumed]) = &self.requests else { return };
        let find = |request: &[u8]| piece.windows(request.len()).position(|bytes| bytes == request);
        let has_resumed = self.has_resumed.fetch_or(find(resumed).is_some(), Ordering::Relaxed);
        if let Some(at) = find(first).filter(|_| has_resumed) {
            piece[at..at + resumed.len()].copy_from_slice(resumed);
        }
    }
}
