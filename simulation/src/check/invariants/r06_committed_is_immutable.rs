//! R6: an entry that any node has applied is never truncated or overwritten in any log.
//!
//! Raft paper, section 5.3: a leader never removes committed entries, and a follower removes only those that conflict with the
//! leader's log.

use cairn_node::internals::EntryId;
use cairn_storage::log::inspect::{Content, Record};

use super::durable::first_gone;
use super::{Checked, Observed, named, violation};

pub(super) fn durable(observed: &Observed, node: u64, record: &Record) -> Checked {
    let shard = record.shard;
    let Some(durable) = observed.durable.get(&(node, shard)) else { return Ok(()) };
    let was_applied =
        |entry: &EntryId| observed.applied.get(&(shard, entry.index)).is_some_and(|applied| applied.entry == *entry);
    match &record.content {
        Content::Truncated { last_kept } => {
            let mut cut = durable.entries.range(first_gone(*last_kept)..).map(|(_, entry)| entry.id);
            let Some(entry) = cut.find(was_applied) else { return Ok(()) };
            violation("R6", format!("node {node} truncated applied entry {} from the log of {shard}", named(entry)))
        }
        Content::Entry { id, .. } => {
            let Some(entry) = durable.id_at(id.index).filter(|entry| entry != id && was_applied(entry)) else { return Ok(()) };
            let (entry, id) = (named(entry), named(*id));
            violation("R6", format!("node {node} wrote entry {id} of {shard} over applied entry {entry}"))
        }
        _ => Ok(()),
    }
}
