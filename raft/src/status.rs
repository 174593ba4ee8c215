//! Status of a shard's Raft group, as reported to the rest of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::{NodeId, ShardId};
use openraft::{Instant, RaftMetrics, ServerState};

use crate::entry::decode_vote;
use crate::identity::NodeInfo;
use crate::type_config::{StoredMembers, Types, Vote};

/// A node's role in a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Accepts proposals.
    Leader,
    /// Votes, and follows a leader.
    Follower,
    /// Campaigns for leadership.
    Candidate,
    /// Replicates without voting. Also the role of an uninitialized node.
    #[default]
    Learner,
    /// The Raft core has stopped.
    Stopped,
}

/// A shard's leader and membership, as one node sees them. Changes rarely.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The term of the newest vote.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeInfo>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// The members.
    pub members: GroupMembers,
}

/// Whether `count` is a majority of `voters`.
#[must_use]
pub fn is_majority(count: usize, voters: usize) -> bool {
    count * 2 > voters
}

/// The members of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMembers {
    /// Members that count toward the quorum.
    pub voters: Vec<NodeInfo>,
    /// Members that replicate without voting.
    pub learners: Vec<NodeInfo>,
    /// Whether a change of the voter set is in progress.
    pub changing: bool,
}

impl GroupMembers {
    /// Every member, voters first.
    pub fn all(&self) -> impl Iterator<Item = &NodeInfo> {
        self.voters.iter().chain(&self.learners)
    }

    /// The member with a node id.
    #[must_use]
    pub fn get(&self, node_id: NodeId) -> Option<&NodeInfo> {
        self.all().find(|node| node.node_id == node_id)
    }

    /// Whether a node is a voter.
    #[must_use]
    pub fn is_voter(&self, node_id: NodeId) -> bool {
        self.voters.iter().any(|node| node.node_id == node_id)
    }

    /// Whether there is a voter other than `node_id`.
    pub(crate) fn has_voters_besides(&self, node_id: NodeId) -> bool {
        self.voters.iter().any(|node| node.node_id != node_id)
    }
}

/// The replication progress of a follower or learner, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replication {
    /// The last index that it has acknowledged as durable.
    pub matched: Option<u64>,
    /// The number of entries that it lacks.
    pub lag_entries: u64,
    /// Time since its last response; `None` if it has never responded to this leader.
    pub since_response: Option<Duration>,
}

/// A node's vote. It is durable before any other node learns of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Voted {
    /// The vote's term.
    pub term: u64,
    /// The node voted for. Meaningless in term 0.
    pub node_id: NodeId,
    /// Whether that node is known to have won the election.
    pub is_elected: bool,
}

/// The status of a shard's Raft group at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The shard's id.
    pub shard: ShardId,
    /// The term of the newest vote.
    pub term: u64,
    /// The newest vote of this node.
    pub vote: Voted,
    /// This node's role.
    pub role: Role,
    /// The leader, if known.
    pub leader: Option<NodeInfo>,
    /// Index of the last entry in the log.
    pub last: Option<u64>,
    /// The commit index known to this node.
    pub committed: Option<u64>,
    /// Index up to which entries are applied.
    pub applied: Option<u64>,
    /// Index up to which the state store is flushed.
    pub flushed: Option<u64>,
    /// Index up to which the log is purged.
    pub purged: Option<u64>,
    /// Index of the latest checkpoint. Entries up to it may be purged.
    pub checkpoint: Option<u64>,
    /// The members.
    pub members: GroupMembers,
    /// The progress of each other member. Empty except on the leader.
    pub replication: BTreeMap<NodeId, Replication>,
    /// The applied index and the state hash. Replicas at the same index have the same hash.
    pub state_hash: Option<(u64, u128)>,
}

impl Voted {
    /// Decodes a vote as stored in the log; `None` if the bytes are invalid. For tools that inspect a log.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        decode_vote(bytes).ok().map(|vote| voted(&vote))
    }
}

pub(crate) fn voted(vote: &Vote) -> Voted {
    let leader = &vote.leader_id;
    Voted { term: leader.term, node_id: NodeId(leader.node_id), is_elected: vote.committed }
}

pub(crate) fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}

/// Combines the newest membership in the log with the last committed one.
///
/// If all old and new quorums intersect, as when one voter is added or removed, openraft makes the change in a single entry.
/// Another leader may truncate that entry until it commits, so it is reported like a joint membership, with the voters of both
/// sides.
pub(crate) fn members(newest: &StoredMembers, committed: &StoredMembers) -> GroupMembers {
    let sets = voter_sets(newest, committed);
    let votes = |id: &u64| sets.iter().any(|voters| voters.contains(id));
    let nodes: BTreeMap<_, _> = committed.nodes().filter(|(id, _)| votes(id)).chain(newest.nodes()).collect();
    let (voters, learners) = nodes.into_values().cloned().partition(|node| votes(&node.node_id.0));
    GroupMembers { voters, learners, changing: sets.len() > 1 }
}

/// The voter sets in effect, including the old one while a change may still be rolled back.
pub(crate) fn voter_sets<'a>(newest: &'a StoredMembers, committed: &'a StoredMembers) -> Vec<&'a BTreeSet<u64>> {
    match (&committed.get_joint_config()[..], &newest.get_joint_config()[..]) {
        ([before], [after]) if before != after => vec![before, after],
        (_, sets) => sets.iter().collect(),
    }
}

/// The progress of the other members. Empty except on the leader.
pub(crate) fn replication(metrics: &RaftMetrics<Types>) -> BTreeMap<NodeId, Replication> {
    let Some(replication) = &metrics.replication else { return BTreeMap::new() };
    let next = metrics.last_log_index.map_or(0, |index| index + 1);
    let since_response = |id: &u64| {
        let last_response = metrics.heartbeat.as_ref()?.get(id)?.as_ref()?;
        Some(last_response.elapsed())
    };
    replication
        .iter()
        .filter(|(id, _)| **id != metrics.id)
        .map(|(id, matched)| {
            let matched = matched.as_ref().map(|id| id.index);
            let has = matched.map_or(0, |index| index + 1);
            (NodeId(*id), Replication { matched, lag_entries: next.saturating_sub(has), since_response: since_response(id) })
        })
        .collect()
}
