//! Decodes a segment frame by frame without opening the WAL.
//!
//! It is for tools, and for simulated disks that track which entries and votes they hold. It does not validate the WAL: only
//! [`super::Log::open`], which sees all segments, can tell a torn tail from corruption.

use bytes::Bytes;
use cairn_machine::ShardId;

use super::frame::{self, Found, FrameHeader, HEADER_BYTES};
use super::high_water_mark::{Slot, newest_slot};
use super::record::{self, RecordKind, Records};
use super::segment_header::Opening;
use crate::EntryId;

pub use super::frame::FrameKind;

/// Iterates over the frames of a segment file, up to the first offset without a valid frame of the same generation. It does not
/// panic on any input.
pub fn frames(segment: Bytes) -> impl Iterator<Item = Frame> {
    let first = header_of(&segment);
    let at = move |number, generation, offset| match frame::probe(&segment, number, generation, offset) {
        Found::Frame(header, body) => decode_frame(header, &body),
        Found::Torn(_) | Found::Stale | Found::Nothing(_) => None,
    };
    let first = first.and_then(|first| at(first.segment, None, 0));
    std::iter::successors(first, move |before| at(before.segment, Some(before.generation), before.offset + before.bytes))
}

/// Decodes the frame at the start of `bytes`, whatever its offset in the segment. Use it on the buffer of one write by the WAL
/// writer. Returns `None` if there is no valid frame.
#[must_use]
pub fn frame(bytes: &Bytes) -> Option<Frame> {
    let header = header_of(bytes)?;
    if header.frame_bytes() > bytes.len() {
        return None;
    }
    let body = bytes.slice(HEADER_BYTES..header.frame_bytes());
    if frame::body_checksum(&body) == header.body_checksum { decode_frame(header, &body) } else { None }
}

/// The last batch recorded in the content of a [`LAST_NAME`](super::LAST_NAME) file, or `None` if it is not valid.
#[must_use]
pub fn recorded_batch(last: &Bytes) -> Option<u64> {
    match newest_slot(last) {
        Slot::Valid(_, mark) => Some(mark.batch),
        Slot::Nothing | Slot::OtherVersion(_) => None,
    }
}

/// A frame: one batch, written and synced as a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Its kind.
    pub kind: FrameKind,
    /// The number of its segment.
    pub segment: u32,
    /// Its offset in the segment.
    pub offset: usize,
    /// Its length, header included.
    pub bytes: usize,
    /// Differs for every use of a file.
    pub generation: u64,
    /// The batch number. Dense over the whole WAL, starting at 1.
    pub batch: u64,
    /// Its records. Empty for an opening frame.
    pub records: Vec<Record>,
}

/// One record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The shard.
    pub shard: ShardId,
    /// The content.
    pub content: Content,
}

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// An entry is appended to its shard's log.
    Entry {
        /// The entry's id.
        id: EntryId,
        /// Its payload, as encoded by the Raft layer.
        payload: Bytes,
    },
    /// An entry copied forward from an older segment, so that the older segment can be freed.
    Copied {
        /// The entry's id.
        id: EntryId,
        /// Its payload.
        payload: Bytes,
    },
    /// All entries after `last_kept` are removed.
    Truncated {
        /// The last entry kept, or `None` if all are removed.
        last_kept: Option<EntryId>,
    },
    /// All entries up to `up_to` are removed.
    Purged {
        /// The last entry removed.
        up_to: EntryId,
    },
    /// The shard's new vote.
    Vote {
        /// The vote, as encoded by the Raft layer.
        bytes: Bytes,
    },
    /// Entries up to this one are known to be committed.
    Committed {
        /// The last committed entry.
        id: EntryId,
    },
}

fn header_of(bytes: &[u8]) -> Option<FrameHeader> {
    FrameHeader::decode(&bytes[..HEADER_BYTES.min(bytes.len())]).ok()
}

/// Returns `None` if the body is malformed.
fn decode_frame(header: FrameHeader, body: &Bytes) -> Option<Frame> {
    let records = match header.kind {
        FrameKind::Opening => Opening::decode(body.clone()).map(|_| Vec::new()),
        _ => Records::of(body, header.records).map(|record| Record::of(record.ok()?.1)).collect(),
    };
    Some(Frame {
        kind: header.kind,
        segment: header.segment,
        offset: header.offset as usize,
        bytes: header.frame_bytes(),
        generation: header.generation,
        batch: header.batch,
        records: records?,
    })
}

impl Record {
    fn of(record: record::Record) -> Option<Self> {
        let record::Record { kind, shard, id, payload } = record;
        let content = match kind {
            RecordKind::Entry => Content::Entry { id: id?, payload },
            RecordKind::Copied => Content::Copied { id: id?, payload },
            RecordKind::Truncate => Content::Truncated { last_kept: id },
            RecordKind::Purge => Content::Purged { up_to: id? },
            RecordKind::Vote => Content::Vote { bytes: payload },
            RecordKind::Committed => Content::Committed { id: id? },
        };
        Some(Self { shard, content })
    }
}
