//! A change must not leave a shard read-only: writes need a majority of the voters with room on their disks (see [`crate::disk`]).
//!
//! Consensus knows nothing of that, so it is asked here, before the first vote changes. A shard that has no such majority now is not
//! protected: the change may be a step of the way out.

use std::collections::BTreeSet;

use cairn_api::v1::Failure;
use cairn_machine::NodeId;
use cairn_raft::{NodeInfo, is_majority};

use super::steps::greet_voters;
use super::unsafe_change;
use crate::core::{Core, Shard};
use crate::disk::is_believed_full;

/// Refuses where one of these shards would take no more writes without the node that leaves, and with the one that comes.
pub(super) async fn check_room(
    core: &Core,
    shards: &[Shard],
    leaves: Option<NodeId>,
    comes: Option<&NodeInfo>,
) -> Result<(), Failure> {
    let mut greeted = core.peers.greet(comes.into_iter().cloned().collect()).await;
    // A node that is lost takes a second not to answer.
    if core.disk.borrow().is_nearly_full_anywhere() || greeted.values().any(|hello| hello.disk_nearly_full) {
        greeted.extend(greet_voters(core).await);
    }
    let before = core.disk.borrow().others_nearly_full.clone();
    for shard in shards {
        let taking_part = |voter: &NodeId| greeted.get(voter).filter(|hello| hello.is_sound_in(shard.id));
        let is_full = |voter: &NodeId| taking_part(voter).map(|hello| is_believed_full(hello, &before));
        let has_roomy_majority = |voters: &BTreeSet<NodeId>| {
            is_majority(voters.iter().filter(|voter| is_full(voter) == Some(false)).count(), voters.len())
        };
        let now: BTreeSet<_> = shard.group.status().members.voters.iter().map(|node| node.node_id).collect();
        // Who has the place of one without a vote gets none.
        let comes = comes.map(|node| node.node_id).filter(|_| leaves.is_none_or(|old| now.contains(&old)));
        let then: BTreeSet<_> = now.iter().copied().filter(|voter| Some(*voter) != leaves).chain(comes).collect();
        let full = then.iter().find(|voter| is_full(voter) == Some(true));
        if let Some(full) = full.filter(|_| has_roomy_majority(&now) && !has_roomy_majority(&then)) {
            return Err(unsafe_change(format!(
                "the disk of node {full} is nearly full, and shard {} would take no more writes: give that node room first",
                shard.id
            )));
        }
    }
    Ok(())
}
