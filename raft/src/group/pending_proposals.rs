//! What a leader has taken in, and of which it cannot say yet whether it is stored: a settling read waits for that (decision 57).
//!
//! Invariants
//! - Who holds an [`PendingProposal`] proposes its commands in the term of it or never, and keeps it until the group has answered the proposal.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;

/// The intakes of one shard on one node.
#[derive(Debug, Default)]
pub struct PendingProposals(watch::Sender<Unsettled>);

#[derive(Debug, Default)]
struct Unsettled {
    numbers: BTreeSet<u64>,
    next_number: u64,
}

/// Stands for commands from when a leader has taken them in. They are settled when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct PendingProposal(Arc<Held>);

#[derive(Debug)]
struct Held {
    number: u64,
    term: u64,
    unsettled: watch::Sender<Unsettled>,
}

impl PendingProposals {
    /// One more, by the leader of a term.
    #[must_use]
    pub fn take_in(&self, term: u64) -> PendingProposal {
        let mut number = 0;
        // Nobody waits for more to come.
        self.0.send_if_modified(|unsettled| {
            number = unsettled.next_number;
            unsettled.next_number += 1;
            unsettled.numbers.insert(number);
            false
        });
        PendingProposal(Arc::new(Held { number, term, unsettled: self.0.clone() }))
    }

    /// Ready when all that were taken in before this call are settled, whatever comes after it.
    pub fn settled(&self) -> impl Future<Output = ()> + use<> {
        let mut unsettled = self.0.subscribe();
        let end = unsettled.borrow().next_number;
        // It fails only where no intake is left.
        async move { drop(unsettled.wait_for(|now| now.numbers.range(..end).next().is_none()).await) }
    }
}

impl PendingProposal {
    /// The term in which it was taken in. The first entry of a later one settles it for every reader, so that it must not be proposed then.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.0.term
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.unsettled
            .send_if_modified(|unsettled| unsettled.numbers.remove(&self.number) && self.unsettled.receiver_count() > 0);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_reader_waits_for_every_clone_of_every_earlier_intake_and_for_no_later_one() {
        let intakes = PendingProposals::default();
        let (first, second) = (intakes.take_in(1), intakes.take_in(1));
        let mut settled = Box::pin(intakes.settled());
        let _later = intakes.take_in(1);
        for intake in [second, first.clone(), first] {
            assert!(settled.as_mut().now_or_never().is_none());
            drop(intake);
        }
        assert!(settled.now_or_never().is_some());
    }
}
