//! R12, for losses that startup repairs before the first sample: a node finds its state store lost only if a fault removed it.
//!
//! Such a node fetches the store from a peer and then looks healthy. If all nodes lost theirs together, the data would be gone.
//! Runs in which a fault removed any store are not checked, because marks do not identify the node.

use std::collections::BTreeMap;

use crate::fault::{Fault, Loss};
use crate::trace::STATE_STORE_LOST;

/// Describes the violation, if any, given a run's marks and the faults that took effect.
pub(crate) fn unexplained_loss(
    marks: &BTreeMap<&'static str, u64>,
    faults: &BTreeMap<&'static str, u64>,
) -> Option<&'static str> {
    let is_explained = faults.contains_key(Fault::kind_of_loss(Loss::Tables));
    let is_found = marks.get(STATE_STORE_LOST).is_some_and(|times| *times > 0);
    (is_found && !is_explained).then_some("a node found its state store lost, but no fault removed it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_store_loss_without_a_fault_is_a_violation() {
        let is_found = |times, loss| {
            unexplained_loss(&BTreeMap::from([(STATE_STORE_LOST, times)]), &BTreeMap::from([(Fault::kind_of_loss(loss), 1)]))
                .is_some()
        };
        assert!(is_found(1, Loss::Flipped));
        assert!(!is_found(1, Loss::Tables) && !is_found(0, Loss::Flipped));
    }
}
