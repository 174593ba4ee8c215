//! Freshness: a read with a minimum sequence number never returns older state, on any node. A recovery never returns state older
//! than its claim.
//!
//! This gives read-your-writes to a reader that knows of a write. J5 to J7 cover linearizable reads.

use crate::check::index::Evidence;
use crate::history::{Call, Ending, Fresh, Outcome, Response};

pub(super) fn check(evidence: &Evidence<'_>) -> Result<(), String> {
    for (id, operation) in evidence.operations.iter().enumerate() {
        let (Call::Highest { fresh: Fresh::AtLeast(number), .. }
        | Call::Replay { fresh: Fresh::AtLeast(number), .. }
        | Call::Replay { claimed_at: Some(number), .. }) = operation.call
        else {
            continue;
        };
        let returned = match &operation.outcome {
            Outcome::Ok(Response::Highest { highest, .. } | Response::Replayed { end: Ending::Whole { highest, .. }, .. }) => {
                *highest
            }
            _ => continue,
        };
        if returned < number {
            let persistence_id = &operation.persistence_id;
            return Err(format!(
                "{persistence_id:?}: operation {id} required sequence number {number} or higher but got {returned}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Operation;

    #[test]
    fn response_below_the_minimum_sequence_number_is_a_violation() {
        let holds = |fresh, highest| {
            let response = Response::Highest { highest, deleted_to: 0, epoch: 0, saves: 0 };
            let operations = [Operation::of_test((0, 1), Call::Highest { fresh, node: Some(2) }, Some(response))];
            check(&Evidence::new(&operations, 1)).is_ok()
        };
        assert!(holds(Fresh::AtLeast(7), 7));
        assert!(!holds(Fresh::AtLeast(7), 6));
        assert!(holds(Fresh::Local, 0));
    }

    #[test]
    fn recovery_that_ends_before_its_claim_is_a_violation() {
        let holds = |highest| {
            let (from, to, max, include_deleted, fresh) = (1, u64::MAX, u64::MAX, false, Fresh::Strong);
            let call = Call::Replay { from, to, max, include_deleted, fresh, node: None, after: None, claimed_at: Some(7) };
            let end = Ending::Whole { highest, deleted_to: highest };
            let response = Response::Replayed { events: Vec::new(), end, waited: std::time::Duration::ZERO };
            check(&Evidence::new(&[Operation::of_test((0, 1), call, Some(response))], 1)).is_ok()
        };
        assert_eq!([6, 7, 8].map(holds), [false, true, true]);
    }
}
