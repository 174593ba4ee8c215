//! Multiplexes the heartbeats of all shards to one peer over one stream.
//!
//! openraft makes one RPC per heartbeat per shard. An RPC costs ten times as much as a message on an open stream, and an idle
//! cluster does little else. Read index rounds are heartbeats too.
//!
//! Invariants
//! - Nothing waits here longer than its sender does: a stuck stream fails all heartbeats that wait on it.
//! - Only a pending heartbeat opens the stream, so an unreachable peer is not called in a loop.
//! - The task holds neither the link nor its owner while it waits. Both hold the task's handle, so the cycle would leak.

use std::collections::BTreeMap;
use std::sync::Weak;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::identity::{Identity, Party};
use crate::limits::{
    HEARTBEAT_MESSAGES_QUEUED_MAX, HEARTBEATS_IN_FLIGHT_MAX, HEARTBEATS_PER_MESSAGE_MAX, HEARTBEATS_QUEUED_MAX, STREAM_OPEN_MAX,
    STREAM_STALL_MAX,
};
use crate::proto;
use crate::runtime;
use crate::transport::peers::{self, PeerLink};
use crate::transport::wire::{AppendResult, put_append, take_append_result};
use crate::type_config::{RaftLogId, Types};

/// A queued heartbeat.
struct Beat {
    append: proto::AppendRequest,
    held_by_all_end: u64,
    applied_beyond_index: Option<u64>,
    responder: oneshot::Sender<Result<HeartbeatResponse, Status>>,
}

/// A follower's response to a heartbeat.
pub(crate) struct HeartbeatResponse {
    pub append: AppendResult,
    /// See [`crate::replication::retention_floor`].
    pub held_end: u64,
    /// See [`crate::replication::divergence_check`].
    pub applied: Option<proto::AppliedState>,
}

/// Handle to the task that owns the stream.
#[derive(Clone)]
pub(crate) struct HeartbeatStream {
    queue: mpsc::Sender<Beat>,
}

impl HeartbeatStream {
    /// Spawns the task on the current node's clock. It runs as long as a handle exists.
    pub fn open(from: Identity, link: Weak<PeerLink>, to: Party) -> Self {
        let (queue, beats) = mpsc::channel(HEARTBEATS_QUEUED_MAX);
        runtime::spawn(run_streams(from, link, to, beats));
        Self { queue }
    }

    pub fn is_open(&self) -> bool {
        !self.queue.is_closed()
    }

    #[cfg(test)]
    pub fn is(&self, other: &Self) -> bool {
        self.queue.same_channel(&other.queue)
    }

    /// Sends one heartbeat. The caller must apply a timeout.
    pub async fn send(
        &self,
        shard: cairn_machine::ShardId,
        request: AppendEntriesRequest<Types>,
        acknowledged: Option<RaftLogId>,
        held_by_all_end: u64,
        applied_beyond_index: Option<u64>,
    ) -> Result<HeartbeatResponse, Status> {
        let (responder, response) = oneshot::channel();
        let beat = Beat { append: put_append(shard, request, acknowledged), held_by_all_end, applied_beyond_index, responder };
        self.queue.try_send(beat).map_err(|_| Status::unavailable("too many heartbeats are waiting for this peer"))?;
        response.await.unwrap_or_else(|_| Err(Status::unavailable("the heartbeat stream ended")))
    }
}

/// Opens a stream when there is a heartbeat to send, and again after a failure.
async fn run_streams(from: Identity, link: Weak<PeerLink>, to: Party, mut beats: mpsc::Receiver<Beat>) {
    while let Some(first) = beats.recv().await {
        let mut client = match link.upgrade().map(|link| link.check_open().map(|()| link.client())) {
            Some(Ok(client)) => client,
            Some(Err(status)) => {
                let _ = first.responder.send(Err(status));
                continue;
            }
            None => return,
        };
        let (outgoing, stream) = mpsc::channel(HEARTBEAT_MESSAGES_QUEUED_MAX);
        let mut session = Session { outgoing, waiting: BTreeMap::new(), next_ticket: 0 };
        if session.send(first, &mut beats).is_err() {
            continue;
        }
        let request = peers::request(&from, ReceiverStream::new(stream), Some(to));
        let opened = tokio::time::timeout(STREAM_OPEN_MAX, client.beat(request)).await;
        let status = match opened {
            Ok(Ok(incoming)) => session.run(&mut beats, incoming.into_inner()).await,
            Ok(Err(status)) => Some(status),
            Err(_) => Some(Status::unavailable("the heartbeat stream did not open in time")),
        };
        let (Some(status), Some(link)) = (status, link.upgrade()) else { return };
        link.note(&status);
        for (_, responder) in session.waiting {
            let _ = responder.send(Err(status.clone()));
        }
    }
}

/// One stream, from opening to failure.
struct Session {
    outgoing: mpsc::Sender<proto::Beats>,
    waiting: BTreeMap<u64, oneshot::Sender<Result<HeartbeatResponse, Status>>>,
    next_ticket: u64,
}

impl Session {
    /// Runs until the stream fails, and returns the error. Returns `None` once all handles are dropped.
    async fn run(&mut self, beats: &mut mpsc::Receiver<Beat>, mut incoming: Streaming<proto::BeatReplies>) -> Option<Status> {
        let mut stalled = tokio::time::interval(STREAM_STALL_MAX);
        stalled.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut has_progress = true;
        loop {
            tokio::select! {
                biased;
                replies = incoming.message() => match replies {
                    Ok(Some(replies)) => {
                        has_progress = true;
                        self.dispatch(replies);
                    }
                    Ok(None) => return Some(Status::unavailable("the peer ended the heartbeat stream")),
                    Err(status) => return Some(status),
                },
                beat = beats.recv() => match self.send(beat?, beats) {
                    Ok(()) => {}
                    Err(status) => return Some(status),
                },
                _ = stalled.tick() => {
                    self.waiting.retain(|_, responder| !responder.is_closed());
                    if !has_progress && !self.waiting.is_empty() {
                        return Some(Status::unavailable("the peer does not respond to heartbeats"));
                    }
                    has_progress = self.waiting.is_empty();
                }
            }
        }
    }

    /// Sends one heartbeat and those queued after it in a single message.
    fn send(&mut self, first: Beat, beats: &mut mpsc::Receiver<Beat>) -> Result<(), Status> {
        let mut message = vec![self.ticket(first)];
        while message.len() < HEARTBEATS_PER_MESSAGE_MAX {
            match beats.try_recv() {
                Ok(beat) => message.push(self.ticket(beat)),
                Err(_) => break,
            }
        }
        if self.waiting.len() > HEARTBEATS_IN_FLIGHT_MAX {
            return Err(Status::unavailable("too many heartbeats are unanswered"));
        }
        // A full channel means that the peer is not reading. Drop the heartbeats, as a broken link would.
        match self.outgoing.try_send(proto::Beats { beats: message }) {
            Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(Status::unavailable("the heartbeat stream ended")),
        }
    }

    fn ticket(&mut self, beat: Beat) -> proto::Beat {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        let Beat { append, held_by_all_end, applied_beyond_index, responder } = beat;
        self.waiting.insert(ticket, responder);
        proto::Beat { ticket, append: Some(append), held_by_all_end, applied_beyond_index }
    }

    fn dispatch(&mut self, replies: proto::BeatReplies) {
        for reply in replies.replies {
            let Some(responder) = self.waiting.remove(&reply.ticket) else { continue };
            let result = match &reply.append {
                Some(append) => take_append_result(append).map(|append| HeartbeatResponse {
                    append,
                    held_end: reply.held_end,
                    applied: reply.applied,
                }),
                None => Err(Status::unavailable("the shard is not open on the peer")),
            };
            let _ = responder.send(result);
        }
    }
}
