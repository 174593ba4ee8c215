//! Read caches, scoped to one generation.
//!
//! Invariant: the caches are dropped with their generation. On a replica that had diverged, the same journal id may have belonged
//! to another journal.

mod blocks;
pub(super) mod chunk;
mod heads;
pub(super) mod journal;
pub(super) mod prefixes;

use cairn_machine::{PersistenceId, SequenceNumber, Slice};

use super::read::Watermarks;
use super::read::changed::SortedRuns;
use crate::seeded::Seeded;
use blocks::BlockCache;
pub(super) use blocks::Decoded;
use chunk::ChunkCache;
use heads::RecentHeads;
use journal::JournalCache;
use prefixes::PrefixCache;

/// The capacity of the caches of persistence ids and of watermarks, which take a few megabytes each.
const NAMES_CACHED_MAX: u64 = 64 * 1024;
/// The capacity of the slice cache, at 6 bytes per journal. Every read filtered by slice looks up the slice of every journal.
pub(super) const SLICES_CACHED_MAX: u64 = 1024 * 1024;

/// The read caches of one generation.
pub(crate) struct Caches {
    pub(crate) blocks: BlockCache,
    pub(crate) chunks: ChunkCache,
    pub(crate) heads: RecentHeads,
    pub(crate) names: JournalCache<PersistenceId, NAMES_CACHED_MAX>,
    /// With `repaired_to`, of heads that are not in memory. Each has the index of the last flushed entry when it was read.
    pub(crate) watermarks: JournalCache<(u64, (Watermarks, SequenceNumber)), NAMES_CACHED_MAX>,
    pub(crate) slices: JournalCache<Slice, SLICES_CACHED_MAX>,
    pub(crate) prefixes: PrefixCache,
    pub(crate) sorted_runs: SortedRuns,
}

impl Caches {
    /// Blocks and chunks share `bytes_max`.
    pub(crate) fn new(seed: Seeded, bytes_max: usize) -> Self {
        Self {
            blocks: BlockCache::new(bytes_max / 2),
            chunks: ChunkCache::new(seed, bytes_max / 2),
            heads: RecentHeads::new(seed),
            names: JournalCache::new(),
            watermarks: JournalCache::new(),
            slices: JournalCache::new(),
            prefixes: PrefixCache::default(),
            sorted_runs: SortedRuns::default(),
        }
    }
}
