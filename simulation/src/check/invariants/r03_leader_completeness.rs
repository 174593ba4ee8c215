//! R3: a new leader's log has every entry that was committed under smaller ballots.
//!
//! Raft, section 5.4, "leader completeness". An entry that was applied anywhere was committed, by whoever led then: perhaps long after it
//! was made, so that a leader in between need not have it. The end of a new leader's log may be on its way to the disk still: what it was
//! is seen once it is there, and nothing that this leader makes may stand in the place of what was applied.

use cairn_node::{EntryId, GroupStatus};
use cairn_storage::log::inspect::{Content, Record};

use super::{Checked, Known, ballot_of, ballot_of_entry, broken, is_leader, named};

pub(super) fn look(known: &Known, node: u64, status: &GroupStatus) -> Checked {
    let (shard, ballot) = (status.shard, ballot_of(status));
    if !is_leader(node, status) || known.leaders.contains(&(shard, ballot)) || known.forgotten.contains_key(&node) {
        return Ok(());
    }
    let Some(durable) = known.durable.get(&(node, shard)) else { return Ok(()) };
    let in_log = durable.purged.map_or(0, |purged| purged.index + 1);
    let committed = known.applied.range((shard, in_log)..=(shard, u64::MAX)).map(|(_, applied)| applied);
    let mut before = committed.filter(|applied| applied.under < ballot).map(|applied| applied.entry);
    let may_be_on_its_way = |id: &EntryId| durable.last() < Some(id.index) && status.last >= Some(id.index);
    match before.find(|id| !durable.has_entry(*id) && !may_be_on_its_way(id)) {
        Some(id) => {
            broken("R3", format!("node {node} leads {shard} by {ballot:?} without entry {}, which was applied", named(id)))
        }
        None => Ok(()),
    }
}

/// An entry became durable: no leader has made it who lacked what was applied there before.
pub(super) fn durable(known: &Known, node: u64, record: &Record) -> Checked {
    let (shard, Content::Entry { id, .. }) = (record.shard, &record.content) else { return Ok(()) };
    match known.applied.get(&(shard, id.index)) {
        Some(applied) if applied.under < ballot_of_entry(id) => {
            let (id, applied) = (named(*id), named(applied.entry));
            broken("R3", format!("node {node} has entry {id} of {shard}, whose leader lacked entry {applied}, which was applied"))
        }
        _ => Ok(()),
    }
}
