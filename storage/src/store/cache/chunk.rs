//! Chunks that readers by position have decoded: their next events are scattered over many journals, and each chunk is met as
//! often as it has events.
//!
//! Writes never change, so that what is kept is never wrong; a removal is seen in the head. A chunk goes when a reader is through with it.
//! Bounded by bytes: a drawn journal makes way, so that a share is still found where more of them take turns than it holds.

use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard};

use cairn_machine::{JournalId, SequenceNumber, StoredWrite};
use indexmap::IndexMap;

use crate::keys::chunk;
use crate::memtable::{Seeded, writes_from};

/// What a decoded write costs besides its body.
const WRITE_BYTES: usize = 160;
/// Chunks of one journal: as many readers that are far apart do not take each other's.
const JOURNAL_CHUNKS_MAX: usize = 4;

type Chunk = Vec<StoredWrite>;

/// See the module.
#[derive(Debug)]
pub(crate) struct ChunkCache {
    bytes_max: usize,
    kept: Mutex<Kept>,
}

#[derive(Debug)]
struct Kept {
    /// At least one of each journal, the oldest first.
    chunks: IndexMap<JournalId, Vec<Chunk>, Seeded>,
    bytes: usize,
    /// How many journals have made way.
    evictions: u64,
}

impl ChunkCache {
    pub(crate) fn new(seed: Seeded, bytes_max: usize) -> Self {
        Self { bytes_max, kept: Mutex::new(Kept { chunks: IndexMap::with_hasher(seed), bytes: 0, evictions: 0 }) }
    }

    /// The first write that ends at this number or behind it, if a chunk is kept that reaches over the number.
    pub(crate) fn take(&self, journal: JournalId, number: SequenceNumber) -> Option<StoredWrite> {
        let kept = &mut *self.kept();
        let chunks = kept.chunks.get_mut(&journal)?;
        let place = chunks.iter().position(|chunk| reaches_over(chunk, number))?;
        let rest = writes_from(&chunks[place], number);
        let write = rest.first().cloned();
        if !is_needed_again(rest) {
            kept.bytes -= bytes_of(&chunks.remove(place));
            if chunks.is_empty() {
                kept.chunks.swap_remove(&journal);
            }
        }
        write
    }

    /// The first write of a chunk that ends at this number or behind it. The chunk is kept if its reader will come back to it.
    pub(crate) fn take_from(&self, mut chunk: Chunk, number: SequenceNumber) -> Option<StoredWrite> {
        let rest = writes_from(&chunk, number);
        let write = rest.first()?.clone();
        if is_needed_again(rest) {
            chunk.shrink_to_fit();
            let (mut kept, bytes) = (self.kept(), bytes_of(&chunk));
            // One that is larger than all may be is kept alone: else each page of a large write would read all of it.
            while kept.bytes > 0 && kept.bytes + bytes > self.bytes_max {
                kept.evict();
            }
            kept.put(write.journal, chunk);
        }
        Some(write)
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().expect("nobody panics while holding it")
    }
}

impl Kept {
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
        let draw = self.chunks.hasher().hash_one(self.evictions.to_be_bytes()) as usize;
        let (_, chunks) = self.chunks.swap_remove_index(draw % self.chunks.len()).expect("it is one of them");
        self.bytes -= chunks.iter().map(|chunk| bytes_of(chunk)).sum::<usize>();
    }
}

fn reaches_over(chunk: &[StoredWrite], number: SequenceNumber) -> bool {
    chunk.first().zip(chunk.last()).is_some_and(|(first, last)| first.previous < number && number <= last.last)
}

/// Whether who takes the first of these writes comes back: for the others, or for more pages of a large one.
fn is_needed_again(rest: &[StoredWrite]) -> bool {
    match rest {
        [only] => only.count > 1 && only.body.len() > chunk::BYTES_MAX,
        _ => true,
    }
}

/// What decoded writes take in memory, in bytes.
pub(crate) fn bytes_of(chunk: &[StoredWrite]) -> usize {
    chunk.iter().map(|write| write.body.len() + WRITE_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use cairn_machine::{Position, Timestamp, WriterId};

    /// Two writes of an event each, which take 1,000 bytes together.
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
    fn chunks_of_readers_that_are_apart_are_kept_until_they_are_through_with_them() {
        let cache = ChunkCache::new(Seeded(1), usize::MAX);
        for first in [5, 5, 20] {
            cache.take_from(chunk(1, first), SequenceNumber(first));
        }
        let taken = [4, 7, 5, 6, 5, 21].map(|number| Some(cache.take(JournalId(1), SequenceNumber(number))?.first.0));
        assert_eq!(taken, [None, None, Some(5), Some(6), None, Some(21)]);
        assert_eq!(cache.take_from(chunk(1, 30), SequenceNumber(31)).map(|write| write.first.0), Some(31));
        let kept = cache.kept();
        assert_eq!((kept.bytes, kept.chunks.len()), (0, 0));
    }

    #[test]
    fn as_many_chunks_are_kept_as_the_bound_allows() {
        let cache = ChunkCache::new(Seeded(1), 3_000);
        for journal in 1..=10 {
            cache.take_from(chunk(journal, 5), SequenceNumber(5));
        }
        assert_eq!((1..=10).filter_map(|journal| cache.take(JournalId(journal), SequenceNumber(5))).count(), 3);
    }

    #[test]
    fn of_one_journal_the_newest_few_chunks_are_kept_and_counted() {
        let cache = ChunkCache::new(Seeded(1), usize::MAX);
        for first in (1..100).step_by(2) {
            cache.take_from(chunk(1, first), SequenceNumber(first));
        }
        assert_eq!(cache.kept().bytes, JOURNAL_CHUNKS_MAX * 1_000);
        assert_eq!([2, 100].map(|number| cache.take(JournalId(1), SequenceNumber(number)).is_some()), [false, true]);
    }

    #[test]
    fn a_chunk_beyond_the_bound_is_kept_alone() {
        let cache = ChunkCache::new(Seeded(1), 999);
        for journal in [1, 2] {
            cache.take_from(chunk(journal, 5), SequenceNumber(5));
        }
        assert_eq!([1, 2].map(|journal| cache.take(JournalId(journal), SequenceNumber(5)).is_some()), [false, true]);
    }
}
