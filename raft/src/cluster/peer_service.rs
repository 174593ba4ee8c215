//! The gRPC server for peer RPCs.
//!
//! Invariants
//! - An RPC is rejected unless it comes from this cluster, is addressed to this node and instance, and the caller's instance id
//!   does not conflict with the membership.
//! - No node votes or appends in another's name, and a vote with an implausible term changes nothing.
//! - A node id that is not in the membership is trusted, because a node that was offline may not know its leader yet. The
//!   transport authenticates callers with the cluster secret. Without a secret, any process that reaches the port can do harm, so
//!   the port then listens on loopback unless the operator sets `insecure`.
//! - A shard that is not open neither votes nor responds, and does not make this node look unreachable.
//! - An append stream is accepted only after the Raft core has drained its queue. Entries stay queued while the core waits for
//!   the disk, and the leader sends the same entries again on each new stream.

use std::pin::Pin;
use std::sync::Arc;

use cairn_machine::NodeId;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, TransferLeaderError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status, Streaming};

use crate::checkpoint::transfer;
use crate::cluster::checkpoint_rpc;
use crate::cluster::registry::Groups;
use crate::group::{Group, put_members_error, read_core_state, take_change};
use crate::identity::Party;
use crate::limits::{
    CHECKPOINT_FRAME_MAX, HEARTBEAT_MESSAGES_QUEUED_MAX, HEARTBEATS_IN_FLIGHT_MAX, HEARTBEATS_PER_MESSAGE_MAX,
    PEER_CONNECTION_WINDOW_BYTES, PEER_FRAME_BYTES, PEER_HEADERS_BYTES_MAX, PEER_KEEPALIVE_INTERVAL, PEER_KEEPALIVE_TIMEOUT,
    PEER_MESSAGE_BYTES_MAX, PEER_STREAM_WINDOW_BYTES, PEER_STREAMS_MAX, STREAM_OPEN_MAX, STREAM_STALL_MAX, TERM_JUMP_MAX,
    shared_transmission_time,
};
use crate::proto;
use crate::proto::peer_server::{Peer, PeerServer};
use crate::replication::divergence_check::applied_state;
use crate::transport::append_timeout;
use crate::transport::peers::clock::{ClockExchange, ClockReport};
use crate::transport::peers::{CLUSTER_KEY, FROM_KEY, RETRY_LATER, ReadKind, TO_KEY, put_probe_response};
use crate::transport::wire::{
    put_append_result, put_log_id, put_vote, put_vote_response, take_append, take_log_id, take_shard, take_transfer, take_vote,
    take_vote_request,
};
use crate::type_config::{Types, Vote};

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Serves the peer RPCs of a node.
#[derive(Clone)]
pub struct PeerService {
    groups: Arc<Groups>,
    clock: Option<Arc<dyn ClockExchange>>,
}

impl PeerService {
    /// Serves the shards that are open in `groups`, and reports `clock` to [probes](crate::Pinger) and candidates.
    #[must_use]
    pub fn new(groups: Arc<Groups>, clock: Option<Arc<dyn ClockExchange>>) -> Self {
        Self { groups, clock }
    }

    /// Serves peers on the `incoming` connections, with all limits applied, until `stop` completes. `routes` are further
    /// services on the same port, which must [check their callers](Self::caller).
    ///
    /// TCP connections need `TCP_NODELAY` on both sides. Otherwise a small response waits 40 ms for a delayed ACK, and so does a
    /// lone writer.
    ///
    /// # Errors
    /// Returns the transport's error.
    pub async fn serve<I, IO, E>(
        self,
        routes: Routes,
        incoming: I,
        stop: impl Future<Output = ()>,
    ) -> Result<(), tonic::transport::Error>
    where
        I: Stream<Item = Result<IO, E>>,
        IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let service = PeerServer::new(self)
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        Server::builder()
            .max_concurrent_streams(Some(PEER_STREAMS_MAX))
            // After a pause of this node a peer may have canceled all of its RPCs. That is not a reset flood.
            .http2_max_pending_accept_reset_streams(Some(PEER_STREAMS_MAX as usize))
            .http2_max_header_list_size(Some(PEER_HEADERS_BYTES_MAX))
            .initial_stream_window_size(Some(PEER_STREAM_WINDOW_BYTES))
            .initial_connection_window_size(Some(PEER_CONNECTION_WINDOW_BYTES))
            .max_frame_size(Some(PEER_FRAME_BYTES))
            .http2_keepalive_interval(Some(PEER_KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(PEER_KEEPALIVE_TIMEOUT))
            .add_routes(routes.add_service(service))
            .serve_with_incoming_shutdown(incoming, stop)
            .await
    }

    /// The node that sent an RPC built by [`Peers::request_to`](crate::Peers::request_to).
    ///
    /// # Errors
    /// `PermissionDenied` if the RPC is from another cluster, from a wiped member, or for another node.
    pub fn caller(&self, metadata: &MetadataMap) -> Result<NodeId, Status> {
        Ok(self.admit(metadata)?.node_id)
    }

    /// Checks that the RPC is addressed to this node and may be served. Returns the caller.
    fn admit(&self, metadata: &MetadataMap) -> Result<Party, Status> {
        let (from, to) = self.admit_cluster(metadata)?;
        let to = to.ok_or_else(|| malformed(TO_KEY))?;
        let me = self.groups.identity().party();
        if to != me {
            return Err(Status::permission_denied(format!("this is node {me}, not {to}")));
        }
        if self.groups.knows_another_instance(from.node_id, from.instance_id) {
            return Err(Status::permission_denied(format!(
                "node {} is a member with another instance id: a wiped node needs a new node id, and `cairn cluster replace`",
                from.node_id
            )));
        }
        Ok(from)
    }

    /// Checks only the cluster id. Returns the caller, and the recipient if the RPC names one.
    fn admit_cluster(&self, metadata: &MetadataMap) -> Result<(Party, Option<Party>), Status> {
        let mine = self.groups.descriptor().cluster_id;
        match text(metadata, CLUSTER_KEY).and_then(|text| text.parse::<uuid::Uuid>().ok()) {
            Some(theirs) if theirs == mine => {}
            Some(theirs) => {
                return Err(Status::permission_denied(format!("this node belongs to cluster {mine}, not {theirs}")));
            }
            None => return Err(malformed(CLUSTER_KEY)),
        }
        let from = text(metadata, FROM_KEY).and_then(Party::parse).ok_or_else(|| malformed(FROM_KEY))?;
        Ok((from, text(metadata, TO_KEY).and_then(Party::parse)))
    }

    fn group(&self, shard: u32) -> Result<Group, Status> {
        let shard = take_shard(shard)?;
        let group = self.groups.get(shard);
        let group = group.ok_or_else(|| Status::new(RETRY_LATER, format!("shard {shard} is not open on this node")))?;
        group.check_consistent()?;
        Ok(group)
    }

    async fn handle_vote(&self, request: Request<proto::VoteRequest>, pre: bool) -> Result<Response<proto::VoteReply>, Status> {
        let from = self.admit(request.metadata())?;
        let message = request.into_inner();
        let group = self.group(message.shard)?;
        let request = take_vote_request(&message)?;
        check_vote(&group, &request.vote, from)?;
        let response = async { if pre { group.raft().pre_vote(request).await } else { group.raft().vote(request).await } };
        let response = group.runtime().scope(response).await;
        let response = response.map_err(|error| stopped(&error))?;
        let (clock_micros, confirmed_micros) = self.clock_fields();
        Ok(Response::new(proto::VoteReply { clock_micros, confirmed_micros, ..put_vote_response(&response) }))
    }

    fn clock_fields(&self) -> (Option<i64>, Option<i64>) {
        ClockReport::put(self.clock.as_ref().map(|clock| clock.report()))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn hello(&self, request: Request<proto::HelloRequest>) -> Result<Response<proto::HelloReply>, Status> {
        self.admit_cluster(request.metadata())?;
        let (clock_micros, confirmed_micros) = self.clock_fields();
        Ok(Response::new(proto::HelloReply {
            clock_micros,
            confirmed_micros,
            ..put_probe_response(&self.groups.probe_response(), self.groups.process().id)
        }))
    }

    type AppendStream = ReplyStream<proto::AppendReply>;

    async fn append(&self, request: Request<Streaming<proto::AppendRequest>>) -> Result<Response<Self::AppendStream>, Status> {
        let from = self.admit(request.metadata())?;
        let mut incoming = request.into_inner();
        let first = first_append(&mut incoming, self.groups.descriptor().shards).await?;
        let shard = first.shard;
        let group = self.group(shard)?;
        let first = admit_append(&group, first, from, None)?;
        wait_for_core(&group).await?;
        // openraft's input stream carries only requests, so a rejection ends the response stream through this channel.
        let (reject, mut rejected) = mpsc::channel::<Status>(1);
        let requests = {
            let group = group.clone();
            futures::stream::once(async move { first }).chain(futures::stream::unfold(incoming, move |mut incoming| {
                let (group, reject) = (group.clone(), reject.clone());
                async move {
                    let message = match incoming.message().await {
                        Ok(message) => message?,
                        Err(_) => return None,
                    };
                    let admitted = if message.shard == shard {
                        admit_append(&group, message, from, None)
                    } else {
                        Err(Status::invalid_argument("an append stream belongs to one shard"))
                    };
                    match admitted {
                        Ok(append) => Some((append, incoming)),
                        Err(status) => {
                            let _ = reject.try_send(status);
                            None
                        }
                    }
                }
            }))
        };
        let replies = append_timeout::bounded(requests, |requests| {
            let results = group.runtime().enter(|| group.raft().stream_append(requests));
            results.map(|result| result.map(put_append_result).map_err(|fatal| stopped(&fatal)))
        });
        let rejection = futures::stream::poll_fn(move |context| rejected.poll_recv(context)).map(Err);
        Ok(Response::new(Box::pin(replies.chain(rejection))))
    }

    type BeatStream = ReceiverStream<Result<proto::BeatReplies, Status>>;

    async fn beat(&self, request: Request<Streaming<proto::Beats>>) -> Result<Response<Self::BeatStream>, Status> {
        let from = self.admit(request.metadata())?;
        let (replies, outgoing) = mpsc::channel(HEARTBEAT_MESSAGES_QUEUED_MAX);
        let service = self.clone();
        tokio::spawn(async move {
            serve_heartbeats(&service, from, request.into_inner(), replies).await;
            service.groups.all().iter().for_each(|group| group.peer_disconnected(from.node_id));
        });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }

    async fn vote(&self, request: Request<proto::VoteRequest>) -> Result<Response<proto::VoteReply>, Status> {
        self.handle_vote(request, false).await
    }

    async fn pre_vote(&self, request: Request<proto::VoteRequest>) -> Result<Response<proto::VoteReply>, Status> {
        self.handle_vote(request, true).await
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderReply>, Status> {
        let from = self.admit(request.metadata())?;
        let message = request.into_inner();
        let group = self.group(message.shard)?;
        let transfer = take_transfer(&message)?;
        check_vote(&group, transfer.from_leader(), from)?;
        let response =
            group.runtime().scope(group.raft().handle_transfer_leader(transfer)).await.map_err(|error| stopped(&error))?;
        Ok(Response::new(match response {
            Ok(()) => proto::TransferLeaderReply { accepted: true, ..Default::default() },
            Err(error) => {
                let reason = error.to_string();
                let (vote, flushed) = match error {
                    TransferLeaderError::VoteChanged { actual, .. } => (Some(put_vote(&actual)), None),
                    TransferLeaderError::LogNotFlushed { actual, .. } => (None, actual.as_ref().map(put_log_id)),
                };
                proto::TransferLeaderReply { accepted: false, reason, vote, flushed }
            }
        }))
    }

    async fn checkpoint(
        &self,
        request: Request<Streaming<proto::CheckpointPart>>,
    ) -> Result<Response<proto::CheckpointReply>, Status> {
        let from = self.admit(request.metadata())?;
        let mut parts = request.into_inner();
        let head = transfer::take_head(&mut parts, CHECKPOINT_FRAME_MAX).await?;
        let group = self.group(head.shard)?;
        let vote = take_vote(head.vote.as_ref())?;
        check_vote(&group, &vote, from)?;
        let response = checkpoint_rpc::receive(&group, vote, head, &mut parts).await?;
        Ok(Response::new(proto::CheckpointReply { vote: Some(put_vote(&response)) }))
    }

    type FetchCheckpointStream = ReceiverStream<Result<proto::CheckpointPart, Status>>;

    async fn fetch_checkpoint(
        &self,
        request: Request<proto::FetchCheckpointRequest>,
    ) -> Result<Response<Self::FetchCheckpointStream>, Status> {
        let from = self.admit(request.metadata())?;
        let message = request.into_inner();
        let group = self.group(message.shard)?;
        check_member(&group, from)?;
        Ok(Response::new(checkpoint_rpc::serve(&group, &message)?))
    }

    async fn repair_lease(
        &self,
        request: Request<proto::RepairLeaseRequest>,
    ) -> Result<Response<proto::RepairLeaseReply>, Status> {
        let (from, group) = (self.admit(request.metadata())?, self.group(0)?);
        check_member(&group, from)?;
        group.grant_repair_lease(from.node_id, request.get_ref().renews).await?;
        Ok(Response::new(proto::RepairLeaseReply {}))
    }

    async fn read_index(&self, request: Request<proto::ReadIndexRequest>) -> Result<Response<proto::ReadIndexReply>, Status> {
        let from = self.admit(request.metadata())?;
        let group = self.group(request.get_ref().shard)?;
        check_member(&group, from)?;
        let kind = if request.get_ref().waits_for_pending { ReadKind::Resolving } else { ReadKind::Acknowledged };
        let index = group.leader_read_index(kind).await.map_err(|error| Status::new(RETRY_LATER, error.to_string()))?;
        Ok(Response::new(proto::ReadIndexReply { index }))
    }

    async fn was_removed(&self, request: Request<proto::WasRemovedRequest>) -> Result<Response<proto::WasRemovedReply>, Status> {
        let from = self.admit(request.metadata())?;
        let group = self.group(request.get_ref().shard)?;
        let reply = group.removal_status(from.node_id).await;
        reply.map(Response::new).map_err(|error| Status::new(RETRY_LATER, error.to_string()))
    }

    async fn change_members(
        &self,
        request: Request<proto::ChangeMembersRequest>,
    ) -> Result<Response<proto::ChangeMembersReply>, Status> {
        self.admit(request.metadata())?;
        let message = request.into_inner();
        let group = self.group(message.shard)?;
        let change = take_change(message)?;
        match group.change_here(change).await {
            Ok(()) => Ok(Response::new(proto::ChangeMembersReply {})),
            Err(error) => Err(put_members_error(&error)),
        }
    }
}

/// Handles heartbeats concurrently, so that a slow shard does not delay the others. A stuck shard times out.
async fn serve_heartbeats(
    service: &PeerService,
    from: Party,
    mut incoming: Streaming<proto::Beats>,
    replies: mpsc::Sender<Result<proto::BeatReplies, Status>>,
) {
    let mut in_flight = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(reply) = in_flight.next(), if !in_flight.is_empty() => {
                let mut ready = vec![reply];
                while let Some(Some(reply)) = futures::FutureExt::now_or_never(in_flight.next()) {
                    ready.push(reply);
                }
                if replies.send(Ok(proto::BeatReplies { replies: ready })).await.is_err() {
                    return;
                }
            }
            message = incoming.message(), if in_flight.len() < HEARTBEATS_IN_FLIGHT_MAX => {
                let Ok(Some(message)) = message else { return };
                if message.beats.len() > HEARTBEATS_PER_MESSAGE_MAX {
                    let _ = replies.send(Err(Status::invalid_argument("too many heartbeats in one message"))).await;
                    return;
                }
                in_flight.extend(message.beats.into_iter().map(|beat| handle_heartbeat(service, from, beat)));
            }
        }
    }
}

async fn handle_heartbeat(service: &PeerService, from: Party, beat: proto::Beat) -> proto::BeatReply {
    let ticket = beat.ticket;
    let response = async {
        let message = beat.append.ok_or_else(|| Status::invalid_argument("a heartbeat without an append"))?;
        let group = service.group(message.shard)?;
        let append = admit_append(&group, message, from, beat.applied_beyond_index)?;
        // Sample before the core accepts the vote. If it accepts, that leader must have all of these entries.
        let applied = applied_state(group.store());
        group.count_heartbeat();
        let result = group.runtime().scope(group.raft().append_entries(append)).await.map_err(|error| stopped(&error))?;
        if result.is_ok() {
            group.retention_floor().set_end(beat.held_by_all_end);
            group.wait_for_stalled_sync().await;
        }
        let append = Some(put_append_result(result));
        Ok::<_, Status>(proto::BeatReply { ticket, append, held_end: group.held_end(), applied })
    };
    // The sender has timed out by then. Without this limit a stuck core would permanently use up the heartbeat slots of all
    // shards.
    let response = tokio::time::timeout(STREAM_STALL_MAX, response).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the Raft core does not respond")));
    let response = response.inspect_err(|status| tracing::debug!(%from, %status, "could not respond to a heartbeat"));
    response.unwrap_or(proto::BeatReply { ticket, ..proto::BeatReply::default() })
}

/// Waits for a stream's first request, at most as long as the largest request may take to arrive.
async fn first_append(incoming: &mut Streaming<proto::AppendRequest>, shards: u16) -> Result<proto::AppendRequest, Status> {
    let time_max = STREAM_OPEN_MAX + shared_transmission_time(PEER_MESSAGE_BYTES_MAX, shards);
    let first = tokio::time::timeout(time_max, incoming.message()).await;
    let first =
        first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first request of the append stream"))??;
    first.ok_or_else(|| Status::invalid_argument("an append stream without an append"))
}

/// Waits briefly until the core has drained its queue. Must run before the response headers are sent: a stream that its sender
/// abandons later is not reset, and holds part of the connection's flow-control window until it [times out here](append_timeout).
async fn wait_for_core(group: &Group) -> Result<(), Status> {
    match tokio::time::timeout(STREAM_OPEN_MAX, group.runtime().scope(read_core_state(group.raft(), |_| ()))).await {
        Ok(response) => response.map_err(|fatal| stopped(&fatal)),
        Err(_) => Err(Status::new(RETRY_LATER, "the Raft core is busy with earlier requests")),
    }
}

/// Validates an append. In a heartbeat, the leader may report that this node applied an index beyond the leader's log.
fn admit_append(
    group: &Group,
    message: proto::AppendRequest,
    from: Party,
    applied_beyond_index: Option<u64>,
) -> Result<AppendEntriesRequest<Types>, Status> {
    check_vote(group, &take_vote(message.vote.as_ref())?, from)?;
    if let Some(index) = applied_beyond_index {
        group.divergence().note_beyond(index);
    }
    let acknowledged = message.acknowledged.as_ref().map(take_log_id);
    if let Some(unknown) = message.entries.iter().find_map(|entry| crate::entry::check_version(&entry.record).err()) {
        group.note_outdated(format!("an entry of node {}: {unknown}", from.node_id));
    }
    let append = take_append(message)?;
    if let Some(acknowledged) = acknowledged {
        group.check_holds(&append.vote, &acknowledged)?;
    }
    let sent = append.prev_log_id.into_iter().chain(append.entries.iter().map(|entry| entry.log_id));
    group.divergence().compare_with_leader(&append.vote, sent);
    group.check_consistent()?;
    Ok(append)
}

/// Rejects non-members. A removed node no longer receives writes, and must not assume that it is up to date.
fn check_member(group: &Group, from: Party) -> Result<(), Status> {
    if group.known_instance(from.node_id) != Some(from.instance_id) {
        return Err(Status::permission_denied(format!("node {} is not a member of the shard", from.node_id)));
    }
    Ok(())
}

/// Rejects a vote that is not the sender's own, or whose term is implausibly high.
fn check_vote(group: &Group, vote: &Vote, from: Party) -> Result<(), Status> {
    if vote.leader_id.node_id != from.node_id.0 {
        return Err(Status::permission_denied(format!("node {} sent a vote of node {}", from.node_id, vote.leader_id.node_id)));
    }
    if vote.leader_id.term > group.term().saturating_add(TERM_JUMP_MAX) {
        return Err(Status::permission_denied(format!("term {} is implausibly high", vote.leader_id.term)));
    }
    Ok(())
}

fn stopped(error: &impl std::fmt::Display) -> Status {
    Status::new(RETRY_LATER, format!("the Raft core does not respond: {error}"))
}

fn text<'a>(metadata: &'a MetadataMap, key: &str) -> Option<&'a str> {
    metadata.get(key)?.to_str().ok()
}

fn malformed(key: &str) -> Status {
    Status::permission_denied(format!("{key} is missing or malformed"))
}
