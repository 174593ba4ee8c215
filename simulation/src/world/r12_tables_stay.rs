//! R12, for what a start makes good before anybody looks: a node finds its tables lost only where the world has taken them.
//!
//! It fetches them from a peer then, and looks as if it had never lost them. Where all nodes did so at once, nobody would have them.
//! A run in which the world has taken those of any node is not judged: marks do not say whose they are.

use std::collections::BTreeMap;

use crate::fault::{Fault, Loss};
use crate::trace::TABLES_LOST;

/// What is wrong with a run that has come by these marks, and in which these faults have struck.
pub(super) fn lost_by_itself(marks: &BTreeMap<&'static str, u64>, faults: &BTreeMap<&'static str, u64>) -> Option<&'static str> {
    let is_explained = faults.contains_key(Fault::kind_of_loss(Loss::Tables));
    let is_found = marks.get(TABLES_LOST).is_some_and(|times| *times > 0);
    (is_found && !is_explained).then_some("a node has found its tables lost, which nobody has taken")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_that_are_lost_where_none_were_taken_are_found() {
        let is_found = |times, loss| {
            lost_by_itself(&BTreeMap::from([(TABLES_LOST, times)]), &BTreeMap::from([(Fault::kind_of_loss(loss), 1)])).is_some()
        };
        assert!(is_found(1, Loss::Flipped));
        assert!(!is_found(1, Loss::Tables) && !is_found(0, Loss::Flipped));
    }
}
