//! The `Backup` service. The mechanisms are in [`crate::backup`].

use std::sync::Arc;

use cairn_api::v1::backup_server::Backup;
use cairn_api::v1::{self, BaseResponse, Failure, Reason};
use cairn_machine::limits::BATCH_BYTES_MAX;
use cairn_storage::StoreError;
use cairn_storage::checkpoint::CheckpointCursor;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{Framed, author, deadline, respond, respond_with_stream};
use crate::backup::{entries, locations, restore_point};
use crate::core::{Core, Shard};
use crate::error::rpc_error::{self, RETRY_LATER};
use crate::limits::disk_space::DiskState;
use crate::limits::memory::{Account, account_of};
use crate::read::stream::{End, Outlet, PAGE_MEMORY_BYTES, ResponseStream, Sink, produce_with_timeout};

#[derive(Clone)]
pub(crate) struct BackupService {
    pub core: Arc<Core>,
}

#[tonic::async_trait]
impl Backup for BackupService {
    type BaseStream = Framed<BaseResponse>;

    async fn base(&self, request: Request<v1::BaseRequest>) -> Result<Response<Self::BaseStream>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        respond_with_stream(&self.core, "Backup/Base", base(&self.core, request.into_inner(), deadline).await)
    }

    async fn entries(&self, request: Request<v1::EntriesRequest>) -> Result<Response<v1::EntriesResponse>, Status> {
        let (deadline, account) = (deadline(&self.core, request.metadata()), account_of(&request));
        respond(&self.core, "Backup/Entries", read_entries(&self.core, &account, request.into_inner(), deadline).await)
    }

    async fn mark(&self, request: Request<v1::MarkRequest>) -> Result<Response<v1::MarkResponse>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        respond(&self.core, "Backup/Mark", restore_point::take(&self.core, deadline).await)
    }

    async fn location(&self, request: Request<v1::LocationRequest>) -> Result<Response<v1::LocationResponse>, Status> {
        let (deadline, author) = (deadline(&self.core, request.metadata()), author(&self.core, &request));
        let found = async { locations::look_up(&self.core, author?.principal, request.into_inner(), deadline).await };
        respond(&self.core, "Backup/Location", found.await)
    }
}

async fn read_entries(
    core: &Core,
    account: &Account,
    request: v1::EntriesRequest,
    deadline: Instant,
) -> Result<v1::EntriesResponse, Failure> {
    let (shard, v1::EntriesRequest { agent_id, after, acknowledged, .. }) = (core.shard_numbered(request.shard)?, request);
    if acknowledged > after {
        return Err(Failure::new(
            Reason::Invalid,
            format!("acknowledged: {acknowledged} must not exceed after, which is {after}"),
        ));
    }
    shard.check_is_replica()?;
    core.backup_holds.acknowledge(agent_id, shard.id, acknowledged);
    let _permit = core.replay_permit(shard)?;
    entries::wait(core, shard, &request, deadline).await?;
    let _reservation = account.reserve_response_by(BATCH_BYTES_MAX, deadline).await?;
    entries::read(core, shard, after).await
}

async fn base(core: &Arc<Core>, request: v1::BaseRequest, deadline: Instant) -> Result<ResponseStream<BaseResponse>, Failure> {
    let shard = core.shard_numbered(request.shard)?.clone();
    let shortage_at_start = shortage(core, &core.disk.borrow());
    if request.deferrable && shortage_at_start != Shortage::None {
        return Err(low_on_space());
    }
    let permit = core.limits.bases.take().ok_or_else(|| Failure::overloaded("bases of backups", RETRY_LATER))?;
    core.barrier_of_member(&shard, deadline).await?;
    let core = Arc::clone(core);
    Ok(produce_with_timeout(core.settings.backup.agent_timeout(), permit, move |sink| async move {
        tokio::select! {
            biased;
            () = core.stopping.cancelled() => Err(rpc_error::stopping().into()),
            () = space_runs_low(&core, shortage_at_start) => Err(low_on_space().into()),
            sent = send_base(&core, &shard, request.agent_id, &sink) => sent,
        }
    }))
}

async fn send_base(core: &Core, shard: &Shard, agent_id: u64, sink: &Sink<BaseResponse>) -> Result<(), End> {
    // The hold comes first, because the checkpoint's flush lets the log be purged.
    let held_after = restore_point::applied_point(shard)?.index;
    core.backup_holds.keep(agent_id, shard.id, held_after);
    let checkpoint = shard.store().checkpoint().await.map_err(base_failure)?;
    let index = checkpoint.applied().expect("a checkpoint includes every applied entry").index;
    let point = restore_point::point(shard.id, index, checkpoint.state_hash());
    sink.send(BaseResponse { point: Some(point), ..BaseResponse::default() }).await?;
    let mut next = Some(CheckpointCursor::default());
    while let Some(cursor) = next {
        let reservation = sink.reserve(PAGE_MEMORY_BYTES).await?;
        core.backup_holds.keep(agent_id, shard.id, held_after);
        let (frame, rest) = checkpoint.read(cursor).await.map_err(base_failure)?;
        // A checkpoint lacks a missing row without any error.
        if shard.store().corruption() == Some(cairn_storage::store::Corruption::Row) {
            return Err(Failure::new(Reason::Unavailable, "this node's state store is corrupt").into());
        }
        next = rest;
        drop(reservation);
        sink.send(BaseResponse { point: None, frame, last: next.is_none() }).await?;
    }
    Ok(())
}

fn base_failure(error: StoreError) -> Failure {
    match error {
        // Another replica, or this one after its repair, can send it.
        StoreError::Replaced | StoreError::Corrupt { .. } => Failure::new(Reason::Unavailable, error.to_string()),
        error => rpc_error::from_store_error(&error),
    }
}

fn low_on_space() -> Failure {
    Failure::new(Reason::Unavailable, "the node is running low on disk space, and a base pins files")
}

/// The lowest threshold of `disk` that free space is below.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shortage {
    None,
    Low,
    NearlyFull,
}

fn shortage(core: &Core, disk: &DiskState) -> Shortage {
    if disk.nearly_full {
        Shortage::NearlyFull
    } else if disk.free_bytes.is_some_and(|free| free < core.settings.disk.writable_above_bytes) {
        Shortage::Low
    } else {
        Shortage::None
    }
}

/// Resolves when free space falls below either threshold of `disk`. A base that starts below one is served, so that a cluster
/// with full disks can still be backed up.
async fn space_runs_low(core: &Core, mut before: Shortage) {
    let mut disk = core.disk.clone();
    loop {
        let now = shortage(core, &disk.borrow_and_update());
        if now > std::mem::replace(&mut before, now) {
            return;
        }
        if disk.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
