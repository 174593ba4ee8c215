//! The erasure service: starts a [purge](crate::purge) on this node or on another member, and reports its progress.

use std::sync::Arc;

use cairn_api::v1::erasure_server::Erasure;
use cairn_api::v1::{Failure, PurgeRequest, PurgeResponse, Reason};
use cairn_machine::NodeId;
use tonic::{Request, Response, Status};

use super::cluster::{member, nodes};
use super::respond;
use crate::access::Caller;
use crate::shards::Core;

/// Replaces a persistence id that the caller may not read.
const HIDDEN_ID: &str = "(hidden)";

pub(crate) struct ErasureService {
    pub core: Arc<Core>,
}

#[tonic::async_trait]
impl Erasure for ErasureService {
    async fn purge(&self, request: Request<PurgeRequest>) -> Result<Response<PurgeResponse>, Status> {
        let caller = Caller::of(&self.core, &request);
        let outcome = async {
            let grants = caller.grants()?;
            let mut response = route(&self.core, request.into_inner()).await?;
            for upload in response.uploads.iter_mut().filter(|upload| !grants.may_see(&upload.persistence_id)) {
                HIDDEN_ID.clone_into(&mut upload.persistence_id);
            }
            Ok(response)
        };
        respond(&self.core, "Erasure/Purge", outcome.await)
    }
}

async fn route(core: &Core, request: PurgeRequest) -> Result<PurgeResponse, Failure> {
    if request.purge_id == 0 {
        return Err(Failure::new(Reason::Invalid, "purge_id: must be a random number other than 0"));
    }
    let cluster_id = core.identity.cluster_id;
    if request.cluster_id.parse().ok() != Some(cluster_id) {
        return Err(Failure::new(Reason::Invalid, format!("cluster_id: this node belongs to cluster {cluster_id}")));
    }
    match NodeId(request.node_id) {
        own if own == core.own.node_id => purge_here(core, request.purge_id),
        other => core.forwarding.purge(&member(core, other)?, request).await,
    }
}

/// Starts or polls a purge of this node.
pub(crate) fn purge_here(core: &Core, purge_id: u64) -> Result<PurgeResponse, Failure> {
    Ok(PurgeResponse { nodes: nodes(&core.statuses()), ..core.purges.poll(purge_id, &core.shards)? })
}
