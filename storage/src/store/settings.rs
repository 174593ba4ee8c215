//! What the owner of a shard's tables may choose.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::read::queue::JOBS_MAX;
use super::{AppliedObserver, CairnStateMachine, StateMachine};

/// How tables behave.
#[derive(Clone)]
pub struct StoreSettings {
    /// A memtable is flushed at the latest when it takes this many bytes, with the commands that were refused, and up to a quarter
    /// earlier, as it is drawn; up to three are in memory.
    pub memtable_bytes_max: usize,
    /// Heads kept in memory after they were flushed or looked up, so that journals in use never touch the engine.
    pub cached_heads_max: usize,
    /// Memory for chunks that readers by position come back to, in bytes; used only while somebody reads what was flushed.
    pub chunk_cache_bytes_max: usize,
    /// Followers of single journals at one time.
    pub subscriptions_max: usize,
    /// Rows that one background step removes at most.
    pub reclaim_rows_max: usize,
    /// The engine gives space back when this many rows were removed since it last did, and they are worth the work; or fewer that are
    /// many bytes.
    pub compact_after_rows_removed: u64,
    /// So many events, removed at one time, are a mass deletion: their space is given back also where they are a small part of their files.
    pub mass_deletion_events_min: u64,
    /// For how long nothing may have been written before the engine gives space back; it waits at most ten times as long.
    pub compact_idle: Duration,
    /// A memtable that gives space back below it, by a permanent deletion or a snapshot that went, is flushed when nothing was
    /// applied for this time, however little is in it; it waits at most ten times as long.
    pub flush_removals_after: Duration,
    /// The turns to flush, which all shards of a node share, as they do its disk and the threads that reads need.
    pub flush_turns: Arc<Semaphore>,
    /// The turns to read by position what has left memory, which all shards of a node share, as they do its threads: else what is applied
    /// would stand behind pages of each shard, and a long replay behind all who catch up.
    pub position_turns: Arc<Semaphore>,
    /// What the installation of a checkpoint leaves free on the disk at least, in bytes: the log and flushes go on beside it, and a full
    /// disk stops the node.
    pub install_free_bytes_min: u64,
    /// Whether the disk is nearly full when they open: removals that wait trim no chunks then. Later [they are told](super::ShardStore::set_room_short).
    pub is_room_short: bool,
    /// Seeds the hash maps, so that nobody outside can choose what collides, and draws the sizes of memtables.
    pub hash_seed: u64,
    /// What decides commands. Replicas that do not have the same diverge.
    pub rules: Arc<dyn StateMachine>,
    /// Hears of every entry that was applied.
    pub applied: Option<Arc<dyn AppliedObserver>>,
}

impl Default for StoreSettings {
    fn default() -> Self {
        Self {
            memtable_bytes_max: 16 * 1024 * 1024,
            cached_heads_max: 64 * 1024,
            chunk_cache_bytes_max: 16 * 1024 * 1024,
            subscriptions_max: 100_000,
            reclaim_rows_max: 8 * 1024,
            compact_after_rows_removed: 256,
            mass_deletion_events_min: 50_000,
            compact_idle: Duration::from_secs(1),
            flush_removals_after: Duration::from_secs(2),
            flush_turns: Arc::new(Semaphore::new(1)),
            position_turns: Arc::new(Semaphore::new(JOBS_MAX)),
            install_free_bytes_min: 64 * 1024 * 1024,
            is_room_short: false,
            hash_seed: 0,
            rules: Arc::new(CairnStateMachine),
            applied: None,
        }
    }
}

impl fmt::Debug for StoreSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TablesSettings")
            .field("memtable_bytes_max", &self.memtable_bytes_max)
            .field("cached_heads_max", &self.cached_heads_max)
            .field("chunk_cache_bytes_max", &self.chunk_cache_bytes_max)
            .field("subscriptions_max", &self.subscriptions_max)
            .field("reclaim_rows_max", &self.reclaim_rows_max)
            .field("compact_after_rows_removed", &self.compact_after_rows_removed)
            .field("mass_deletion_events_min", &self.mass_deletion_events_min)
            .field("compact_idle", &self.compact_idle)
            .field("flush_removals_after", &self.flush_removals_after)
            .field("install_free_bytes_min", &self.install_free_bytes_min)
            .finish_non_exhaustive()
    }
}
