//! Loads and lists the snapshots of a journal.

use bytes::Bytes;
use cairn_api::v1::{self, Failure, load_response};
use cairn_api::{ListSnapshots, LoadSnapshot, MESSAGE_BYTES_MAX, SnapshotInfo, SnapshotList};
use cairn_machine::SnapshotRecord;
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use tokio::time::Instant;

use super::stream::{End, Outlet, ResponseStream, produce};
use crate::core::{Core, Shard};
use crate::error::rpc_error;
use crate::limits::memory::Account;

/// Snapshots read per page of a listing: a few MiB if all have the maximum metadata.
const PAGE_SNAPSHOTS: usize = 100;

pub(crate) async fn load(
    core: &Core,
    load: LoadSnapshot,
    deadline: Instant,
) -> Result<ResponseStream<v1::LoadResponse>, Failure> {
    let shard = core.shard_of(&load.persistence_id).clone();
    let permit = core.fresh_replay_permit(&load.persistence_id, load.freshness, deadline).await?;
    let snapshot = shard.store().latest_snapshot(&load.persistence_id, load.criteria).await;
    let snapshot = snapshot.map_err(|error| rpc_error::from_store_error(&error))?;
    Ok(produce(core, permit, |mut sink| async move {
        let Some(record) = snapshot else { return Ok(()) };
        let info = SnapshotInfo::new(load.persistence_id, record.clone());
        sink.send(response(load_response::Kind::Snapshot(info.into()))).await?;
        send_bytes(&shard, &record, &mut sink, |bytes| response(load_response::Kind::Data(bytes))).await
    }))
}

fn response(kind: load_response::Kind) -> v1::LoadResponse {
    v1::LoadResponse { kind: Some(kind) }
}

/// Sends a snapshot's bytes, chunk by chunk.
pub(crate) async fn send_bytes<T>(
    shard: &Shard,
    record: &SnapshotRecord,
    outlet: &mut impl Outlet<T>,
    wrap: impl Fn(Bytes) -> T,
) -> Result<(), End> {
    for index in 0..record.chunks {
        let _memory = outlet.reserve(SNAPSHOT_CHUNK_BYTES_MAX).await?;
        let bytes =
            shard.store().read_snapshot_chunk(record, index).await.map_err(|error| rpc_error::from_store_error(&error))?;
        outlet.put(wrap(bytes)).await?;
    }
    Ok(())
}

pub(crate) async fn list(
    core: &Core,
    account: &Account,
    list: ListSnapshots,
    deadline: Instant,
) -> Result<v1::ListSnapshotsResponse, Failure> {
    let shard = core.shard_of(&list.persistence_id);
    let _permit = core.fresh_replay_permit(&list.persistence_id, list.freshness, deadline).await?;
    let _listing = core.limits.read_budgets.listing_permit(deadline).await?;
    let _memory = account.reserve_response_by(MESSAGE_BYTES_MAX, deadline).await?;
    let mut listed = SnapshotList::default();
    let mut from = Some(list.criteria.sequence_number_min);
    while let Some(start) = from {
        let page = shard.store().list_snapshots(&list.persistence_id, list.criteria, start, PAGE_SNAPSHOTS).await;
        let page = page.map_err(|error| rpc_error::from_store_error(&error))?;
        for record in page.snapshots {
            if !listed.push(&list, record)? {
                return Ok(listed.into_response());
            }
        }
        from = page.next;
    }
    Ok(listed.into_response())
}
