//! R13: what a node says that it has stored is durable there by then, and so is what a leader counts as held by it; what is durable stays.
//!
//! Contract 1.4: acknowledged means synced on a quorum. It is the check that matters most: an acknowledgement before the sync
//! is invisible until a power cut meets it.

use std::collections::BTreeMap;

use cairn_machine::ShardId;
use cairn_node::{EntryId, GroupStatus};

use super::durable::{DurableEntry, DurableShard};
use super::past::Past;
use super::{Ballot, Checked, Held, Known, ballot_of, broken, is_leader, named, rises};

/// Acknowledgements that were held against the disk of whoever gave them.
pub(super) const MARK: &str = "acknowledgement sought on its disk";

/// A node tells the leader of a ballot that it has stored everything up to an entry, which may be of an earlier one.
pub(super) fn acknowledges(known: &mut Known, node: u64, shard: ShardId, ballot: Ballot, stored: EntryId) -> Checked {
    known.mark(MARK);
    if is_held(known, (node, shard), ballot, stored.index, |durable| durable.has_entry(stored)) {
        return Ok(());
    }
    broken("R13", format!("node {node} says that it has stored entry {} of {shard}, which is not durable there", named(stored)))
}

pub(super) fn look(known: &Known, node: u64, status: &GroupStatus) -> Checked {
    if !is_leader(node, status) {
        return Ok(());
    }
    let (shard, ballot) = (status.shard, ballot_of(status));
    for (other, replication) in &status.replication {
        let Some(matched) = replication.matched else { continue };
        if !is_held(known, (other.0, shard), ballot, matched, |durable| durable.has(matched)) {
            let what = format!("node {node} counts {matched} of {shard} on node {other}, where it is not durable");
            return broken("R13", what);
        }
    }
    Ok(())
}

/// Whether a node has what was there at an index under a ballot.
fn is_held(
    known: &Known,
    (node, shard): (u64, ShardId),
    ballot: Ballot,
    index: u64,
    has: impl Fn(&DurableShard) -> bool,
) -> bool {
    // Who follows a greater ballot may have cut off since what only the smaller one knows.
    let has_moved_on = known.durable.get(&(node, shard)).is_some_and(|durable| durable.ballot() > ballot);
    has_moved_on || known.keeps(node, shard, index, has)
}

/// After a restart a log ends where it did; what it was made to cut off since is not missed.
pub(super) fn look_at_start(known: &Known, node: u64, past: &Past, status: &GroupStatus) -> Checked {
    let of = (node, status.shard);
    let held = known.durable.get(&of).and_then(DurableShard::last).min(past.last);
    rises("R13", of, "the log, over a restart,", held, status.last)
}

/// What a node surely has however its log is damaged, or it says so: entries that were committed, but for those of the last batch. Damage
/// to that one cannot be told from a write that a crash tore.
pub(super) fn kept(known: &Known, node: u64) -> BTreeMap<ShardId, u64> {
    let of_node = || known.durable.range((node, ShardId(0))..=(node, ShardId(u16::MAX)));
    let last_batch = of_node().map(|(_, durable)| durable.batch).max();
    let is_kept = |shard: ShardId, entry: &DurableEntry| {
        let was_applied = known.applied.get(&(shard, entry.id.index)).is_some_and(|applied| applied.entry == entry.id);
        Some(entry.batch) < last_batch && was_applied
    };
    let last = |(&(_, shard), durable): (&(u64, ShardId), &DurableShard)| {
        let entry = durable.entries.values().rev().find(|entry| is_kept(shard, entry));
        Some((shard, entry?.id.index))
    };
    of_node().filter_map(last).collect()
}

impl Held {
    /// Keeps no more than what was written up to a batch: an older copy of a segment lacks many, and those since the log last noted how far it
    /// was leave no trace.
    pub(crate) fn keep_up_to(&mut self, batch: Option<u64>) {
        let last = |(&(_, shard), durable): (&(u64, ShardId), &DurableShard)| {
            let (index, _) = durable.entries.range(..=*self.kept.get(&shard)?).rfind(|(_, entry)| Some(entry.batch) <= batch)?;
            Some((shard, *index))
        };
        self.kept = self.durable.iter().filter_map(last).collect();
    }
}

/// What a node that runs with damaged files, and has not said so, lacks of that.
pub(crate) fn lost_in_silence(held: &Held, said: &[GroupStatus]) -> Option<String> {
    said.iter().find_map(|status| {
        let kept = held.kept.get(&status.shard).copied();
        let what = format!("runs without the end of its log of {}: it is at {:?}, and had {kept:?}", status.shard, status.last);
        (status.last < kept).then_some(what)
    })
}

/// A segment was given back: no live entry may have been in it.
pub(super) fn given_back(known: &Known, node: u64, segment: u32) -> Checked {
    for ((_, shard), durable) in known.durable.range((node, ShardId(0))..=(node, ShardId(u16::MAX))) {
        if let Some(entry) = durable.entries.values().find(|entry| entry.segment == segment) {
            let index = entry.id.index;
            return broken("R13", format!("node {node} gave segment {segment} back, where entry {index} of {shard} is"));
        }
    }
    Ok(())
}
