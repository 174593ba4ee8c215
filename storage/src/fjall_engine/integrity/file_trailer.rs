//! The tables of contents of fjall's files: what sections a file has, and where.
//!
//! fjall reads them when it opens a database, and makes room for as many sections as one says before it looks at its checksum. A
//! flipped bit there asks for gigabytes, which ends the process at each start: so it is looked at before.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use xxhash_rust::xxh3::xxh3_128;

/// A file's end: marker, version, kind of checksum, then the checksum, place and length of the table before it.
const TRAILER_BYTES: u64 = 4 + 1 + 1 + 16 + 8 + 8;
const TRAILER_BEGINS: [u8; 6] = *b"SFA!\x01\x00";
const TABLE_BEGINS: [u8; 4] = *b"TOC!";

/// The sections of a file, by their names.
pub(in crate::fjall_engine) struct Contents(BTreeMap<Vec<u8>, Range<u64>>);

impl Contents {
    /// Reads a file's sections; none if they are not what was written. Blocks.
    ///
    /// # Errors
    /// The disk refused.
    pub(in crate::fjall_engine) fn read(file: &File) -> io::Result<Option<Self>> {
        let Some(end) = file.metadata()?.len().checked_sub(TRAILER_BYTES) else { return Ok(None) };
        let mut trailer = [0; TRAILER_BYTES as usize];
        file.read_exact_at(&mut trailer, end)?;
        let mut trailer = Fields(&trailer);
        let begins = trailer.take::<6>() == Some(TRAILER_BEGINS);
        let (Some(checksum), Some(start), Some(length)) = (trailer.take(), trailer.number(), trailer.number()) else {
            return Ok(None);
        };
        if !begins || start.checked_add(length) != Some(end) {
            return Ok(None);
        }
        let mut table = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        file.read_exact_at(&mut table, start)?;
        if xxh3_128(&table) != u128::from_le_bytes(checksum) {
            return Ok(None);
        }
        Ok(Self::parse(&table))
    }

    fn parse(table: &[u8]) -> Option<Self> {
        let mut fields = Fields(table);
        let begins = fields.take()?;
        let count = u32::from_le_bytes(fields.take()?);
        let mut sections = BTreeMap::new();
        for _ in 0..count {
            let (start, length) = (fields.number()?, fields.number()?);
            let name_bytes = u16::from_le_bytes(fields.take()?);
            let name = fields.bytes(usize::from(name_bytes))?;
            sections.insert(name.to_vec(), start..start.checked_add(length)?);
        }
        (begins == TABLE_BEGINS).then_some(Self(sections))
    }

    /// What a section holds; none if there is none of this name.
    ///
    /// # Errors
    /// The disk refused.
    pub(in crate::fjall_engine) fn section(&self, file: &File, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(range) = self.0.get(name.as_bytes()) else { return Ok(None) };
        let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, range.start)?;
        Ok(Some(bytes))
    }
}

/// Reads fields one after the other; none where the bytes end.
pub(in crate::fjall_engine) struct Fields<'a>(pub(in crate::fjall_engine) &'a [u8]);

impl<'a> Fields<'a> {
    pub(in crate::fjall_engine) fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    pub(in crate::fjall_engine) fn take<const COUNT: usize>(&mut self) -> Option<[u8; COUNT]> {
        self.bytes(COUNT)?.try_into().ok()
    }

    pub(in crate::fjall_engine) fn number(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }
}
