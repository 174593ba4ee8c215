//! The in-memory `Snapshots` service. It calls the state machine directly.

use std::pin::Pin;
use std::sync::Arc;

use cairn_api::v1::snapshots_server::Snapshots;
use cairn_api::v1::{self, Failure, load_response};
use cairn_api::{ListSnapshots, LoadSnapshot, SnapshotInfo, SnapshotList, reply};
use cairn_machine::{AbortUpload, Command, DeleteSnapshot, DeleteSnapshots, Reply, SaveSnapshot, SnapshotChunk};
use futures::Stream;
use tonic::{Request, Response, Status};

use super::cluster_state::{ClusterState, RequestError};
use super::responses::{data_messages, unary_response, until_broken};

pub(super) struct SnapshotService {
    pub(super) cluster: Arc<ClusterState>,
    pub(super) node: u16,
}

#[tonic::async_trait]
impl Snapshots for SnapshotService {
    type LoadStream = Pin<Box<dyn Stream<Item = Result<v1::LoadResponse, Status>> + Send>>;

    async fn upload(&self, request: Request<v1::UploadRequest>) -> Result<Response<v1::UploadResponse>, Status> {
        let chunk = SnapshotChunk::try_from(request.into_inner()).map_err(Failure::from)?;
        let uploaded = self.cluster.execute(self.node, Command::SnapshotChunk(chunk)).and_then(|reply| match reply {
            Reply::SnapshotChunk(reply) => Ok(reply::response_of(reply)?),
            _ => unreachable!("the reply type matches the command"),
        });
        unary_response(uploaded).await
    }

    async fn withdraw(&self, request: Request<v1::WithdrawRequest>) -> Result<Response<v1::WithdrawResponse>, Status> {
        let withdraw = AbortUpload::try_from(request.into_inner()).map_err(Failure::from)?;
        unary_response(self.cluster.execute(self.node, Command::AbortUpload(withdraw)).map(|_| v1::WithdrawResponse {})).await
    }

    async fn save(&self, request: Request<v1::SaveRequest>) -> Result<Response<v1::SaveResponse>, Status> {
        unary_response(self.execute_save(request.into_inner())).await
    }

    async fn load(&self, request: Request<v1::LoadRequest>) -> Result<Response<Self::LoadStream>, Status> {
        let load = LoadSnapshot::try_from(request.into_inner()).map_err(Failure::from)?;
        self.cluster.check_freshness_of(&load.persistence_id, load.freshness)?;
        let found = self.cluster.with_store(&load.persistence_id, |store| {
            let record = store.latest_snapshot(&load.persistence_id, &load.criteria)?;
            Some((record.clone(), store.snapshot_bytes(record)?))
        });
        let kinds = found.into_iter().flat_map(move |(record, bytes)| {
            let info = SnapshotInfo::new(load.persistence_id.clone(), record);
            let data = data_messages(bytes).map(load_response::Kind::Data);
            std::iter::once(load_response::Kind::Snapshot(info.into())).chain(data)
        });
        let messages = kinds.map(|kind| Ok(v1::LoadResponse { kind: Some(kind) }));
        Ok(Response::new(until_broken(&self.cluster, futures::stream::iter(messages))))
    }

    async fn list(&self, request: Request<v1::ListSnapshotsRequest>) -> Result<Response<v1::ListSnapshotsResponse>, Status> {
        let list = ListSnapshots::try_from(request.into_inner()).map_err(Failure::from)?;
        self.cluster.check_freshness_of(&list.persistence_id, list.freshness)?;
        let mut listed = SnapshotList::default();
        self.cluster.with_store(&list.persistence_id, |store| {
            let snapshots = store.snapshots_of(&list.persistence_id);
            for record in snapshots.filter(|record| list.criteria.matches(record.sequence_number, record.timestamp)) {
                if !listed.push(&list, record.clone()).map_err(Failure::from)? {
                    break;
                }
            }
            Ok::<_, Failure>(())
        })?;
        Ok(Response::new(listed.into_response()))
    }

    async fn delete(&self, request: Request<v1::DeleteSnapshotRequest>) -> Result<Response<v1::DeleteSnapshotsResponse>, Status> {
        let delete = DeleteSnapshot::try_from(request.into_inner()).map_err(Failure::from)?;
        unary_response(self.delete_snapshots(Command::DeleteSnapshot(delete))).await
    }

    async fn delete_matching(
        &self,
        request: Request<v1::DeleteSnapshotsRequest>,
    ) -> Result<Response<v1::DeleteSnapshotsResponse>, Status> {
        unary_response(self.execute_delete_matching(request.into_inner())).await
    }
}

impl SnapshotService {
    pub(super) fn execute_save(&self, request: v1::SaveRequest) -> Result<v1::SaveResponse, RequestError> {
        let save = SaveSnapshot::try_from(request).map_err(Failure::from)?;
        match self.cluster.execute(self.node, Command::SaveSnapshot(Box::new(save)))? {
            Reply::SaveSnapshot(reply) => Ok(reply::response_of(reply)?),
            _ => unreachable!("the reply type matches the command"),
        }
    }

    pub(super) fn execute_delete_matching(
        &self,
        request: v1::DeleteSnapshotsRequest,
    ) -> Result<v1::DeleteSnapshotsResponse, RequestError> {
        self.delete_snapshots(Command::DeleteSnapshots(DeleteSnapshots::try_from(request).map_err(Failure::from)?))
    }

    fn delete_snapshots(&self, command: Command) -> Result<v1::DeleteSnapshotsResponse, RequestError> {
        match self.cluster.execute(self.node, command)? {
            Reply::DeleteSnapshots(reply) => Ok(reply::response_of(reply)?),
            _ => unreachable!("the reply type matches the command"),
        }
    }
}
