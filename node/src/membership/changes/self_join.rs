//! The membership changes that a node with `discovery.peers` requests for itself. They use the steps of `add` and `replace`, but
//! start from any state, because the node may have been wiped in the middle of an earlier attempt.
//!
//! Invariants
//! - The first shard's log assigns node ids: a node learns its id only once it is a committed learner there.
//! - A node replaces only members whose peer address led to it after they were listed.
//! - A node that was removed is not added again while it has its files.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::NodeId;
use cairn_raft::NodeInfo;
use tonic::Status;

use super::join_check::{
    check_client_address, check_heartbeat, check_reachability, displaced_by, node_at, probe_at, unless_gone,
};
use super::steps::Steps;
use super::{Changes, add_learner_everywhere, await_failure_detection, refresh_members, unsafe_change};
use crate::audit::Author;
use crate::core::Core;

const REJOIN_REMEDY: &str = "to add it again, stop it and empty its data directory";

/// Each call has a coordinator of its own, so that it blocks neither an operator nor another joining node. The leaders serialize
/// the steps. The caller has refreshed this node's view of the members.
impl Changes {
    /// Gives a candidate a node id, the same one if it asks again. `ask` returns the node or candidate at an address.
    pub(crate) async fn admit<Fut: Future<Output = Result<NodeInfo, Status>>>(
        core: Arc<Core>,
        node: NodeInfo,
        heartbeat: Duration,
        has_old_files: bool,
        ask: impl Fn(String) -> Fut,
    ) -> Result<NodeId, Failure> {
        let there = displaced_by(&node, members(&core), ask).await;
        // Listed again, because other candidates may have been given ids meanwhile.
        let members = members(&core);
        let is_candidate = |known: &&NodeInfo| **known == NodeInfo { node_id: known.node_id, ..node.clone() };
        let node_id = members.iter().find(is_candidate).map_or_else(|| unused_id(&core, &members), |known| Ok(known.node_id))?;
        let node = NodeInfo { node_id, ..node };
        let is_staying = |member: &NodeInfo| member.instance_id != node.instance_id && !there.contains(member);
        let staying: Vec<_> = members.into_iter().filter(is_staying).collect();
        if has_old_files && there.is_empty() {
            return Err(unsafe_change(format!(
                "no member has the address {}, so this node was removed or has moved; {REJOIN_REMEDY}",
                node.peer_address
            )));
        }
        check_heartbeat(&core, &node, Some(heartbeat))?;
        check_reachability(&core, &node, &staying).await?;
        check_client_address(&node, &staying)?;
        let add_learner = move |core: Arc<Core>, mut steps: Steps| async move {
            let first = &core.shards[0];
            super::check_version(&core, &node, &mut steps).await?;
            // Also if it is known: the entry may not be committed yet.
            steps.wait_for(|| first.group.add_learner(node.clone())).await?;
            steps.record(format!("{node} was admitted at its own request"));
            Ok(steps.response())
        };
        Self::new(core).run_exclusive(add_learner).await.map(|_| node_id)
    }

    /// Makes an admitted node a voter of every shard, in place of its former selves. Fails with `NotFound` if it was removed.
    pub(crate) async fn promote(core: Arc<Core>, node_id: NodeId) -> Result<(), Failure> {
        let has_left = core
            .shards
            .iter()
            .any(|shard| shard.group.is_or_was_member(node_id) && shard.group.status().members.get(node_id).is_none());
        let Some(node) = core.shards[0].group.status().members.get(node_id).cloned().filter(|_| !has_left) else {
            return Err(Failure::new(Reason::NotFound, format!("node {node_id} was removed from the cluster; {REJOIN_REMEDY}")));
        };
        let take_over = move |core: Arc<Core>, mut steps: Steps| async move {
            let former = former_selves(&core, &node).await?;
            unless_gone(&core, &node, take_over(&core, &node, &former, &mut steps)).await?;
            if steps.has_changed_shards {
                let replaced = String::from_iter(former.iter().map(|old| format!(", in place of node {old}")));
                Author::default().record(&core, "node join", "", &format!("{node} at its own request{replaced}")).await;
            }
            Ok(steps.response())
        };
        Self::new(core).run_exclusive(take_over).await.map(drop)
    }
}

/// The members of any shard, by id.
fn members(core: &Core) -> Vec<NodeInfo> {
    let statuses = core.statuses();
    let by_id: BTreeMap<_, _> =
        statuses.iter().flat_map(|status| status.members.all()).map(|node| (node.node_id, node)).collect();
    by_id.into_values().cloned().collect()
}

/// The lowest id above those of the members that was never used.
fn unused_id(core: &Core, members: &[NodeInfo]) -> Result<NodeId, Failure> {
    let highest = members.last().map_or(0, |node| node.node_id.0);
    let mut ids = (highest..u64::MAX).map(|id| NodeId(id + 1));
    let unused = ids.find(|id| !core.shards.iter().any(|shard| shard.group.is_or_was_member(*id)));
    unused.ok_or_else(|| unsafe_change(format!("there is no node id above {highest}: replace that member first")))
}

/// The members that `node` replaces. One has its instance id if it was restarted with other settings as a candidate.
async fn former_selves(core: &Core, node: &NodeInfo) -> Result<Vec<NodeId>, Failure> {
    let others = members(core).into_iter().filter(|member| member.node_id != node.node_id).collect();
    let former = displaced_by(node, others, |address| node_at(core, address)).await;
    // After the listing, so that a late request of a node that was wiped since cannot remove its successor.
    if probe_at(core, &node.peer_address).await?.node.instance_id != node.instance_id {
        return Err(unsafe_change(format!("another node responds in place of {node}")));
    }
    // A member that has moved away from this address still responds.
    let alive = core.peers.probe_all(former.clone()).await;
    Ok(former.iter().map(|member| member.node_id).filter(|id| !alive.contains_key(id)).collect())
}

async fn take_over(core: &Core, node: &NodeInfo, former: &[NodeId], steps: &mut Steps) -> Result<(), Failure> {
    let new = node.node_id;
    let voter = former.iter().copied().find(|old| core.statuses().iter().any(|status| status.members.is_voter(*old)));
    add_learner_everywhere(core, &core.shards, voter, node, steps).await?;
    await_failure_detection(core).await;
    refresh_members(core, &core.shards).await?;
    steps.commit_to_finish()?;
    for shard in &core.shards {
        let members = shard.group.status().members;
        let mut has_vote = members.is_voter(new);
        for old in former.iter().copied().filter(|old| members.get(*old).is_some()) {
            if members.is_voter(old) && !std::mem::replace(&mut has_vote, true) {
                steps.make(shard, |members| members.get(old).is_none(), || shard.group.replace(old, node.clone())).await?;
            } else {
                steps.make(shard, |members| members.get(old).is_none(), || shard.group.remove(old)).await?;
            }
            steps.record(format!("{node} replaced node {old} in shard {}", shard.id));
        }
        steps.make(shard, |members| members.is_voter(new), || shard.group.promote([new])).await?;
        steps.record(format!("{node} is a voter in shard {}", shard.id));
    }
    Ok(())
}
