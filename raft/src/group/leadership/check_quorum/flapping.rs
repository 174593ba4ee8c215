//! A leader whose quorum comes and goes falls silent, as one does whose quorum is gone.
//!
//! Where links fail again and again, each new connection brings an answer or two before it is dead. The leader is then never unheard for
//! long, and has a lease only for moments; its followers hear it, and elect nobody (decision 34).
//!
//! Invariants
//! - One outage is no reason, however long: nor is its end.
//! - Nor are slow disks: the quorum is asked a question that waits for none.
//! - An answer does not end this silence, so it is never longer than the shortest of the others.

use super::{Cause, QuorumWatch, SILENT_ELECTIONS};
use crate::runtime;

/// At so many looks the quorum must have been gone.
const GONE_LOOKS_MIN: u32 = 3;
/// A lease at so many looks in a row is one that clients have something of: what was before is forgotten.
const SERVING_LOOKS_MIN: u32 = 2;

/// What a leader finds at a look.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Look {
    /// It has a lease.
    Serves,
    /// It has none, and a quorum has answered since the look before, or does now.
    Heard,
    /// It has none, and no quorum answers.
    Gone,
}

/// The looks since a leader last served for a while.
#[derive(Default)]
struct Looks {
    gone: u32,
    serving_in_a_row: u32,
    has_come_back: bool,
}

impl Looks {
    /// Whether the quorum is gone once more.
    fn is_fickle_after(&mut self, look: Look) -> bool {
        self.serving_in_a_row = if look == Look::Serves { self.serving_in_a_row + 1 } else { 0 };
        match look {
            Look::Serves if self.serving_in_a_row >= SERVING_LOOKS_MIN => *self = Self::default(),
            Look::Serves | Look::Heard => self.has_come_back |= self.gone > 0,
            Look::Gone => self.gone = self.gone.saturating_add(1),
        }
        look == Look::Gone && self.has_come_back && self.gone >= GONE_LOOKS_MIN
    }
}

impl QuorumWatch {
    /// Runs until the group ends.
    pub(super) async fn watch_fickle(&self) {
        let election_max = self.timing.election_max;
        while let Some(term) = self.leading().await {
            if self.turns_fickle(term).await {
                tracing::warn!(
                    term,
                    "a quorum answers this leader only now and then: it is silent for a while, so that a steadier one can be elected"
                );
                self.replicating
                    .silence
                    .fall(Cause::FickleQuorum, term, election_max, runtime::sleep(election_max * SILENT_ELECTIONS))
                    .await;
            }
        }
    }

    /// Looks until the quorum has shown that it comes and goes, or this node leads in the term no more.
    async fn turns_fickle(&self, term: u64) -> bool {
        let (mut looks, mut answered) = (Looks::default(), self.answered());
        while self.leads_in(term) {
            runtime::sleep(self.timing.election_max).await;
            let answered_before = std::mem::replace(&mut answered, self.answered());
            let look = if !self.refuses_writes(term) {
                Look::Serves
            } else if answered != answered_before || self.is_quorum_there().await {
                Look::Heard
            } else {
                Look::Gone
            };
            if looks.is_fickle_after(look) && self.refuses_writes(term) {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::Look::{Gone, Heard, Serves};
    use super::*;

    /// At which look, counted from 0, the leader falls silent.
    fn silent_at(seen: &[Look]) -> Option<usize> {
        let mut looks = Looks::default();
        seen.iter().position(|look| looks.is_fickle_after(*look))
    }

    #[test]
    fn a_quorum_that_is_gone_again_before_the_leader_has_served_for_a_while_is_fickle() {
        assert_eq!(silent_at(&[Gone, Gone, Heard, Gone]), Some(3));
        assert_eq!(silent_at(&[Gone, Serves, Gone, Serves, Gone]), Some(4));
    }

    #[test]
    fn one_outage_slow_disks_and_outages_with_service_between_them_are_not() {
        assert_eq!(silent_at(&[Heard, Gone, Gone, Gone, Gone, Heard, Serves]), None);
        assert_eq!(silent_at(&[Heard; 20]), None);
        assert_eq!(silent_at(&[Gone, Gone, Gone, Serves, Serves, Gone, Gone, Gone]), None);
    }
}
