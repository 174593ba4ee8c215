//! Disk space preflight check: a membership change must not leave a shard read-only. Writes need a majority of voters with free
//! space (see [`crate::limits::disk_space`]).
//!
//! Raft is unaware of disk space, so this is checked before the first voter changes. A shard that already lacks such a majority
//! is not protected, because the change may be part of the repair.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::v1::Failure;
use cairn_machine::{NodeId, ShardId};
use cairn_raft::{NodeInfo, ProbeResponse, is_majority};

use super::steps::probe_voters;
use super::unsafe_change;
use crate::core::{Core, Shard};

/// Fails if a shard would become read-only once `leaves` is removed and `joins` is added.
pub(super) async fn check_free_space(
    core: &Core,
    shards: &[Shard],
    leaves: Option<NodeId>,
    joins: Option<&NodeInfo>,
) -> Result<(), Failure> {
    let mut probed = core.peers.probe_all(joins.into_iter().cloned().collect()).await;
    // Probes the voters only if needed, because a dead node takes 1 s to time out.
    if core.disk.borrow().is_nearly_full_anywhere() || probed.values().any(|probe| probe.disk_nearly_full) {
        probed.extend(probe_voters(core).await);
    }
    let disks = Disks { probed };
    for shard in shards {
        let now: BTreeSet<_> = shard.group.status().members.voters.iter().map(|node| node.node_id).collect();
        // The replacement of a learner stays a learner.
        let joins = joins.map(|node| node.node_id).filter(|_| leaves.is_none_or(|old| now.contains(&old)));
        let then: BTreeSet<_> = now.iter().copied().filter(|voter| Some(*voter) != leaves).chain(joins).collect();
        if let Some(full) = disks.blocking_voter(shard.id, &now, &then) {
            return Err(unsafe_change(format!(
                "the disk of node {full} is nearly full, and shard {} would become read-only: free space on that node \
                 first, or wait until all other nodes are serving",
                shard.id
            )));
        }
    }
    Ok(())
}

/// The known state of the voters' disks.
struct Disks {
    probed: BTreeMap<NodeId, ProbeResponse>,
}

impl Disks {
    /// Returns a nearly full voter if the shard is writable with the voters `now` but not with the voters `then`.
    fn blocking_voter(&self, shard: ShardId, now: &BTreeSet<NodeId>, then: &BTreeSet<NodeId>) -> Option<NodeId> {
        let consistent = |voter: &NodeId| self.probed.get(voter).filter(|probe| probe.is_consistent_in(shard));
        let is_full = |voter: &NodeId| consistent(voter).map(|probe| probe.disk_nearly_full);
        let has_space = |voter: &NodeId| is_full(voter) == Some(false);
        // Assumes the worst of a node that is not serving: it may be fetching this shard's state store for hours.
        let is_relied_on = |voter: &NodeId| has_space(voter) && consistent(voter).is_some_and(|probe| probe.serves);
        let takes_writes = is_majority(now.iter().filter(|voter| has_space(voter)).count(), now.len());
        let will_take_writes = is_majority(then.iter().filter(|voter| is_relied_on(voter)).count(), then.len());
        then.iter().copied().find(|voter| is_full(voter) == Some(true)).filter(|_| takes_writes && !will_take_writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::disk_space::tests::healthy;

    /// The voter that blocks a removal in each of two shards. Of five voters, node 1 is nearly full and node 2 responds with
    /// `second`.
    fn blocking_voters(second: impl FnOnce(ProbeResponse) -> ProbeResponse) -> [Option<NodeId>; 2] {
        let voters = [1, 2, 3, 4, 5].map(NodeId);
        let [full, other, .., leaves] = voters;
        let mut probed = BTreeMap::from(voters.map(|voter| (voter, healthy(voter))));
        probed.insert(full, ProbeResponse { disk_nearly_full: true, ..healthy(full) });
        probed.insert(other, second(healthy(other)));
        let disks = Disks { probed };
        let (now, then) = (BTreeSet::from(voters), voters.into_iter().filter(|voter| *voter != leaves).collect());
        [0, 1].map(|shard| disks.blocking_voter(ShardId(shard), &now, &then))
    }

    #[test]
    fn inconsistent_voter_does_not_count_in_the_affected_shard_only() {
        assert_eq!(
            blocking_voters(|healthy| ProbeResponse { inconsistent_shards: vec![ShardId(1)], ..healthy }),
            [None, Some(NodeId(1))]
        );
    }

    #[test]
    fn voter_that_is_still_starting_does_not_count() {
        assert_eq!(blocking_voters(|healthy| ProbeResponse { serves: false, ..healthy }), [Some(NodeId(1)); 2]);
    }
}
