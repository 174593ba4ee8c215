//! openraft's network traits over the peer protocol: append, heartbeat, vote, leadership transfer and snapshot RPCs to one peer.
//!
//! Invariants
//! - A heartbeat times out when the next one is due. openraft would otherwise wait for it and send no other.
//! - An append stream with requests in flight and no response fails within two timeouts. One timeout is [`STREAM_STALL_MAX`] plus
//!   the transmission time of the largest request on a link shared by all shards: a request that timed out sooner would be resent
//!   and never complete. A stream that reads below the log floor fails within twice [`STREAM_STALL_MAX`].
//! - A stream that ends early is an error, so that the next one waits for the backoff.
//! - Only the newest append stream to a peer takes requests.
//! - Streams and heartbeats end when they are [canceled](crate::replication::cancellation), whatever the peer does.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use futures::future::Either;
use futures::{Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, EntryPayload, OptionalSend};
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

use crate::checkpoint::transfer;
use crate::identity::{NodeInfo, Party};
use crate::limits::NO_SPACE_PAUSE;
use crate::limits::{BACKOFF_MAX, BACKOFF_MIN, STREAM_OPEN_MAX, STREAM_STALL_MAX, shared_transmission_time};
use crate::proto;
use crate::replication::append_coalescing::Acks;
use crate::replication::in_flight::InFlight;
use crate::replication::state::ReplicationState;
use crate::runtime::{self, NodeRuntime};
use crate::store::checkpoint_handle::CheckpointHandle;
use crate::store::log_store::LogFloor;
use crate::transport::peers::clock::ClockReport;
use crate::transport::peers::{PeerLink, Peers, RETRY_LATER};
use crate::transport::revocable_stream::{StreamOwner, revocable};
use crate::transport::wire::check_response_vote;
use crate::transport::wire::{
    AppendResult, put_append, put_transfer, put_vote_request, take_append_result, take_log_id, take_vote, take_vote_response,
};
use crate::type_config::{RaftEntry, Types, Vote};

type BoxFuture<'a, T> = openraft::base::BoxFuture<'a, T>;
type BoxStream<'a, T> = openraft::base::BoxStream<'a, T>;
type Appended = Result<AppendResult, RPCError<Types>>;
type Snapshot = openraft::alias::SnapshotOf<Types, CheckpointHandle>;

/// Delay before another checkpoint is sent to a follower that cannot accept one now, for example while it installs another.
pub(crate) const RETRY_LATER_PAUSE: Duration = Duration::from_secs(1);
/// This many failed transfers are retried without a delay. After that the delay doubles, up to [`TRANSFER_PAUSE_MAX`].
const TRANSFERS_WITHOUT_PAUSE: u32 = 16;
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(300);
/// Maximum delay for a follower that keeps declining checkpoints.
const DECLINED_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Checkpoint transfer history of one follower. openraft retries with the same client until a transfer succeeds.
#[derive(Clone, Copy, Debug, Default)]
struct Transfers {
    /// Number of failed transfers.
    failed: u32,
    /// Number of declined transfers since the last success.
    declined: u32,
}

/// Creates a shard's peer clients, and holds the state that they share.
#[derive(Clone)]
pub(crate) struct PeerNetworks {
    pub peers: Arc<Peers>,
    pub shard: ShardId,
    /// The number of shards that share a link.
    pub shards: u16,
    pub replication: Arc<ReplicationState>,
    /// Notified of followers that respond to a heartbeat after missing one.
    pub reconnected: mpsc::Sender<NodeId>,
}

impl PeerNetworks {
    fn client(&self, node: &NodeInfo, is_heartbeat: bool) -> PeerNetwork {
        PeerNetwork {
            shared: self.clone(),
            node: node.clone(),
            is_heartbeat,
            last_heartbeat_failed: false,
            transfers: Transfers::default(),
        }
    }
}

impl RaftNetworkFactory<Types> for PeerNetworks {
    type Network = PeerNetwork;

    async fn new_client(&mut self, _target: u64, node: &NodeInfo) -> PeerNetwork {
        self.client(node, false)
    }

    async fn new_heartbeat_client(&mut self, _target: u64, node: &NodeInfo) -> PeerNetwork {
        self.client(node, true)
    }
}

/// One shard's client for one peer.
pub(crate) struct PeerNetwork {
    shared: PeerNetworks,
    node: NodeInfo,
    /// Whether its appends are heartbeats, which share one stream with those of the other shards.
    is_heartbeat: bool,
    /// Whether the last heartbeat failed or timed out.
    last_heartbeat_failed: bool,
    transfers: Transfers,
}

impl PeerNetwork {
    fn link(&self) -> Result<Arc<PeerLink>, Status> {
        self.shared.peers.link(&self.shared.peers.address_of(&self.node))
    }

    fn party(&self) -> Party {
        Party::from(&self.node)
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        self.shared.peers.request(message, Some(self.party()))
    }

    fn check_not_suspended(&self, vote: &Vote) -> Result<(), RPCError<Types>> {
        if self.shared.replication.suspension.covers(vote) { Err(unreachable(&suspended_error())) } else { Ok(()) }
    }

    async fn send_vote(&self, request: VoteRequest<Types>, option: &RPCOption, pre: bool) -> Result<VoteResponse<Types>, Status> {
        // An inconsistent replica might win the election and overwrite acknowledged entries.
        self.shared.replication.check_consistent()?;
        let message = self.request(put_vote_request(self.shared.shard, &request));
        let sent = tokio::time::Instant::now();
        let reply = self
            .link()?
            .unary(option.hard_ttl(), |mut client| async move {
                if pre { client.pre_vote(message).await } else { client.vote(message).await }
            })
            .await?;
        self.shared.peers.observe_clock(&self.node, ClockReport::take(reply.clock_micros, reply.confirmed_micros), sent);
        let response = take_vote_response(&reply)?;
        check_response_vote(&response.vote, &request.vote)?;
        Ok(response)
    }

    async fn heartbeat(&mut self, request: AppendEntriesRequest<Types>) -> Appended {
        let had_failed = std::mem::replace(&mut self.last_heartbeat_failed, true);
        self.check_not_suspended(&request.vote)?;
        let (coalescer, to) = (&self.shared.replication.heartbeat_coalescer, self.node.node_id);
        let response = coalescer.send(to, self.send_heartbeat(request)).await?;
        self.last_heartbeat_failed = false;
        if had_failed {
            // If the notification is dropped, replication just waits out its backoff.
            let _ = self.shared.reconnected.try_send(to);
        }
        Ok(response)
    }

    async fn send_heartbeat(&self, request: AppendEntriesRequest<Types>) -> Appended {
        // Check again, because coalescing may have delayed this heartbeat.
        self.check_not_suspended(&request.vote)?;
        let stream = self.shared.peers.heartbeat_stream(&self.node).map_err(|status| unreachable(&status))?;
        let acknowledged = self.shared.replication.acknowledged.to(self.party(), &request.vote);
        let requested = request.vote;
        let ReplicationState { retention_floor, divergence, .. } = &*self.shared.replication;
        let beyond = divergence.beyond(self.node.node_id, &requested);
        let response = stream.send(self.shared.shard, request, acknowledged, retention_floor.end(), beyond).await;
        let response = response.map_err(|status| unreachable(&status))?;
        check_appended(&response.append, &requested).map_err(|status| unreachable(&status))?;
        retention_floor.note(self.node.node_id, response.held_end);
        if let Some(applied) = response.applied.filter(|_| response.append.is_ok()) {
            divergence.compare(self.node.node_id, &requested, applied);
        }
        Ok(response.append)
    }

    /// Returns the response stream. For a heartbeat that is a single response, which must arrive within `interval`.
    async fn responses<S>(
        &mut self,
        first: AppendEntriesRequest<Types>,
        rest: S,
        interval: Duration,
    ) -> Result<impl Stream<Item = Appended> + use<S>, RPCError<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        if self.is_heartbeat {
            let response = NodeRuntime::timeout(interval, self.heartbeat(first)).await;
            let response = response.map_err(|_| unreachable(&Status::deadline_exceeded("the next heartbeat is due")))??;
            return Ok(Either::Left(futures::stream::iter([Ok(response)])));
        }
        self.check_not_suspended(&first.vote)?;
        let session = self.open_append(first, rest).await.map_err(|status| unreachable(&status))?;
        Ok(Either::Right(Box::pin(futures::stream::unfold(Some(session), |session| async move {
            let mut session = session?;
            match session.next().await {
                Ok(Some(result)) => {
                    let continues = result.is_ok();
                    Some((Ok(result), continues.then_some(session)))
                }
                Ok(None) => None,
                Err(status) => Some((Err(unreachable(&status)), None)),
            }
        }))))
    }

    async fn open_append<S>(&self, first: AppendEntriesRequest<Types>, rest: S) -> Result<AppendSession, Status>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let link = self.link()?;
        link.check_open()?;
        let in_flight = Arc::new(InFlight::default());
        let (shard, to, vote) = (self.shared.shard, self.party(), first.vote);
        let (first_bytes, stored_index) = (entry_bytes(&first), first.prev_log_id.map_or(0, |id| id.index));
        in_flight.sent(first_bytes);
        let replication = self.shared.replication.clone();
        let rest = rest.take_while(move |request| std::future::ready(!replication.suspension.covers(&request.vote)));
        let (rest, acks) = self.shared.replication.append_coalescer.stream(rest);
        let rest = in_flight.track(self.shared.replication.commit_piggyback.wrap(rest), entry_bytes);
        let (requests, borrowed) = revocable({
            let replication = self.shared.replication.clone();
            futures::stream::once(async move { first }).chain(runtime::bind_stream(rest)).map(move |request| {
                let acknowledged = replication.acknowledged.to(to, &request.vote);
                put_append(shard, request, acknowledged)
            })
        });
        let mut client = link.client();
        // The stream opens only after the whole first request has arrived.
        let time_max = STREAM_OPEN_MAX + shared_transmission_time(first_bytes, self.shared.shards);
        let opening = tokio::time::timeout(time_max, client.append(self.request(borrowed)));
        let replies = match above_floor(&self.shared.replication.log_floor, stored_index, opening).await? {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => {
                link.note(&status);
                return Err(status);
            }
            Err(_) => return Err(Status::unavailable("the append stream did not open in time")),
        };
        Ok(AppendSession {
            _requests: requests,
            replies,
            in_flight,
            acks,
            shards: self.shared.shards,
            stored_index,
            to,
            vote,
            replication: self.shared.replication.clone(),
        })
    }
}

impl NetStreamAppend<Types> for PeerNetwork {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let Some(first) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as BoxStream<'s, Appended>);
            };
            let (replication, vote, to) = (self.shared.replication.clone(), first.vote, self.node.node_id);
            let closed = Box::pin(async move { replication.cancellation.closed(vote, to).await });
            let responses = std::pin::pin!(self.responses(first, input, option.hard_ttl()));
            match futures::future::select(responses, closed).await {
                Either::Left((responses, closed)) => Ok(responses?.take_until(closed).boxed()),
                Either::Right(_) => Err(unreachable(&Status::cancelled("replication to the peer has ended"))),
            }
        })
    }
}

/// An open append stream.
struct AppendSession {
    /// Revokes openraft's request stream when the session ends, however long the transport holds it.
    _requests: StreamOwner<proto::AppendRequest>,
    replies: Streaming<proto::AppendReply>,
    in_flight: Arc<InFlight>,
    acks: Acks,
    /// The number of shards that share its link.
    shards: u16,
    /// The index after which the stream reads the log.
    stored_index: u64,
    to: Party,
    /// The vote of every request on the stream.
    vote: Vote,
    replication: Arc<ReplicationState>,
}

impl AppendSession {
    /// Returns the next response, or `None` once all requests are sent and acknowledged.
    async fn next(&mut self) -> Result<Option<AppendResult>, Status> {
        let mut was_in_flight = false;
        loop {
            let time_max = STREAM_STALL_MAX + shared_transmission_time(self.in_flight.largest_bytes(), self.shards);
            let reply = tokio::time::timeout(time_max, self.replies.message());
            match above_floor(&self.replication.log_floor, self.stored_index, reply).await? {
                Ok(Ok(Some(reply))) => {
                    if !self.in_flight.acked() {
                        return Err(Status::internal("the peer sent a response without a request"));
                    }
                    let result = take_append_result(&reply)?;
                    check_appended(&result, &self.vote)?;
                    if let Ok(Some(stored)) = &result {
                        self.replication.acknowledged.note(self.to, self.vote, *stored);
                        self.acks.stored(stored.index);
                        self.stored_index = stored.index;
                        check_floor(&self.replication.log_floor, stored.index)?;
                    }
                    return Ok(Some(result));
                }
                Ok(Ok(None)) if self.replication.suspension.covers(&self.vote) => return Err(suspended_error()),
                Ok(Ok(None)) if self.in_flight.has_ended() && !self.in_flight.is_waiting() => return Ok(None),
                Ok(Ok(None)) => return Err(Status::unavailable("the peer ended the append stream")),
                Ok(Err(status)) => return Err(status),
                // A request may have just been sent, so fail only after it was in flight for a whole timeout.
                Err(_) if was_in_flight => return Err(Status::unavailable("the peer does not respond to appends")),
                Err(_) => was_in_flight = self.in_flight.is_waiting(),
            }
        }
    }
}

/// Ends a stream that reads below the log floor, so that the follower gets a checkpoint. openraft purges nothing that a stream is
/// reading, however slowly.
fn check_floor(log_floor: &LogFloor, stored_index: u64) -> Result<(), Status> {
    if log_floor.is_above(stored_index) {
        return Err(Status::unavailable("the peer is so far behind that it needs a checkpoint"));
    }
    Ok(())
}

/// Awaits a response while periodically checking the log floor, because timeouts for large entries of many shards are long.
async fn above_floor<T>(log_floor: &LogFloor, stored_index: u64, response: impl Future<Output = T>) -> Result<T, Status> {
    let mut response = std::pin::pin!(response);
    loop {
        match tokio::time::timeout(STREAM_STALL_MAX, &mut response).await {
            Ok(response) => return Ok(response),
            Err(_) => check_floor(log_floor, stored_index)?,
        }
    }
}

impl NetVote<Types> for PeerNetwork {
    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.send_vote(rpc, &option, false).await.map_err(|status| unreachable(&status))
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.send_vote(rpc, &option, true).await.map_err(|status| unreachable(&status))
    }
}

impl NetTransferLeader<Types> for PeerNetwork {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let message = self.request(put_transfer(self.shared.shard, &req));
        let sent = async {
            let link = self.link()?;
            let reply = link.unary(option.hard_ttl(), |mut client| async move { client.transfer_leader(message).await }).await?;
            take_transfer_reply(&req, &reply)
        };
        sent.await.map_err(|status| unreachable(&status))
    }
}

fn take_transfer_reply(
    request: &TransferLeaderRequest<Types>,
    reply: &proto::TransferLeaderReply,
) -> Result<TransferLeaderResponse<Types>, Status> {
    if reply.accepted {
        return Ok(Ok(()));
    }
    let flushed = reply.flushed.as_ref().map(take_log_id);
    Ok(Err(match &reply.vote {
        Some(vote) => {
            let actual: Vote = take_vote(Some(vote))?;
            check_response_vote(&actual, request.from_leader())?;
            TransferLeaderError::VoteChanged { expected: *request.from_leader(), actual }
        }
        None => TransferLeaderError::LogNotFlushed { expected: request.last_log_id().copied(), actual: flushed },
    }))
}

impl NetSnapshot<Types> for PeerNetwork {
    type SnapshotData = CheckpointHandle;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let link = self.link().map_err(|status| StreamingError::from(unreachable(&status)))?;
        // Probe first, because a checkpoint starts with a flush. The peer may be absent, replaced at its address, or
        // inconsistent.
        if !self
            .shared
            .peers
            .probe_all(vec![self.node.clone()])
            .await
            .values()
            .any(|response| response.is_consistent_in(self.shared.shard))
        {
            let why = "the peer does not respond at its address, or does not participate in the shard";
            return Err(StreamingError::Unreachable(Unreachable::from_string(why)));
        }
        let message = |stream| self.request(stream);
        let last = snapshot.meta.last_log_id;
        let before = self.transfers;
        let transfer = async {
            let (receivers, node_id) = (&self.shared.replication.receivers, self.node.node_id.0);
            let sending = receivers.send(node_id, last.map_or(0, |last| last.index + 1));
            let sent = transfer::send(&link, message, self.shared.shard, self.shared.shards, &vote, snapshot.snapshot).await;
            if sent.as_ref().is_ok_and(|returned| *returned == vote) {
                receivers.arrived(node_id);
            }
            drop(sending);
            if let Err(status) = &sent {
                let pause = pause_after(status, before);
                if decline_pause(status).is_none() {
                    let what = if pause.is_zero() { "a checkpoint transfer failed" } else { "checkpoint transfers keep failing" };
                    tracing::warn!(shard = %self.shared.shard, node_id, ?pause, %status, "{what}");
                }
                tokio::time::sleep(pause).await;
            }
            sent
        };
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = transfer => sent,
        };
        match &sent {
            Err(status) if decline_pause(status).is_some() => self.transfers.declined += 1,
            Err(_) => self.transfers.failed += 1,
            Ok(_) => self.transfers.declined = 0,
        }
        let returned = sent.and_then(|returned| check_response_vote(&returned, &vote).map(|()| returned));
        let returned = returned.map_err(|status| StreamingError::Unreachable(Unreachable::from_string(describe(&status))))?;
        if let Some(last) = last.filter(|_| returned == vote) {
            self.shared.replication.acknowledged.note(self.party(), vote, last);
        }
        Ok(SnapshotResponse::new(returned))
    }
}

/// The delay before the next transfer. Each attempt costs a flush here and a keyspace on the follower, of which fjall keeps
/// remnants until it restarts.
fn pause_after(status: &Status, before: Transfers) -> Duration {
    let doubled = |times| RETRY_LATER_PAUSE.saturating_mul(2_u32.saturating_pow(times)).min(TRANSFER_PAUSE_MAX);
    // A follower may decline for hours while it fetches its state store. A fixed delay would cause a flush here every second.
    let grown = RETRY_LATER_PAUSE.saturating_mul(before.declined / TRANSFERS_WITHOUT_PAUSE).min(DECLINED_PAUSE_MAX);
    decline_pause(status)
        .map(|requested| requested.max(grown))
        .or(before.failed.checked_sub(TRANSFERS_WITHOUT_PAUSE).map(doubled))
        .unwrap_or_default()
}

/// The delay if the follower declined the checkpoint; `None` for any other failure.
fn decline_pause(status: &Status) -> Option<Duration> {
    match status.code() {
        Code::ResourceExhausted => Some(NO_SPACE_PAUSE),
        RETRY_LATER => Some(RETRY_LATER_PAUSE),
        _ => None,
    }
}

impl NetBackoff<Types> for PeerNetwork {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::successors(Some(BACKOFF_MIN), |pause| Some((*pause * 2).min(BACKOFF_MAX)))))
    }
}

/// The size of a request's entries; 0 only if it has none.
fn entry_bytes(request: &AppendEntriesRequest<Types>) -> usize {
    let bytes = |entry: &RaftEntry| match &entry.payload {
        EntryPayload::Normal(record) => record.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 1,
    };
    request.entries.iter().map(bytes).sum()
}

/// Validates the vote in an append response, if it carries one.
fn check_appended(result: &AppendResult, requested: &Vote) -> Result<(), Status> {
    match result {
        Err(AppendError::HigherVote(returned)) => check_response_vote(returned, requested),
        Ok(_) | Err(AppendError::Conflict { .. }) => Ok(()),
    }
}

/// The error for RPCs of a suspended leader.
fn suspended_error() -> Status {
    Status::unavailable("this leader is suspended so that another leader can be elected")
}

/// Reports every peer failure as unreachable, so that openraft backs off. An immediate retry would fail in the same way.
fn unreachable(status: &Status) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(describe(status)))
}

/// Formats a status for the log.
fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TERM_JUMP_MAX;

    #[test]
    fn repeated_transfer_failures_back_off_exponentially() {
        let seconds = |status: Status| {
            [0, 15, 16, 17, 24, 25, u32::MAX].map(|failed| pause_after(&status, Transfers { failed, declined: 0 }).as_secs())
        };
        assert_eq!(seconds(Status::internal("transfer failed")), [0, 0, 1, 2, 256, 300, 300]);
        assert_eq!(seconds(Status::resource_exhausted("no space")), [10; 7]);
    }

    #[test]
    fn response_with_an_implausible_term_is_rejected() {
        let requested = Vote::new(7, 1);
        let returned = |term| check_response_vote(&Vote::new_committed(term, 2), &requested);
        assert!(returned(3).is_ok() && returned(7).is_ok() && returned(7 + TERM_JUMP_MAX).is_ok());
        for term in [8 + TERM_JUMP_MAX, u64::MAX] {
            assert_eq!(returned(term).expect_err("the term is implausible").code(), Code::PermissionDenied);
        }
        assert!(check_response_vote(&requested, &Vote::new(u64::MAX, 1)).is_ok(), "nothing overflows");
    }

    #[test]
    fn repeatedly_declined_transfers_back_off() {
        let seconds = |declined| pause_after(&Status::new(RETRY_LATER, ""), Transfers { failed: 0, declined }).as_secs();
        assert_eq!([0, 31, 32, 160, u32::MAX].map(seconds), [1, 1, 2, 10, 60]);
    }
}
