//! Log lines for changes of leaders, members and readiness. Every node logs what it sees, so that any one log tells the story.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};

use cairn_api::readiness::NotReady;
use cairn_machine::NodeId;
use cairn_raft::{GroupStatus, NodeInfo};

use super::change_log::{ChangeLog, Line};

/// What has been logged so far.
pub(crate) struct EventLog {
    /// Each shard's leader and term.
    leaders: Vec<ChangeLog<Option<(NodeId, u64)>>>,
    members: Members,
    /// The kinds of reasons only: a lag changes at every poll, and shards recover one by one.
    readiness: ChangeLog<Vec<Discriminant<NotReady>>>,
}

type Members = BTreeMap<NodeId, Member>;

/// A member of any shard.
#[derive(Clone, PartialEq, Eq)]
struct Member {
    node: NodeInfo,
    /// Whether it votes in every shard.
    is_voter: bool,
}

impl EventLog {
    pub(crate) fn new(shards: usize) -> Self {
        Self {
            leaders: (0..shards).map(|_| ChangeLog::new(None)).collect(),
            members: Members::new(),
            readiness: ChangeLog::new(vec![discriminant(&NotReady::Recovering(0))]),
        }
    }

    /// Logs a new leader. Call it only while a leader has a quorum: after a restart, the status names the one from before.
    pub(crate) fn leader(&mut self, status: &GroupStatus) {
        let Some(leader) = status.leader.as_ref().map(|leader| leader.node_id) else { return };
        if let Some(Line { suppressed }) = self.leaders[usize::from(status.shard.0)].observe(Some((leader, status.term))) {
            tracing::info!(shard = status.shard.0, leader = leader.0, term = status.term, suppressed, "leader elected");
        }
    }

    /// Logs the members at startup, and then each change once, although it is made shard by shard.
    pub(crate) fn members(&mut self, statuses: &[GroupStatus]) {
        // The node is still bootstrapping or joining.
        if statuses.iter().any(|status| status.members.voters.is_empty()) {
            return;
        }
        let members = members(statuses);
        if members == self.members {
            return;
        }
        let ids = |is_voter| members.iter().filter(move |(_, member)| member.is_voter == is_voter).map(|(id, _)| id.0);
        let (voters, others): (Vec<_>, Vec<_>) = (ids(true).collect(), ids(false).collect());
        let non_voters = (!others.is_empty()).then_some(tracing::field::debug(&others));
        if self.members.is_empty() {
            tracing::info!(?voters, non_voters, "cluster members");
        } else if let changes @ [_, ..] = &changes(&self.members, &members)[..] {
            tracing::info!(change = changes.join(", "), ?voters, non_voters, "membership changed");
        }
        self.members = members;
    }

    /// Logs that the node became ready, or is not ready for other kinds of reasons than before.
    pub(crate) fn readiness(&mut self, reasons: &[NotReady]) {
        let was_ready = self.readiness.state().is_empty();
        let mut kinds: Vec<_> = reasons.iter().map(discriminant).collect();
        kinds.dedup();
        let Some(Line { suppressed }) = self.readiness.observe(kinds) else { return };
        let (ready, is_expected) = (reasons.is_empty(), !was_ready || reasons.contains(&NotReady::Stopping));
        let reasons = (!ready).then(|| reasons.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "));
        if ready || is_expected {
            tracing::info!(ready, reasons, suppressed, "readiness changed");
        } else {
            tracing::warn!(ready, reasons, suppressed, "readiness changed");
        }
    }
}

fn members(statuses: &[GroupStatus]) -> Members {
    let nodes = statuses.iter().flat_map(|status| status.members.all());
    let is_voter = |id| statuses.iter().all(|status| status.members.is_voter(id));
    nodes.map(|node| (node.node_id, Member { node: node.clone(), is_voter: is_voter(node.node_id) })).collect()
}

/// Describes the differences. A node that is on its way out is mentioned once it has left the last shard.
fn changes(before: &Members, after: &Members) -> Vec<String> {
    let mut changes = Vec::new();
    for (id, Member { node, is_voter }) in after {
        let (peer, client) = (&node.peer_address, &node.client_address);
        match before.get(id) {
            None => changes.push(format!("node {id} was added at {peer}")),
            Some(known) if known.node != *node => {
                changes.push(format!("node {id} moved to {peer} (peers) and {client} (clients)"))
            }
            Some(_) => {}
        }
        if *is_voter && !before.get(id).is_some_and(|known| known.is_voter) {
            changes.push(format!("node {id} became a voter"));
        }
    }
    changes.extend(before.keys().filter(|id| !after.contains_key(id)).map(|id| format!("node {id} was removed")));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(members: &[(u64, &str, bool)]) -> Members {
        let member = |&(id, host, is_voter): &(u64, &str, bool)| {
            let (peer_address, client_address) = (format!("{host}:2"), format!("{host}:1"));
            let node = NodeInfo { node_id: NodeId(id), peer_address, client_address, ..NodeInfo::default() };
            (NodeId(id), Member { node, is_voter })
        };
        members.iter().map(member).collect()
    }

    #[test]
    fn each_step_of_a_replacement_and_a_move_is_described_once() {
        let steps = [
            cluster(&[(1, "a", true), (2, "b", true)]),
            cluster(&[(1, "a", true), (2, "b", true), (3, "b", false)]),
            cluster(&[(1, "a", true), (2, "b", false), (3, "b", false)]),
            cluster(&[(1, "a", true), (3, "b", true)]),
            cluster(&[(1, "c", true), (3, "b", true)]),
        ];
        let described: Vec<_> = steps.windows(2).map(|pair| changes(&pair[0], &pair[1]).join(", ")).collect();
        let moved = "node 1 moved to c:2 (peers) and c:1 (clients)";
        assert_eq!(described, ["node 3 was added at b:2", "", "node 3 became a voter, node 2 was removed", moved]);
    }
}
