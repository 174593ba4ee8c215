//! Checkpoint framing, with chained checksums.
//!
//! Layout: magic (4) | version (1) | kind (1) | index (8) | body length (4) | body | checksum (8). Integers are big-endian. The
//! checksum covers the rest of the frame and is seeded with the previous frame's checksum.

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAGIC: [u8; 4] = *b"CKPT";
const HEADER_BYTES: usize = 18;
const CHECKSUM_BYTES: usize = 8;
/// The offset of a frame in its buffer. The sender copies the frame after a short header into another large buffer with the same
/// alignment. On AMD Zen 3, glibc 2.36 copies many times slower if the destination is just above the source modulo 4,096.
const LEAD_BYTES: usize = 64;

/// The checkpoint format version. Backups store it, so every later release must read it.
pub(super) const VERSION: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    /// A sequence of records.
    Records = 1,
    /// The final frame. It holds the total record count.
    End = 2,
}

/// Allocates a frame buffer with a blank header and capacity for `body_bytes`.
pub(super) fn begin(body_bytes: usize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(LEAD_BYTES + HEADER_BYTES + body_bytes + CHECKSUM_BYTES);
    buffer.resize(LEAD_BYTES + HEADER_BYTES, 0);
    buffer
}

/// The index and checksum seed of the next frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Link {
    index: u64,
    chain: u64,
}

impl Link {
    pub(super) fn is_first(self) -> bool {
        self.index == 0
    }

    /// Completes the next frame. `buffer` comes from [`begin`], with the body appended.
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

    /// Validates the next frame and returns its kind and body. The error text completes "a frame is ...".
    pub(super) fn open(&mut self, frame: &Bytes) -> Result<(FrameKind, Bytes), String> {
        let (content, checksum) = frame.split_last_chunk::<CHECKSUM_BYTES>().ok_or("too short")?;
        let (header, body) = content.split_first_chunk::<HEADER_BYTES>().ok_or("too short")?;
        if header[..4] != MAGIC {
            return Err("missing its magic number".to_owned());
        }
        if header[4] != VERSION {
            return Err(format!("of version {}, but this build supports up to {VERSION}", header[4]));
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
            return Err("corrupt or from another checkpoint".to_owned());
        }
        *self = Self { index: self.index + 1, chain: expected };
        Ok((kind, frame.slice(HEADER_BYTES..HEADER_BYTES + body.len())))
    }
}
