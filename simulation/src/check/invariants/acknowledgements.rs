//! What a node answers its peers, read as it leaves: what a follower calls stored must be on its disk by then, and not a moment later.
//!
//! Peers speak gRPC. A connection carries frames (RFC 9113, section 4.1), and the data of each of its streams is a row of messages, each
//! behind its length. No other answer of a node reads like one that says that entries are stored. Their shard, and under which ballot
//! they came, was said by the first request of the stream. Heartbeats, which bring nothing to store, are answered in another form and
//! passed over.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use cairn_machine::ShardId;
use cairn_node::EntryId;
use cairn_raft::proto::append_reply::Outcome;
use cairn_raft::proto::{AppendReply, AppendRequest};
use prost::Message;

use super::{Ballot, Watch, r13_durable_acknowledgement};

/// What a client says before its first frame (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
/// Before each frame stand the length of what follows, its kind, flags, and its stream.
const FRAME_PREFIX_BYTES: usize = 9;
/// The kind of a frame that holds messages.
const DATA: u8 = 0;
/// Before each message stand whether it is compressed, and its length.
const MESSAGE_PREFIX_BYTES: usize = 5;

/// Listens to one machine's peers; clones are the same one.
#[derive(Clone, Debug)]
pub(crate) struct PeerTap {
    node: u64,
    watch: Watch,
}

/// A connection that a node has accepted from a peer.
#[derive(Debug)]
pub(crate) struct Conversation {
    tap: PeerTap,
    asked: Messages,
    answered: Messages,
    /// Whose entries a stream brings, and from which leader.
    streams: BTreeMap<u32, (ShardId, Ballot)>,
}

impl PeerTap {
    pub(super) fn new(node: u64, watch: Watch) -> Self {
        Self { node, watch }
    }

    /// A peer has connected.
    pub(crate) fn accepted(&self) -> Conversation {
        let asked = Messages { preface_bytes: PREFACE_BYTES, ..Messages::default() };
        Conversation { tap: self.clone(), asked, answered: Messages::default(), streams: BTreeMap::new() }
    }
}

impl Conversation {
    /// Bytes of the peer have arrived.
    pub(crate) fn asks(&mut self, bytes: &[u8]) {
        for (stream, message) in self.asked.take(bytes) {
            if !self.streams.contains_key(&stream)
                && let Ok(append) = AppendRequest::decode(message)
                && let Ok(shard) = u16::try_from(append.shard)
                && let Some(ballot) = append.ballot
            {
                self.streams.insert(stream, (ShardId(shard), Ballot { term: ballot.term, node: ballot.node_id }));
            }
        }
    }

    /// Bytes of the node leave.
    pub(crate) fn answers(&mut self, bytes: &[u8]) {
        for (stream, message) in self.answered.take(bytes) {
            if let Some(&(shard, ballot)) = self.streams.get(&stream)
                && let Some(stored) = stored(message)
            {
                let PeerTap { node, watch } = &self.tap;
                watch.check(|known| r13_durable_acknowledgement::acknowledges(known, *node, shard, ballot, stored));
            }
        }
    }
}

/// The entry up to which a follower has stored everything, if that is what it says.
fn stored(message: Bytes) -> Option<EntryId> {
    let AppendReply { outcome, log_id, .. } = AppendReply::decode(message).ok()?;
    let id = log_id.filter(|_| outcome == i32::from(Outcome::Stored))?;
    Some(EntryId { term: id.term, leader: id.leader, index: id.index })
}

/// One direction of a connection, taken apart.
#[derive(Debug, Default)]
struct Messages {
    /// So much is to come before the first frame.
    preface_bytes: usize,
    /// The beginning of a frame.
    frame: BytesMut,
    /// Beginnings of messages, by stream.
    messages: BTreeMap<u32, BytesMut>,
}

impl Messages {
    /// Takes what travels; the messages that are whole with it, each with its stream.
    fn take(&mut self, bytes: &[u8]) -> Vec<(u32, Bytes)> {
        let (preface, frames) = bytes.split_at(self.preface_bytes.min(bytes.len()));
        self.preface_bytes -= preface.len();
        self.frame.extend_from_slice(frames);
        let mut whole = Vec::new();
        while let Some((kind, stream, data)) = next_frame(&mut self.frame) {
            if kind != DATA {
                continue;
            }
            let mut begun = self.messages.remove(&stream).unwrap_or_default();
            begun.extend_from_slice(&data);
            while let Some(message) = next_message(&mut begun) {
                whole.push((stream, message));
            }
            if !begun.is_empty() {
                self.messages.insert(stream, begun);
            }
        }
        whole
    }
}

/// Takes a whole frame: its kind, its stream and what it holds.
fn next_frame(bytes: &mut BytesMut) -> Option<(u8, u32, BytesMut)> {
    let mut prefix = bytes.get(..FRAME_PREFIX_BYTES)?;
    let len = usize::try_from(prefix.get_uint(3)).ok()?;
    let (kind, _flags, stream) = (prefix.get_u8(), prefix.get_u8(), prefix.get_u32());
    Some((kind, stream, next(bytes, FRAME_PREFIX_BYTES, len)?))
}

/// Takes a whole message.
fn next_message(bytes: &mut BytesMut) -> Option<Bytes> {
    let mut prefix = bytes.get(..MESSAGE_PREFIX_BYTES)?;
    let (_is_compressed, len) = (prefix.get_u8(), prefix.get_u32() as usize);
    Some(next(bytes, MESSAGE_PREFIX_BYTES, len)?.freeze())
}

/// Takes a prefix and so many bytes behind it, if all are there; gives the latter.
fn next(bytes: &mut BytesMut, prefix: usize, len: usize) -> Option<BytesMut> {
    (bytes.len() >= prefix + len).then(|| bytes.split_to(prefix + len).split_off(prefix))
}
