//! The heads of a frozen memtable as of its last entry, encoded for the flush.

use cairn_machine::{Head, PersistenceId, prefetch_at};

/// Each record starts with the lengths of its id and its head.
const HEADER_BYTES: usize = 2 * size_of::<u32>();
/// The usual size of an encoded head's numbers and digest.
const NUMBERS_BYTES: usize = 56;

/// Records of a persistence id and an encoded head, in one buffer.
#[derive(Debug, Default)]
pub(crate) struct SavedHeads(pub(super) Vec<u8>);

impl SavedHeads {
    /// The estimated size of a record.
    pub(super) fn bytes_of(persistence_id: &PersistenceId, head: &Head) -> usize {
        let writers = (1 + head.former_writers.len()) * (head.writer.as_bytes().len() + 2);
        HEADER_BYTES + persistence_id.as_bytes().len() + NUMBERS_BYTES + writers + size_of_val(&*head.recent_saves)
    }

    /// Returns the record's offset.
    pub(super) fn push(&mut self, persistence_id: &PersistenceId, head: &Head) -> usize {
        let (offset, id) = (self.0.len(), persistence_id.as_bytes());
        self.0.extend_from_slice(&[0; HEADER_BYTES]);
        self.0.extend_from_slice(id);
        head.encode(&mut self.0);
        let lengths = [id.len(), self.0.len() - offset - HEADER_BYTES - id.len()].map(|length| (length as u32).to_le_bytes());
        self.0[offset..offset + HEADER_BYTES].copy_from_slice(lengths.as_flattened());
        offset
    }

    /// The persistence id and the encoded head at an offset.
    pub(crate) fn get(&self, offset: usize) -> (&[u8], &[u8]) {
        let (header, rest) = self.0[offset..].split_at(HEADER_BYTES);
        let length = |index: usize| u32::from_le_bytes(header.as_chunks().0[index]) as usize;
        rest[..length(0) + length(1)].split_at(length(0))
    }

    /// Prefetches a record of the usual size into the CPU cache.
    pub(crate) fn prefetch(&self, offset: usize) {
        prefetch_at(self.0[offset..].as_ptr(), 160);
    }
}
