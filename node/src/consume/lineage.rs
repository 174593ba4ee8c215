//! The generation of an event: the time of the last restore before it was written, or 0.
//!
//! A restored cluster's id is a UUID of version 7, which holds that time. So the ancestors of a shard tell each position's generation.
//! A count of restores would not do, because two restores of one archive would get the same number.

use cairn_api::v1::Failure;
use cairn_machine::{Position, Timestamp};
use cairn_raft::restore::{Ancestor, ancestors};
use rand::{Rng, RngExt};
use uuid::{Uuid, Version};

use crate::core::Core;
use crate::error::rpc_error;

const SPREAD_MILLIS: i64 = 600_000;

/// For each shard, the last position of each ancestor and its generation, oldest first. The cluster itself comes last.
pub(super) struct Lineage(Vec<Vec<(Position, i64)>>);

/// An id for a cluster that is restored from `parent`. Its generation is above that of the parent, and later than `passed`.
pub(crate) fn restored_cluster_id(parent: Uuid, passed: Timestamp, now: Timestamp, random: &mut impl Rng) -> Uuid {
    let least = millis_of(parent).max(passed.as_millis()) + 1;
    // Two restores that do not know of each other must not get the same generation from a clock that is behind.
    let millis = if now.as_millis() >= least { now.as_millis() } else { least + random.random_range(0..SPREAD_MILLIS) };
    uuid::Builder::from_unix_timestamp_millis(millis.unsigned_abs(), &random.random()).into_uuid()
}

/// The time that epochs start from. It is never before the cluster's restore, whatever the clocks say.
pub(super) fn now(core: &Core) -> Timestamp {
    core.clock.now().max(restored_at(core.identity.cluster_id))
}

/// The time in the id of a restored cluster.
pub(crate) fn restored_at(id: Uuid) -> Timestamp {
    Timestamp(millis_of(id) * 1_000)
}

/// 0 for an id without a time, as release 0.3.0 gave to restored clusters.
fn millis_of(id: Uuid) -> i64 {
    if id.get_version() == Some(Version::SortRand) { (id.as_u128() >> 80) as i64 } else { 0 }
}

impl Lineage {
    pub(super) fn read(core: &Core) -> Result<Self, Failure> {
        let of_shards = core.shards.iter().map(|shard| Ok(generations(&ancestors(shard.store())?, core.identity.cluster_id)));
        of_shards.collect::<Result<_, _>>().map(Self).map_err(|error| rpc_error::from_store_error(&error))
    }

    /// One for each position, or none if all are 0.
    pub(super) fn generations(&self, shard: usize, positions: impl Iterator<Item = Position>) -> Vec<i64> {
        let line = &self.0[shard];
        if line.last().is_none_or(|(_, newest)| *newest == 0) {
            return Vec::new();
        }
        positions.map(|position| line[line.partition_point(|(last, _)| *last < position)].1).collect()
    }
}

fn generations(ancestors: &[Ancestor], own: Uuid) -> Vec<(Position, i64)> {
    let own = Ancestor { cluster_id: own, fork: Position(u64::MAX) };
    let mut line = Vec::from_iter(ancestors.iter().chain([&own]).map(|cluster| (cluster.fork, millis_of(cluster.cluster_id))));
    // The first cluster was not restored, whatever id its operator chose.
    line[0].1 = 0;
    for later in (1..line.len()).rev() {
        line[later - 1].0 = line[later - 1].0.min(line[later].0);
    }
    line
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn restore(parent: Uuid, passed: i64, now: i64, seed: u64) -> Uuid {
        restored_cluster_id(parent, Timestamp(passed), Timestamp(now), &mut StdRng::seed_from_u64(seed))
    }

    #[test]
    fn generation_rises_with_each_restore_even_if_the_clock_goes_back() {
        let first = restore(Uuid::nil(), 0, 1_000, 0);
        let second = restore(first, 0, 9_000, 1);
        let third = restore(second, 0, 2_000, 2);
        let ancestors = [(first, 2), (second, 4)].map(|(cluster_id, fork)| Ancestor { cluster_id, fork: Position(fork) });
        let lineage = Lineage(vec![generations(&ancestors, third), generations(&[], first)]);
        let newest = millis_of(third);
        assert!(newest > 9);
        assert_eq!(lineage.generations(0, (1..=6).map(Position)), [0, 0, 9, 9, newest, newest]);
        assert!(lineage.generations(1, (1..=6).map(Position)).is_empty());
    }

    #[test]
    fn restores_that_do_not_know_of_each_other_get_different_generations_from_a_clock_that_is_behind() {
        let generations = Vec::from_iter((0..10).map(|seed| millis_of(restore(Uuid::nil(), 9_000, 2_000, seed))));
        assert!(generations.iter().all(|generation| *generation > 9));
        assert_eq!(std::collections::BTreeSet::from_iter(generations).len(), 10);
    }
}
