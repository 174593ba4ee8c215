//! A leader that has handed over in vain steps down (decision 59).
//!
//! From the hand-over on openraft's leader takes nothing and says nothing, until it hears of a later term. A successor that answers and cannot
//! call never tells it of one; where the two are needed for a quorum nobody would lead again. So it votes in the next term for a node that
//! there is not, which ends its own, and stands for election as any follower does.
//!
//! Invariant: that ballot is below every other one of its term. It elects nobody, keeps nobody from being elected, and deposes nobody who was.

use std::time::Duration;

use cairn_machine::NodeId;
use openraft::raft::VoteRequest;

use super::RaftGroup;
use crate::runtime;
use crate::type_config::Ballot;

/// No node has this id, and each has a greater one.
const NOBODY: u64 = 0;

/// Gives a successor so long to end the term that this node leads under a ballot.
pub(super) async fn step_down_unless_succeeded(raft: RaftGroup, led: Ballot, successor: NodeId, patience: Duration) {
    runtime::sleep(patience).await;
    let state = raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await;
    // A core that has stopped leads nobody.
    let Some((_, last_log_id)) = state.ok().filter(|(now, _)| *now == led) else { return };
    let term = led.leader_id.term;
    tracing::warn!(term, %successor, "nothing is heard of the successor: this leader steps down, and may be elected again");
    drop(raft.vote(VoteRequest { vote: Ballot::new(term + 1, NOBODY), last_log_id, leadership_transfer: true }).await);
}
