//! Read caches for reads by position, scoped to one generation.
//!
//! Invariant: the caches are dropped with their generation. On a replica that had diverged, the same journal id may have belonged
//! to another journal.

pub(super) mod chunk;
pub(super) mod journal;

use cairn_machine::{PersistenceId, Slice};

use super::read::changed::SortedRuns;
use crate::seeded::Seeded;
use chunk::ChunkCache;
use journal::JournalCache;

/// The capacity of the persistence id cache, which takes a few megabytes.
const NAMES_CACHED_MAX: u64 = 64 * 1024;
/// The capacity of the slice cache, at 6 bytes per journal. Every read filtered by slice looks up the slice of every journal.
const SLICES_CACHED_MAX: u64 = 1024 * 1024;

/// The read caches of one generation.
pub(crate) struct Caches {
    pub(crate) chunks: ChunkCache,
    pub(crate) names: JournalCache<PersistenceId, NAMES_CACHED_MAX>,
    pub(crate) slices: JournalCache<Slice, SLICES_CACHED_MAX>,
    pub(crate) sorted_runs: SortedRuns,
}

impl Caches {
    pub(crate) fn new(seed: Seeded, chunk_bytes_max: usize) -> Self {
        let (names, slices, sorted_runs) = (JournalCache::new(), JournalCache::new(), SortedRuns::default());
        Self { chunks: ChunkCache::new(seed, chunk_bytes_max), names, slices, sorted_runs }
    }
}
