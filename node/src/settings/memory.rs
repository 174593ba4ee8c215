//! Memory budgets, and the division of the state store's budget among memtables and caches.

use cairn_storage::FjallSettings;
use serde::{Deserialize, Serialize};

use super::Settings;

const MIB: usize = 1024 * 1024;
/// The smallest `memory.store_bytes`.
pub(super) const STORE_BYTES_MIN: usize = 16 * MIB;
/// Bounds of the budget that is derived from the machine. Below the lower one, the sizes in `storage` already take as much. The upper
/// one holds the heads of about 20 million journals.
const AUTOMATIC_BYTES: std::ops::RangeInclusive<usize> = 128 * MIB..=8 * 1024 * MIB;
/// A shard has one active memtable and up to two that wait for their flush.
const MEMTABLES_PER_SHARD: usize = 3;
/// Bounds of a derived memtable size. Smaller ones leave many small files, and larger ones make a restart replay too much of the
/// WAL.
const MEMTABLE_BYTES: std::ops::RangeInclusive<usize> = MIB..=128 * MIB;
/// The memory of a small cached head.
const HEAD_BYTES: usize = 340;
/// The sizes without a budget.
const MEMTABLE_BYTES_DEFAULT: usize = 8 * MIB;
const BLOCK_CACHE_BYTES_DEFAULT: u64 = 16 * MIB as u64;
const HEADS_DEFAULT: usize = 65_536;

/// Memory budgets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct MemorySettings {
    /// Total size of the request and response buffers of all client calls, in bytes: a quarter for requests being received, a
    /// quarter for commands in flight, and half for responses. Requests beyond it are rejected with a retry delay, and readers
    /// wait their turn. At least 64 MiB. Default: 256 MiB.
    pub buffer_bytes_max: usize,
    /// Total size of the events that all consumer groups have read ahead, in bytes. At least 16 MiB. Default: 64 MiB.
    pub consumer_bytes_max: usize,
    /// Total size of the memtables and of the caches of chunks, blocks and heads, in bytes. See [`Settings::store_memory`]. At least 16 MiB.
    /// Default: none, which uses the sizes in `storage`. `cairn node` derives one from the machine's memory.
    pub store_bytes: Option<usize>,
    /// The memory that the process may use, in bytes. It is not read from a file. Without `store_bytes`, the budget becomes an
    /// eighth of it and at most 8 GiB, provided that this is more than the default sizes take. Default: none.
    #[serde(skip)]
    pub available_bytes: Option<u64>,
}

impl Default for MemorySettings {
    fn default() -> Self {
        Self { buffer_bytes_max: 256 * MIB, consumer_bytes_max: 64 * MIB, store_bytes: None, available_bytes: None }
    }
}

/// The sizes that a node's state store uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreMemory {
    /// The total that the other sizes are derived from, if there is one.
    pub budget_bytes: Option<usize>,
    /// The size of each memtable, and of each shard's chunk cache.
    pub memtable_bytes: usize,
    /// The size of the block cache.
    pub block_cache_bytes: u64,
    /// The number of cached heads per shard.
    pub heads_max: usize,
    /// Their share of the budget, per shard.
    pub head_cache_bytes: Option<usize>,
}

impl Settings {
    /// The sizes in `storage`. Those that are not set are shares of `memory.store_bytes`: memtables get up to half, the chunk
    /// caches a third as much, the block cache an eighth, and heads the rest.
    #[must_use]
    pub fn store_memory(&self) -> StoreMemory {
        let (storage, shards) = (&self.storage, usize::from(self.cluster.shard_count().max(1)));
        let memtables = MEMTABLES_PER_SHARD * shards;
        let budget = self.memory.store_bytes.or_else(|| {
            let bytes = usize::try_from(self.memory.available_bytes? / 8).unwrap_or(usize::MAX).min(*AUTOMATIC_BYTES.end());
            (AUTOMATIC_BYTES.contains(&bytes) && bytes / 2 / memtables >= MEMTABLE_BYTES_DEFAULT).then_some(bytes)
        });
        let memtable_bytes = storage.memtable_bytes.unwrap_or_else(|| {
            // They are still flushed when the disk is nearly full, and must leave part of its reserve for deletions.
            let reserve = usize::try_from(self.disk.read_only_below_bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
            let within_reserve = (reserve / 4 * 3 / memtables).max(MEMTABLE_BYTES_DEFAULT);
            let share = budget.map_or(MEMTABLE_BYTES_DEFAULT, |budget| (budget / 2 / memtables).min(within_reserve));
            share.clamp(*MEMTABLE_BYTES.start(), *MEMTABLE_BYTES.end())
        });
        let block_cache_bytes =
            storage.table_cache_bytes.or(budget.map(|budget| budget as u64 / 8)).unwrap_or(BLOCK_CACHE_BYTES_DEFAULT);
        let with_chunk_caches = memtable_bytes.saturating_mul(memtables + shards);
        let taken = with_chunk_caches.saturating_add(block_cache_bytes.try_into().unwrap_or(usize::MAX));
        let head_budget = budget.filter(|_| storage.heads_cached_max.is_none());
        let head_cache_bytes = head_budget.map(|budget| budget.saturating_sub(taken).max(budget / 8) / shards);
        let heads_max =
            storage.heads_cached_max.or(head_cache_bytes.map(|bytes| (bytes / HEAD_BYTES).max(1))).unwrap_or(HEADS_DEFAULT);
        StoreMemory { budget_bytes: budget, memtable_bytes, block_cache_bytes, heads_max, head_cache_bytes }
    }

    pub(crate) fn of_engine(&self) -> FjallSettings {
        let cache_bytes = self.store_memory().block_cache_bytes;
        FjallSettings { cache_bytes, is_compressed: self.storage.compressed, ..FjallSettings::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1024 * MIB as u64;

    fn with_budget(bytes: usize, shards: u16) -> Settings {
        let mut settings = Settings::default();
        (settings.memory.store_bytes, settings.cluster.shards) = (Some(bytes), Some(shards));
        settings
    }

    /// The memtable, the block cache and a shard's heads, in MiB.
    fn sizes(settings: &Settings) -> (usize, u64, Option<usize>) {
        let memory = settings.store_memory();
        (memory.memtable_bytes / MIB, memory.block_cache_bytes / MIB as u64, memory.head_cache_bytes.map(|bytes| bytes / MIB))
    }

    #[test]
    fn shares_add_up_to_the_budget_and_fit_the_disk_reserve() {
        for (budget, shards) in [16, 128, 1024, 16 * 1024].into_iter().flat_map(|mib| [1, 2, 16, 64].map(|n| (mib * MIB, n))) {
            let mut settings = with_budget(budget, shards);
            settings.memory.available_bytes = Some(GIB);
            assert_eq!(settings.validate_reserve(), [], "{budget} bytes, {shards} shards");
            let memory = settings.store_memory();
            let per_shard = 4 * memory.memtable_bytes + memory.head_cache_bytes.unwrap();
            let total = per_shard * usize::from(shards) + memory.block_cache_bytes as usize;
            let is_at_minimum = memory.memtable_bytes == MIB;
            assert!(is_at_minimum || (budget - 64..=budget).contains(&total), "{total} of {budget} bytes, {shards} shards");
        }
    }

    #[test]
    fn a_key_that_is_set_keeps_its_value_even_if_that_is_the_default() {
        let mut settings = with_budget(1024 * MIB, 2);
        (settings.storage.memtable_bytes, settings.storage.heads_cached_max) = (Some(8 * MIB), Some(7));
        assert_eq!((sizes(&settings), settings.store_memory().heads_max), ((8, 128, None), 7));
    }

    #[test]
    fn without_a_budget_the_default_sizes_apply() {
        assert_eq!((sizes(&Settings::default()), Settings::default().store_memory().heads_max), ((8, 16, None), 65_536));
    }

    #[test]
    fn automatic_budget_follows_the_machine_and_never_shrinks_a_memtable() {
        let automatic = |available, shards| {
            let mut settings = Settings::default();
            (settings.memory.available_bytes, settings.cluster.shards) = (Some(available), Some(shards));
            assert_eq!(settings.validate_reserve(), []);
            let memory = settings.store_memory();
            assert_eq!(memory.budget_bytes.is_none(), memory == Settings::default().store_memory());
            memory.budget_bytes.map(|_| sizes(&settings))
        };
        assert_eq!(automatic(GIB, 1), Some((21, 16, Some(26))));
        assert_eq!(automatic(8 * GIB, 1), Some((128, 128, Some(384))));
        assert_eq!(automatic(u64::MAX, 1), Some((128, 1024, Some(6656))));
        assert_eq!(automatic(GIB / 2, 2), None);
        assert_eq!(automatic(GIB, 2), Some((10, 16, Some(13))));
        assert_eq!(automatic(4 * GIB, 2), Some((42, 64, Some(53))));
        assert_eq!(automatic(8 * GIB, 2), Some((64, 128, Some(192))));
        assert_eq!(automatic(4 * GIB, 16), None);
        assert_eq!(automatic(8 * GIB, 16), Some((8, 128, Some(24))));
        assert_eq!(automatic(8 * GIB, 64), None);
    }
}
