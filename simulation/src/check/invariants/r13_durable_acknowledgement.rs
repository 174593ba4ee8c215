//! R13: an entry is durable on a node before the node acknowledges it and before a leader counts it as replicated there. Durable
//! entries are never lost.
//!
//! An acknowledged write must be synced on a quorum. This is the most important check: an acknowledgement before the fsync goes
//! unnoticed until a power failure hits that window.

use std::collections::BTreeMap;

use cairn_machine::ShardId;
use cairn_node::internals::{EntryId, GroupStatus};

use super::durable::{DurableEntry, DurableShard};
use super::progress::Progress;
use super::{Ballot, Checked, Held, Observed, ballot_of, check_monotonic, is_leader, named, violation};

/// Counter of acknowledgements that were checked against the sender's disk.
pub(super) const MARK: &str = "acknowledgement checked on its disk";

/// Checks a node's acknowledgement, to the leader of `ballot`, of all entries up to `stored`. That entry may be from an earlier
/// ballot.
pub(super) fn acknowledges(observed: &mut Observed, node: u64, shard: ShardId, ballot: Ballot, stored: EntryId) -> Checked {
    observed.mark(MARK);
    if is_held(observed, (node, shard), ballot, stored.index, |durable| durable.has_entry(stored)) {
        return Ok(());
    }
    violation("R13", format!("node {node} acknowledged entry {} of {shard} before it was durable", named(stored)))
}

pub(super) fn check_status(observed: &Observed, node: u64, status: &GroupStatus) -> Checked {
    if !is_leader(node, status) {
        return Ok(());
    }
    let (shard, ballot) = (status.shard, ballot_of(status));
    for (other, replication) in &status.replication {
        let Some(matched) = replication.matched else { continue };
        if !is_held(observed, (other.0, shard), ballot, matched, |durable| durable.has(matched)) {
            let what =
                format!("node {node} counts index {matched} of {shard} as replicated to node {other}, where it is not durable");
            return violation("R13", what);
        }
    }
    Ok(())
}

/// Whether a node holds the entry that was at `index` under `ballot`.
fn is_held(
    observed: &Observed,
    (node, shard): (u64, ShardId),
    ballot: Ballot,
    index: u64,
    has: impl Fn(&DurableShard) -> bool,
) -> bool {
    // A node that follows a higher ballot may since have truncated entries of the lower one.
    let has_moved_on = observed.durable.get(&(node, shard)).is_some_and(|durable| durable.ballot() > ballot);
    has_moved_on || observed.keeps(node, shard, index, has)
}

/// After a restart, the log must reach as far as before, unless it has been truncated since.
pub(super) fn check_restart(observed: &Observed, node: u64, progress: &Progress, status: &GroupStatus) -> Checked {
    let of = (node, status.shard);
    let held = observed.durable.get(&of).and_then(DurableShard::last).min(progress.last);
    check_monotonic("R13", of, "the last log index, across a restart,", held, status.last)
}

/// For each shard, the last entry that corruption cannot remove undetected: the last committed entry outside the newest batch.
/// Corruption of that batch is indistinguishable from a torn write.
pub(super) fn kept(observed: &Observed, node: u64) -> BTreeMap<ShardId, u64> {
    let of_node = || observed.durable.range((node, ShardId(0))..=(node, ShardId(u16::MAX)));
    let last_batch = of_node().map(|(_, durable)| durable.batch).max();
    let is_kept = |shard: ShardId, entry: &DurableEntry| {
        let was_applied = observed.applied.get(&(shard, entry.id.index)).is_some_and(|applied| applied.entry == entry.id);
        Some(entry.batch) < last_batch && was_applied
    };
    let last = |(&(_, shard), durable): (&(u64, ShardId), &DurableShard)| {
        let entry = durable.entries.values().rev().find(|entry| is_kept(shard, entry));
        Some((shard, entry?.id.index))
    };
    of_node().filter_map(last).collect()
}

impl Held {
    /// Requires only the entries written up to `batch`. A stale copy of a segment lacks many batches, and the loss of those after
    /// the WAL's last high-water mark is undetectable.
    pub(crate) fn keep_up_to(&mut self, batch: Option<u64>) {
        let last = |(&(_, shard), durable): (&(u64, ShardId), &DurableShard)| {
            let (index, _) = durable.entries.range(..=*self.kept.get(&shard)?).rfind(|(_, entry)| Some(entry.batch) <= batch)?;
            Some((shard, *index))
        };
        self.kept = self.durable.iter().filter_map(last).collect();
    }
}

/// Describes the entries that a node has silently lost, if it runs on corrupt files without reporting an error.
pub(crate) fn silent_loss(held: &Held, statuses: &[GroupStatus]) -> Option<String> {
    statuses.iter().find_map(|status| {
        let kept = held.kept.get(&status.shard).copied();
        let what =
            format!("runs with a truncated log of {}: its last index is {:?}, but it had {kept:?}", status.shard, status.last);
        (status.last < kept).then_some(what)
    })
}

/// A released segment must not hold a live entry.
pub(super) fn segment_released(observed: &Observed, node: u64, segment: u32) -> Checked {
    for ((_, shard), durable) in observed.durable.range((node, ShardId(0))..=(node, ShardId(u16::MAX))) {
        if let Some(entry) = durable.entries.values().find(|entry| entry.segment == segment) {
            let index = entry.id.index;
            return violation(
                "R13",
                format!("node {node} released segment {segment}, which holds live entry {index} of {shard}"),
            );
        }
    }
    Ok(())
}
