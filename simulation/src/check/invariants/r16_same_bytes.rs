//! R16: entries with the same index, of the same ballot, hold the same bytes on all nodes.
//!
//! Raft, section 5.3: such entries "store the same command". As each of them follows the same one everywhere (R2), equal hashes of the
//! entries are equal logs.

use std::collections::BTreeMap;

use cairn_machine::ShardId;
use cairn_node::EntryId;
use cairn_storage::log::inspect::{Content, Record};
use xxhash_rust::xxh3::xxh3_64;

use super::{Checked, Known, broken, named};

/// What each entry that was ever durable holds, as a hash.
pub(super) type Hashes = BTreeMap<(ShardId, EntryId), u64>;

pub(super) fn durable(known: &mut Known, node: u64, record: &Record) -> Checked {
    let (Content::Entry { id, payload } | Content::Copied { id, payload }) = &record.content else { return Ok(()) };
    let (shard, hash) = (record.shard, xxh3_64(payload));
    if *known.hashes.entry((shard, *id)).or_insert(hash) == hash {
        return Ok(());
    }
    broken("R16", format!("entry {} of {shard} is another on node {node} than elsewhere", named(*id)))
}
