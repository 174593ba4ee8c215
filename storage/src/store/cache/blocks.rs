//! The cache of the blocks that were decoded last.
//!
//! Read-ahead fills it for a scan. The readers of a projection's slice ranges also pass over the same blocks, and each wants a small
//! part of them. One that is behind finds them here, and so catches up with the first.
//!
//! Invariant: an entry is used only if the stored block is still the same, so a purge or GC need not know of the cache.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use cairn_machine::{DecodeError, Slice};

use crate::keys::block::{self, BlockKey, Entry};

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
    /// Oldest first.
    blocks: VecDeque<Cached>,
    bytes: usize,
}

struct Cached {
    key: BlockKey,
    value: Bytes,
    decoded: Decoded,
    bytes: usize,
}

impl BlockCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max: bytes_max.min(BYTES_MAX), entries: Mutex::default() }
    }

    /// Decodes a stored block, unless it is cached.
    pub(crate) fn decode(&self, key: BlockKey, value: Bytes) -> Result<Decoded, DecodeError> {
        let is_same = |cached: &&Cached| cached.key.positions == key.positions && cached.value == value;
        if let Some(cached) = self.entries().blocks.iter().rfind(is_same) {
            return Ok(Arc::clone(&cached.decoded));
        }
        let entries = block::decode(&key, &value)?;
        let decoded = Decoded::from_iter(entries.into_iter().map(|entry| (Slice::of(&entry.persistence_id), entry)));
        let plain: usize = decoded.iter().map(|(_, entry)| block::EntryRef::from(entry).bytes()).sum();
        let bytes = value.len() + size_of_val(&*decoded) + plain;
        // Declared first, so that the evicted blocks are freed after the lock is released.
        let mut evicted = Vec::new();
        let mut entries = self.entries();
        entries.blocks.push_back(Cached { key, value, decoded: Arc::clone(&decoded), bytes });
        entries.bytes += bytes;
        while entries.bytes > self.bytes_max {
            let oldest = entries.blocks.pop_front().expect("the bytes are those of the blocks");
            entries.bytes -= oldest.bytes;
            evicted.push(oldest);
        }
        Ok(decoded)
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("the lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::{JournalId, PersistenceId, Position, SequenceNumber, StoredWrite, Timestamp, WriterId};

    use super::*;

    fn decode(cache: &BlockCache, position: u64, body: &'static [u8]) -> Decoded {
        let (previous, first, position) = (SequenceNumber(0), SequenceNumber(1), Position(position));
        let (journal, timestamp, writer, body) = (JournalId(1), Timestamp(1), WriterId::default(), Bytes::from(body));
        let write = StoredWrite { journal, previous, first, last: first, count: 1, position, timestamp, writer, body };
        let key = BlockKey { tag: String::new(), positions: position..Position(position.0 + 1) };
        let (_, value) = block::encode(&key, &[Entry { persistence_id: PersistenceId::new("a").expect("is valid"), write }]);
        cache.decode(key, value).expect("was encoded")
    }

    #[test]
    fn block_is_shared_until_it_is_rewritten_or_evicted() {
        let cache = BlockCache::new(4_096);
        let first = decode(&cache, 1, b"secret");
        assert!(Arc::ptr_eq(&first, &decode(&cache, 1, b"secret")));
        assert_eq!(decode(&cache, 1, b"purged")[0].1.write.body, b"purged"[..]);
        (2..100).for_each(|position| drop(decode(&cache, position, b"other")));
        assert!(!Arc::ptr_eq(&first, &decode(&cache, 1, b"secret")) && cache.entries().bytes <= 4_096);
    }
}
