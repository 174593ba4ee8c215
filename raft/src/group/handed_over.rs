//! A leader that has handed over in vain steps down.
//!
//! From the hand-over on openraft's leader takes nothing and says nothing, until it hears of a later term. A successor that answers and cannot
//! call never tells it of one; where the two are needed for a quorum nobody would lead again. So it casts the vote that it was not asked for,
//! which ends its term, and stands for election as any follower does.
//!
//! Invariant: that vote counts for nobody. It is a promise to vote for none below it; who asks for it has its log compared as ever.

use std::time::Duration;

use cairn_machine::NodeId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteRequest;

use super::RaftGroup;
use crate::runtime;
use crate::type_config::Ballot;

/// Gives a successor so long to end `term`.
pub(super) async fn step_down_unless_succeeded(raft: RaftGroup, term: u64, successor: NodeId, patience: Duration) {
    runtime::sleep(patience).await;
    let leads_on = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state == ServerState::Leader && metrics.current_term == term
    };
    if !leads_on {
        return;
    }
    tracing::warn!(term, %successor, "nothing is heard of the successor: this leader steps down, and may be elected again");
    // It has appended nothing since the hand-over. A core that has stopped leads nobody.
    let Ok(last_log_id) = raft.with_raft_state(|state| state.log_ids.last().copied()).await else { return };
    let vote = Ballot::new(term + 1, successor.0);
    drop(raft.vote(VoteRequest { vote, last_log_id, leadership_transfer: true }).await);
}
