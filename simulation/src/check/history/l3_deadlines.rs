//! L3: no operation outlives its deadline.
//!
//! Contract 1.9: every call ends, and never in silence. The client library tries a call again until its outcome is known or its deadline
//! ends; all its tries, the chunks of a large snapshot and the head of a recovery are within that one deadline.
//!
//! Replays and follows are streams, which last for as long as there is something to read and somebody who reads: their documents promise
//! that they go on by themselves, and no end. What the library does give up is a node that says nothing for half a deadline, and an outage
//! that lasts a whole one. So a replay is held to how long its reader waited for what came next. A follower may wait for ever: nobody need
//! write anything.

use std::time::Duration;

use crate::history::{Answer, Call, Operation, Outcome};

/// Holds the operations of clients to the deadline that their calls had; answers may be so late where they are.
pub(crate) fn check(
    operations: &[Operation],
    deadline: impl Fn(&Operation) -> Duration,
    late_max: Duration,
) -> Result<(), String> {
    for (id, operation) in operations.iter().enumerate() {
        let Some((took, bound)) = taken(operation, deadline(operation)) else { continue };
        if took > bound + late_max {
            return Err(format!("operation {id} took {took:?}, and had {bound:?}: {operation:?}"));
        }
    }
    Ok(())
}

/// How long an operation took of what is bounded, and the bound; none if it goes on.
fn taken(operation: &Operation, deadline: Duration) -> Option<(Duration, Duration)> {
    match (&operation.call, &operation.outcome) {
        (Call::Follow { .. } | Call::FollowShard { .. } | Call::FollowBeginnings { .. }, _) => None,
        // A node that falls silent, an outage, and another node that is silent.
        (Call::Replay { .. }, Outcome::Ok(Answer::Replayed { waited, .. })) => Some((*waited, 2 * deadline)),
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
    fn a_call_that_ends_after_its_deadline_breaks_it_whatever_it_is_told() {
        for answer in [None, Some(Answer::Deleted { to: 1 })] {
            let deletion = |ended| {
                let call = Call::DeleteTo { to: 1, permanent: false, epoch: None };
                Operation::of_test((3, ended), call, answer.clone())
            };
            assert!(holds(deletion(7)));
            assert!(!holds(deletion(8)));
        }
    }

    #[test]
    fn a_replay_may_take_its_time_but_must_not_keep_its_reader_waiting() {
        let replay = |waited| {
            let (from, to, max, include_deleted, fresh) = (1, u64::MAX, u64::MAX, false, Fresh::Strong);
            let call = Call::Replay { from, to, max, include_deleted, fresh, node: None, after: None, claimed_at: None };
            let answer = Answer::Replayed {
                events: Vec::new(),
                end: Ending::Whole { highest: 0, deleted_to: 0 },
                waited: Duration::from_secs(waited),
            };
            Operation::of_test((0, 100), call, Some(answer))
        };
        assert!(holds(replay(8)));
        assert!(!holds(replay(9)));
    }
}
