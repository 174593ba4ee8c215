//! Memory budgets, and the division of the state store's budget among memtables, cached heads and the block cache.

use serde::{Deserialize, Serialize};

use super::{Settings, StorageSettings};

const MIB: usize = 1024 * 1024;
/// The smallest `memory.store_bytes`.
pub(super) const STORE_BYTES_MIN: usize = 16 * MIB;
/// Bounds of the budget that is derived from the machine. Below the lower one, the sizes in `storage` already take as much. Above
/// the upper one, the page cache makes better use of the memory.
const AUTOMATIC_BYTES: std::ops::RangeInclusive<usize> = 128 * MIB..=1024 * MIB;
/// A shard has one active memtable and up to two that wait for their flush.
const MEMTABLES_PER_SHARD: usize = 3;
/// Bounds of a derived memtable size. Smaller ones leave many small files, and larger ones make a restart replay too much of the
/// WAL.
const MEMTABLE_BYTES: std::ops::RangeInclusive<usize> = MIB..=64 * MIB;
/// The memory of a small cached head.
const HEAD_BYTES: usize = 300;

/// Memory budgets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct MemorySettings {
    /// Total size of the request and response buffers of all client calls, in bytes: a quarter for requests being received, a
    /// quarter for commands in flight, and half for responses. Requests beyond it are rejected with a retry delay, and readers
    /// wait their turn. At least 64 MiB. Default: 256 MiB.
    pub buffer_bytes_max: usize,
    /// Total size of the memtables, cached heads and block cache, in bytes. See [`Settings::size_store_memory`]. At least 16 MiB.
    /// Default: none, which uses the sizes in `storage`. `cairn node` derives one from the machine's memory.
    pub store_bytes: Option<usize>,
    #[serde(skip)]
    sizing: Option<Sizing>,
    /// The head cache's share of `store_bytes`, per shard.
    #[serde(skip)]
    pub(crate) head_cache_bytes: Option<usize>,
}

impl Default for MemorySettings {
    fn default() -> Self {
        Self { buffer_bytes_max: 256 * MIB, store_bytes: None, sizing: None, head_cache_bytes: None }
    }
}

/// What is derived. It is kept because a node may learn its shard count only from its data directory or its peers.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Sizing {
    /// The memory that the budget follows, unless the budget is set.
    available_bytes: Option<u64>,
    memtables: bool,
    block_cache: bool,
    heads: bool,
}

impl Settings {
    /// Derives `storage.memtable_bytes`, `storage.table_cache_bytes` and `storage.heads_cached_max` from `memory.store_bytes`.
    /// Memtables get up to half, the block cache an eighth, and heads the rest. A key keeps its value if that is not the default,
    /// or if `is_set` accepts the key.
    ///
    /// If there is no budget, it becomes an eighth of `available_bytes` and at most 1 GiB, provided that this is more than the
    /// defaults take.
    ///
    /// Only the first call has an effect. A node makes one when it starts, without `available_bytes`.
    pub fn size_store_memory(&mut self, available_bytes: Option<u64>, is_set: impl Fn(&str) -> bool) {
        if self.memory.sizing.is_some() {
            return;
        }
        let (storage, defaults) = (&self.storage, StorageSettings::default());
        self.memory.sizing = Some(Sizing {
            available_bytes: available_bytes.filter(|_| self.memory.store_bytes.is_none()),
            memtables: storage.memtable_bytes == defaults.memtable_bytes && !is_set("storage.memtable_bytes"),
            block_cache: storage.table_cache_bytes == defaults.table_cache_bytes && !is_set("storage.table_cache_bytes"),
            heads: storage.heads_cached_max == defaults.heads_cached_max && !is_set("storage.heads_cached_max"),
        });
        self.set_shards(self.cluster.shards);
    }

    /// Sets the shard count and the sizes that depend on it.
    pub(crate) fn set_shards(&mut self, shards: u16) {
        self.cluster.shards = shards;
        let Some(sizing) = self.memory.sizing else { return };
        let (shards, defaults) = (usize::from(shards.max(1)), StorageSettings::default());
        let memtables = MEMTABLES_PER_SHARD * shards;
        if let Some(available) = sizing.available_bytes {
            let bytes = usize::try_from(available / 8).unwrap_or(usize::MAX).min(*AUTOMATIC_BYTES.end());
            let is_enough = AUTOMATIC_BYTES.contains(&bytes) && bytes / 2 / memtables >= defaults.memtable_bytes;
            self.memory.store_bytes = is_enough.then_some(bytes);
        }
        let (budget, storage) = (self.memory.store_bytes, &mut self.storage);
        if sizing.memtables {
            // They are still flushed when the disk is nearly full, and must leave part of its reserve for deletions.
            let reserve = usize::try_from(self.disk.read_only_below_bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
            let within_reserve = (reserve / 4 * 3 / memtables).max(defaults.memtable_bytes);
            let share = budget.map_or(defaults.memtable_bytes, |budget| (budget / 2 / memtables).min(within_reserve));
            storage.memtable_bytes = share.clamp(*MEMTABLE_BYTES.start(), *MEMTABLE_BYTES.end());
        }
        if sizing.block_cache {
            storage.table_cache_bytes = budget.map_or(defaults.table_cache_bytes, |budget| budget as u64 / 8);
        }
        if sizing.heads {
            let block_cache = usize::try_from(storage.table_cache_bytes).unwrap_or(usize::MAX);
            let taken = storage.memtable_bytes.saturating_mul(memtables).saturating_add(block_cache);
            let share = budget.map(|budget| budget.saturating_sub(taken).max(budget / 8) / shards);
            storage.heads_cached_max = share.map_or(defaults.heads_cached_max, |bytes| (bytes / HEAD_BYTES).max(1));
            self.memory.head_cache_bytes = share;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1024 * MIB as u64;

    fn with_budget(bytes: usize, shards: u16) -> Settings {
        let mut settings = Settings::default();
        (settings.memory.store_bytes, settings.cluster.shards) = (Some(bytes), shards);
        settings
    }

    /// The memtable, the block cache and a shard's heads, in MiB.
    fn sizes(settings: &Settings) -> (usize, u64, Option<usize>) {
        let heads = settings.memory.head_cache_bytes.map(|bytes| bytes / MIB);
        (settings.storage.memtable_bytes / MIB, settings.storage.table_cache_bytes / MIB as u64, heads)
    }

    #[test]
    fn shares_add_up_to_the_budget_and_fit_the_disk_reserve() {
        for (budget, shards) in [16, 128, 1024, 16 * 1024].into_iter().flat_map(|mib| [1, 2, 16, 64].map(|n| (mib * MIB, n))) {
            let mut settings = with_budget(budget, shards);
            settings.size_store_memory(Some(GIB), |_| false);
            assert_eq!(settings.validate_reserve(), [], "{budget} bytes, {shards} shards");
            let per_shard = 3 * settings.storage.memtable_bytes + settings.memory.head_cache_bytes.unwrap();
            let total = per_shard * usize::from(shards) + settings.storage.table_cache_bytes as usize;
            let is_at_minimum = settings.storage.memtable_bytes == MIB;
            assert!(is_at_minimum || (budget - 64..=budget).contains(&total), "{total} of {budget} bytes, {shards} shards");
        }
    }

    #[test]
    fn a_key_that_is_set_keeps_its_value_even_if_that_is_the_default() {
        let mut settings = with_budget(1024 * MIB, 2);
        settings.storage.heads_cached_max = 7;
        settings.size_store_memory(None, |key| key == "storage.memtable_bytes");
        // As a starting node does.
        settings.size_store_memory(None, |_| false);
        assert_eq!((sizes(&settings), settings.storage.heads_cached_max), ((8, 128, None), 7));
    }

    #[test]
    fn without_a_budget_nothing_changes() {
        let mut settings = Settings::default();
        settings.size_store_memory(None, |_| false);
        assert_eq!((settings.storage, settings.memory.head_cache_bytes), (StorageSettings::default(), None));
    }

    #[test]
    fn automatic_budget_follows_the_machine_and_never_shrinks_a_memtable() {
        let automatic = |available, shards| {
            let mut settings = Settings::default();
            settings.size_store_memory(Some(available), |_| false);
            settings.set_shards(shards);
            assert_eq!(settings.validate_reserve(), []);
            assert_eq!(settings.memory.store_bytes.is_none(), settings.storage == StorageSettings::default());
            settings.memory.store_bytes.map(|_| sizes(&settings))
        };
        assert_eq!(automatic(GIB / 2, 2), None);
        assert_eq!(automatic(GIB, 2), Some((10, 16, Some(24))));
        assert_eq!(automatic(4 * GIB, 2), Some((42, 64, Some(96))));
        assert_eq!(automatic(u64::MAX, 2), Some((64, 128, Some(256))));
        assert_eq!(automatic(4 * GIB, 16), None);
        assert_eq!(automatic(8 * GIB, 16), Some((8, 128, Some(32))));
        assert_eq!(automatic(8 * GIB, 64), None);
    }
}
