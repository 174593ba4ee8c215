//! The first entry of a new cluster's logs, which names the initial members. The nodes agree on them before Raft starts.

use std::collections::BTreeMap;

use cairn_storage::EntryId;
use cairn_storage::log::{LogEntry, LogError, ShardLog};
use openraft::EntryPayload;
use tokio::sync::oneshot;

use crate::entry::{decode_payload, encode_payload, encode_vote};
use crate::group::is_initialized;
use crate::identity::NodeInfo;
use crate::type_config::{Members, Vote};

/// Writes the first entry of a new cluster to an empty log, before its group opens. Does nothing if the log has entries or
/// `members` is empty.
///
/// Every initial member may do so with the same list: the entry is identical on all, as if the lowest had replicated it. The
/// bootstrap then needs only a majority of them to finish.
///
/// # Errors
/// If the WAL fails.
pub async fn write_initial_members(log: &ShardLog, members: &[NodeInfo]) -> Result<(), LogError> {
    let nodes: BTreeMap<_, _> = members.iter().map(|node| (node.node_id.0, node.clone())).collect();
    let Some(&lowest) = nodes.keys().next().filter(|_| !is_initialized(log)) else { return Ok(()) };
    if log.state().vote.is_none() {
        log.save_vote(encode_vote(&Vote::new(0, lowest))).await?;
    }
    let members = Members::new(vec![nodes.keys().copied().collect()], nodes).expect("every voter has a node");
    let entry = LogEntry {
        id: EntryId { term: 0, leader: lowest, index: 0 },
        payload: encode_payload(&EntryPayload::Membership(members)),
    };
    let (sender, durable) = oneshot::channel();
    log.append(vec![entry], Box::new(move |result| drop(sender.send(result))));
    durable.await.unwrap_or(Err(LogError::Stopped))
}

/// The members in a log's first entry. Empty if the log does not hold that entry.
///
/// # Errors
/// If the WAL fails.
pub async fn read_initial_members(log: &ShardLog) -> Result<Vec<NodeInfo>, LogError> {
    if log.first_index() > 0 || !is_initialized(log) {
        return Ok(Vec::new());
    }
    Ok(match log.read(0..1, usize::MAX).await?.first().map(|entry| decode_payload(&entry.payload)) {
        Some(Ok(EntryPayload::Membership(members))) => members.nodes().map(|(_, node)| node.clone()).collect(),
        _ => Vec::new(),
    })
}
