//! Block cache: the blocks that filtered readers have decoded last.
//!
//! The readers of a projection's slice ranges pass over the same blocks, and each wants a small part of them. One that is behind
//! finds them here, and so catches up with the first.
//!
//! Invariant: an entry is used only if the stored block is still the same, so a purge or GC need not know of the cache.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use cairn_machine::Slice;

use crate::engine::Row;
use crate::keys::block::Entry;

/// Enough for two pages of a reader that finds little.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// The entries of a block, each with the slice of its journal.
pub(crate) type Decoded = Arc<[(Slice, Entry)]>;

pub(crate) struct BlockCache {
    bytes_max: usize,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// Oldest first, each with its memory.
    blocks: VecDeque<(Row, Decoded, usize)>,
    bytes: usize,
}

impl BlockCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max: bytes_max.min(BYTES_MAX), entries: Mutex::default() }
    }

    pub(crate) fn get(&self, key: &Bytes, value: &Bytes) -> Option<Decoded> {
        let entries = self.entries();
        entries.blocks.iter().rfind(|(row, ..)| row.0 == key && row.1 == value).map(|(_, decoded, _)| Arc::clone(decoded))
    }

    pub(crate) fn put(&self, row: Row, entries: Vec<Entry>) -> Decoded {
        let decoded = Decoded::from_iter(entries.into_iter().map(|entry| (Slice::of(&entry.persistence_id), entry)));
        let plain = decoded.iter().map(|(_, entry)| entry.write.body.len() + entry.persistence_id.as_bytes().len());
        let bytes = row.1.len() + size_of_val(&*decoded) + plain.sum::<usize>();
        let (mut evicted, mut entries) = (Vec::new(), self.entries());
        entries.blocks.push_back((row, Arc::clone(&decoded), bytes));
        entries.bytes += bytes;
        while entries.bytes > self.bytes_max {
            let (_, oldest, bytes) = entries.blocks.pop_front().expect("the bytes are those of the blocks");
            entries.bytes -= bytes;
            // It is freed after the lock is released.
            evicted.push(oldest);
        }
        drop(entries);
        decoded
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("the lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_is_found_until_it_is_rewritten_or_evicted() {
        let cache = BlockCache::new(10);
        let [first, second, value, rewritten] = ["1", "2", "stored", "purged"].map(Bytes::from);
        cache.put((first.clone(), value.clone()), Vec::new());
        assert!(cache.get(&first, &value).is_some() && cache.get(&first, &rewritten).is_none());
        cache.put((second.clone(), value.clone()), Vec::new());
        assert!(cache.get(&first, &value).is_none() && cache.get(&second, &value).is_some());
    }
}
