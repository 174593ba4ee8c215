//! Key layout of a shard's keyspace, with one module per key family.
//!
//! | ordinal | family | key after the ordinal | value | written |
//! |---|---|---|---|---|
//! | 1 | `meta` | nothing | applied entry, membership, shard state | replaced by each flush |
//! | 2 | `head` | persistence id | `Head` | replaced when it changed |
//! | 3 | `name` | journal | persistence id | once |
//! | 4 | `chunk` | journal, last sequence number, flags | atomic writes | once; deleted below `removed_to`; blanked by a purge |
//! | 5 | `position` | last position | the write at each position | once; adjacent deleted writes are collapsed |
//! | 6 | `tag` | tag, position | journal, sequence number | once; deleted with its event |
//! | 7 | `snapshot` | journal, sequence number | `SnapshotRecord` | replaced, deleted |
//! | 8 | `snapshot_chunk` | journal, save id, index | bytes | once; deleted with its snapshot |
//! | 9 | `removal` | journal | sequence number up to which GC is pending | replaced, deleted |
//! | 10 | `beginning` | position of a journal's first event | persistence id | once |
//! | 11 | `time` | row number | ranges of event times | the last one is replaced by each flush |
//! | 12 | `revision` | journal, sequence number | `Repair` | replaced; deleted by a purge below `removed_to` |
//! | 13 | `audit` | time, digest | `AuditEntry` | once |
//! | 14 | `source_offset` | source, first offset, first position | runs of offsets and positions | once |
//! | 15 | `block` | tag, last position, first position | compressed writes | once; rewritten or deleted after deletions |
//!
//! Invariants
//! - Integers are big-endian, so keys sort numerically.
//! - Text that is not the last part of a key is escaped and terminated, so that no encoded text is a prefix of another.
//! - Chunks and position records are keyed by their *last* number. The record that holds number n is then the first at or above
//!   n, so a replay is one seek and a forward scan.

pub(crate) mod audit;
pub(crate) mod beginning;
pub mod block;
pub mod chunk;
pub mod head;
pub mod meta;
pub(crate) mod name;
pub mod position;
pub(crate) mod removal;
pub(crate) mod revision;
mod row_buffer;
pub mod snapshot;
pub(crate) mod snapshot_chunk;
pub(crate) mod source_offset;
pub(crate) mod tag;
pub(crate) mod time;
pub(crate) mod varint;

use bytes::{Buf, Bytes};
use cairn_machine::DecodeError;

pub(crate) use row_buffer::RowBuffer;

/// A key's family, which is its first byte. Ordinals are persisted and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Family {
    /// `meta`
    Meta = 1,
    /// `head`
    Head = 2,
    /// `name`
    Name = 3,
    /// `chunk`
    Chunk = 4,
    /// `position`
    Position = 5,
    /// `tag`
    Tag = 6,
    /// `snapshot`
    Snapshot = 7,
    /// `snapshot_chunk`
    SnapshotChunk = 8,
    /// `removal`
    Removal = 9,
    /// `beginning`
    Beginning = 10,
    /// `time`
    Time = 11,
    /// `revision`
    Repair = 12,
    /// `audit`
    Audit = 13,
    /// `source_offset`
    SourceOffset = 14,
    /// `block`
    Block = 15,
}

impl Family {
    /// Every family, in key order.
    pub(crate) const ALL: [Self; 15] = [
        Self::Meta,
        Self::Head,
        Self::Name,
        Self::Chunk,
        Self::Position,
        Self::Tag,
        Self::Snapshot,
        Self::SnapshotChunk,
        Self::Removal,
        Self::Beginning,
        Self::Time,
        Self::Repair,
        Self::Audit,
        Self::SourceOffset,
        Self::Block,
    ];

    /// The family of a key, or `None` if its first byte is unknown.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        let ordinal = *key.first()?;
        Self::ALL.into_iter().find(|family| *family as u8 == ordinal)
    }

    /// The first key of the family.
    #[must_use]
    pub fn start(self) -> [u8; 1] {
        [self as u8]
    }

    /// The exclusive end key of the family.
    #[must_use]
    pub fn end(self) -> [u8; 1] {
        [self as u8 + 1]
    }
}

/// Consumes and checks the version byte at the start of a value.
pub(crate) fn check_version(value: &mut Bytes, what: &'static str, known: u8) -> Result<(), DecodeError> {
    if !value.has_remaining() {
        return Err(malformed(what));
    }
    match value.get_u8() {
        found if found == known => Ok(()),
        found => Err(DecodeError::UnknownFormat { what, found, known }),
    }
}

pub(crate) const fn malformed(what: &'static str) -> DecodeError {
    DecodeError::Malformed { what }
}

/// The immediate successor of `key`, where a scan resumes.
#[must_use]
pub(crate) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The smallest key greater than every key that starts with `prefix`, if there is one.
#[must_use]
pub(crate) fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let keep = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=keep].to_vec();
    end[keep] += 1;
    Some(end)
}

/// Reads fixed-width parts of a key.
pub(crate) struct KeyReader<'a> {
    rest: &'a [u8],
    what: &'static str,
}

impl<'a> KeyReader<'a> {
    pub(crate) fn new(key: &'a [u8], family: Family, what: &'static str) -> Result<Self, DecodeError> {
        match key.split_first() {
            Some((ordinal, rest)) if *ordinal == family as u8 => Ok(Self { rest, what }),
            _ => Err(malformed(what)),
        }
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (part, rest) = self.rest.split_first_chunk::<N>().ok_or(malformed(self.what))?;
        self.rest = rest;
        Ok(*part)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_be_bytes)
    }

    pub(crate) fn rest(self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn end(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(malformed(self.what)) }
    }
}

/// Builds a key from its parts.
pub(crate) fn key(family: Family, parts: &[&[u8]]) -> Bytes {
    let mut key = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    key.push(family as u8);
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_ordinals_are_stable() {
        let ordinals: Vec<u8> = Family::ALL.iter().map(|family| *family as u8).collect();
        assert_eq!(ordinals, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
        for family in Family::ALL {
            assert_eq!(Family::of(&family.start()), Some(family));
        }
        assert_eq!(Family::of(&[]), None);
        assert_eq!(Family::of(&[0]), None);
        assert_eq!(Family::of(&[16]), None);
    }

    #[test]
    fn unknown_version_and_malformed_key_are_rejected() {
        let version = |value: &'static [u8]| check_version(&mut Bytes::from_static(value), "row", 1);
        assert_eq!([version(&[1]), version(&[])], [Ok(()), Err(malformed("row"))]);
        assert_eq!(version(&[2]), Err(DecodeError::UnknownFormat { what: "row", found: 2, known: 1 }));
        let whole = position::key(cairn_machine::Position(7));
        assert!(position::decode_key(&whole).is_ok());
        for other in [&whole[..8], &[&whole[..], &[0]].concat(), &beginning::key(cairn_machine::Position(7))] {
            assert!(position::decode_key(other).is_err(), "{other:?}");
        }
    }

    #[test]
    fn after_prefix_bounds_every_key_with_the_prefix() {
        assert_eq!(after_prefix(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(after_prefix(&[1, 255, 255]), Some(vec![2]));
        assert_eq!(after_prefix(&[255]), None);
        assert_eq!(after_prefix(&[]), None);
    }
}
