//! Removal of abandoned learners. A node that starts without its volume is admitted under a new id. If it returns with the volume
//! before it is promoted, nothing else would ever finish or undo that change.
//!
//! Invariants
//! - A learner is removed only if a voter responds at its address. One that is merely unreachable stays.
//! - It has never voted. Promotion begins with shard 0, so that shard drops it first, and only while it is still a learner there.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::NodeId;
use cairn_raft::NodeInfo;

use crate::core::{Core, Shard};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Removes abandoned learners from the shards that this node leads, until the node stops.
pub(crate) async fn remove_abandoned_learners(core: Arc<Core>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for shard in &core.shards {
            let learners = if shard.group.is_leader() { shard.group.status().members.learners } else { Vec::new() };
            for learner in learners {
                remove_if_abandoned(&core, shard, &learner).await;
            }
        }
    }
}

async fn remove_if_abandoned(core: &Core, shard: &Shard, learner: &NodeInfo) {
    let (id, first) = (learner.node_id, &core.shards[0]);
    let has_left_first = first.group.is_or_was_member(id) && first.group.status().members.get(id).is_none();
    if shard.id != first.id && !has_left_first || core.statuses().iter().any(|status| status.members.is_voter(id)) {
        return;
    }
    let Some(voter) = voter_in_place_of(core, learner).await else { return };
    match shard.group.remove_learner(id).await {
        Ok(()) => {
            tracing::info!(shard = %shard.id, "removed the learner {learner}, because node {voter} responds at its address")
        }
        Err(error) => tracing::debug!(shard = %shard.id, %error, "could not remove the abandoned learner {learner}"),
    }
}

/// The voter of all shards that responds at the learner's address. Another learner there does not count: its own change replaces
/// this one.
async fn voter_in_place_of(core: &Core, learner: &NodeInfo) -> Option<NodeId> {
    // Over the open connection first, which is the answer in nearly every case.
    if !core.peers.probe_all(vec![learner.clone()]).await.is_empty() {
        return None;
    }
    let found = core.peers.node_at(&core.peers.address_of(learner)).await.ok()?;
    let is_found = |voter: &NodeInfo| (voter.node_id, voter.instance_id) == (found.node_id, found.instance_id);
    core.statuses().iter().all(|status| status.members.voters.iter().any(is_found)).then_some(found.node_id)
}
