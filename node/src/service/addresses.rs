//! The address service: records the addresses of a member that has moved.

use cairn_api::v1::addresses_server::Addresses;
use cairn_api::v1::{ChangeResponse, SetAddressRequest};
use cairn_machine::NodeId;
use tonic::{Request, Response, Status};

use super::{ClusterService, respond};

// On the cluster service's type, so that a node coordinates one change of either kind at a time.
#[tonic::async_trait]
impl Addresses for ClusterService {
    async fn set_address(&self, request: Request<SetAddressRequest>) -> Result<Response<ChangeResponse>, Status> {
        let SetAddressRequest { node_id, peer_address } = request.into_inner();
        let outcome = self.changes.set_address(NodeId(node_id), peer_address).await;
        respond(&self.core, "Addresses/SetAddress", outcome)
    }
}
