//! R5, R13: an entry that any node considers committed, or applies, is durable on a quorum at that moment.
//!
//! Raft paper, section 5.3. Clients get responses only for applied entries, so every acknowledged write is synced on a quorum.

use cairn_machine::ShardId;
use cairn_node::internals::{EntryId, GroupStatus};

use super::{Checked, Observed, named, violation};

/// Counter of applied entries whose durability was checked.
pub(super) const MARK: &str = "applied entry checked on disks";

pub(super) fn applied(observed: &mut Observed, node: u64, shard: ShardId, id: EntryId) -> Checked {
    match observed.holders(shard, |durable| durable.has_entry(id)) {
        Some(holders) if !holders.are_a_quorum() => {
            violation("R13", format!("node {node} applied entry {} of {shard}, which is durable on only {holders}", named(id)))
        }
        Some(_) => {
            observed.mark(MARK);
            Ok(())
        }
        None => Ok(()),
    }
}

pub(super) fn check_status(observed: &Observed, node: u64, before: Option<&GroupStatus>, status: &GroupStatus) -> Checked {
    let Some(committed) = status.committed.filter(|_| before.is_none_or(|before| before.committed != status.committed)) else {
        return Ok(());
    };
    match observed.holders(status.shard, |durable| durable.has(committed)) {
        Some(holders) if !holders.are_a_quorum() => violation(
            "R5",
            format!("node {node} considers {} committed up to {committed}, which is durable on only {holders}", status.shard),
        ),
        _ => Ok(()),
    }
}
