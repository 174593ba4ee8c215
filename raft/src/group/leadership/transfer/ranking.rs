//! Successor ranking for leadership transfer.
//!
//! There are two rankings. A leader that must leave takes any voter. A leader with a full disk still serves reads and deletions,
//! so it stays unless a successor is an improvement. In both, the last of several equal candidates wins.

use cairn_machine::NodeId;

use crate::status::is_majority;
use crate::transport::peers::Fitness;

/// A voter that could take over.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub node_id: NodeId,
    /// The last log index known to be replicated to it.
    pub matched: Option<u64>,
    /// Whether it has enough of the log to take over now.
    pub is_caught_up: bool,
    /// `None` if it did not respond to the probe.
    pub fitness: Option<Fitness>,
}

impl Candidate {
    /// Its fitness, where no response counts as not serving.
    pub fn known_fitness(&self) -> Fitness {
        self.fitness.unwrap_or(Fitness::NotServing)
    }
}

/// Ranks by, in order: serves clients, is caught up, fitness, matched index.
///
/// Serving clients does not count while the leader's disk is stalled, because a lagging follower needs that disk to catch up.
pub(super) fn best(candidates: &[Candidate], is_disk_stalled: bool) -> Option<Candidate> {
    candidates.iter().copied().max_by_key(|candidate| {
        let fitness = candidate.known_fitness();
        (is_disk_stalled || fitness != Fitness::NotServing, candidate.is_caught_up, fitness, candidate.matched)
    })
}

/// Excludes voters that report not serving clients, and ranks the rest by, in order: is caught up, fitness, matched index.
///
/// Being caught up comes first because a follower that waits for a checkpoint still reports itself as fit. Clients may never find
/// a successor whose address has changed, so it is chosen only if it could accept writes: that needs responses from a majority of
/// `voters`.
pub(super) fn best_for_full_disk(candidates: &[Candidate], voters: usize) -> Option<Candidate> {
    let serving = || candidates.iter().copied().filter(|candidate| candidate.fitness != Some(Fitness::NotServing));
    let best = serving().max_by_key(|candidate| (candidate.is_caught_up, candidate.fitness, candidate.matched))?;
    let accepts_writes = is_majority(serving().filter(|candidate| candidate.fitness.is_some()).count(), voters);
    (accepts_writes || best.fitness != Some(Fitness::Moved)).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Fitness::{Degraded, Fit, Moved, NotServing};

    /// Fitness, whether it is caught up, and matched index.
    type Row = (Option<Fitness>, bool, u64);

    fn candidates(rows: &[Row]) -> Vec<Candidate> {
        let candidate = |(id, &(fitness, is_caught_up, matched))| Candidate {
            node_id: NodeId(id),
            matched: Some(matched),
            is_caught_up,
            fitness,
        };
        (1..).zip(rows).map(candidate).collect()
    }

    #[test]
    fn each_ranking_picks_its_successor() {
        // The winner for: a leader that must leave, one with a stalled disk, one with a full disk.
        let cases: [(&[Row], [Option<u64>; 3]); 12] = [
            (&[], [None, None, None]),
            (&[(Some(Fit), true, 9), (Some(Fit), true, 8)], [Some(1), Some(1), Some(1)]),
            (&[(Some(Fit), true, 9), (Some(Fit), true, 9)], [Some(2), Some(2), Some(2)]),
            (&[(Some(Fit), true, 8), (Some(Degraded), true, 9)], [Some(1), Some(1), Some(1)]),
            (&[(Some(Degraded), true, 1), (Some(Fit), false, 9)], [Some(1), Some(1), Some(1)]),
            (&[(Some(NotServing), true, 9), (Some(Fit), false, 1)], [Some(2), Some(1), Some(2)]),
            (&[(None, true, 9), (Some(Fit), false, 1)], [Some(2), Some(1), Some(1)]),
            (&[(Some(NotServing), true, 9)], [Some(1), Some(1), None]),
            (&[(None, true, 9)], [Some(1), Some(1), Some(1)]),
            (&[(Some(Moved), true, 9)], [Some(1), Some(1), None]),
            (&[(Some(Moved), true, 9), (None, true, 9)], [Some(1), Some(1), None]),
            (&[(Some(Moved), true, 9), (Some(Fit), false, 1)], [Some(1), Some(1), Some(1)]),
        ];
        for (rows, expected) in cases {
            let candidates = candidates(rows);
            let winners = [best(&candidates, false), best(&candidates, true), best_for_full_disk(&candidates, 3)];
            assert_eq!(winners.map(|winner| winner.map(|winner| winner.node_id.0)), expected, "{rows:?}");
        }
    }
}
