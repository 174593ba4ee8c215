//! R9: a node's vote never goes back, in a life or after a restart, and neither does that it won.
//!
//! Raft, section 5.1, persistent state, and section 5.2: one vote a term, which here means that votes rise in the order of ballots.

use cairn_machine::ShardId;
use cairn_node::GroupStatus;

use super::past::Past;
use super::{Ballot, Checked, Known, ballot_of, rises};

pub(super) fn look(node: u64, past: &Past, status: &GroupStatus) -> Checked {
    let vote = (ballot_of(status), status.vote.is_elected);
    rises("R9", (node, status.shard), "the vote", (past.ballot, past.is_elected), vote)
}

/// A vote became durable.
pub(super) fn durable(known: &Known, node: u64, shard: ShardId, vote: (Ballot, bool)) -> Checked {
    let before = known.durable.get(&(node, shard)).and_then(|durable| durable.vote);
    rises("R9", (node, shard), "the vote on disk", before, Some(vote))
}
