//! R16: entries with the same index and ballot have the same bytes on all nodes.
//!
//! Raft paper, section 5.3: such entries "store the same command". Together with R2, equal entry hashes imply equal logs.

use std::collections::BTreeMap;

use cairn_machine::ShardId;
use cairn_node::internals::EntryId;
use cairn_storage::log::inspect::{Content, Record};
use xxhash_rust::xxh3::xxh3_64;

use super::{Checked, Observed, named, violation};

/// The payload hash of every entry that was ever durable.
pub(super) type Hashes = BTreeMap<(ShardId, EntryId), u64>;

pub(super) fn durable(observed: &mut Observed, node: u64, record: &Record) -> Checked {
    let (Content::Entry { id, payload } | Content::Copied { id, payload }) = &record.content else { return Ok(()) };
    let (shard, hash) = (record.shard, xxh3_64(payload));
    if *observed.hashes.entry((shard, *id)).or_insert(hash) == hash {
        return Ok(());
    }
    violation("R16", format!("entry {} of {shard} on node {node} differs from its copy on another node", named(*id)))
}
