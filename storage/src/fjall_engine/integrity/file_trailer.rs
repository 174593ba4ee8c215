//! File trailer validation: reads and checks the table of contents at the end of each fjall file.
//!
//! When fjall opens a database, it allocates for the declared section count before it verifies the checksum. A bit flip there
//! requests gigabytes and aborts the process on every start, so the trailer is validated first.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use xxhash_rust::xxh3::xxh3_128;

/// The trailer: magic, version, checksum type, then the checksum, offset and length of the table of contents.
const TRAILER_BYTES: u64 = 4 + 1 + 1 + 16 + 8 + 8;
const TRAILER_MAGIC: [u8; 6] = *b"SFA!\x01\x00";
const TOC_MAGIC: [u8; 4] = *b"TOC!";

/// A file's sections by name.
pub(in crate::fjall_engine) struct Contents(BTreeMap<Vec<u8>, Range<u64>>);

impl Contents {
    /// Reads the table of contents. Returns `None` if it is corrupt. Blocks.
    ///
    /// # Errors
    /// A read failed.
    pub(in crate::fjall_engine) fn read(file: &File) -> io::Result<Option<Self>> {
        let Some(end) = file.metadata()?.len().checked_sub(TRAILER_BYTES) else { return Ok(None) };
        let mut trailer = [0; TRAILER_BYTES as usize];
        file.read_exact_at(&mut trailer, end)?;
        let mut trailer = Fields(&trailer);
        let begins = trailer.take::<6>() == Some(TRAILER_MAGIC);
        let (Some(checksum), Some(start), Some(length)) = (trailer.take(), trailer.number(), trailer.number()) else {
            return Ok(None);
        };
        if !begins || start.checked_add(length) != Some(end) {
            return Ok(None);
        }
        let mut keyspace = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        file.read_exact_at(&mut keyspace, start)?;
        if xxh3_128(&keyspace) != u128::from_le_bytes(checksum) {
            return Ok(None);
        }
        Ok(Self::parse(&keyspace))
    }

    fn parse(keyspace: &[u8]) -> Option<Self> {
        let mut fields = Fields(keyspace);
        let begins = fields.take()?;
        let count = u32::from_le_bytes(fields.take()?);
        let mut sections = BTreeMap::new();
        for _ in 0..count {
            let (start, length) = (fields.number()?, fields.number()?);
            let name_bytes = u16::from_le_bytes(fields.take()?);
            let name = fields.bytes(usize::from(name_bytes))?;
            sections.insert(name.to_vec(), start..start.checked_add(length)?);
        }
        (begins == TOC_MAGIC).then_some(Self(sections))
    }

    /// Reads the section `name`, if it exists.
    ///
    /// # Errors
    /// A read failed.
    pub(in crate::fjall_engine) fn section(&self, file: &File, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(range) = self.0.get(name.as_bytes()) else { return Ok(None) };
        let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, range.start)?;
        Ok(Some(bytes))
    }
}

/// A cursor over consecutive fields. Each method returns `None` at the end of the input.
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
