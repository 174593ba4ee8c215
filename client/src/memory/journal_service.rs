//! The in-memory `Journal` service. It calls the state machine directly.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::journal_server::Journal;
use cairn_api::v1::pipeline_request::request;
use cairn_api::v1::pipeline_response::{Response as Answer, response};
use cairn_api::v1::{self, Failure, Reason, recover_response};
use cairn_api::{
    FOLLOW_PROGRESS_INTERVAL, Follow, FollowShard, Freshness, HighestReply, List, Listing, ReadHighest, Recover, Replay,
    SnapshotInfo, reply,
};
use cairn_machine::{
    Claim, Command, DeleteTo, Invalid, MemoryStore, PersistenceId, Reply, SequenceNumber, ShardId, Skipped, Write,
};
use futures::{Stream, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::cluster_state::{ClusterState, RequestError};
use super::responses::{
    MESSAGE_EVENTS_MAX, Messages, broken, data_messages, inline_response, truncate_to_message, unary_response, until_broken,
};
use super::snapshot_service::SnapshotService;
use super::subscriptions::{journal_events, journal_message, newest_position, shard_beginnings, shard_events, shard_message};

/// Capacity of a pipeline's response channel.
const MESSAGES_READY_MAX: usize = 4;

#[derive(Clone)]
pub(super) struct JournalService {
    pub(super) cluster: Arc<ClusterState>,
    pub(super) node: u16,
}

#[tonic::async_trait]
impl Journal for JournalService {
    type PipelineStream = Messages<v1::PipelineResponse>;
    type ReplayStream = Messages<v1::ReplayResponse>;
    type RecoverStream = Messages<v1::RecoverResponse>;
    type FollowStream = Messages<v1::FollowResponse>;
    type FollowShardStream = Messages<v1::FollowShardResponse>;

    async fn pipeline(&self, request: Request<Streaming<v1::PipelineRequest>>) -> Result<Response<Self::PipelineStream>, Status> {
        let (sender, outbound) = mpsc::channel(MESSAGES_READY_MAX);
        tokio::spawn(self.clone().serve_pipeline(request.into_inner(), sender));
        Ok(Response::new(ReceiverStream::new(outbound).boxed()))
    }

    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        unary_response(self.execute_write(request.into_inner())).await
    }

    async fn import(&self, request: Request<v1::ImportRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        unary_response(self.execute_write(request.into_inner())).await
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> Result<Response<v1::ClaimResponse>, Status> {
        unary_response(self.execute_claim(request.into_inner())).await
    }

    async fn highest(&self, request: Request<v1::HighestRequest>) -> Result<Response<v1::HighestResponse>, Status> {
        Ok(Response::new(self.read_highest(request.into_inner())?))
    }

    async fn replay(&self, request: Request<v1::ReplayRequest>) -> Result<Response<Self::ReplayStream>, Status> {
        Ok(Response::new(self.until_broken(futures::stream::iter(self.replayed(request.into_inner())?))))
    }

    async fn recover(&self, request: Request<v1::RecoverRequest>) -> Result<Response<Self::RecoverStream>, Status> {
        unary_response(self.recovered(request.into_inner()).map(|messages| self.until_broken(futures::stream::iter(messages))))
            .await
    }

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let follow = Follow::try_from(request.into_inner()).map_err(Failure::from)?;
        self.cluster.check_freshness(Freshness::Strong)?;
        let start = (self.cluster.clone(), Wait::new(&self.cluster), follow);
        let messages = futures::stream::unfold(start, |(cluster, mut wait, mut follow)| async move {
            let message = loop {
                wait.changes.mark_unchanged();
                match cluster.with_store(&follow.persistence_id.clone(), |store| journal_events(store, &mut follow)) {
                    Err(error) => break Err(corruption_status(&error)),
                    Ok(Some(page)) => break Ok(journal_message(page, &follow)),
                    Ok(None) => {
                        if !wait.is_changed().await? {
                            break progress(&cluster, journal_message(v1::FollowResponse::default(), &follow));
                        }
                    }
                }
            };
            Some((message, (cluster, wait.renewed(), follow)))
        });
        Ok(Response::new(self.until_broken(messages)))
    }

    async fn follow_shard(&self, request: Request<v1::FollowShardRequest>) -> Result<Response<Self::FollowShardStream>, Status> {
        let follow = FollowShard::try_from(request.into_inner()).map_err(Failure::from)?;
        self.cluster.check_freshness(Freshness::Strong)?;
        let newest = self.cluster.with_shard(follow.shard, newest_position)?;
        let state_to = follow.end(newest).map_err(Failure::from)?;
        let start = Some((self.cluster.clone(), Wait::new(&self.cluster), follow));
        let messages = futures::stream::unfold(start, move |subscriptions| async move {
            let (cluster, mut wait, mut follow) = subscriptions?;
            let message = loop {
                wait.changes.mark_unchanged();
                let page = cluster.with_shard(follow.shard, |store| match follow.beginnings {
                    true => Ok(shard_beginnings(store, &mut follow, state_to)),
                    false => shard_events(store, &mut follow, state_to),
                });
                match page.map_err(Status::from).and_then(|page| page.map_err(|error| corruption_status(&error))) {
                    Err(status) => break Err(status),
                    Ok(Some(page)) => break Ok(shard_message(page, &follow, state_to)),
                    Ok(None) if follow.current => {
                        let last = v1::FollowShardResponse { end: true, ..Default::default() };
                        return Some((Ok(shard_message(last, &follow, state_to)), None));
                    }
                    Ok(None) => {
                        if !wait.is_changed().await? {
                            break progress(&cluster, shard_message(v1::FollowShardResponse::default(), &follow, state_to));
                        }
                    }
                }
            };
            Some((message, Some((cluster, wait.renewed(), follow))))
        });
        Ok(Response::new(self.until_broken(messages)))
    }

    async fn delete_to(&self, request: Request<v1::DeleteToRequest>) -> Result<Response<v1::DeleteToResponse>, Status> {
        unary_response(self.execute_delete_to(request.into_inner())).await
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListResponse>, Status> {
        let list = List::try_from(request.into_inner()).map_err(Failure::from)?;
        self.cluster.check_freshness(list.freshness)?;
        let after = match list.after.as_str() {
            "" => None,
            after => Some(PersistenceId::new(after).map_err(Failure::from)?),
        };
        let limit = list.limit as usize;
        let mut journals = Vec::new();
        for (store, shard) in self.cluster.lock().shards.iter().zip(0..) {
            for summary in store.journals(&list.prefix, after.as_ref(), limit + 1) {
                journals.push(Listing::new(summary.persistence_id, &summary.head, ShardId(shard)));
            }
        }
        journals.sort_by(|left, right| left.persistence_id.cmp(&right.persistence_id));
        let more = journals.len() > limit;
        journals.truncate(limit);
        Ok(Response::new(v1::ListResponse { journals: journals.into_iter().map(Into::into).collect(), more }))
    }
}

impl JournalService {
    async fn serve_pipeline(
        self,
        mut requests: Streaming<v1::PipelineRequest>,
        outbound: mpsc::Sender<Result<v1::PipelineResponse, Status>>,
    ) {
        while let Ok(Some(message)) = requests.message().await {
            let mut responses = Vec::with_capacity(message.requests.len());
            let mut is_broken = false;
            for request in message.requests {
                let kind = match self.response_to(request.kind) {
                    Ok(kind) => kind,
                    Err(RequestError::Failure(failure)) => response::Kind::Failure(*failure),
                    Err(RequestError::Silence) => continue,
                    Err(RequestError::Break) => {
                        is_broken = true;
                        break;
                    }
                };
                let is_large = match &kind {
                    response::Kind::Write(written) => written.outcomes.len() > 1,
                    other => matches!(other, response::Kind::Short(_)),
                };
                responses.push(Answer { request_id: request.request_id, kind: Some(kind) });
                // Flush now: many such responses would exceed the message size limit.
                if is_large
                    && outbound.send(Ok(v1::PipelineResponse { responses: std::mem::take(&mut responses) })).await.is_err()
                {
                    return;
                }
            }
            if outbound.send(Ok(v1::PipelineResponse { responses })).await.is_err() {
                return;
            }
            if is_broken {
                // If the send fails, the client has already closed the stream.
                drop(outbound.send(Err(broken())).await);
                return;
            }
        }
    }

    fn response_to(&self, request: Option<request::Kind>) -> Result<response::Kind, RequestError> {
        Ok(match request {
            Some(request::Kind::Write(request)) => response::Kind::Write(self.execute_write(request)?),
            Some(request::Kind::SourcedImport(_)) => {
                return Err(Failure::new(Reason::Invalid, "a cluster in memory stores no source offsets").into());
            }
            Some(request::Kind::Import(request)) => response::Kind::Write(self.execute_write(*request)?),
            Some(request::Kind::Claim(request)) => response::Kind::Claim(self.execute_claim(request)?),
            Some(request::Kind::Highest(request)) => response::Kind::Highest(self.read_highest(request)?),
            Some(request::Kind::DeleteTo(request)) => response::Kind::DeleteTo(self.execute_delete_to(request)?),
            Some(request::Kind::Save(request)) => response::Kind::Save(self.snapshots().execute_save(*request)?),
            Some(request::Kind::DeleteSnapshots(request)) => {
                response::Kind::DeleteSnapshots(self.snapshots().execute_delete_matching(request)?)
            }
            // Decline the inline read, so that the client opens a stream and hits the injected fault.
            Some(request::Kind::Replay(_) | request::Kind::Recover(_)) if self.cluster.stream_end().is_some() => {
                response::Kind::Short(v1::ShortAnswer::default())
            }
            Some(request::Kind::Replay(request)) => response::Kind::Short(inline_response(self.replayed(request)?)),
            Some(request::Kind::Recover(request)) => {
                let claimed = !request.writer_id.is_empty();
                response::Kind::Short(v1::ShortAnswer { claimed, ..inline_response(self.recovered(*request)?) })
            }
            None => return Err(Failure::from(Invalid::Field { field: "kind", reason: "missing" }).into()),
        })
    }

    fn replayed(
        &self,
        request: v1::ReplayRequest,
    ) -> Result<impl Iterator<Item = Result<v1::ReplayResponse, Status>> + use<>, Failure> {
        let replay = Replay::try_from(request)?;
        self.cluster.check_freshness_of(&replay.persistence_id, replay.freshness)?;
        let mut messages = Replaying::new(self.cluster.clone(), replay);
        Ok(std::iter::from_fn(move || messages.next_message()))
    }

    fn recovered(
        &self,
        request: v1::RecoverRequest,
    ) -> Result<impl Iterator<Item = Result<v1::RecoverResponse, Status>> + use<>, RequestError> {
        let recover = Recover::try_from(request).map_err(Failure::from)?;
        self.cluster.check_freshness(Freshness::Strong)?;
        let mut head = Vec::new();
        if let Some(writer) = recover.writer {
            let known = self.cluster.with_store(&recover.persistence_id, |store| store.journal(&recover.persistence_id).cloned());
            let epoch_read = known.unwrap_or_default().epoch_to_claim(&writer, recover.former_epoch).map_err(Failure::from)?;
            let claim = Claim { persistence_id: recover.persistence_id.clone(), writer, epoch_read };
            let is_overtaken = |failure: &Failure| matches!(failure.reason(), Reason::EpochMoved | Reason::Forgotten);
            let claimed = self.claimed(claim).map_err(|error| match error {
                // Another thread claimed between the read and this claim. A real node responds the same way.
                RequestError::Failure(failure) if is_overtaken(&failure) && recover.former_epoch.is_none() => {
                    Failure::overloaded("claims of this journal", Duration::ZERO).into()
                }
                error => error,
            })?;
            head.push(recover_response::Kind::Claimed(claimed));
        }
        let mut after = SequenceNumber(0);
        // Read both under one lock: otherwise a newer snapshot could be saved, and the events that it covers deleted, in between.
        let (snapshot, start_state) = self.cluster.with_store(&recover.persistence_id, |store| {
            let record = recover.criteria.and_then(|criteria| store.latest_snapshot(&recover.persistence_id, &criteria));
            let snapshot = record.and_then(|record| Some((record.clone(), store.snapshot_bytes(record)?)));
            (snapshot, highest_in(store, &recover.persistence_id))
        });
        if let Some((record, bytes)) = snapshot {
            after = record.sequence_number;
            let info = SnapshotInfo::new(recover.persistence_id.clone(), record);
            head.push(recover_response::Kind::Snapshot(info.into()));
            head.extend(data_messages(bytes).map(recover_response::Kind::SnapshotData));
        }
        let replay = Replay {
            persistence_id: recover.persistence_id,
            from: SequenceNumber(after.0 + 1),
            to: recover.to,
            max: recover.max,
            include_deleted: false,
            skipped: Skipped::Omitted,
            freshness: Freshness::Strong,
            whole_writes: recover.whole_writes,
        };
        let mut events = Replaying::of_state(self.cluster.clone(), replay, start_state);
        let events = std::iter::from_fn(move || events.next_message());
        let events = events.map(|message| Ok(v1::RecoverResponse { kind: Some(recover_response::Kind::Events(message?)) }));
        let head = head.into_iter().map(|kind| Ok(v1::RecoverResponse { kind: Some(kind) }));
        Ok(head.chain(events))
    }

    fn execute_write(&self, request: impl TryInto<Write, Error = Invalid>) -> Result<v1::WriteResponse, RequestError> {
        let write = request.try_into().map_err(Failure::from)?;
        match self.cluster.execute(self.node, Command::Write(write))? {
            Reply::Write(reply) => Ok(reply::write_response(reply)?),
            _ => unreachable!("the reply type matches the command"),
        }
    }

    fn snapshots(&self) -> SnapshotService {
        SnapshotService { cluster: Arc::clone(&self.cluster), node: self.node }
    }

    fn execute_delete_to(&self, request: v1::DeleteToRequest) -> Result<v1::DeleteToResponse, RequestError> {
        let delete = DeleteTo::try_from(request).map_err(Failure::from)?;
        match self.cluster.execute(self.node, Command::DeleteTo(delete))? {
            Reply::DeleteTo(reply) => Ok(reply::response_of(reply)?),
            _ => unreachable!("the reply type matches the command"),
        }
    }

    fn execute_claim(&self, request: v1::ClaimRequest) -> Result<v1::ClaimResponse, RequestError> {
        self.claimed(Claim::try_from(request).map_err(Failure::from)?)
    }

    fn claimed(&self, claim: Claim) -> Result<v1::ClaimResponse, RequestError> {
        match self.cluster.execute(self.node, Command::Claim(claim))? {
            Reply::Claim(reply) => Ok(reply::response_of(reply)?),
            _ => unreachable!("the reply type matches the command"),
        }
    }

    fn read_highest(&self, request: v1::HighestRequest) -> Result<v1::HighestResponse, Failure> {
        let read = ReadHighest::try_from(request)?;
        self.cluster.check_freshness_of(&read.persistence_id, read.freshness)?;
        Ok(highest_of(&self.cluster, &read.persistence_id).into())
    }

    fn until_broken<M: Send + 'static>(&self, messages: impl Stream<Item = Result<M, Status>> + Send + 'static) -> Messages<M> {
        until_broken(&self.cluster, messages)
    }
}

fn highest_of(cluster: &ClusterState, persistence_id: &PersistenceId) -> HighestReply {
    cluster.with_store(persistence_id, |store| highest_in(store, persistence_id))
}

pub(super) fn highest_in(store: &MemoryStore, persistence_id: &PersistenceId) -> HighestReply {
    store.journal(persistence_id).map(HighestReply::from).unwrap_or_default()
}

/// Only a cluster with a leader can confirm that there are no new events.
pub(super) fn progress<M>(cluster: &ClusterState, message: M) -> Result<M, Status> {
    cluster.check_freshness(Freshness::Strong)?;
    Ok(message)
}

pub(super) fn corruption_status(error: &cairn_machine::DecodeError) -> Status {
    Failure::new(Reason::Damaged, error.to_string()).into()
}

/// What an idle subscription waits for.
pub(super) struct Wait {
    /// Signals a change to any journal.
    pub(super) changes: watch::Receiver<u64>,
    /// When the next progress message is due: immediately at first, then one interval after the last message.
    due: Instant,
}

impl Wait {
    pub(super) fn new(cluster: &ClusterState) -> Self {
        Self { changes: cluster.changes(), due: Instant::now() }
    }

    /// Restarts the progress interval after a message.
    pub(super) fn renewed(self) -> Self {
        Self { due: Instant::now() + FOLLOW_PROGRESS_INTERVAL, ..self }
    }

    /// Returns `true` on a change, `false` when a progress message is due, and `None` if the cluster was dropped.
    pub(super) async fn is_changed(&mut self) -> Option<bool> {
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(self.due) => Some(false),
            changed = self.changes.changed() => changed.ok().map(|()| true),
        }
    }
}

/// Produces the messages of a replay, from the journal state at its start.
struct Replaying {
    cluster: Arc<ClusterState>,
    replay: Replay,
    /// The journal state at the start of the replay.
    start_state: HighestReply,
    is_first: bool,
    is_finished: bool,
}

impl Replaying {
    fn new(cluster: Arc<ClusterState>, replay: Replay) -> Self {
        let start_state = highest_of(&cluster, &replay.persistence_id);
        Self::of_state(cluster, replay, start_state)
    }

    fn of_state(cluster: Arc<ClusterState>, replay: Replay, start_state: HighestReply) -> Self {
        let replay = Replay { to: replay.to.min(start_state.highest), ..replay };
        Self { cluster, replay, start_state, is_first: true, is_finished: false }
    }

    fn next_message(&mut self) -> Option<Result<v1::ReplayResponse, Status>> {
        if self.is_finished {
            return None;
        }
        let message = self.read();
        self.is_finished = !matches!(&message, Ok(message) if message.end.is_none());
        Some(message)
    }

    fn read(&mut self) -> Result<v1::ReplayResponse, Status> {
        let Replay { persistence_id, from, to, max, include_deleted, skipped, .. } = &self.replay;
        let skipped = Skipped::new(skipped.is_requested(), true);
        let count = MESSAGE_EVENTS_MAX.min(usize::try_from(*max).unwrap_or(usize::MAX));
        let hidden_to = if *include_deleted { self.start_state.removed_to } else { self.start_state.deleted_to };
        let visible_from = SequenceNumber(hidden_to.0 + 1).max(*from);
        let events =
            self.cluster.with_store(persistence_id, |store| store.scan(persistence_id, visible_from, *to, count, skipped));
        // Check after the read, because a permanent deletion before it may have removed some of the events.
        let head = highest_of(&self.cluster, persistence_id);
        if head.removed_to > self.start_state.removed_to && count > 0 && visible_from <= head.removed_to.min(*to) {
            return Err(Failure::new(Reason::Gone, "the events were permanently deleted during the read").into());
        }
        let mut events = events.map_err(|error| corruption_status(&error))?;
        for stored in &mut events {
            stored.deleted = stored.event.sequence_number <= self.start_state.deleted_to;
        }
        let is_short = events.len() < MESSAGE_EVENTS_MAX;
        let is_last = truncate_to_message(&mut events, |stored| stored) && is_short;
        if let Some(last) = events.last() {
            self.replay.from = SequenceNumber(last.event.sequence_number.0 + 1);
            self.replay.max -= events.len() as u64;
        }
        let HighestReply { highest, deleted_to, removed_to, .. } = &self.start_state;
        let state =
            v1::ReplayEnd { highest: highest.to_wire(), deleted_to: deleted_to.to_wire(), removed_to: removed_to.to_wire() };
        let is_first = std::mem::take(&mut self.is_first);
        Ok(v1::ReplayResponse {
            events: events.into_iter().collect(),
            end: is_last.then_some(state),
            state: is_first.then_some(state),
        })
    }
}
