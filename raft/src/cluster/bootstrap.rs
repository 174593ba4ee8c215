//! The first entries of a new cluster's logs. They name the initial members, on which the nodes agree before Raft starts, and raise
//! the state machine version, so that a new cluster has no upgrade to finish.

use std::collections::BTreeMap;

use cairn_machine::{Batch, Command, FIRST_FINISHED_VERSION, FinishUpgrade, PersistenceId, Timestamp};
use cairn_storage::EntryId;
use cairn_storage::log::{LogEntry, LogError, ShardLog};
use openraft::EntryPayload;
use tokio::sync::oneshot;

use crate::entry::{Record, decode_payload, encode_payload, encode_vote};
use crate::group::is_initialized;
use crate::identity::NodeInfo;
use crate::type_config::{Members, Vote};

/// Writes the first entries of a new cluster to an empty log, before its group opens, up to state machine version `version`. Does
/// nothing if the log has entries or `members` is empty.
///
/// Every initial member may do so with the same list: the entries are identical on all, as if the lowest had replicated them. The
/// bootstrap then needs only a majority of them to finish. Each version has an entry of its own, so that two releases never write
/// different entries at one index.
///
/// # Errors
/// If the WAL fails.
pub async fn write_initial_members(log: &ShardLog, members: &[NodeInfo], version: u16) -> Result<(), LogError> {
    let nodes: BTreeMap<_, _> = members.iter().map(|node| (node.node_id.0, node.clone())).collect();
    let Some(&lowest) = nodes.keys().next().filter(|_| !is_initialized(log)) else { return Ok(()) };
    if log.state().vote.is_none() {
        log.save_vote(encode_vote(&Vote::new(0, lowest))).await?;
    }
    let members = Members::new(vec![nodes.keys().copied().collect()], nodes).expect("every voter has a node");
    let upgrades = (FIRST_FINISHED_VERSION..=version).map(|version| {
        let key = PersistenceId::new("bootstrap").expect("it is a valid id");
        let commands = vec![Command::FinishUpgrade(FinishUpgrade { key, version })];
        EntryPayload::Normal(Record::new(&Batch { moment: Timestamp(0), commands }))
    });
    let payloads = [EntryPayload::Membership(members)].into_iter().chain(upgrades);
    let entry = |(index, payload)| LogEntry { id: EntryId { term: 0, leader: lowest, index }, payload: encode_payload(&payload) };
    let (sender, durable) = oneshot::channel();
    log.append((0..).zip(payloads).map(entry).collect(), Box::new(move |result| drop(sender.send(result))));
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
