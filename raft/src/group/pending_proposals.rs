//! Pending proposals: commands that a leader has admitted but that are not yet applied or rejected.
//!
//! A resolving read waits for them (see `ops/docs/design/reads.md`).
//!
//! Invariants
//! - The holder of a [`PendingProposal`] proposes its commands in that term or never, and keeps it until the proposal has a
//!   result.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;

/// The pending proposals of one shard on one node.
#[derive(Debug, Default)]
pub struct PendingProposals(watch::Sender<Unresolved>);

#[derive(Debug, Default)]
struct Unresolved {
    numbers: BTreeSet<u64>,
    next_number: u64,
}

/// A guard for commands that a leader has admitted. They count as resolved when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct PendingProposal(Arc<Guard>);

#[derive(Debug)]
struct Guard {
    number: u64,
    term: u64,
    unresolved: watch::Sender<Unresolved>,
}

impl PendingProposals {
    /// Registers a proposal that the leader of `term` has admitted.
    #[must_use]
    pub fn register_proposal(&self, term: u64) -> PendingProposal {
        let mut number = 0;
        // Waiters are not notified: none of them waits for an addition.
        self.0.send_if_modified(|unresolved| {
            number = unresolved.next_number;
            unresolved.next_number += 1;
            unresolved.numbers.insert(number);
            false
        });
        PendingProposal(Arc::new(Guard { number, term, unresolved: self.0.clone() }))
    }

    /// Completes when all proposals registered before this call are resolved. Later ones do not delay it.
    pub fn resolved(&self) -> impl Future<Output = ()> + use<> {
        let mut unresolved = self.0.subscribe();
        let end = unresolved.borrow().next_number;
        // Fails only if no proposal is left.
        async move { drop(unresolved.wait_for(|now| now.numbers.range(..end).next().is_none()).await) }
    }
}

impl PendingProposal {
    /// The term in which it was admitted. It must not be proposed in a later term, because that term's first entry resolves it
    /// for every reader.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.0.term
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.unresolved
            .send_if_modified(|unresolved| unresolved.numbers.remove(&self.number) && self.unresolved.receiver_count() > 0);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn resolved_waits_for_all_clones_of_earlier_proposals_only() {
        let pending_proposals = PendingProposals::default();
        let (first, second) = (pending_proposals.register_proposal(1), pending_proposals.register_proposal(1));
        let mut resolved = Box::pin(pending_proposals.resolved());
        let _later = pending_proposals.register_proposal(1);
        for proposal in [second, first.clone(), first] {
            assert!(resolved.as_mut().now_or_never().is_none());
            drop(proposal);
        }
        assert!(resolved.now_or_never().is_some());
    }
}
