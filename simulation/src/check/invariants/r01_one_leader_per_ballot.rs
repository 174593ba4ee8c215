//! R1: only the node that a ballot names leads in it, and a quorum has durably voted for that ballot or a higher one.
//!
//! Raft paper, section 5.2, "election safety". A vote is durable before it is sent (section 5.1, persistent state).

use cairn_node::internals::{GroupStatus, Role};

use super::{Checked, Observed, ballot_of, is_leader, violation};

pub(super) fn check_status(observed: &Observed, node: u64, status: &GroupStatus) -> Checked {
    let ballot = ballot_of(status);
    if status.role == Role::Leader && status.vote.is_elected && ballot.node != node {
        return violation("R1", format!("node {node} leads {} with {ballot:?}, which names another node", status.shard));
    }
    if !is_leader(node, status) || observed.leaders.contains(&(status.shard, ballot)) {
        return Ok(());
    }
    match observed.holders(status.shard, |durable| durable.ballot() >= ballot) {
        Some(voted) if !voted.are_a_quorum() => violation(
            "R1",
            format!("node {node} leads {} with {ballot:?}, but only {voted} have durably voted for it", status.shard),
        ),
        _ => Ok(()),
    }
}
