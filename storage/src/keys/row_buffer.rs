//! Shared memory for the rows of a run, so that a row needs no allocation of its own.

use bytes::{Bytes, BytesMut};

use super::Family;
use crate::engine::Row;

/// A block is freed with its last row, so it stays small.
const BLOCK_BYTES_MAX: usize = 8 * 1024;

/// Keys and values have separate blocks, because the engine keeps some keys until the run ends.
#[derive(Default)]
pub(crate) struct RowBuffer {
    keys: Blocks,
    values: Blocks,
    encoded: Vec<u8>,
}

impl RowBuffer {
    /// The row with these parts of a key, and the value that `encode` appends.
    pub(super) fn row(&mut self, family: Family, key: &[&[u8]], encode: impl FnOnce(&mut Vec<u8>)) -> Row {
        self.encoded.clear();
        encode(&mut self.encoded);
        (self.keys.copy(&family.start(), key), self.values.copy(&self.encoded, &[]))
    }
}

#[derive(Default)]
struct Blocks {
    block: BytesMut,
    /// The size of the next block. It starts at 0, so that a single row wastes nothing.
    next_bytes: usize,
}

impl Blocks {
    fn copy(&mut self, first: &[u8], rest: &[&[u8]]) -> Bytes {
        let parts = std::iter::once(&first).chain(rest);
        let length = parts.clone().map(|part| part.len()).sum();
        if self.block.capacity() < length {
            self.block = BytesMut::with_capacity(self.next_bytes.max(length));
            self.next_bytes = (2 * self.block.capacity()).min(BLOCK_BYTES_MAX);
        }
        parts.for_each(|part| self.block.extend_from_slice(part));
        self.block.split().freeze()
    }
}
