//! R3: a new leader's log has every entry that was committed under lower ballots.
//!
//! Raft paper, section 5.4, "leader completeness". An applied entry was committed by the leader at that time, possibly long after
//! the entry was created, so an intermediate leader need not have it. The tail of a new leader's log may not be durable yet. That
//! case is checked once it is: no entry of this leader may replace an applied one.

use cairn_node::internals::{EntryId, GroupStatus};
use cairn_storage::log::inspect::{Content, Record};

use super::{Checked, Observed, ballot_of, ballot_of_entry, is_leader, named, violation};

pub(super) fn check_status(observed: &Observed, node: u64, status: &GroupStatus) -> Checked {
    let (shard, ballot) = (status.shard, ballot_of(status));
    if !is_leader(node, status) || observed.leaders.contains(&(shard, ballot)) || observed.forgotten.contains_key(&node) {
        return Ok(());
    }
    let Some(durable) = observed.durable.get(&(node, shard)) else { return Ok(()) };
    let in_log = durable.purged.map_or(0, |purged| purged.index + 1);
    let committed = observed.applied.range((shard, in_log)..=(shard, u64::MAX)).map(|(_, applied)| applied);
    let mut before = committed.filter(|applied| applied.under < ballot).map(|applied| applied.entry);
    let may_be_unsynced = |id: &EntryId| durable.last() < Some(id.index) && status.last >= Some(id.index);
    match before.find(|id| !durable.has_entry(*id) && !may_be_unsynced(id)) {
        Some(id) => violation("R3", format!("node {node} leads {shard} with {ballot:?} but lacks applied entry {}", named(id))),
        None => Ok(()),
    }
}

/// Checks that a newly durable entry was not created by a leader that lacked the entry applied at its index.
pub(super) fn durable(observed: &Observed, node: u64, record: &Record) -> Checked {
    let (shard, Content::Entry { id, .. }) = (record.shard, &record.content) else { return Ok(()) };
    match observed.applied.get(&(shard, id.index)) {
        Some(applied) if applied.under < ballot_of_entry(id) => {
            let (id, applied) = (named(*id), named(applied.entry));
            violation("R3", format!("node {node} has entry {id} of {shard}, whose leader lacked applied entry {applied}"))
        }
        _ => Ok(()),
    }
}
