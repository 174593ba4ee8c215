//! L3: no operation exceeds its deadline.
//!
//! Every call returns a result or an error. The client retries until the outcome is known or the deadline expires. One deadline
//! covers all attempts, the chunks of a large snapshot, and the first response of a recovery.
//!
//! Replays and follows are streams that resume automatically and have no overall time limit. The client abandons a node that is
//! idle for half a deadline, and fails after an outage of a full deadline. A replay is therefore checked by how long its reader
//! waited for the next item. A subscriber may wait indefinitely, because there may be no writes.

use std::time::Duration;

use crate::history::{Call, Operation, Outcome, Response};

/// Checks that every operation ended within its deadline plus `late_max`.
pub(crate) fn check(
    operations: &[Operation],
    deadline: impl Fn(&Operation) -> Duration,
    late_max: Duration,
) -> Result<(), String> {
    for (id, operation) in operations.iter().enumerate() {
        let Some((took, bound)) = taken(operation, deadline(operation)) else { continue };
        if took > bound + late_max {
            return Err(format!("operation {id} took {took:?}, but its limit was {bound:?}: {operation:?}"));
        }
    }
    Ok(())
}

/// The measured time and its limit. `None` if the operation has no limit or has not ended.
fn taken(operation: &Operation, deadline: Duration) -> Option<(Duration, Duration)> {
    match (&operation.call, &operation.outcome) {
        (Call::Follow { .. } | Call::FollowShard { .. } | Call::FollowBeginnings { .. }, _) => None,
        // Worst case: an idle timeout, an outage, and another idle timeout.
        (Call::Replay { .. }, Outcome::Ok(Response::Replayed { waited, .. })) => Some((*waited, 2 * deadline)),
        (Call::Replay { .. }, _) => None,
        _ => Some((operation.ended?.saturating_sub(operation.began), deadline)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Ending, Fresh};

    const DEADLINE: Duration = Duration::from_secs(4);

    fn holds(operation: Operation) -> bool {
        check(&[operation], |_| DEADLINE, Duration::ZERO).is_ok()
    }

    #[test]
    fn call_that_ends_after_its_deadline_is_a_violation_for_any_outcome() {
        for response in [None, Some(Response::Deleted { to: 1 })] {
            let deletion = |ended| {
                let call = Call::DeleteTo { to: 1, permanent: false, epoch: None };
                Operation::of_test((3, ended), call, response.clone())
            };
            assert!(holds(deletion(7)));
            assert!(!holds(deletion(8)));
        }
    }

    #[test]
    fn replay_is_limited_by_its_longest_wait_not_its_duration() {
        let replay = |waited| {
            let (from, to, max, include_deleted, fresh) = (1, u64::MAX, u64::MAX, false, Fresh::Strong);
            let call = Call::Replay { from, to, max, include_deleted, fresh, node: None, after: None, claimed_at: None };
            let response = Response::Replayed {
                events: Vec::new(),
                end: Ending::Whole { highest: 0, deleted_to: 0 },
                waited: Duration::from_secs(waited),
            };
            Operation::of_test((0, 100), call, Some(response))
        };
        assert!(holds(replay(8)));
        assert!(!holds(replay(9)));
    }
}
