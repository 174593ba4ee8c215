//! The consumers service: dispatches each RPC, and pumps a member's stream.

use std::sync::Arc;

use cairn_api::v1::consume_request::Kind;
use cairn_api::v1::consumers_server::Consumers;
use cairn_api::v1::{self, Failure, Reason, group_start};
use cairn_machine::Timestamp;
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::{Framed, author, caller, deadline, respond, respond_with_stream};
use crate::access::Caller;
use crate::audit::time_text;
use crate::consume::{groups, undeleted};
use crate::core::Core;
use crate::error::rpc_error;
use crate::limits::memory::{Requests, ResponseStream, requests_of};
use crate::network::proto::group_request::Action;
use crate::read::stream::produce;

pub(crate) struct ConsumersService {
    pub core: Arc<Core>,
}

#[tonic::async_trait]
impl Consumers for ConsumersService {
    type ConsumeStream = Framed<v1::ConsumeResponse>;

    async fn consume(&self, request: Request<Streaming<v1::ConsumeRequest>>) -> Result<Response<Self::ConsumeStream>, Status> {
        let (core, requests) = (&*self.core, requests_of(&request));
        let (caller, deadline) = (caller(core, &request), deadline(core, request.metadata()));
        respond_with_stream(core, "Consumers/Consume", open(core, &caller, requests, deadline).await)
    }

    async fn list(&self, request: Request<v1::ListGroupsRequest>) -> Result<Response<v1::ListGroupsResponse>, Status> {
        let (core, caller) = (&*self.core, caller(&self.core, &request));
        let groups =
            async { groups::list(core, &request.get_ref().group, &caller.grants()?, deadline(core, request.metadata())).await };
        respond(core, "Consumers/List", groups.await.map(|groups| v1::ListGroupsResponse { groups }))
    }

    async fn create(&self, request: Request<v1::CreateGroupRequest>) -> Result<Response<v1::CreateGroupResponse>, Status> {
        let deadline = deadline(&self.core, request.metadata());
        let created = groups::create(&self.core, request.into_inner(), deadline).await;
        respond(&self.core, "Consumers/Create", created.map(|created| v1::CreateGroupResponse { created }))
    }

    async fn update(&self, request: Request<v1::UpdateGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        let outcome = groups::set_limits(&self.core, request.get_ref(), deadline(&self.core, request.metadata())).await;
        respond(&self.core, "Consumers/Update", outcome.map(|()| v1::GroupChanged {}))
    }

    async fn seek(&self, request: Request<v1::SeekGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        let (deadline, seek) = (deadline(&self.core, request.metadata()), request.get_ref());
        let to = match seek.to.and_then(|to| to.kind) {
            Some(group_start::Kind::TimeMicros(time)) => time_text(Timestamp(time)),
            Some(group_start::Kind::Now(_)) => "now".to_owned(),
            _ => "the beginning".to_owned(),
        };
        let (detail, change) = (format!("group {} to {to}", seek.group), groups::seek(&self.core, seek.clone(), deadline));
        respond(&self.core, "Consumers/Seek", self.audited(&request, "consumer seek", "", detail, change).await)
    }

    async fn retry(&self, request: Request<v1::RetryParkedRequest>) -> Result<Response<v1::RetryParkedResponse>, Status> {
        let (deadline, retry) = (deadline(&self.core, request.metadata()), request.get_ref());
        let outcome = groups::manage(&self.core, &retry.group, Some(Action::Retry(retry.clone())), deadline).await;
        respond(&self.core, "Consumers/Retry", outcome.map(|response| v1::RetryParkedResponse { released: response.released }))
    }

    async fn skip(&self, request: Request<v1::SkipEventRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        let (deadline, skip) = (deadline(&self.core, request.metadata()), request.get_ref());
        let change = groups::manage(&self.core, &skip.group, Some(Action::Skip(skip.clone())), deadline);
        let detail = format!("event {} in group {}", skip.sequence_number, skip.group);
        respond(&self.core, "Consumers/Skip", self.audited(&request, "consumer skip", &skip.persistence_id, detail, change).await)
    }

    async fn redeliver(&self, request: Request<v1::RedeliverRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        let (deadline, redeliver) = (deadline(&self.core, request.metadata()), request.get_ref());
        let change = undeleted::redeliver(&self.core, redeliver, deadline);
        let (id, detail) = (&redeliver.persistence_id, format!("from event {} in group {}", redeliver.from, redeliver.group));
        respond(&self.core, "Consumers/Redeliver", self.audited(&request, "consumer redeliver", id, detail, change).await)
    }

    async fn set_paused(&self, request: Request<v1::SetPausedRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        let (deadline, pause) = (deadline(&self.core, request.metadata()), request.get_ref());
        let (action, detail) =
            (if pause.paused { "consumer pause" } else { "consumer resume" }, format!("group {}", pause.group));
        let change = groups::set_paused(&self.core, pause, deadline);
        respond(&self.core, "Consumers/SetPaused", self.audited(&request, action, "", detail, change).await)
    }

    async fn delete(&self, request: Request<v1::DeleteGroupRequest>) -> Result<Response<v1::GroupChanged>, Status> {
        let group = &request.get_ref().group;
        let change = groups::delete(&self.core, request.get_ref(), deadline(&self.core, request.metadata()));
        respond(&self.core, "Consumers/Delete", self.audited(&request, "consumer rm", "", format!("group {group}"), change).await)
    }
}

impl ConsumersService {
    /// Makes a change, and adds it to the audit trail unless it is refused.
    async fn audited<Message, T>(
        &self,
        request: &Request<Message>,
        action: &str,
        persistence_id: &str,
        detail: String,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<v1::GroupChanged, Failure> {
        let (author, outcome) = (author(&self.core, request)?, change.await);
        author.record_outcome(&self.core, action, persistence_id, &detail, outcome.as_ref().err()).await;
        outcome.map(|_| v1::GroupChanged {})
    }
}

async fn open(
    core: &Core,
    caller: &Caller,
    mut requests: Requests,
    deadline: Instant,
) -> Result<ResponseStream<v1::ConsumeResponse>, Failure> {
    let permit = core.follow_permit(&core.shards[0])?;
    let first = tokio::time::timeout_at(deadline, requests.next::<v1::ConsumeRequest>()).await.unwrap_or(Ok(None))?;
    let Some(Kind::Join(join)) = first.and_then(|(first, _)| first.kind) else {
        return Err(Failure::new(Reason::Invalid, "send a Join as the first message, without waiting for a response"));
    };
    // An empty message stands for one that cannot be read. The coordinator ends the stream for it.
    let answers = futures::stream::unfold(Some(requests), async |requests| {
        let mut requests = requests?;
        match requests.next().await {
            Ok(Some((answer, _))) => Some((Some(answer), Some(requests))),
            Ok(None) => Some((None, None)),
            Err(failure) => (failure.reason() != Reason::Unavailable).then(|| (Some(v1::ConsumeRequest::default()), None)),
        }
    });
    let mut batches = groups::join(core, caller, join, answers.boxed(), deadline).await?;
    let stopping = core.stopping.clone();
    let responses = produce(core, permit, move |sink| async move {
        while let Some(batch) = stopping.run_until_cancelled(batches.try_next()).await.ok_or_else(rpc_error::stopping)?? {
            sink.send(batch).await?;
        }
        Ok(())
    });
    Ok(responses.with_same_encoding())
}
