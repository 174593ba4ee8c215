//! The statuses of all members, and what they say about each shard.
//!
//! Every member is asked for its own view, because only a leader knows the lag, and a follower keeps naming a dead leader.

use cairn_api::v1::{self, StatusResponse};

/// The members of a cluster, as one observer finds them.
#[derive(Debug)]
pub struct Survey {
    /// The number of shards.
    pub shard_count: u32,
    /// Empty if the observer knows no member.
    pub members: Vec<Member>,
}

/// A node, and what it answered.
#[derive(Debug)]
pub struct Member {
    /// Its record in the membership.
    pub node: v1::Node,
    /// The result of asking for its status.
    pub contact: Contact,
}

/// The result of asking a node for its status.
#[derive(Debug)]
pub enum Contact {
    /// It sent this status.
    Responding(Box<StatusResponse>),
    /// It responds to probes, but the request failed with this error. It is slow, or has only just failed.
    NoStatus(String),
    /// It does not respond. Holds the last error.
    Unreachable(String),
}

/// A shard, according to the replica with the highest term. That is its leader if the leader responds.
#[derive(Debug)]
pub struct ShardState<'a> {
    /// The replica's report.
    pub shard: &'a v1::Shard,
    /// The node that made the report.
    pub source: &'a StatusResponse,
    /// Only a leader that works, as far as the survey can tell.
    pub leader: Option<u64>,
}

impl Member {
    /// Its status, if it responded.
    #[must_use]
    pub fn status(&self) -> Option<&StatusResponse> {
        match &self.contact {
            Contact::Responding(status) => Some(status),
            Contact::NoStatus(_) | Contact::Unreachable(_) => None,
        }
    }
}

impl Survey {
    /// The statuses of the members that responded.
    pub fn statuses(&self) -> impl Iterator<Item = &StatusResponse> {
        self.members.iter().filter_map(Member::status)
    }

    /// The status of a member, if it responded.
    #[must_use]
    pub fn status_of(&self, node_id: u64) -> Option<&StatusResponse> {
        self.statuses().find(|status| status.node_id == node_id)
    }

    /// Every report about a shard, with the node that made it.
    pub fn replicas(&self, shard: u32) -> impl Iterator<Item = (&StatusResponse, &v1::Shard)> {
        self.statuses().filter_map(move |status| Some((status, status.shard_states.iter().find(|state| state.shard == shard)?)))
    }

    /// The shards that any member reports.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardState<'_>> {
        let newest = |shard| {
            let rank = |(source, shard): &(&StatusResponse, &v1::Shard)| {
                (shard.term, shard.leader == source.node_id, shard.applied_index)
            };
            let (source, shard) = self.replicas(shard).max_by_key(rank)?;
            Some(ShardState { shard, source, leader: self.has_working_leader(source, shard).then_some(shard.leader) })
        };
        (0..self.shard_count).filter_map(newest).collect()
    }

    /// The shards whose replicas have different state hashes at one index, or in which a node has recorded a divergence. Under
    /// load, replicas rarely report the same index.
    #[must_use]
    pub fn diverged_shards(&self) -> Vec<u32> {
        // Index 0 means that the replica has no hash yet.
        let mismatch = |one: &v1::Shard, other: &v1::Shard| {
            one.state_hash_index > 0 && one.state_hash_index == other.state_hash_index && one.state_hash != other.state_hash
        };
        let has_diverged = |&shard: &u32| {
            let replicas = || self.replicas(shard).map(|(_, replica)| replica);
            replicas().any(|one| !one.differing.is_empty() || replicas().any(|other| mismatch(one, other)))
        };
        (0..self.shard_count).filter(has_diverged).collect()
    }

    pub(super) fn contact(&self, node_id: u64) -> Option<&Contact> {
        self.members.iter().find(|member| member.node.node_id == node_id).map(|member| &member.contact)
    }

    /// A ready node has recently heard from a leader with a quorum. That outweighs a slow response, and probes that are out of date.
    fn has_working_leader(&self, source: &StatusResponse, shard: &v1::Shard) -> bool {
        let is_ready = |node_id| self.status_of(node_id).is_some_and(|status| status.not_ready.is_empty());
        if matches!(self.contact(shard.leader), Some(Contact::NoStatus(_))) {
            return is_ready(source.node_id);
        }
        let reached = shard.voters.iter().filter(|&&voter| !source.cannot_reach(voter) || is_ready(voter)).count();
        shard.leader == source.node_id && 2 * reached > shard.voters.len()
    }
}
