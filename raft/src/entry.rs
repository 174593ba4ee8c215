//! Encoding of log records: a two-byte header followed by the entry's payload. The leader encodes a record once, and the same
//! bytes go to the WAL, its cache, the followers and the state store.
//!
//! Invariants
//! - Decoding is total: any input gives a value or an error, and allocations are bounded by the input's size.
//! - An unknown version is an error and is never skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use cairn_machine::{Batch, NodeId, Position};
use cairn_storage::log::ShardLogState;
use openraft::{EntryPayload, Membership};
use uuid::Uuid;

use crate::identity::NodeInfo;
use crate::restore::Ancestor;
use crate::type_config::{Members, RaftPayload, Vote};

/// The format version of every record in this file. Persisted: never reuse a value.
const VERSION: u8 = 1;
/// The version of the record of used node ids if ancestors follow them. Only a restored cluster has it: every other cluster
/// writes [`VERSION`].
const VERSION_WITH_ANCESTORS: u8 = 2;
/// Payload kinds. Persisted: never reuse a value.
const KIND_BLANK: u8 = 0;
const KIND_BATCH: u8 = 1;
const KIND_MEMBERS: u8 = 2;
const HEADER_BYTES: usize = 2;

/// A record that cannot be decoded. The node stops, because an accepted entry must never be skipped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecordError {
    #[error("record version {found} is not known to this build, which knows up to {VERSION}")]
    UnknownVersion { found: u8 },
    #[error("malformed {what}")]
    Malformed { what: &'static str },
}

/// An encoded proposal: header and batch.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Record(Bytes);

impl Record {
    pub fn new(batch: &Batch) -> Self {
        Self(batch.encode_with_header(&[VERSION, KIND_BATCH]))
    }

    /// A placeholder for a record that is read from the log when it is applied. No input decodes to it.
    pub fn left_in_log() -> Self {
        Self(Bytes::new())
    }

    /// Whether this is the [placeholder](Self::left_in_log).
    pub fn is_left_in_log(&self) -> bool {
        self.0.is_empty()
    }

    /// Size in bytes, including the header.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The batch without the header.
    pub fn batch(&self) -> Bytes {
        self.0.slice(HEADER_BYTES..)
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Record({} bytes)", self.0.len())
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Encodes an entry's payload.
pub(crate) fn encode_payload(payload: &RaftPayload) -> Bytes {
    match payload {
        EntryPayload::Blank => Bytes::from_static(&[VERSION, KIND_BLANK]),
        EntryPayload::Normal(record) => record.0.clone(),
        EntryPayload::Membership(members) => {
            let mut bytes = BytesMut::with_capacity(256);
            bytes.put_u8(VERSION);
            bytes.put_u8(KIND_MEMBERS);
            put_members(&mut bytes, members);
            bytes.freeze()
        }
    }
}

/// Rejects a record whose first byte is an unknown version.
pub(crate) fn check_version(bytes: &[u8]) -> Result<(), RecordError> {
    bytes.first().filter(|found| **found != VERSION).map_or(Ok(()), |&found| Err(RecordError::UnknownVersion { found }))
}

/// Decodes an entry's payload. A batch is decoded only when it is applied.
pub(crate) fn decode_payload(bytes: &Bytes) -> Result<RaftPayload, RecordError> {
    if bytes.len() < HEADER_BYTES {
        return Err(RecordError::Malformed { what: "record header" });
    }
    check_version(bytes)?;
    match bytes[1] {
        KIND_BLANK if bytes.len() == HEADER_BYTES => Ok(EntryPayload::Blank),
        KIND_BATCH => Ok(EntryPayload::Normal(Record(bytes.clone()))),
        KIND_MEMBERS => {
            let mut rest = bytes.slice(HEADER_BYTES..);
            let members = take_members(&mut rest)?;
            finished(&rest)?;
            Ok(EntryPayload::Membership(members))
        }
        _ => Err(RecordError::Malformed { what: "record kind" }),
    }
}

/// Encodes a vote for the log.
pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let mut bytes = BytesMut::with_capacity(18);
    bytes.put_u8(VERSION);
    bytes.put_u64_le(vote.leader_id.term);
    bytes.put_u64_le(vote.leader_id.node_id);
    bytes.put_u8(u8::from(vote.committed));
    bytes.freeze()
}

/// Returns the log's saved vote. Returns `None` for an undecodable vote too, which the Raft core reports.
pub(crate) fn vote_of(state: &ShardLogState) -> Option<Vote> {
    decode_vote(state.vote.as_ref()?).ok()
}

/// Whether `voted` is higher than `vote`.
pub(crate) fn is_superseded(vote: &Vote, voted: Option<Vote>) -> bool {
    voted.is_some_and(|voted| voted > *vote)
}

/// Decodes a vote from the log.
pub(crate) fn decode_vote(bytes: &Bytes) -> Result<Vote, RecordError> {
    let mut rest = bytes.clone();
    version(&mut rest)?;
    let term = take_u64(&mut rest, "vote's term")?;
    let node_id = take_u64(&mut rest, "vote's node")?;
    let committed = take_u8(&mut rest, "vote's state")?;
    finished(&rest)?;
    match committed {
        0 => Ok(Vote::new(term, node_id)),
        1 => Ok(Vote::new_committed(term, node_id)),
        _ => Err(RecordError::Malformed { what: "vote's state" }),
    }
}

/// The membership as kept in the state store, with every node id that was ever a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MembersRecord {
    pub members: Members,
    /// Node ids that were ever used. They are never reused.
    pub seen: BTreeSet<u64>,
    /// The clusters that this one was restored from, oldest first. Only a restore changes them.
    pub ancestors: Vec<Ancestor>,
}

impl MembersRecord {
    /// Returns the record after a change to `members`.
    pub fn succeeded_by(&self, members: Members) -> Self {
        let mut seen = self.seen.clone();
        seen.extend(members.nodes().map(|(id, _)| *id));
        Self { members, seen, ancestors: self.ancestors.clone() }
    }

    pub fn encode_members(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(256);
        bytes.put_u8(VERSION);
        put_members(&mut bytes, &self.members);
        bytes.freeze()
    }

    pub fn encode_seen(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(64);
        bytes.put_u8(if self.ancestors.is_empty() { VERSION } else { VERSION_WITH_ANCESTORS });
        put_ids(&mut bytes, &self.seen);
        if !self.ancestors.is_empty() {
            put_ancestors(&mut bytes, &self.ancestors);
        }
        bytes.freeze()
    }

    /// Decodes the record from its two parts. `seen` is empty before the first membership.
    pub fn decode(members: &Bytes, seen: &Bytes) -> Result<Self, RecordError> {
        let mut rest = members.clone();
        version(&mut rest)?;
        let members = take_members(&mut rest)?;
        finished(&rest)?;
        if seen.is_empty() {
            return Ok(Self::default().succeeded_by(members));
        }
        let mut rest = seen.clone();
        let found = take_u8(&mut rest, "version")?;
        if found != VERSION_WITH_ANCESTORS {
            check_version(&[found])?;
        }
        let seen = take_ids(&mut rest)?;
        let ancestors = if found == VERSION_WITH_ANCESTORS { take_ancestors(&mut rest)? } else { Vec::new() };
        finished(&rest)?;
        Ok(Self { members, seen, ancestors })
    }
}

fn put_ancestors(bytes: &mut BytesMut, ancestors: &[Ancestor]) {
    bytes.put_u32_le(ancestors.len() as u32);
    for ancestor in ancestors {
        bytes.put_u128_le(ancestor.cluster_id.as_u128());
        bytes.put_u64_le(ancestor.fork.0);
    }
}

fn take_ancestors(rest: &mut Bytes) -> Result<Vec<Ancestor>, RecordError> {
    let count = take_u32(rest, "count of ancestors")?;
    let take = |_| Ok(Ancestor { cluster_id: take_uuid(rest, "ancestor")?, fork: Position(take_u64(rest, "fork position")?) });
    (0..count).map(take).collect()
}

fn put_members(bytes: &mut BytesMut, members: &Members) {
    let configs = members.get_joint_config();
    bytes.put_u32_le(configs.len() as u32);
    for config in configs {
        put_ids(bytes, config);
    }
    bytes.put_u32_le(members.nodes().count() as u32);
    for (id, node) in members.nodes() {
        bytes.put_u64_le(*id);
        bytes.put_u64_le(node.node_id.0);
        put_text(bytes, &node.peer_address);
        put_text(bytes, &node.client_address);
        bytes.put_u128_le(node.instance_id.as_u128());
    }
}

fn take_members(rest: &mut Bytes) -> Result<Members, RecordError> {
    let configs = take_u32(rest, "count of configs")?;
    let mut voters = Vec::new();
    for _ in 0..configs {
        voters.push(take_ids(rest)?);
    }
    let count = take_u32(rest, "count of nodes")?;
    let mut nodes = BTreeMap::new();
    for _ in 0..count {
        let id = take_u64(rest, "member's id")?;
        let node_id = NodeId(take_u64(rest, "node id")?);
        let peer_address = take_text(rest)?;
        let client_address = take_text(rest)?;
        let instance_id = take_uuid(rest, "instance id")?;
        nodes.insert(id, NodeInfo { node_id, peer_address, client_address, instance_id });
    }
    if voters.is_empty() && nodes.is_empty() {
        return Ok(Members::default());
    }
    Membership::new(voters, nodes).map_err(|_| RecordError::Malformed { what: "membership" })
}

fn put_ids(bytes: &mut BytesMut, ids: &BTreeSet<u64>) {
    bytes.put_u32_le(ids.len() as u32);
    for id in ids {
        bytes.put_u64_le(*id);
    }
}

fn take_ids(rest: &mut Bytes) -> Result<BTreeSet<u64>, RecordError> {
    let count = take_u32(rest, "count of ids")?;
    (0..count).map(|_| take_u64(rest, "id")).collect()
}

fn put_text(bytes: &mut BytesMut, text: &str) {
    bytes.put_u32_le(text.len() as u32);
    bytes.put_slice(text.as_bytes());
}

fn take_text(rest: &mut Bytes) -> Result<String, RecordError> {
    let len = take_u32(rest, "text's length")? as usize;
    if len > rest.len() {
        return Err(RecordError::Malformed { what: "text" });
    }
    let text = rest.split_to(len);
    String::from_utf8(text.to_vec()).map_err(|_| RecordError::Malformed { what: "text" })
}

fn version(rest: &mut Bytes) -> Result<(), RecordError> {
    check_version(&[take_u8(rest, "version")?])
}

fn take_u8(rest: &mut Bytes, what: &'static str) -> Result<u8, RecordError> {
    if rest.is_empty() { Err(RecordError::Malformed { what }) } else { Ok(rest.get_u8()) }
}

fn take_u32(rest: &mut Bytes, what: &'static str) -> Result<u32, RecordError> {
    if rest.len() < 4 { Err(RecordError::Malformed { what }) } else { Ok(rest.get_u32_le()) }
}

fn take_u64(rest: &mut Bytes, what: &'static str) -> Result<u64, RecordError> {
    if rest.len() < 8 { Err(RecordError::Malformed { what }) } else { Ok(rest.get_u64_le()) }
}

fn take_uuid(rest: &mut Bytes, what: &'static str) -> Result<Uuid, RecordError> {
    if rest.len() < 16 { Err(RecordError::Malformed { what }) } else { Ok(Uuid::from_u128(rest.get_u128_le())) }
}

fn finished(rest: &Bytes) -> Result<(), RecordError> {
    if rest.is_empty() { Ok(()) } else { Err(RecordError::Malformed { what: "end of record" }) }
}

#[cfg(test)]
mod tests;
