//! R2: entries with the same index and ballot have the same predecessor on all nodes, and no log has a gap.
//!
//! Raft paper, section 5.3, "log matching". By induction, all earlier entries match too. R16 compares their contents.

use std::collections::BTreeMap;

use cairn_machine::ShardId;
use cairn_node::internals::EntryId;
use cairn_storage::log::inspect::{Content, Record};

use super::{Checked, Observed, named, violation};

/// The predecessor of every entry that was ever durable.
pub(super) type Predecessors = BTreeMap<(ShardId, EntryId), EntryId>;

pub(super) fn durable(observed: &mut Observed, node: u64, record: &Record) -> Checked {
    let (shard, Content::Entry { id, .. }) = (record.shard, &record.content) else { return Ok(()) };
    let Some(index_before) = id.index.checked_sub(1) else { return Ok(()) };
    let Some(before) = observed.durable.get(&(node, shard)).and_then(|durable| durable.id_at(index_before)) else {
        // After a disk replacement, the node's log contents are unknown.
        if observed.forgotten.contains_key(&node) {
            return Ok(());
        }
        return violation("R2", format!("entry {} of {shard} has no predecessor on node {node}", named(*id)));
    };
    let seen = *observed.predecessors.entry((shard, *id)).or_insert(before);
    if seen == before {
        return Ok(());
    }
    let (id, before, seen) = (named(*id), named(before), named(seen));
    violation("R2", format!("entry {id} of {shard} follows {before} on node {node}, but {seen} on another node"))
}
