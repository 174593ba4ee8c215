//! The journal service: dispatches each RPC.

use std::sync::Arc;

use cairn_api::v1::journal_server::Journal;
use cairn_api::v1::{self};
use cairn_api::{Follow, Freshness, ReadHighest, Recover, Replay};
use cairn_machine::Command;
use tonic::{Request, Response, Status, Streaming};

use super::{Framed, authorized_read, caller, command, deadline, pipeline, respond, respond_with_stream};
use crate::access::Access;
use crate::core::Core;
use crate::limits::memory::{account_of, requests_of};
use crate::read::journals::list;
use crate::read::{follow, recover, replay};
use crate::write::forwarding::Routing;

#[derive(Clone)]
pub(crate) struct JournalService {
    pub core: Arc<Core>,
}

#[tonic::async_trait]
impl Journal for JournalService {
    type PipelineStream = Framed<v1::PipelineResponse>;
    type ReplayStream = Framed<v1::ReplayResponse>;
    type RecoverStream = Framed<v1::RecoverResponse>;
    type FollowStream = Framed<v1::FollowResponse>;
    type FollowShardStream = Framed<v1::FollowShardResponse>;

    async fn pipeline(&self, request: Request<Streaming<v1::PipelineRequest>>) -> Result<Response<Self::PipelineStream>, Status> {
        let routing = Routing::of(request.metadata());
        respond_with_stream(
            &self.core,
            "Journal/Pipeline",
            routing.map(|routing| pipeline::open(&self.core, requests_of(&request), caller(&self.core, &request), routing)),
        )
    }

    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        command(&self.core, "Journal/Write", request, Command::Write).await
    }

    async fn import(&self, request: Request<v1::ImportRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        command(&self.core, "Journal/Import", request, Command::Write).await
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> Result<Response<v1::ClaimResponse>, Status> {
        command(&self.core, "Journal/Claim", request, Command::Claim).await
    }

    async fn highest(&self, request: Request<v1::HighestRequest>) -> Result<Response<v1::HighestResponse>, Status> {
        let (deadline, routing) = (deadline(&self.core, request.metadata()), Routing::of(request.metadata()));
        let outcome = async {
            let read = authorized_read(&self.core, request, |read: &ReadHighest| &read.persistence_id)?;
            let shard = self.core.shard_of(&read.persistence_id);
            if let Freshness::AtLeast(number) = read.freshness {
                let permit = self.core.waiting_read_permit(&self.core.limits.waiting_reads, shard)?;
                self.core.wait_for_number(permit, &read.persistence_id, number, deadline).await?;
            } else {
                shard.freshen_after_commands((&read).into(), routing?, deadline).await?;
            }
            shard.highest(&read).await
        };
        respond(&self.core, "Journal/Highest", outcome.await)
    }

    async fn replay(&self, request: Request<v1::ReplayRequest>) -> Result<Response<Self::ReplayStream>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let skipped = caller(&self.core, &request).skipped(request.get_ref().include_skipped);
        let outcome = match authorized_read(&self.core, request, |read: &Replay| &read.persistence_id) {
            Ok(read) => replay::open(&self.core, Replay { skipped, ..read }, deadline).await,
            Err(failure) => Err(failure),
        };
        respond_with_stream(&self.core, "Journal/Replay", outcome)
    }

    async fn recover(&self, request: Request<v1::RecoverRequest>) -> Result<Response<Self::RecoverStream>, Status> {
        let (deadline, routing) = (deadline(&self.core, request.metadata()), Routing::of(request.metadata()));
        let caller = caller(&self.core, &request);
        let outcome = async {
            let recover = Recover::try_from(request.into_inner())?;
            caller.authorize(Access::of_recovery(&recover), &recover.persistence_id)?;
            recover::open(&self.core, recover, routing?, deadline).await
        };
        respond_with_stream(&self.core, "Journal/Recover", outcome.await)
    }

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let follow = authorized_read(&self.core, request, |follow: &Follow| &follow.persistence_id);
        let outcome = async { follow::open(&self.core, follow?, deadline).await };
        respond_with_stream(&self.core, "Journal/Follow", outcome.await)
    }

    async fn follow_shard(&self, request: Request<v1::FollowShardRequest>) -> Result<Response<Self::FollowShardStream>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let visible = caller(&self.core, &request).authorize_prefix("");
        let outcome = async { follow::open_shard(&self.core, request.into_inner().try_into()?, visible?, deadline).await };
        respond_with_stream(&self.core, "Journal/FollowShard", outcome.await)
    }

    async fn delete_to(&self, request: Request<v1::DeleteToRequest>) -> Result<Response<v1::DeleteToResponse>, Status> {
        command(&self.core, "Journal/DeleteTo", request, Command::DeleteTo).await
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListResponse>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let account = account_of(&request);
        let visible = caller(&self.core, &request).authorize_prefix(&request.get_ref().prefix);
        let outcome = async { list(&self.core, &account, request.into_inner().try_into()?, &visible?, deadline).await };
        respond(&self.core, "Journal/List", outcome.await)
    }
}
