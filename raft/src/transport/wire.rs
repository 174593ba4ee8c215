//! Conversion between the peer protocol's messages and openraft's.
//!
//! Everything from a peer is validated here. A message with a missing field is rejected, never defaulted.

use cairn_machine::{NodeId, ShardId};
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse};
use tonic::Status;
use uuid::Uuid;

use crate::entry;
use crate::identity::NodeInfo;
use crate::limits::TERM_JUMP_MAX;
use crate::proto;
use crate::type_config::{RaftEntry, RaftLogId, Types, Vote, log_id};

/// A follower's response to one append.
pub(crate) type AppendResult = openraft::raft::AppendResult<Types>;

pub(crate) fn put_log_id(id: &RaftLogId) -> proto::LogId {
    proto::LogId { term: id.leader_id.term, leader: id.leader_id.node_id, index: id.index }
}

pub(crate) fn take_log_id(id: &proto::LogId) -> RaftLogId {
    log_id(id.term, id.leader, id.index)
}

pub(crate) fn put_vote(vote: &Vote) -> proto::Vote {
    proto::Vote { term: vote.leader_id.term, node_id: vote.leader_id.node_id, committed: vote.committed }
}

pub(crate) fn take_vote(vote: Option<&proto::Vote>) -> Result<Vote, Status> {
    let vote = vote.ok_or_else(|| missing("vote"))?;
    Ok(if vote.committed { Vote::new_committed(vote.term, vote.node_id) } else { Vote::new(vote.term, vote.node_id) })
}

pub(crate) fn take_shard(shard: u32) -> Result<ShardId, Status> {
    u16::try_from(shard).map(ShardId).map_err(|_| Status::invalid_argument("shard out of range"))
}

pub(crate) fn put_node(node: &NodeInfo) -> proto::NodeInfo {
    proto::NodeInfo {
        node_id: node.node_id.0,
        peer_address: node.peer_address.clone(),
        client_address: node.client_address.clone(),
        instance_id: put_uuid(node.instance_id),
    }
}

pub(crate) fn take_node(node: Option<proto::NodeInfo>) -> Result<NodeInfo, Status> {
    let node = node.ok_or_else(|| missing("node"))?;
    Ok(NodeInfo {
        node_id: NodeId(node.node_id),
        instance_id: take_uuid(&node.instance_id)?,
        peer_address: node.peer_address,
        client_address: node.client_address,
    })
}

pub(crate) fn put_uuid(uuid: Uuid) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(uuid.as_bytes())
}

pub(crate) fn take_uuid(bytes: &[u8]) -> Result<Uuid, Status> {
    Uuid::from_slice(bytes).map_err(|_| Status::invalid_argument("malformed id"))
}

pub(crate) fn put_append(
    shard: ShardId,
    request: AppendEntriesRequest<Types>,
    acknowledged: Option<RaftLogId>,
) -> proto::AppendRequest {
    proto::AppendRequest {
        shard: u32::from(shard.0),
        vote: Some(put_vote(&request.vote)),
        previous: request.prev_log_id.as_ref().map(put_log_id),
        committed: request.leader_commit.as_ref().map(put_log_id),
        entries: request.entries.iter().map(put_entry).collect(),
        acknowledged: acknowledged.as_ref().map(put_log_id),
    }
}

pub(crate) fn take_append(request: proto::AppendRequest) -> Result<AppendEntriesRequest<Types>, Status> {
    let vote = take_vote(request.vote.as_ref())?;
    if !vote.committed {
        return Err(Status::invalid_argument("an append needs a committed vote"));
    }
    let prev_log_id = request.previous.as_ref().map(take_log_id);
    let mut next = prev_log_id.map_or(0, |id| id.index.saturating_add(1));
    let mut entries = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        // openraft assumes contiguous entries, so others must not reach it.
        if entry.index != next {
            return Err(Status::invalid_argument("entries are not contiguous"));
        }
        next = next.checked_add(1).ok_or_else(|| Status::invalid_argument("index out of range"))?;
        entries.push(take_entry(entry)?);
    }
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: request.committed.as_ref().map(take_log_id) })
}

fn put_entry(entry: &RaftEntry) -> proto::Entry {
    proto::Entry {
        term: entry.log_id.leader_id.term,
        leader: entry.log_id.leader_id.node_id,
        index: entry.log_id.index,
        record: entry::encode_payload(&entry.payload),
    }
}

fn take_entry(entry: proto::Entry) -> Result<RaftEntry, Status> {
    let payload = entry::decode_payload(&entry.record).map_err(|error| Status::invalid_argument(format!("entry: {error}")))?;
    Ok(RaftEntry { log_id: log_id(entry.term, entry.leader, entry.index), payload })
}

pub(crate) fn put_append_result(result: AppendResult) -> proto::AppendReply {
    use proto::append_reply::Outcome;
    match result {
        Ok(stored) => proto::AppendReply { outcome: Outcome::Stored.into(), log_id: stored.as_ref().map(put_log_id), vote: None },
        // The hint is not sent: the leader finds the divergence point by binary search.
        Err(AppendError::Conflict { log_id: at, .. }) => {
            proto::AppendReply { outcome: Outcome::Conflict.into(), log_id: Some(put_log_id(&at)), vote: None }
        }
        Err(AppendError::HigherVote(vote)) => {
            proto::AppendReply { outcome: Outcome::HigherVote.into(), log_id: None, vote: Some(put_vote(&vote)) }
        }
    }
}

pub(crate) fn take_append_result(reply: &proto::AppendReply) -> Result<AppendResult, Status> {
    use proto::append_reply::Outcome;
    let log_id = reply.log_id.as_ref().map(take_log_id);
    match reply.outcome() {
        Outcome::Stored => Ok(Ok(log_id)),
        Outcome::Conflict => Ok(Err(AppendError::Conflict { log_id: log_id.ok_or_else(|| missing("log id"))?, hint: None })),
        Outcome::HigherVote => Ok(Err(AppendError::HigherVote(take_vote(reply.vote.as_ref())?))),
        Outcome::Unspecified => Err(missing("outcome")),
    }
}

pub(crate) fn put_vote_request(shard: ShardId, request: &VoteRequest<Types>) -> proto::VoteRequest {
    proto::VoteRequest {
        shard: u32::from(shard.0),
        vote: Some(put_vote(&request.vote)),
        last: request.last_log_id.as_ref().map(put_log_id),
        transferred_by: request.leadership_transfer_from.as_ref().map(put_vote),
    }
}

pub(crate) fn take_vote_request(request: &proto::VoteRequest) -> Result<VoteRequest<Types>, Status> {
    let vote = take_vote(request.vote.as_ref())?;
    if vote.committed {
        return Err(Status::invalid_argument("a candidate's vote must not be committed"));
    }
    let mut decoded = VoteRequest::new(vote, request.last.as_ref().map(take_log_id));
    decoded.leadership_transfer_from = request.transferred_by.as_ref().map(|by| take_vote(Some(by))).transpose()?;
    Ok(decoded)
}

pub(crate) fn put_vote_response(response: &VoteResponse<Types>) -> proto::VoteReply {
    proto::VoteReply {
        vote: Some(put_vote(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(put_log_id),
        ..proto::VoteReply::default()
    }
}

pub(crate) fn take_vote_response(reply: &proto::VoteReply) -> Result<VoteResponse<Types>, Status> {
    let vote = take_vote(reply.vote.as_ref())?;
    Ok(VoteResponse::new(vote, reply.last.as_ref().map(take_log_id), reply.granted))
}

pub(crate) fn put_transfer(shard: ShardId, request: &TransferLeaderRequest<Types>) -> proto::TransferLeaderRequest {
    proto::TransferLeaderRequest {
        shard: u32::from(shard.0),
        from: Some(put_vote(request.from_leader())),
        to_node_id: *request.to_node_id(),
        last: request.last_log_id().map(put_log_id),
    }
}

pub(crate) fn take_transfer(request: &proto::TransferLeaderRequest) -> Result<TransferLeaderRequest<Types>, Status> {
    let from = take_vote(request.from.as_ref())?;
    Ok(TransferLeaderRequest::new(from, request.to_node_id, request.last.as_ref().map(take_log_id)))
}

pub(crate) fn missing(what: &str) -> Status {
    Status::invalid_argument(format!("{what} is missing"))
}

/// Rejects a response whose term is implausibly far beyond the request's. A corrupt peer must not exhaust this node's terms.
pub(crate) fn check_response_vote(returned: &Vote, requested: &Vote) -> Result<(), Status> {
    let term = returned.leader_id.term;
    if term > requested.leader_id.term.saturating_add(TERM_JUMP_MAX) {
        return Err(Status::permission_denied(format!("the peer responded with the implausibly high term {term}")));
    }
    Ok(())
}
