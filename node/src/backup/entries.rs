//! Reads a shard's committed entries for an agent, from this replica or, if it has purged them, from another.

use std::slice;
use std::time::Duration;

use cairn_api::v1::{EntriesRequest, EntriesResponse, Failure, LogEntry, Reason};
use tokio::time::{Instant, timeout_at};

use super::peers;
use super::restore_point::applied_point;
use crate::core::{Core, Shard};
use crate::error::rpc_error;

/// Target size of a response. It is small because encoding it does not yield to Raft.
const RESPONSE_BYTES_TARGET: usize = 1024 * 1024;
/// Bounds the overhead of a response of tiny entries.
const RESPONSE_ENTRIES_MAX: u64 = 8_192;
/// Longest wait for a new entry.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Waits until this replica has an entry for the request, or the leader has confirmed that there is none. A partitioned replica
/// therefore fails the call, and the agent turns to another.
pub(crate) async fn wait(core: &Core, shard: &Shard, request: &EntriesRequest, deadline: Instant) -> Result<(), Failure> {
    let (after, mut progress) = (request.after, shard.store().progress());
    let end = deadline.min(Instant::now() + Duration::from_millis(request.wait_millis.into()).min(WAIT_MAX));
    let applied = timeout_at(end, progress.wait_for(|progress| progress.applied.is_some_and(|id| id.index > after)));
    if core.stopping.run_until_cancelled(applied).await.ok_or_else(rpc_error::stopping)?.is_ok() {
        return Ok(());
    }
    core.barrier_of_member(shard, deadline).await?;
    match applied_point(shard)?.index {
        index if index >= after => Ok(()),
        index => Err(Failure::new(
            Reason::Invalid,
            format!(
                "after: shard {} ends at entry {index}, before entry {after}; the cluster was reset to older files, so start a \
                 new archive",
                shard.id
            ),
        )),
    }
}

/// The entries after `after`. Reports a gap only if no reachable replica has them.
pub(crate) async fn read(core: &Core, shard: &Shard, after: u64) -> Result<EntriesResponse, Failure> {
    let local = read_local(shard, after).await?;
    if local.gap {
        let request = EntriesRequest { shard: shard.id.0.into(), after, ..EntriesRequest::default() };
        let members = peers::other_members(core, slice::from_ref(shard));
        // One at a time, to stay within the caller's memory reservation.
        for member in &members {
            match peers::entries(core, member, request).await {
                Ok(response) if !response.entries.is_empty() => return Ok(response),
                Ok(_) | Err(_) => {}
            }
        }
        tracing::warn!(shard = %shard.id, after, "no reachable replica has the entries that a backup needs: it must take a new base");
    }
    Ok(local)
}

/// The entries after `after` in this replica's log.
pub(super) async fn read_local(shard: &Shard, after: u64) -> Result<EntriesResponse, Failure> {
    let (in_log, applied) = (shard.backup.applied_in_log(), applied_point(shard)?);
    let installing = || Failure::new(Reason::Behind, format!("the replica of shard {} is installing a checkpoint", shard.id));
    let last = in_log.ok_or_else(installing)?.min(after.saturating_add(RESPONSE_ENTRIES_MAX));
    if last <= after {
        return Ok(EntriesResponse { applied: Some(applied), ..EntriesResponse::default() });
    }
    let read = shard.group.read_log(after + 1..last + 1, RESPONSE_BYTES_TARGET).await;
    let read = read.map_err(|error| Failure::new(Reason::Unavailable, format!("cannot read the log: {error}")))?;
    let gap = read.first().is_none_or(|first| first.id.index != after + 1);
    let entries = read.into_iter().filter(|_| !gap).map(|entry| LogEntry {
        index: entry.id.index,
        term: entry.id.term,
        leader: entry.id.leader,
        payload: entry.payload,
    });
    Ok(EntriesResponse { entries: entries.collect(), applied: Some(applied), gap })
}
