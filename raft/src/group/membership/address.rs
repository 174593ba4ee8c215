//! Address changes: one membership entry replaces a member's addresses, and leaves the voters as they are.
//!
//! openraft warns of split brain if the new address leads to another node. Here every RPC names its recipient's node id and
//! instance id, so only a copy of the data directory could respond in the member's place.
//!
//! Invariants
//! - An address is recorded only if the leader finds the member there, advertising it.
//! - It is not recorded while another process responds as that member at the previous address.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use openraft::impls::ChangeMembers;

use super::forwarded::{put_change, take_members_error};
use super::{Change, StableMembers, refused};
use crate::error::MembersError;
use crate::group::Group;
use crate::identity::NodeInfo;
use crate::limits::MEMBERS_CHANGE_MAX;

impl Group {
    /// Records the addresses that a member now advertises. Does nothing if they are recorded already.
    ///
    /// # Errors
    /// See [`MembersError`]; `Refused` if the leader does not find the member at the new address, or finds a copy at the old one.
    pub async fn set_address(&self, node: NodeInfo) -> Result<(), MembersError> {
        if self.is_leader() { self.change_here(Change::SetAddress(node)).await } else { self.ask_each_voter(node).await }
    }

    /// Sends the change to the voters that respond, until one makes it. This node may not know the leader: if it is the one that
    /// moved, it hears from none, and otherwise the leader may be the one that moved.
    async fn ask_each_voter(&self, node: NodeInfo) -> Result<(), MembersError> {
        let (peers, mut voters) = (&self.inner.peers, self.members_now().voters);
        if !voters.contains(&node) {
            voters.push(node.clone());
        }
        let responses = join_all(voters.iter().map(|voter| peers.probe_all(vec![voter.clone()]))).await;
        let (change, mut errors) = (put_change(self.shard(), Change::SetAddress(node)), Vec::new());
        for (voter, _) in voters.into_iter().zip(responses).filter(|(_, response)| !response.is_empty()) {
            match peers.change_members(&voter, change.clone(), MEMBERS_CHANGE_MAX).await {
                Ok(()) => return Ok(()),
                Err(status) => errors.push(take_members_error(&status, voter)),
            }
        }
        let weight = |error: &MembersError| match error {
            MembersError::NotLeader { .. } => 0,
            MembersError::Busy { .. } | MembersError::Stopped => 1,
            MembersError::Refused { .. } => 2,
            MembersError::Unknown { .. } => 3,
        };
        let error = errors.into_iter().filter(|error| weight(error) > 0).max_by_key(weight);
        Err(error.unwrap_or(MembersError::NotLeader { leader: None }))
    }

    pub(super) async fn set_address_here(&self, node: NodeInfo) -> Result<(), MembersError> {
        let StableMembers { members, at } = self.stable_members().await?;
        let id = node.node_id;
        let Some(known) = members.get(id) else { return Err(refused(format!("node {id} is not a member"))) };
        if known.instance_id != node.instance_id {
            return Err(refused(format!(
                "{node} does not have the data directory of the member with that id: restart it with that directory, or \
                 replace the member with a node under a new id"
            )));
        }
        if *known == node {
            return self.finalize().await;
        }
        self.check_has_moved(known, &node).await?;
        self.change_members(ChangeMembers::SetNodes(BTreeMap::from([(id.0, node)])), at).await
    }

    /// Checks that `node` responds at its address, and that no copy does where the member was reached so far.
    async fn check_has_moved(&self, known: &NodeInfo, node: &NodeInfo) -> Result<(), MembersError> {
        let (peers, id, new) = (&self.inner.peers, node.node_id, &node.peer_address);
        let previous = BTreeSet::from([known.peer_address.clone(), peers.address_of(known)]);
        let at_previous = join_all(previous.iter().map(|address| peers.process_at(address)));
        let (at_new, at_previous) = futures::join!(peers.process_at(new), at_previous);
        let not_found = |found: &str| {
            let leader = self.node_id();
            refused(format!(
                "node {id} advertises {new}, but node {leader} does not find it there ({found}): check its advertised address"
            ))
        };
        let moved = at_new.map_err(|status| not_found(status.message()))?;
        if moved.node != *node {
            return Err(not_found(&format!("found {}", moved.node)));
        }
        match previous.iter().zip(at_previous).find(|(_, found)| found.as_ref().is_ok_and(|found| found.is_copy_of(&moved))) {
            Some((old, _)) => Err(refused(format!(
                "another process responds as node {id} at {old}, so one of the two runs on a copied data directory: stop the \
                 node at {new}, or stop both and copy the directory again"
            ))),
            None => Ok(()),
        }
    }
}
