//! The envelope of every object.
//!
//! Layout: magic (8) | version (2) | label length (4) | label | checksum (8) | body | checksum (8). Integers are big-endian. The
//! first checksum covers all that precedes it, so a summary can be read without the body. The second covers the body and is
//! seeded with the first. Later versions must keep the layout up to the first checksum, which tells them from corruption.

use bytes::{BufMut, Bytes};
use object_store::PutPayload;
use prost::Message;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::error::Error;
use crate::format::Name;

pub(crate) const VERSION: u16 = 1;
/// About what the envelope adds to an increment.
pub(crate) const OVERHEAD_BYTES: u64 = 72;
const MAGIC: [u8; 8] = *b"CAIRNBAK";
const PREFIX_BYTES: usize = 14;
const CHECKSUM_BYTES: usize = 8;

/// Binds an object to its archive and name, so that a misplaced copy is recognized.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Label {
    /// A random number, chosen when the archive is created.
    #[prost(fixed64, tag = "1")]
    pub archive_id: u64,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(uint64, tag = "3")]
    pub body_bytes: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub summary: Bytes,
}

/// Encodes an object.
pub(crate) fn seal(archive_id: u64, name: Name, summary: &impl Message, body: &impl Message) -> PutPayload {
    let body = body.encode_to_vec();
    let label =
        Label { archive_id, name: name.to_string(), body_bytes: body.len() as u64, summary: summary.encode_to_vec().into() };
    let label = label.encode_to_vec();
    let mut head = MAGIC.to_vec();
    head.put_u16(VERSION);
    head.put_u32(u32::try_from(label.len()).expect("a label takes a few kilobytes"));
    head.put_slice(&label);
    let checksum = xxh3_64(&head);
    head.put_u64(checksum);
    let tail = xxh3_64_with_seed(&body, checksum).to_be_bytes().to_vec();
    [head, body, tail].into_iter().map(Bytes::from).collect()
}

/// An object whose label has been checked.
pub(crate) struct Opened {
    pub label: Label,
    name: Name,
    checksum: u64,
    rest: Bytes,
}

/// Checks the label at the start of `object`, whose body may be cut off.
pub(crate) fn open(name: Name, object: &Bytes) -> Result<Opened, Error> {
    let corrupt = |reason: &str| Error::corrupt(name, reason);
    let prefix: &[u8; PREFIX_BYTES] = object.first_chunk().ok_or_else(|| corrupt("is truncated"))?;
    let [magic @ .., v0, v1, l0, l1, l2, l3] = *prefix;
    if magic != MAGIC {
        return Err(corrupt("is corrupt, or not part of a Cairn archive"));
    }
    let label_end = PREFIX_BYTES.saturating_add(u32::from_be_bytes([l0, l1, l2, l3]) as usize);
    let stored = object.get(label_end..).and_then(<[u8]>::first_chunk).ok_or_else(|| corrupt("is truncated or corrupt"))?;
    let checksum = xxh3_64(&object[..label_end]);
    if checksum != u64::from_be_bytes(*stored) {
        return Err(corrupt("is corrupt: the checksum of its label does not match"));
    }
    let version = u16::from_be_bytes([v0, v1]);
    if version > VERSION {
        return Err(Error::NewerVersion { object: name.to_string(), version });
    }
    let label: Label = decode(name, object.slice(PREFIX_BYTES..label_end))?;
    if label.name != name.to_string() {
        return Err(corrupt(&format!("is misplaced: it was written as {:?}", label.name)));
    }
    Ok(Opened { label, name, checksum, rest: object.slice(label_end + CHECKSUM_BYTES..) })
}

impl Opened {
    pub(crate) fn summary<M: Message + Default>(&self) -> Result<M, Error> {
        decode(self.name, self.label.summary.clone())
    }

    /// Checks and decodes the body.
    pub(crate) fn body<M: Message + Default>(&self) -> Result<M, Error> {
        let (found, expected) = (self.rest.len() as u64, self.label.body_bytes.saturating_add(CHECKSUM_BYTES as u64));
        if found != expected {
            let how = if found < expected { "truncated" } else { "too long" };
            return Err(Error::corrupt(self.name, format!("is {how} by {} bytes", found.abs_diff(expected))));
        }
        let (body, stored) = self.rest.split_at(self.rest.len() - CHECKSUM_BYTES);
        if xxh3_64_with_seed(body, self.checksum).to_be_bytes() != stored {
            return Err(Error::corrupt(self.name, "is corrupt: the checksum of its body does not match"));
        }
        decode(self.name, self.rest.slice(..body.len()))
    }
}

fn decode<M: Message + Default>(name: Name, bytes: Bytes) -> Result<M, Error> {
    M::decode(bytes).map_err(|error| Error::corrupt(name, format!("is malformed: {error}")))
}
