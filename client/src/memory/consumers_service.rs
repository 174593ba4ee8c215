//! The in-memory `Consumers` service. It rejects every call, because without it the cluster would be taken for an old release.

use cairn_api::v1::consumers_server::Consumers;
use cairn_api::v1::{self, Failure, Reason};
use tonic::{Request, Response, Status, Streaming};

pub(super) struct ConsumersService;

#[tonic::async_trait]
impl Consumers for ConsumersService {
    type ConsumeStream = futures::stream::Empty<Result<v1::ConsumeResponse, Status>>;

    async fn consume(&self, _: Request<Streaming<v1::ConsumeRequest>>) -> Result<Response<Self::ConsumeStream>, Status> {
        Err(not_in_memory())
    }

    async fn list(&self, _: Request<v1::ListGroupsRequest>) -> Result<Response<v1::ListGroupsResponse>, Status> {
        Err(not_in_memory())
    }

    async fn create(&self, _: Request<v1::CreateGroupRequest>) -> Result<Response<v1::CreateGroupResponse>, Status> {
        Err(not_in_memory())
    }

    async fn update(&self, _: Request<v1::UpdateGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        Err(not_in_memory())
    }

    async fn seek(&self, _: Request<v1::SeekGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        Err(not_in_memory())
    }

    async fn retry(&self, _: Request<v1::RetryParkedRequest>) -> Result<Response<v1::RetryParkedResponse>, Status> {
        Err(not_in_memory())
    }

    async fn skip(&self, _: Request<v1::SkipEventRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        Err(not_in_memory())
    }

    async fn redeliver(&self, _: Request<v1::RedeliverRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        Err(not_in_memory())
    }

    async fn set_paused(&self, _: Request<v1::SetPausedRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        Err(not_in_memory())
    }

    async fn delete(&self, _: Request<v1::DeleteGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        Err(not_in_memory())
    }
}

fn not_in_memory() -> Status {
    Failure::new(Reason::Invalid, "an in-memory cluster has no consumer groups; use an embedded node of `cairn-node`").into()
}
