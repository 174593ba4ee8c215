//! The operator's services: `Cluster` (status and membership changes), `Addresses` and `Erasure`.

use std::sync::Arc;

use cairn_api::STATUS_OF_METADATA;
use cairn_api::v1::addresses_server::Addresses;
use cairn_api::v1::cluster_server::Cluster;
use cairn_api::v1::erasure_server::Erasure;
use cairn_api::v1::{self, Failure, Reason};
use cairn_api::v1::{PurgeRequest, PurgeResponse};
use cairn_machine::NodeId;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status};

use super::{author, caller, deadline, respond};
use crate::access::HIDDEN_ID;
use crate::audit::Author;
use crate::core::Core;
use crate::core::status::{member, status};
use crate::maintenance::purge::Purges;
use crate::maintenance::{catch_up, remains, upgrade};
use crate::membership::changes::Changes;

#[derive(Clone)]
pub(crate) struct ClusterService {
    pub core: Arc<Core>,
    pub changes: Arc<Changes>,
    pub purges: Arc<Purges>,
}

impl ClusterService {
    pub(crate) fn new(core: Arc<Core>, purges: Arc<Purges>) -> Self {
        let changes = Arc::new(Changes::new(Arc::clone(&core)));
        Self { core, changes, purges }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let outcome = match request.metadata().get(STATUS_OF_METADATA) {
            None => Ok(status(&self.core)),
            Some(node_id) => status_of(&self.core, node_id).await,
        };
        respond(&self.core, "Cluster/Status", outcome)
    }

    async fn add(&self, request: Request<v1::AddRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let outcome = async { self.changes.add(author(&self.core, &request)?, request.into_inner().peer_address).await }.await;
        respond(&self.core, "Cluster/Add", outcome)
    }

    async fn remove(&self, request: Request<v1::RemoveRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let outcome = async { self.changes.remove(author(&self.core, &request)?, NodeId(request.get_ref().node_id)).await }.await;
        respond(&self.core, "Cluster/Remove", outcome)
    }

    async fn replace(&self, request: Request<v1::ReplaceRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let (author, request) = (author(&self.core, &request), request.into_inner());
        let outcome = async { self.changes.replace(author?, NodeId(request.node_id), request.peer_address).await }.await;
        respond(&self.core, "Cluster/Replace", outcome)
    }

    async fn transfer_leader(&self, request: Request<v1::TransferLeaderRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let request = request.into_inner();
        let to = (request.node_id != 0).then_some(NodeId(request.node_id));
        let outcome = self.changes.transfer_leader(request.shard, to).await;
        respond(&self.core, "Cluster/TransferLeader", outcome)
    }

    async fn finish_upgrade(&self, request: Request<v1::FinishUpgradeRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let outcome = async {
            upgrade::finish(&self.core, request.get_ref().revoke_groups, &author(&self.core, &request)?, deadline).await
        }
        .await;
        respond(&self.core, "Cluster/FinishUpgrade", outcome)
    }
}

/// A member's view of the cluster, for a client that cannot reach it.
async fn status_of(core: &Core, node_id: &AsciiMetadataValue) -> Result<v1::StatusResponse, Failure> {
    let node_id = node_id.to_str().ok().and_then(|text| text.parse().ok()).map(NodeId);
    let node_id =
        node_id.ok_or_else(|| Failure::new(Reason::Invalid, format!("metadata {STATUS_OF_METADATA}: must be a node id")))?;
    if node_id == core.own.node_id {
        return Ok(status(core));
    }
    core.forwarding.status_of(&member(core, node_id)?).await
}

// On the cluster service's type, so that a node coordinates one change of either kind at a time.
#[tonic::async_trait]
impl Addresses for ClusterService {
    async fn set_address(&self, request: Request<v1::SetAddressRequest>) -> Result<Response<v1::ChangeResponse>, Status> {
        let (author, v1::SetAddressRequest { node_id, peer_address }) = (author(&self.core, &request), request.into_inner());
        let outcome = async { self.changes.set_address(author?, NodeId(node_id), peer_address).await }.await;
        respond(&self.core, "Addresses/SetAddress", outcome)
    }
}

#[tonic::async_trait]
impl Erasure for ClusterService {
    async fn purge(&self, request: Request<PurgeRequest>) -> Result<Response<PurgeResponse>, Status> {
        let (caller, deadline) = (caller(&self.core, &request), deadline(&self.core, request.metadata()));
        let outcome = async {
            let grants = caller.grants()?;
            let mut response =
                purge(&self.core, &self.purges, author(&self.core, &request)?, request.into_inner(), deadline).await?;
            let uploads = response.uploads.iter_mut().map(|upload| &mut upload.persistence_id);
            let ids = uploads.chain(response.deleted_events.iter_mut().map(|deleted| &mut deleted.persistence_id));
            let ids = ids.chain(response.first_skipped_events.iter_mut().map(|skipped| &mut skipped.persistence_id));
            let ids = ids.chain(response.first_error_texts.iter_mut().map(|text| &mut text.persistence_id));
            ids.filter(|id| !grants.may_see(id)).for_each(|id| HIDDEN_ID.clone_into(id));
            Ok(response)
        };
        respond(&self.core, "Erasure/Purge", outcome.await)
    }
}

async fn purge(
    core: &Core,
    purges: &Purges,
    author: Author,
    request: PurgeRequest,
    deadline: Instant,
) -> Result<PurgeResponse, Failure> {
    if (request.purge_id == 0) != request.dry_run {
        return Err(Failure::new(Reason::Invalid, "purge_id: must be a random number other than 0, and 0 in a dry run"));
    }
    let cluster_id = core.identity.cluster_id;
    if request.cluster_id.parse().ok() != Some(cluster_id) {
        return Err(Failure::new(Reason::Invalid, format!("cluster_id: this node belongs to cluster {cluster_id}")));
    }
    if request.dry_run {
        catch_up(core, deadline).await?;
        return remains::list(core).await;
    }
    if purges.is_first_request(request.purge_id) {
        author.record(core, "cluster purge", "", &format!("started purge {:016x}", request.purge_id)).await;
    }
    match NodeId(request.node_id) {
        own if own == core.own.node_id => purges.poll(core, request.purge_id),
        other => core.forwarding.purge(&member(core, other)?, request).await,
    }
}
