//! Looking into a segment without opening the log: what stands in its bytes, frame by frame.
//!
//! For tools, and for disks that want to know which entries and votes they hold. It reads what is there and judges nothing: whether
//! a log is whole, torn or damaged only [`super::Log::open`] says, which sees all segments.

use bytes::Bytes;
use cairn_machine::ShardId;

use super::frame::{self, Found, FrameHeader, HEADER_BYTES};
use super::high_water_mark::{Slot, newest_slot};
use super::record::{self, RecordKind, Records};
use super::segment_header::Opening;
use crate::EntryId;

pub use super::frame::FrameKind;

/// The frames of one segment file, from its first on; ends at the first place where no whole frame of the same use of the file stands.
/// It never panics, whatever the bytes.
pub fn frames(segment: Bytes) -> impl Iterator<Item = Frame> {
    let first = header_of(&segment);
    let at = move |number, generation, offset| match frame::look(&segment, number, generation, offset) {
        Found::Frame(header, body) => take(header, &body),
        Found::Torn(_) | Found::Stale | Found::Nothing(_) => None,
    };
    let first = first.and_then(|first| at(first.segment, None, 0));
    std::iter::successors(first, move |before| at(before.segment, Some(before.generation), before.offset + before.bytes))
}

/// The frame that bytes begin with, wherever in its segment it stands: what one write of the log's writer carries. None if they begin
/// with no whole frame.
#[must_use]
pub fn frame(bytes: &Bytes) -> Option<Frame> {
    let header = header_of(bytes)?;
    if header.frame_bytes() > bytes.len() {
        return None;
    }
    let body = bytes.slice(HEADER_BYTES..header.frame_bytes());
    if frame::body_checksum(&body) == header.body_checksum { take(header, &body) } else { None }
}

/// The last batch that the bytes of a log's file [`LAST_NAME`](super::LAST_NAME) know of; none if they are not whole.
#[must_use]
pub fn noted_batch(last: &Bytes) -> Option<u64> {
    match newest_slot(last) {
        Slot::Whole(_, reached) => Some(reached.batch),
        Slot::Nothing | Slot::OtherVersion(_) => None,
    }
}

/// One frame: a batch that was written and synced as one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// What it is for.
    pub kind: FrameKind,
    /// The number of its segment.
    pub segment: u32,
    /// Where in the segment it begins.
    pub offset: usize,
    /// Its length, header included.
    pub bytes: usize,
    /// Differs for every use of a file.
    pub generation: u64,
    /// Dense over the whole log, from 1.
    pub batch: u64,
    /// None in an opening frame.
    pub records: Vec<Record>,
}

/// One record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Whose.
    pub shard: ShardId,
    /// What it says.
    pub content: Content,
}

/// What a record says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// An entry is appended to its shard's log.
    Entry {
        /// Which.
        id: EntryId,
        /// Its bytes, as consensus encoded them.
        payload: Bytes,
    },
    /// An entry that stands in an older segment too, written again so that that one can go.
    Copied {
        /// Which.
        id: EntryId,
        /// Its bytes.
        payload: Bytes,
    },
    /// Everything behind an entry leaves the log; none: everything.
    Truncated {
        /// The last that stays.
        last_kept: Option<EntryId>,
    },
    /// Everything up to an entry leaves the log.
    Purged {
        /// The last that leaves.
        up_to: EntryId,
    },
    /// The shard's vote is now this.
    Vote {
        /// As consensus encoded it.
        bytes: Bytes,
    },
    /// Entries up to this one are known to be committed.
    Committed {
        /// The last.
        id: EntryId,
    },
}

fn header_of(bytes: &[u8]) -> Option<FrameHeader> {
    FrameHeader::decode(&bytes[..HEADER_BYTES.min(bytes.len())]).ok()
}

/// None if the body does not hold what it should.
fn take(header: FrameHeader, body: &Bytes) -> Option<Frame> {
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
