//! Records a member's new addresses in every shard. Each leader checks that the member is there, and is not a copy.
//!
//! The coordinator may be the node that moved, which hears from no leader, so this needs no read barrier in the usual case.

use cairn_api::v1::{ChangeResponse, Failure, Reason};
use cairn_machine::NodeId;
use cairn_raft::NodeInfo;
use futures::future::join_all;

use super::join_check::probe_at;
use super::steps::Steps;
use super::{Changes, Entry, refresh_members, unsafe_change};
use crate::audit::Author;
use crate::core::status::member;
use crate::core::{Core, Shard};
use crate::settings::is_loopback;

/// Added to the error of a shard that has no leader.
const NO_QUORUM_REMEDY: &str = "if a majority of the nodes has moved, restart each node with `addresses.overrides` set to the \
                                current peer addresses of all nodes";

impl Changes {
    /// Records the addresses that the member at `peer_address` advertises.
    pub(crate) async fn set_address(
        &self,
        author: Author,
        node_id: NodeId,
        peer_address: String,
    ) -> Result<ChangeResponse, Failure> {
        let detail = format!("node {node_id} to {peer_address}");
        self.run_audited(
            Entry { author, action: "cluster set-address", detail, leaving: None },
            move |core, mut steps| async move {
                let node = probe_at(&core, &peer_address).await?.node;
                if node.node_id != node_id {
                    return Err(unsafe_change(format!(
                        "the node at {peer_address} is node {}, not node {node_id}",
                        node.node_id
                    )));
                }
                let shards = shards_with(&core, node_id).await?;
                check_against_others(&core, &node).await?;
                record(&shards, &node, &mut steps).await?;
                Ok(steps.response())
            },
        )
        .await
    }
}

/// The shards that have the node as a member. After an interrupted addition or removal, some do not.
async fn shards_with(core: &Core, node_id: NodeId) -> Result<Vec<&Shard>, Failure> {
    let has_it = |shard: &&Shard| shard.group.status().members.get(node_id).is_some();
    if !core.shards.iter().all(|shard| has_it(&shard)) {
        refresh_members(core, &core.shards).await?;
    }
    member(core, node_id)?;
    Ok(core.shards.iter().filter(has_it).collect())
}

/// Compares the addresses with those that the other members advertise now. Their recorded ones may be about to change too, as
/// when two nodes swap.
async fn check_against_others(core: &Core, node: &NodeInfo) -> Result<(), Failure> {
    let members = core.statuses().into_iter().flat_map(|status| [status.members.voters, status.members.learners]).flatten();
    let others = members.filter(|other| other.node_id != node.node_id && other.node_id != core.own.node_id).collect();
    let probed = core.peers.probe_all(others).await;
    for other in probed.values().map(|hello| &hello.node).chain([&core.own]).filter(|other| other.node_id != node.node_id) {
        if other.client_address == node.client_address {
            return Err(unsafe_change(format!(
                "{node} advertises the client address {}, as {other} does: give each its own",
                node.client_address
            )));
        }
        if is_loopback(&node.peer_address) && !is_loopback(&other.peer_address) {
            return Err(unsafe_change(format!(
                "{node} is on loopback, but {other} is not: make it listen on an address that other machines can reach"
            )));
        }
    }
    Ok(())
}

/// Changes the shards concurrently, because each leader may wait seconds for the old address to time out.
async fn record(shards: &[&Shard], node: &NodeInfo, steps: &mut Steps) -> Result<(), Failure> {
    let is_recorded = |shard: &&Shard| shard.group.status().members.get(node.node_id) == Some(node);
    let were_recorded: Vec<bool> = shards.iter().map(is_recorded).collect();
    let changes: Vec<_> = shards.iter().map(|shard| steps.wait_for(|| shard.group.set_address(node.clone()))).collect();
    let outcomes = join_all(changes).await;
    let mut failures = Vec::new();
    for ((shard, outcome), was_recorded) in shards.iter().zip(outcomes).zip(were_recorded) {
        match outcome {
            Ok(()) => {
                steps.has_changed_shards |= !was_recorded;
                steps.record(format!("shard {} has {node}, with the client address {}", shard.id, node.client_address));
            }
            Err(failure) => failures.push(failure),
        }
    }
    let Some(mut failure) = failures.into_iter().max_by_key(|failure| failure.reason() == Reason::Unknown) else { return Ok(()) };
    if matches!(failure.reason(), Reason::NoLeader | Reason::NotLeader) {
        failure.message = format!("{}; {NO_QUORUM_REMEDY}", failure.message);
    }
    Err(steps.interrupted(failure))
}
