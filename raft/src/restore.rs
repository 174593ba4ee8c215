//! The Raft side of an offline restore: replays log records into a state store, and makes one node the only voter.
//!
//! The origin of a restored shard is stored with its membership. Checkpoints therefore carry it to every node that joins, and into
//! every backup.
//!
//! Invariants
//! - No Raft core runs on the log or the store meanwhile.
//! - A restored log is purged up to the new membership, so every other node starts from a checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_machine::{Batch, NodeId, Position};
use cairn_storage::log::{LogError, ShardLog};
use cairn_storage::store::MembershipChange;
use cairn_storage::{EntryId, ShardStore, StoreError};
use openraft::EntryPayload;
use uuid::Uuid;

use crate::entry::{MembersRecord, decode_payload, encode_vote};
use crate::identity::NodeInfo;
use crate::store::state_machine::decode_members;
use crate::type_config::{Members, Vote};

/// A cluster that a shard was restored from, directly or through other restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ancestor {
    /// Its cluster id.
    pub cluster_id: Uuid,
    /// The last position at which both clusters are known to have the same event.
    pub fork: Position,
}

/// The ancestors of a shard, oldest first. Empty unless its cluster was restored.
///
/// # Errors
/// [`StoreError::Corrupt`] if the membership cannot be decoded.
pub fn ancestors(store: &ShardStore) -> Result<Vec<Ancestor>, StoreError> {
    let decoded = decode_members(store.membership().as_ref(), &store.seen_nodes());
    let (_, record) = decoded.map_err(|error| StoreError::Corrupt { what: format!("membership: {error}") })?;
    Ok(record.ancestors)
}

/// The instance id that a shard's stored membership has for a node id, if it has one and can be decoded.
#[must_use]
pub fn stored_instance(store: &ShardStore, node_id: NodeId) -> Option<Uuid> {
    let (_, record) = decode_members(store.membership().as_ref(), &store.seen_nodes()).ok()?;
    record.members.get_node(&node_id.0).map(|node| node.instance_id)
}

/// Decodes a log record. Returns `None` for a blank entry, and for a membership, which a restore replaces.
///
/// # Errors
/// Why the record is malformed or too new.
pub fn batch_of(record: &Bytes) -> Result<Option<Batch>, String> {
    match decode_payload(record).map_err(|error| error.to_string())? {
        EntryPayload::Normal(record) => Batch::decode(&record.batch()).map(Some).map_err(|error| error.to_string()),
        EntryPayload::Blank | EntryPayload::Membership(_) => Ok(None),
    }
}

/// Durably saves a vote for `node_id` in `term`.
///
/// # Errors
/// If the WAL fails.
pub async fn save_vote(log: &ShardLog, term: u64, node_id: NodeId) -> Result<(), LogError> {
    log.save_vote(encode_vote(&Vote::new(term, node_id.0))).await
}

/// Applies, as `entry`, a membership whose only voter is `node`, and flushes. It forgets the old node ids, and adds `parent` to the
/// ancestors with the position `fork`.
///
/// # Errors
/// If the store fails or its membership cannot be decoded.
pub async fn apply_sole_voter(
    store: &ShardStore,
    entry: EntryId,
    node: &NodeInfo,
    parent: Uuid,
    fork: Position,
) -> Result<(), StoreError> {
    let mut ancestors = ancestors(store)?;
    ancestors.push(Ancestor { cluster_id: parent, fork });
    let id = node.node_id.0;
    let members = Members::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node.clone())])).expect("the voter has a node");
    let record = MembersRecord { ancestors, ..MembersRecord::default() }.succeeded_by(members);
    let change = MembershipChange { membership: record.encode_members(), seen_nodes: record.encode_seen() };
    store.apply(entry, None, Some(change)).await?;
    store.flush().await.map(drop)
}

/// Makes an empty log continue after `entry`, with a vote that covers it.
///
/// # Errors
/// If the WAL fails.
pub async fn continue_log_after(log: &ShardLog, entry: EntryId) -> Result<(), LogError> {
    save_vote(log, entry.term, NodeId(entry.leader)).await?;
    log.purge(entry).await
}
