//! R9: a node's vote never regresses, even across restarts, and a vote that is known to have won stays so.
//!
//! Raft paper, sections 5.1 (persistent state) and 5.2 (one vote per term). Here that means that votes increase in ballot order.

use cairn_machine::ShardId;
use cairn_node::internals::GroupStatus;

use super::progress::Progress;
use super::{Ballot, Checked, Observed, ballot_of, check_monotonic};

pub(super) fn check_status(node: u64, progress: &Progress, status: &GroupStatus) -> Checked {
    let vote = (ballot_of(status), status.vote.is_elected);
    check_monotonic("R9", (node, status.shard), "the vote", (progress.ballot, progress.is_elected), vote)
}

/// Checks a vote that became durable.
pub(super) fn durable(observed: &Observed, node: u64, shard: ShardId, vote: (Ballot, bool)) -> Checked {
    let before = observed.durable.get(&(node, shard)).and_then(|durable| durable.vote);
    check_monotonic("R9", (node, shard), "the vote on disk", before, Some(vote))
}
