//! The snapshot service.

use std::sync::Arc;

use cairn_api::v1::snapshots_server::Snapshots;
use cairn_api::v1::{self};
use cairn_api::{ListSnapshots, LoadSnapshot};
use cairn_machine::Command;
use tonic::{Request, Response, Status};

use super::{Framed, authorized_read, command, deadline, respond, respond_with_stream};
use crate::core::Core;
use crate::limits::memory::account_of;
use crate::read::snapshots::{list, load};

#[derive(Clone)]
pub(crate) struct SnapshotsService {
    pub core: Arc<Core>,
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
