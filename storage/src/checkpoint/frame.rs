//! Frames: the envelope of a checkpoint's records.
//!
//! magic (4) | version (1) | kind (1) | index (8) | length of the body (4) | body | checksum (8). Numbers are big-endian. The
//! checksum covers everything before it and, through its seed, all frames before this one.

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAGIC: [u8; 4] = *b"CKPT";
const HEADER_BYTES: usize = 18;
const CHECKSUM_BYTES: usize = 8;
/// A frame begins so many bytes into its buffer. Whoever sends it copies it behind a short header in another large buffer, which is aligned alike;
/// and on AMD's Zen 3 glibc 2.36 copies many times slower to an address that is, modulo 4,096, just above the source's.
const LEAD_BYTES: usize = 64;

/// The version of the format of checkpoints. Persisted nowhere, but spoken between nodes of different versions.
pub(super) const VERSION: u8 = 1;

/// What a frame holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    /// Records.
    Records = 1,
    /// The number of records before it: nothing follows.
    End = 2,
}

/// The place of a frame's header, with room behind it for a body of so many bytes.
pub(super) fn begin(body_bytes: usize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(LEAD_BYTES + HEADER_BYTES + body_bytes + CHECKSUM_BYTES);
    buffer.resize(LEAD_BYTES + HEADER_BYTES, 0);
    buffer
}

/// How the next frame is linked to the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Link {
    index: u64,
    chain: u64,
}

impl Link {
    pub(super) fn is_first(self) -> bool {
        self.index == 0
    }

    /// Makes the next frame of what [`begin`] gave, with the body behind it.
    pub(super) fn seal(&mut self, kind: FrameKind, mut buffer: Vec<u8>) -> Bytes {
        let frame = &mut buffer[LEAD_BYTES..];
        let length = u32::try_from(frame.len() - HEADER_BYTES).expect("a frame holds little more than one atomic write");
        let mut header = &mut frame[..HEADER_BYTES];
        header.put_slice(&MAGIC);
        header.put_u8(VERSION);
        header.put_u8(kind as u8);
        header.put_u64(self.index);
        header.put_u32(length);
        let checksum = xxh3_64_with_seed(frame, self.chain);
        buffer.extend_from_slice(&checksum.to_be_bytes());
        *self = Self { index: self.index + 1, chain: checksum };
        Bytes::from(buffer).slice(LEAD_BYTES..)
    }

    /// Opens the next frame; the error says what is wrong with it.
    pub(super) fn open(&mut self, frame: &Bytes) -> Result<(FrameKind, Bytes), String> {
        let (content, checksum) = frame.split_last_chunk::<CHECKSUM_BYTES>().ok_or("too short")?;
        let (header, body) = content.split_first_chunk::<HEADER_BYTES>().ok_or("too short")?;
        if header[..4] != MAGIC {
            return Err("not a frame".to_owned());
        }
        if header[4] != VERSION {
            return Err(format!("of version {}, and this build knows up to {VERSION}", header[4]));
        }
        let kind = match header[5] {
            1 => FrameKind::Records,
            2 => FrameKind::End,
            _ => return Err("of an unknown kind".to_owned()),
        };
        if header[6..14] != self.index.to_be_bytes() {
            return Err("out of order".to_owned());
        }
        if header[14..18] != u32::try_from(body.len()).unwrap_or(u32::MAX).to_be_bytes() {
            return Err("of the wrong length".to_owned());
        }
        let expected = xxh3_64_with_seed(content, self.chain);
        if *checksum != expected.to_be_bytes() {
            return Err("damaged, or of another checkpoint".to_owned());
        }
        *self = Self { index: self.index + 1, chain: expected };
        Ok((kind, frame.slice(HEADER_BYTES..HEADER_BYTES + body.len())))
    }
}
