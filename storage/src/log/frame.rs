//! WAL frame format. A frame is one batch, written and synced as a unit.
//!
//! Checksums are 64-bit XXH3. Recovery searches for headers at every eighth byte, including inside user payloads, where a 32-bit
//! checksum would match by chance. Hashing also costs less than copying the same bytes.
//!
//! A header records its own location (segment, offset) and the file's generation. Stale data in a recycled file, or a payload
//! that resembles a frame, is therefore never accepted as a frame.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The on-disk format version, stored in every file.
pub(super) const VERSION: u8 = 1;
/// Frames start at multiples of this.
pub(super) const FRAME_ALIGNMENT: usize = 8;
/// The length of a frame header. At least this many zeros follow the last frame if they fit.
pub(super) const HEADER_BYTES: usize = 64;

/// Persisted.
const MAGIC: [u8; 4] = *b"CRNL";
/// The offset of the generation in a header. Any later version that appends frames to a segment of this version must keep it.
const GENERATION_AT: usize = 16;

/// The kind of a frame. Numbers are persisted and never reused. A new kind needs a new format version, or an older build would
/// treat it as a torn tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// The first frame of a segment: the state of every shard.
    Opening = 1,
    /// A batch of records.
    Data = 2,
    /// Written when the queue is idle. It proves that the previous batch was synced.
    Closing = 3,
}

/// A frame's header, without the constants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub kind: FrameKind,
    /// The segment's number.
    pub segment: u32,
    /// The header's offset in the segment.
    pub offset: u32,
    /// The segment's generation: differs for every use of a file.
    pub generation: u64,
    /// The batch number. Dense over the whole WAL, starting at 1.
    pub batch: u64,
    /// A multiple of the alignment.
    pub body_bytes: u32,
    pub records: u32,
    pub body_checksum: u64,
}

/// Why bytes are not a valid header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotAHeader {
    /// All zeros.
    Blank,
    /// A wrong magic number, checksum or kind.
    Garbage,
    /// A header of another version.
    Version(u8),
}

impl FrameHeader {
    /// The length of header and body.
    pub fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.body_bytes as usize
    }

    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4] = VERSION;
        bytes[5] = self.kind as u8;
        bytes[8..12].copy_from_slice(&self.segment.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.offset.to_le_bytes());
        bytes[GENERATION_AT..24].copy_from_slice(&self.generation.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.batch.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.body_bytes.to_le_bytes());
        bytes[36..40].copy_from_slice(&self.records.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.body_checksum.to_le_bytes());
        let checksum = xxh3_64(&bytes[..56]);
        bytes[56..64].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, NotAHeader> {
        let Some(bytes) = bytes.first_chunk::<HEADER_BYTES>() else {
            return Err(if bytes.iter().all(|byte| *byte == 0) { NotAHeader::Blank } else { NotAHeader::Garbage });
        };
        if bytes[0..4] != MAGIC || u64_at(bytes, 56) != xxh3_64(&bytes[..56]) {
            return Err(if bytes.iter().all(|byte| *byte == 0) { NotAHeader::Blank } else { NotAHeader::Garbage });
        }
        if bytes[4] != VERSION {
            return Err(NotAHeader::Version(bytes[4]));
        }
        let kind = match bytes[5] {
            1 => FrameKind::Opening,
            2 => FrameKind::Data,
            3 => FrameKind::Closing,
            _ => return Err(NotAHeader::Garbage),
        };
        Ok(Self {
            kind,
            segment: u32_at(bytes, 8),
            offset: u32_at(bytes, 12),
            generation: u64_at(bytes, GENERATION_AT),
            batch: u64_at(bytes, 24),
            body_bytes: u32_at(bytes, 32),
            records: u32_at(bytes, 36),
            body_checksum: u64_at(bytes, 40),
        })
    }

    /// Whether this header was written for the given location.
    pub fn is_at(&self, segment: u32, offset: usize) -> bool {
        self.segment == segment && self.offset as usize == offset
    }
}

/// The result of [`probe`].
pub(super) enum Found {
    Frame(FrameHeader, Bytes),
    /// A valid header for this location, with an incomplete or corrupt body.
    Torn(FrameHeader),
    Nothing(NotAHeader),
    /// A frame from a previous use of the file.
    Stale,
}

/// Decodes the frame at `offset` in segment `number`, checking `generation` if it is known.
pub(super) fn probe(bytes: &Bytes, number: u32, generation: Option<u64>, offset: usize) -> Found {
    let found = &bytes[offset..(offset + HEADER_BYTES).min(bytes.len())];
    let header = match FrameHeader::decode(found) {
        Ok(header) => header,
        // A user payload could contain such a header. At offset 0 it cannot be a payload.
        Err(NotAHeader::Version(_)) if offset > 0 && generation != Some(u64_at(found, GENERATION_AT)) => return Found::Stale,
        Err(not) => return Found::Nothing(not),
    };
    if !header.is_at(number, offset) || generation.is_some_and(|generation| generation != header.generation) {
        return Found::Stale;
    }
    let end = offset + header.frame_bytes();
    if end > bytes.len() || !(header.body_bytes as usize).is_multiple_of(FRAME_ALIGNMENT) {
        return Found::Torn(header);
    }
    let body = bytes.slice(offset + HEADER_BYTES..end);
    if body_checksum(&body) == header.body_checksum { Found::Frame(header, body) } else { Found::Torn(header) }
}

/// A cheap precheck: whether `bytes` starts with the magic number.
pub(super) fn may_be_header(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// The checksum of a frame's body.
pub(super) fn body_checksum(body: &[u8]) -> u64 {
    xxh3_64(body)
}

/// The generation of the next segment. It is chained over the written data, so a client cannot predict it, and a segment restored
/// from another point in time does not match.
pub(super) fn next_generation(generation: u64, last_body_checksum: u64, segment: u32) -> u64 {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&last_body_checksum.to_le_bytes());
    bytes[8..].copy_from_slice(&segment.to_le_bytes());
    xxh3_64_with_seed(&bytes, generation)
}

/// The next multiple of the alignment.
pub(super) fn aligned(bytes: usize) -> usize {
    bytes.next_multiple_of(FRAME_ALIGNMENT)
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
