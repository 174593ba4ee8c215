//! What readers by position keep of what they have read from one generation.
//!
//! Invariants
//! - They end with it: in the tables of a replica that had another history, the same id was another journal's.

pub(super) mod chunk;
pub(super) mod head;
pub(super) mod journal;

use cairn_machine::{PersistenceId, Slice};

use crate::memtable::Seeded;
use chunk::ChunkCache;
use journal::JournalCache;

/// Journals whose names readers by position find in memory: some megabytes.
const NAMES_CACHED_MAX: u64 = 64 * 1024;
/// Journals whose slices they find there, six bytes each. Each reader of some slices asks for those of all journals.
const SLICES_CACHED_MAX: u64 = 1024 * 1024;

/// See the module.
pub(crate) struct Caches {
    pub(crate) chunks: ChunkCache,
    pub(crate) names: JournalCache<PersistenceId, NAMES_CACHED_MAX>,
    pub(crate) slices: JournalCache<Slice, SLICES_CACHED_MAX>,
}

impl Caches {
    pub(crate) fn new(seed: Seeded, chunk_bytes_max: usize) -> Self {
        Self { chunks: ChunkCache::new(seed, chunk_bytes_max), names: JournalCache::new(), slices: JournalCache::new() }
    }
}
