//! A change must not leave a shard read-only: writes need a majority of the voters with room on their disks (see [`crate::health::disk_space`]).
//!
//! Consensus knows nothing of that, so it is asked here, before the first vote changes. A shard that has no such majority now is not
//! protected: the change may be a step of the way out.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::v1::Failure;
use cairn_machine::{NodeId, ShardId};
use cairn_raft::{Hello, NodeInfo, is_majority};

use super::steps::greet_voters;
use super::unsafe_change;
use crate::health::disk_space::is_believed_full;
use crate::shards::{Core, Shard};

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
    let disks = Disks { greeted, nearly_full_before: core.disk.borrow().others_nearly_full.clone() };
    for shard in shards {
        let now: BTreeSet<_> = shard.group.status().members.voters.iter().map(|node| node.node_id).collect();
        // Who has the place of one without a vote gets none.
        let comes = comes.map(|node| node.node_id).filter(|_| leaves.is_none_or(|old| now.contains(&old)));
        let then: BTreeSet<_> = now.iter().copied().filter(|voter| Some(*voter) != leaves).chain(comes).collect();
        if let Some(full) = disks.in_the_way(shard.id, &now, &then) {
            return Err(unsafe_change(format!(
                "the disk of node {full} is nearly full, and shard {} would take no more writes: give that node room first, or wait until all others serve",
                shard.id
            )));
        }
    }
    Ok(())
}

/// What is known of the voters' disks.
struct Disks {
    greeted: BTreeMap<NodeId, Hello>,
    /// At the last look of the disk watch.
    nearly_full_before: BTreeSet<NodeId>,
}

impl Disks {
    /// A voter with a nearly full disk, if a shard takes writes with the voters of now and would take none with those of then.
    fn in_the_way(&self, shard: ShardId, now: &BTreeSet<NodeId>, then: &BTreeSet<NodeId>) -> Option<NodeId> {
        let sound = |voter: &NodeId| self.greeted.get(voter).filter(|hello| hello.is_sound_in(shard));
        let is_full = |voter: &NodeId| sound(voter).map(|hello| is_believed_full(hello, &self.nearly_full_before));
        let has_room = |voter: &NodeId| is_full(voter) == Some(false);
        // One that does not serve may fetch this shard's tables for hours, or not: what is the worse is assumed.
        let is_relied_on = |voter: &NodeId| has_room(voter) && sound(voter).is_some_and(|hello| hello.serves);
        let takes_writes = is_majority(now.iter().filter(|voter| has_room(voter)).count(), now.len());
        let will_take_writes = is_majority(then.iter().filter(|voter| is_relied_on(voter)).count(), then.len());
        then.iter().copied().find(|voter| is_full(voter) == Some(true)).filter(|_| takes_writes && !will_take_writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::disk_space::tests::fit;

    /// Who is in the way of a removal in two shards, where of five voters node 1 is nearly full and node 2 says this.
    fn in_the_way_beside(second: impl FnOnce(Hello) -> Hello) -> [Option<NodeId>; 2] {
        let voters = [1, 2, 3, 4, 5].map(NodeId);
        let [full, other, .., leaves] = voters;
        let mut greeted = BTreeMap::from(voters.map(|voter| (voter, fit(voter))));
        greeted.insert(full, Hello { disk_nearly_full: true, ..fit(full) });
        greeted.insert(other, second(fit(other)));
        let disks = Disks { greeted, nearly_full_before: BTreeSet::new() };
        let (now, then) = (BTreeSet::from(voters), voters.into_iter().filter(|voter| *voter != leaves).collect());
        [0, 1].map(|shard| disks.in_the_way(ShardId(shard), &now, &then))
    }

    #[test]
    fn an_unsound_voter_has_no_room_to_offer_in_its_shard_and_has_in_others() {
        assert_eq!(in_the_way_beside(|fit| Hello { unsound_shards: vec![ShardId(1)], ..fit }), [None, Some(NodeId(1))]);
    }

    #[test]
    fn the_room_of_a_voter_that_still_opens_is_not_relied_on() {
        assert_eq!(in_the_way_beside(|fit| Hello { serves: false, ..fit }), [Some(NodeId(1)); 2]);
    }
}
