//! openraft's calls to one peer, over the peer protocol.
//!
//! Invariants
//! - A heartbeat is given up when the next one is due: openraft would wait for its end, and send no other meanwhile.
//! - An append stream on which something is in flight and nothing comes back fails within twice [`STREAM_STALL_MAX`], and twice the time
//!   that its largest request may take on the way beside those of all other shards: one that is given up too early is sent again, and never comes through.
//!   One that holds more of the log than is kept for it fails within the first of these times.
//! - A stream that ends early is an error, so that the next one waits for the back-off.
//! - Of a peer's append streams one takes requests at a time: the last one.
//! - Streams and heartbeats end when the core has [closed](crate::replication::cancellation) them, whatever their peer does.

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
use crate::limits::NO_ROOM_PAUSE;
use crate::limits::{BACKOFF_MAX, BACKOFF_MIN, STREAM_OPEN_MAX, STREAM_STALL_MAX, shared_travel_time};
use crate::proto;
use crate::replication::append_coalescing::Answers;
use crate::replication::in_flight::InFlight;
use crate::replication::state::Replicating;
use crate::runtime::{self, NodeRuntime};
use crate::store::checkpoint_handle::CheckpointHandle;
use crate::store::log_store::LogFloor;
use crate::transport::peers::{NOT_NOW, PeerLink, Peers};
use crate::transport::revocable_stream::{Lender, lend};
use crate::transport::wire::check_answered;
use crate::transport::wire::{
    AppendResult, put_append, put_transfer, put_vote_request, take_append_result, take_ballot, take_log_id, take_vote_response,
};
use crate::type_config::{Ballot, RaftEntry, Types};

type BoxFuture<'a, T> = openraft::base::BoxFuture<'a, T>;
type BoxStream<'a, T> = openraft::base::BoxStream<'a, T>;
type Appended = Result<AppendResult, RPCError<Types>>;
type Snapshot = openraft::alias::SnapshotOf<Types, CheckpointHandle>;

/// The same for one that cannot take a checkpoint just now, as while another one comes in.
pub(crate) const NOT_NOW_PAUSE: Duration = Duration::from_secs(1);
/// So many checkpoints may break off before the reason is taken to last; then the pauses double, up to this.
const TRANSFERS_WITHOUT_PAUSE: u32 = 16;
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(300);
/// The pause for one that declines again and again grows up to this.
const DECLINED_PAUSE_MAX: Duration = Duration::from_secs(60);

/// What became of the checkpoints for one follower. openraft tries with the same client until one has arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Transfers {
    /// How many broke off.
    failed: u32,
    /// How many it has declined since it took one.
    declined: u32,
}

/// Makes the clients of one shard, and is what they share.
#[derive(Clone)]
pub(crate) struct PeerNetworks {
    pub peers: Arc<Peers>,
    pub shard: ShardId,
    /// How many shards share a link.
    pub shards: u16,
    pub replicating: Arc<Replicating>,
    /// Hears of followers that answer a heartbeat after one that they did not.
    pub returned: mpsc::Sender<NodeId>,
}

impl PeerNetworks {
    fn client(&self, node: &NodeInfo, beats: bool) -> PeerNetwork {
        PeerNetwork { shared: self.clone(), node: node.clone(), beats, is_unanswered: false, transfers: Transfers::default() }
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

/// One shard's client of one peer.
pub(crate) struct PeerNetwork {
    shared: PeerNetworks,
    node: NodeInfo,
    /// Whether appends are heartbeats, which share a stream with those of the other shards.
    beats: bool,
    /// Whether the last heartbeat has failed, or was given up.
    is_unanswered: bool,
    transfers: Transfers,
}

impl PeerNetwork {
    fn link(&self) -> Result<Arc<PeerLink>, Status> {
        self.shared.peers.link(&self.node.peer_address)
    }

    fn party(&self) -> Party {
        Party::from(&self.node)
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        self.shared.peers.request(message, Some(self.party()))
    }

    fn check_may_speak(&self, ballot: &Ballot) -> Result<(), RPCError<Types>> {
        if self.shared.replicating.silence.covers(ballot) { Err(unreachable(&fallen_silent())) } else { Ok(()) }
    }

    async fn send_vote(&self, request: VoteRequest<Types>, option: &RPCOption, pre: bool) -> Result<VoteResponse<Types>, Status> {
        // Its log might win, and take the place of what was acknowledged.
        self.shared.replicating.check_sound()?;
        let message = self.request(put_vote_request(self.shared.shard, &request));
        let reply = self
            .link()?
            .unary(option.hard_ttl(), |mut client| async move {
                if pre { client.pre_vote(message).await } else { client.vote(message).await }
            })
            .await?;
        let response = take_vote_response(&reply)?;
        check_answered(&response.vote, &request.vote)?;
        Ok(response)
    }

    async fn beat(&mut self, request: AppendEntriesRequest<Types>) -> Appended {
        let was_unanswered = std::mem::replace(&mut self.is_unanswered, true);
        self.check_may_speak(&request.vote)?;
        let (trailing, to) = (&self.shared.replicating.trailing_beats, self.node.node_id);
        let answer = trailing.send(to, self.send_beat(request)).await?;
        self.is_unanswered = false;
        if was_unanswered {
            // Where nobody listens its entries wait for their back-off.
            let _ = self.shared.returned.try_send(to);
        }
        Ok(answer)
    }

    async fn send_beat(&self, request: AppendEntriesRequest<Types>) -> Appended {
        // It may have paused.
        self.check_may_speak(&request.vote)?;
        let line = self.shared.peers.beat_line(&self.node).map_err(|status| unreachable(&status))?;
        let acknowledged = self.shared.replicating.acknowledged.to(self.party(), &request.vote);
        let asked = request.vote;
        let Replicating { held_by_all, divergence, .. } = &*self.shared.replicating;
        let beyond = divergence.beyond(self.node.node_id, &asked);
        let answer = line.send(self.shared.shard, request, acknowledged, held_by_all.end(), beyond).await;
        let answer = answer.map_err(|status| unreachable(&status))?;
        check_appended(&answer.append, &asked).map_err(|status| unreachable(&status))?;
        held_by_all.note(self.node.node_id, answer.held_end);
        if let Some(applied) = answer.applied.filter(|_| answer.append.is_ok()) {
            divergence.compare(self.node.node_id, &asked, applied);
        }
        Ok(answer.append)
    }

    /// The answers to the requests of a stream; to a heartbeat the one, if it comes within its `interval`.
    async fn answers<S>(
        &mut self,
        first: AppendEntriesRequest<Types>,
        rest: S,
        interval: Duration,
    ) -> Result<impl Stream<Item = Appended> + use<S>, RPCError<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        if self.beats {
            let answer = NodeRuntime::timeout(interval, self.beat(first)).await;
            let answer = answer.map_err(|_| unreachable(&Status::deadline_exceeded("the next heartbeat is due")))??;
            return Ok(Either::Left(futures::stream::iter([Ok(answer)])));
        }
        self.check_may_speak(&first.vote)?;
        let session = self.open_append(first, rest).await.map_err(|status| unreachable(&status))?;
        Ok(Either::Right(Box::pin(futures::stream::unfold(Some(session), |session| async move {
            let mut session = session?;
            match session.next().await {
                Ok(Some(result)) => {
                    let going_on = result.is_ok();
                    Some((Ok(result), going_on.then_some(session)))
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
        let (shard, to, ballot) = (self.shared.shard, self.party(), first.vote);
        let (first_bytes, stored_index) = (entry_bytes(&first), first.prev_log_id.map_or(0, |id| id.index));
        in_flight.sent(first_bytes);
        let replicating = self.shared.replicating.clone();
        let rest = rest.take_while(move |request| std::future::ready(!replicating.silence.covers(&request.vote)));
        let (rest, answers) = self.shared.replicating.trailing.stream(rest);
        let rest = in_flight.leaving(self.shared.replicating.commit_news.carried_by_entries(rest), entry_bytes);
        let (requests, lent) = lend({
            let replicating = self.shared.replicating.clone();
            futures::stream::once(async move { first }).chain(runtime::keep(rest)).map(move |request| {
                let acknowledged = replicating.acknowledged.to(to, &request.vote);
                put_append(shard, request, acknowledged)
            })
        });
        let mut client = link.client();
        // It is open when the first request has come as a whole.
        let patience = STREAM_OPEN_MAX + shared_travel_time(first_bytes, self.shared.shards);
        let opening = tokio::time::timeout(patience, client.append(self.request(lent)));
        let replies = match above_floor(&self.shared.replicating.log_floor, stored_index, opening).await? {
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
            answers,
            shards: self.shared.shards,
            stored_index,
            to,
            ballot,
            replicating: self.shared.replicating.clone(),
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
            let (replicating, ballot, to) = (self.shared.replicating.clone(), first.vote, self.node.node_id);
            let closed = Box::pin(async move { replicating.closing.closed(ballot, to).await });
            let answers = std::pin::pin!(self.answers(first, input, option.hard_ttl()));
            match futures::future::select(answers, closed).await {
                Either::Left((answers, closed)) => Ok(answers?.take_until(closed).boxed()),
                Either::Right(_) => Err(unreachable(&Status::cancelled("nothing is replicated to the peer any more"))),
            }
        })
    }
}

/// An open append stream.
struct AppendSession {
    /// What openraft asks ends with the session, however long the transport holds it.
    _requests: Lender<proto::AppendRequest>,
    replies: Streaming<proto::AppendReply>,
    in_flight: Arc<InFlight>,
    answers: Answers,
    /// How many shards share its link.
    shards: u16,
    /// Behind which entry it reads.
    stored_index: u64,
    to: Party,
    /// Of every request on the stream.
    ballot: Ballot,
    replicating: Arc<Replicating>,
}

impl AppendSession {
    /// The next answer; none when everything was asked and answered.
    async fn next(&mut self) -> Result<Option<AppendResult>, Status> {
        let mut was_in_flight = false;
        loop {
            let patience = STREAM_STALL_MAX + shared_travel_time(self.in_flight.largest_bytes(), self.shards);
            let reply = tokio::time::timeout(patience, self.replies.message());
            match above_floor(&self.replicating.log_floor, self.stored_index, reply).await? {
                Ok(Ok(Some(reply))) => {
                    if !self.in_flight.answered() {
                        return Err(Status::internal("the peer answers what it was not asked"));
                    }
                    let result = take_append_result(&reply)?;
                    check_appended(&result, &self.ballot)?;
                    if let Ok(Some(stored)) = &result {
                        self.replicating.acknowledged.note(self.to, self.ballot, *stored);
                        self.answers.stored(stored.index);
                        self.stored_index = stored.index;
                        check_floor(&self.replicating.log_floor, stored.index)?;
                    }
                    return Ok(Some(result));
                }
                Ok(Ok(None)) if self.replicating.silence.covers(&self.ballot) => return Err(fallen_silent()),
                Ok(Ok(None)) if self.in_flight.has_ended() && !self.in_flight.is_waiting() => return Ok(None),
                Ok(Ok(None)) => return Err(Status::unavailable("the peer ended the append stream")),
                Ok(Err(status)) => return Err(status),
                // Something may have been sent just now: it has a whole turn to be answered.
                Err(_) if was_in_flight => return Err(Status::unavailable("the peer does not answer appends")),
                Err(_) => was_in_flight = self.in_flight.is_waiting(),
            }
        }
    }
}

/// openraft purges nothing that a stream reads, however slowly: it must end, for a checkpoint.
fn check_floor(log_floor: &LogFloor, stored_index: u64) -> Result<(), Status> {
    if log_floor.is_above(stored_index) {
        return Err(Status::unavailable("the peer is so far behind that it needs a checkpoint"));
    }
    Ok(())
}

/// Waits for a peer only as long as the log is kept for it: large entries of many shards are waited for a long time.
async fn above_floor<T>(log_floor: &LogFloor, stored_index: u64, answer: impl Future<Output = T>) -> Result<T, Status> {
    let mut answer = std::pin::pin!(answer);
    loop {
        match tokio::time::timeout(STREAM_STALL_MAX, &mut answer).await {
            Ok(answer) => return Ok(answer),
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
    Ok(Err(match &reply.ballot {
        Some(ballot) => {
            let actual: Ballot = take_ballot(Some(ballot))?;
            check_answered(&actual, request.from_leader())?;
            TransferLeaderError::VoteChanged { expected: *request.from_leader(), actual }
        }
        None => TransferLeaderError::LogNotFlushed { expected: request.last_log_id().copied(), actual: flushed },
    }))
}

impl NetSnapshot<Types> for PeerNetwork {
    type SnapshotData = CheckpointHandle;

    async fn full_snapshot(
        &mut self,
        vote: Ballot,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let link = self.link().map_err(|status| StreamingError::from(unreachable(&status)))?;
        // A checkpoint begins with a flush of the tables: not for one that is not there, whoever has its address now, or that would refuse it.
        if !self.shared.peers.greet(vec![self.node.clone()]).await.values().any(|hello| hello.is_sound_in(self.shared.shard)) {
            let why = "the peer does not answer at its address, or takes no part in the shard";
            return Err(StreamingError::Unreachable(Unreachable::from_string(why)));
        }
        let message = |stream| self.request(stream);
        let last = snapshot.meta.last_log_id;
        let before = self.transfers;
        let transfer = async {
            let (receivers, node_id) = (&self.shared.replicating.receivers, self.node.node_id.0);
            let sending = receivers.send(node_id, last.map_or(0, |last| last.index + 1));
            let sent = transfer::send(&link, message, self.shared.shard, self.shared.shards, &vote, snapshot.snapshot).await;
            if sent.as_ref().is_ok_and(|ballot| *ballot == vote) {
                receivers.arrived(node_id);
            }
            drop(sending);
            if let Err(status) = &sent {
                let pause = pause_after(status, before);
                if asked_pause(status).is_none() {
                    let what =
                        if pause.is_zero() { "a checkpoint has broken off" } else { "checkpoints break off again and again" };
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
            Err(status) if asked_pause(status).is_some() => self.transfers.declined += 1,
            Err(_) => self.transfers.failed += 1,
            Ok(_) => self.transfers.declined = 0,
        }
        let ballot = sent.and_then(|ballot| check_answered(&ballot, &vote).map(|()| ballot));
        let ballot = ballot.map_err(|status| StreamingError::Unreachable(Unreachable::from_string(describe(&status))))?;
        if let Some(last) = last.filter(|_| ballot == vote) {
            self.shared.replicating.acknowledged.note(self.party(), vote, last);
        }
        Ok(SnapshotResponse::new(ballot))
    }
}

/// How long the next checkpoint waits. Each try costs a flush here, and a table at the follower, of which fjall keeps traces until it starts again.
fn pause_after(status: &Status, before: Transfers) -> Duration {
    let doubled = |times| NOT_NOW_PAUSE.saturating_mul(2_u32.saturating_pow(times)).min(TRANSFER_PAUSE_MAX);
    // One that declines for hours, as it fetches its tables, would have the tables here flushed each second.
    let grown = NOT_NOW_PAUSE.saturating_mul(before.declined / TRANSFERS_WITHOUT_PAUSE).min(DECLINED_PAUSE_MAX);
    asked_pause(status)
        .map(|asked| asked.max(grown))
        .or(before.failed.checked_sub(TRANSFERS_WITHOUT_PAUSE).map(doubled))
        .unwrap_or_default()
}

/// That for a follower which has declined a checkpoint.
fn asked_pause(status: &Status) -> Option<Duration> {
    match status.code() {
        Code::ResourceExhausted => Some(NO_ROOM_PAUSE),
        NOT_NOW => Some(NOT_NOW_PAUSE),
        _ => None,
    }
}

impl NetBackoff<Types> for PeerNetwork {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::successors(Some(BACKOFF_MIN), |pause| Some((*pause * 2).min(BACKOFF_MAX)))))
    }
}

/// What the entries of a request take; 0: it has none.
fn entry_bytes(request: &AppendEntriesRequest<Types>) -> usize {
    let bytes = |entry: &RaftEntry| match &entry.payload {
        EntryPayload::Normal(record) => record.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 1,
    };
    request.entries.iter().map(bytes).sum()
}

/// The same of the answer to an append, where it names a ballot.
fn check_appended(result: &AppendResult, asked: &Ballot) -> Result<(), Status> {
    match result {
        Err(AppendError::HigherVote(answered)) => check_answered(answered, asked),
        Ok(_) | Err(AppendError::Conflict { .. }) => Ok(()),
    }
}

/// Why a leader sends nothing that has no quorum, slow links, or a disk that hangs.
fn fallen_silent() -> Status {
    Status::unavailable("this leader is silent, so that another one can be elected")
}

/// Every failure of a peer makes openraft back off: a retry at once finds the same failure.
fn unreachable(status: &Status) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(describe(status)))
}

/// The error of a peer that answered, for the log.
fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TERM_LEAP_MAX;

    #[test]
    fn checkpoints_that_break_off_again_and_again_are_sent_more_and_more_seldom() {
        let seconds = |status: Status| {
            [0, 15, 16, 17, 24, 25, u32::MAX].map(|failed| pause_after(&status, Transfers { failed, declined: 0 }).as_secs())
        };
        assert_eq!(seconds(Status::internal("it broke off")), [0, 0, 1, 2, 256, 300, 300]);
        assert_eq!(seconds(Status::resource_exhausted("no room")), [10; 7]);
    }

    #[test]
    fn a_term_that_leaps_in_an_answer_is_no_answer() {
        let asked = Ballot::new(7, 1);
        let answered = |term| check_answered(&Ballot::new_committed(term, 2), &asked);
        assert!(answered(3).is_ok() && answered(7).is_ok() && answered(7 + TERM_LEAP_MAX).is_ok());
        for term in [8 + TERM_LEAP_MAX, u64::MAX] {
            assert_eq!(answered(term).expect_err("is absurd").code(), Code::PermissionDenied);
        }
        assert!(check_answered(&asked, &Ballot::new(u64::MAX, 1)).is_ok(), "nothing overflows");
    }

    #[test]
    fn a_follower_that_declines_for_long_is_asked_more_and_more_seldom() {
        let seconds = |declined| pause_after(&Status::new(NOT_NOW, ""), Transfers { failed: 0, declined }).as_secs();
        assert_eq!([0, 31, 32, 160, u32::MAX].map(seconds), [1, 1, 2, 10, 60]);
    }
}
