//! Chunk cache: decoded chunks for reads by position. Consecutive positions are scattered over many journals, so a reader visits
//! each chunk once per event.
//!
//! Writes are immutable, so entries never go stale. Deletions are detected through the journal's head. A chunk is dropped when a
//! reader takes its last write. The cache is bounded in bytes and evicts a random journal, so it still gets some hits when
//! readers cycle through more journals than fit.

use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard};

use cairn_machine::{JournalId, SequenceNumber, StoredWrite};
use indexmap::IndexMap;

use crate::keys::chunk;
use crate::seeded::Seeded;

/// Memory overhead of a decoded write, excluding its body.
const WRITE_BYTES: usize = 160;
/// Chunks cached per journal. This many readers at distant positions do not evict each other's chunks.
const JOURNAL_CHUNKS_MAX: usize = 4;

type Chunk = Vec<StoredWrite>;

/// A byte-bounded cache of decoded chunks.
#[derive(Debug)]
pub(crate) struct ChunkCache {
    bytes_max: usize,
    entries: Mutex<Entries>,
}

#[derive(Debug)]
struct Entries {
    /// Each journal's chunks, oldest first. Never empty.
    chunks: IndexMap<JournalId, Vec<Chunk>, Seeded>,
    bytes: usize,
    /// The eviction count, which seeds the choice of the next victim.
    evictions: u64,
}

impl ChunkCache {
    pub(crate) fn new(seed: Seeded, bytes_max: usize) -> Self {
        Self { bytes_max, entries: Mutex::new(Entries { chunks: IndexMap::with_hasher(seed), bytes: 0, evictions: 0 }) }
    }

    /// Returns the first write that ends at or after `number`, if a cached chunk covers `number`.
    pub(crate) fn take(&self, journal: JournalId, number: SequenceNumber) -> Option<StoredWrite> {
        let entries = &mut *self.entries();
        let chunks = entries.chunks.get_mut(&journal)?;
        let index = chunks.iter().position(|chunk| covers(chunk, number))?;
        let rest = writes_from(&chunks[index], number);
        let write = rest.first().cloned();
        if !is_needed_again(rest) {
            entries.bytes -= bytes_of(&chunks.remove(index));
            if chunks.is_empty() {
                entries.chunks.swap_remove(&journal);
            }
        }
        write
    }

    /// Returns the first write of `chunk` that ends at or after `number`. Caches the chunk if the reader will need it again.
    pub(crate) fn take_from(&self, mut chunk: Chunk, number: SequenceNumber) -> Option<StoredWrite> {
        let rest = writes_from(&chunk, number);
        let write = rest.first()?.clone();
        if is_needed_again(rest) {
            chunk.shrink_to_fit();
            let (mut entries, bytes) = (self.entries(), bytes_of(&chunk));
            // A chunk larger than the whole cache is cached alone. Otherwise each page of a large write would read all of it.
            while entries.bytes > 0 && entries.bytes + bytes > self.bytes_max {
                entries.evict();
            }
            entries.put(write.journal, chunk);
        }
        Some(write)
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("the lock is not poisoned")
    }
}

impl Entries {
    fn put(&mut self, journal: JournalId, chunk: Chunk) {
        let chunks = self.chunks.entry(journal).or_default();
        if chunks.iter().any(|known| known[0].first == chunk[0].first) {
            return;
        }
        if chunks.len() == JOURNAL_CHUNKS_MAX {
            self.bytes -= bytes_of(&chunks.remove(0));
        }
        self.bytes += bytes_of(&chunk);
        chunks.push(chunk);
    }

    fn evict(&mut self) {
        self.evictions += 1;
        let random = self.chunks.hasher().hash_one(self.evictions.to_be_bytes()) as usize;
        let (_, chunks) = self.chunks.swap_remove_index(random % self.chunks.len()).expect("the index is in range");
        self.bytes -= chunks.iter().map(|chunk| bytes_of(chunk)).sum::<usize>();
    }
}

/// The suffix of a chunk that holds `from` or later sequence numbers.
fn writes_from(chunk: &[StoredWrite], from: SequenceNumber) -> &[StoredWrite] {
    // Most writes have one event, so try direct indexing first. Each step of a binary search would be a CPU cache miss.
    let guess = chunk.first().map_or(0, |first| from.0.saturating_sub(first.first.0) as usize);
    let is_right = chunk.get(guess).is_some_and(|write| write.first == from);
    &chunk[if is_right { guess } else { chunk.partition_point(|write| write.last < from) }..]
}

fn covers(chunk: &[StoredWrite], number: SequenceNumber) -> bool {
    chunk.first().zip(chunk.last()).is_some_and(|(first, last)| first.previous < number && number <= last.last)
}

/// Whether the reader of the first write will return, for the other writes or for more pages of a large write.
fn is_needed_again(rest: &[StoredWrite]) -> bool {
    match rest {
        [only] => only.count > 1 && only.body.len() > chunk::BYTES_MAX,
        _ => true,
    }
}

/// The memory that decoded writes take, in bytes.
pub(crate) fn bytes_of(chunk: &[StoredWrite]) -> usize {
    chunk.iter().map(|write| write.body.len() + WRITE_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use cairn_machine::{Position, Timestamp, WriterId};

    /// Two single-event writes that take 1,000 bytes in total.
    fn chunk(journal: u64, first: u64) -> Chunk {
        let write = |number| StoredWrite {
            journal: JournalId(journal),
            previous: SequenceNumber(number - 1),
            first: SequenceNumber(number),
            last: SequenceNumber(number),
            count: 1,
            position: Position(1),
            timestamp: Timestamp(0),
            writer: WriterId::default(),
            body: Bytes::from(vec![0; 500 - WRITE_BYTES]),
        };
        vec![write(first), write(first + 1)]
    }

    #[test]
    fn chunks_are_kept_until_their_last_write_is_taken() {
        let cache = ChunkCache::new(Seeded(1), usize::MAX);
        for first in [5, 5, 20] {
            cache.take_from(chunk(1, first), SequenceNumber(first));
        }
        let taken = [4, 7, 5, 6, 5, 21].map(|number| Some(cache.take(JournalId(1), SequenceNumber(number))?.first.0));
        assert_eq!(taken, [None, None, Some(5), Some(6), None, Some(21)]);
        assert_eq!(cache.take_from(chunk(1, 30), SequenceNumber(31)).map(|write| write.first.0), Some(31));
        let entries = cache.entries();
        assert_eq!((entries.bytes, entries.chunks.len()), (0, 0));
    }

    #[test]
    fn cache_fills_up_to_byte_limit() {
        let cache = ChunkCache::new(Seeded(1), 3_000);
        for journal in 1..=10 {
            cache.take_from(chunk(journal, 5), SequenceNumber(5));
        }
        assert_eq!((1..=10).filter_map(|journal| cache.take(JournalId(journal), SequenceNumber(5))).count(), 3);
    }

    #[test]
    fn only_newest_chunks_of_a_journal_are_kept_and_counted() {
        let cache = ChunkCache::new(Seeded(1), usize::MAX);
        for first in (1..100).step_by(2) {
            cache.take_from(chunk(1, first), SequenceNumber(first));
        }
        assert_eq!(cache.entries().bytes, JOURNAL_CHUNKS_MAX * 1_000);
        assert_eq!([2, 100].map(|number| cache.take(JournalId(1), SequenceNumber(number)).is_some()), [false, true]);
    }

    #[test]
    fn oversized_chunk_is_cached_alone() {
        let cache = ChunkCache::new(Seeded(1), 999);
        for journal in [1, 2] {
            cache.take_from(chunk(journal, 5), SequenceNumber(5));
        }
        assert_eq!([1, 2].map(|journal| cache.take(JournalId(journal), SequenceNumber(5)).is_some()), [false, true]);
    }
}
