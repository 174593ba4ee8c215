//! The snapshot service.

use std::sync::Arc;

use cairn_api::v1::snapshots_server::Snapshots;
use cairn_api::v1::{self, Failure};
use cairn_api::{ListSnapshots, LoadSnapshot};
use cairn_machine::{Command, Criteria, SaveSnapshot};
use tonic::{Request, Response, Status};

use super::{Framed, author, authorized_read, caller, command, deadline, respond, respond_with_stream};
use crate::core::Core;
use crate::error::rpc_error::from_store_error;
use crate::limits::memory::account_of;
use crate::read::snapshots::{list, load};
use crate::write::forwarding::Routing;

#[derive(Clone)]
pub(crate) struct SnapshotsService {
    pub core: Arc<Core>,
}

impl SnapshotsService {
    async fn save_audited(&self, request: Request<v1::SaveRequest>) -> Result<v1::SaveResponse, Failure> {
        let core = &self.core;
        let (author, caller) = (author(core, &request)?, caller(core, &request));
        let (deadline, routing) = (deadline(core, request.metadata()), Routing::of(request.metadata())?);
        let save = SaveSnapshot::try_from(request.into_inner())?;
        let (id, number, saves_read) = (save.persistence_id.clone(), save.sequence_number, save.saves_read);
        let command = Command::SaveSnapshot(Box::new(save));
        caller.authorize_command(&command)?;
        core.barrier_of_member(core.shard_of(&id), deadline).await?;
        let at_number = Criteria { sequence_number_min: number, sequence_number_max: number, ..Criteria::LATEST };
        let found = core.shard_of(&id).store().list_snapshots(&id, at_number, number, 1).await;
        // A later one is an earlier attempt of this save, or makes it fail.
        let replaces = found.map_err(|error| from_store_error(&error))?.snapshots.iter().any(|old| old.save_number <= saves_read);
        let outcome = core.execute(command, routing, deadline).await;
        if replaces {
            let detail = format!("replaced snapshot {number}");
            author.record_outcome(core, "snapshot import", id.as_str(), &detail, outcome.as_ref().err()).await;
        }
        outcome
    }
}

#[tonic::async_trait]
impl Snapshots for SnapshotsService {
    type LoadStream = Framed<v1::LoadResponse>;

    async fn upload(&self, request: Request<v1::UploadRequest>) -> Result<Response<v1::UploadResponse>, Status> {
        command(&self.core, "Snapshots/Upload", request, Command::SnapshotChunk).await
    }

    async fn withdraw(&self, request: Request<v1::WithdrawRequest>) -> Result<Response<v1::WithdrawResponse>, Status> {
        command(&self.core, "Snapshots/Withdraw", request, Command::AbortUpload).await
    }

    async fn save(&self, request: Request<v1::SaveRequest>) -> Result<Response<v1::SaveResponse>, Status> {
        if request.metadata().contains_key(cairn_api::AUDITED_METADATA) {
            return respond(&self.core, "Snapshots/Save", self.save_audited(request).await);
        }
        let wrap = |save| Command::SaveSnapshot(Box::new(save));
        command(&self.core, "Snapshots/Save", request, wrap).await
    }

    async fn load(&self, request: Request<v1::LoadRequest>) -> Result<Response<Self::LoadStream>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let read = authorized_read(&self.core, request, |read: &LoadSnapshot| &read.persistence_id);
        let outcome = async { load(&self.core, read?, deadline).await };
        respond_with_stream(&self.core, "Snapshots/Load", outcome.await)
    }

    async fn list(&self, request: Request<v1::ListSnapshotsRequest>) -> Result<Response<v1::ListSnapshotsResponse>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let account = account_of(&request);
        let read = authorized_read(&self.core, request, |read: &ListSnapshots| &read.persistence_id);
        let outcome = async { list(&self.core, &account, read?, deadline).await };
        respond(&self.core, "Snapshots/List", outcome.await)
    }

    async fn delete(&self, request: Request<v1::DeleteSnapshotRequest>) -> Result<Response<v1::DeleteSnapshotsResponse>, Status> {
        command(&self.core, "Snapshots/Delete", request, Command::DeleteSnapshot).await
    }

    async fn delete_matching(
        &self,
        request: Request<v1::DeleteSnapshotsRequest>,
    ) -> Result<Response<v1::DeleteSnapshotsResponse>, Status> {
        command(&self.core, "Snapshots/DeleteMatching", request, Command::DeleteSnapshots).await
    }
}
