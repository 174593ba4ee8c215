//! Peer traffic tap: decodes a node's responses as they are sent, to check that a follower acknowledges only entries that are
//! already durable.
//!
//! Peers use gRPC. A connection carries HTTP/2 frames (RFC 9113, section 4.1), and the data of each stream is a sequence of
//! length-prefixed messages. No other response decodes as an append acknowledgement. The stream's first request supplies the
//! shard and the ballot. Heartbeat responses have a different format and are ignored. So is a forwarding connection,
//! which is recognized by the batch of commands in its first message.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use cairn_machine::{Batch, ShardId};
use cairn_node::internals::EntryId;
use cairn_raft::proto::append_reply::Outcome;
use cairn_raft::proto::{AppendReply, AppendRequest};
use prost::Message;

use super::{Ballot, InvariantChecker, r13_durable_acknowledgement};

/// Length of the client connection preface (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
/// Frame header: length, type, flags and stream id.
const FRAME_PREFIX_BYTES: usize = 9;
/// Type of a DATA frame.
const DATA: u8 = 0;
/// gRPC message prefix: compression flag and length.
const MESSAGE_PREFIX_BYTES: usize = 5;

/// Taps one node's peer connections. Clones are equivalent.
#[derive(Clone, Debug)]
pub(crate) struct PeerTap {
    machine: u64,
    checker: InvariantChecker,
}

/// A connection that a node has accepted from a peer.
#[derive(Debug)]
pub(crate) struct PeerConnection {
    tap: PeerTap,
    requests: Messages,
    responses: Messages,
    /// The shard and the leader's ballot of each append stream.
    streams: BTreeMap<u32, (ShardId, Ballot)>,
    /// `None` until the first request.
    is_forwarding: Option<bool>,
}

/// The part of a forwarding request that identifies it.
#[derive(Message)]
struct ForwardRequest {
    #[prost(bytes = "bytes", tag = "2")]
    batch: Bytes,
}

impl PeerTap {
    pub(super) fn new(machine: u64, checker: InvariantChecker) -> Self {
        Self { machine, checker }
    }

    /// Starts tapping a newly accepted connection.
    pub(crate) fn accepted(&self) -> PeerConnection {
        let requests = Messages { preface_bytes: PREFACE_BYTES, ..Messages::default() };
        PeerConnection {
            tap: self.clone(),
            requests,
            responses: Messages::default(),
            streams: BTreeMap::new(),
            is_forwarding: None,
        }
    }
}

impl PeerConnection {
    /// Whether the connection is known to carry forwarded commands.
    pub(crate) fn is_forwarding(&self) -> bool {
        self.is_forwarding == Some(true)
    }

    /// Feeds bytes received from the peer.
    pub(crate) fn on_request_bytes(&mut self, bytes: &[u8]) {
        for (stream, message) in self.requests.take(bytes) {
            let holds_batch = || ForwardRequest::decode(message.clone()).is_ok_and(|it| Batch::decode(&it.batch).is_ok());
            if !*self.is_forwarding.get_or_insert_with(holds_batch)
                && !self.streams.contains_key(&stream)
                && let Ok(append) = AppendRequest::decode(message)
                && let Ok(shard) = u16::try_from(append.shard)
                && let Some(ballot) = append.vote
            {
                self.streams.insert(stream, (ShardId(shard), Ballot { term: ballot.term, node: ballot.node_id }));
            }
        }
    }

    /// Feeds bytes that the node sends.
    pub(crate) fn on_response_bytes(&mut self, bytes: &[u8]) {
        for (stream, message) in self.responses.take(bytes) {
            if let Some(&(shard, ballot)) = self.streams.get(&stream)
                && let Some(stored) = stored(message)
            {
                let PeerTap { machine, checker } = &self.tap;
                checker.check(|observed| {
                    r13_durable_acknowledgement::acknowledges(observed, observed.node_on(*machine), shard, ballot, stored)
                });
            }
        }
    }
}

/// If the message is an append acknowledgement, the last entry that it acknowledges.
fn stored(message: Bytes) -> Option<EntryId> {
    let AppendReply { outcome, log_id, .. } = AppendReply::decode(message).ok()?;
    let id = log_id.filter(|_| outcome == i32::from(Outcome::Stored))?;
    Some(EntryId { term: id.term, leader: id.leader, index: id.index })
}

/// Decoder for one direction of a connection.
#[derive(Debug, Default)]
struct Messages {
    /// Bytes still to skip before the first frame.
    preface_bytes: usize,
    /// A partial frame.
    frame: BytesMut,
    /// Partial messages, by stream.
    messages: BTreeMap<u32, BytesMut>,
}

impl Messages {
    /// Consumes bytes and returns the messages that they complete, each with its stream id.
    fn take(&mut self, bytes: &[u8]) -> Vec<(u32, Bytes)> {
        let (preface, frames) = bytes.split_at(self.preface_bytes.min(bytes.len()));
        self.preface_bytes -= preface.len();
        self.frame.extend_from_slice(frames);
        let mut complete = Vec::new();
        while let Some((kind, stream, data)) = next_frame(&mut self.frame) {
            if kind != DATA {
                continue;
            }
            let mut partial = self.messages.remove(&stream).unwrap_or_default();
            partial.extend_from_slice(&data);
            while let Some(message) = next_message(&mut partial) {
                complete.push((stream, message));
            }
            if !partial.is_empty() {
                self.messages.insert(stream, partial);
            }
        }
        complete
    }
}

/// Removes a complete frame and returns its type, stream id and payload.
fn next_frame(bytes: &mut BytesMut) -> Option<(u8, u32, BytesMut)> {
    let mut prefix = bytes.get(..FRAME_PREFIX_BYTES)?;
    let len = usize::try_from(prefix.get_uint(3)).ok()?;
    let (kind, _flags, stream) = (prefix.get_u8(), prefix.get_u8(), prefix.get_u32());
    Some((kind, stream, next(bytes, FRAME_PREFIX_BYTES, len)?))
}

/// Removes a complete message.
fn next_message(bytes: &mut BytesMut) -> Option<Bytes> {
    let mut prefix = bytes.get(..MESSAGE_PREFIX_BYTES)?;
    let (_is_compressed, len) = (prefix.get_u8(), prefix.get_u32() as usize);
    Some(next(bytes, MESSAGE_PREFIX_BYTES, len)?.freeze())
}

/// Removes a prefix and `len` further bytes if all are present, and returns the latter.
fn next(bytes: &mut BytesMut, prefix: usize, len: usize) -> Option<BytesMut> {
    (bytes.len() >= prefix + len).then(|| bytes.split_to(prefix + len).split_off(prefix))
}
