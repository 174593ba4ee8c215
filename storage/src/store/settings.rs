//! State store settings.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::read::queue::JOBS_MAX;
use super::{AppliedObserver, CairnStateMachine, StateMachine};

/// Settings of a shard's state store.
#[derive(Clone)]
pub struct StoreSettings {
    /// The maximum memtable size in bytes, including rejected commands. Random jitter flushes each memtable up to 25% earlier. Up
    /// to three memtables are in memory.
    pub memtable_bytes_max: usize,
    /// The number of journal heads kept in memory, so that active journals need no engine read. Heads with unflushed changes stay
    /// beyond it, and then count toward the size of their memtable.
    pub cached_heads_max: usize,
    /// The size in bytes of the caches of chunks and blocks, for reads by position. They are used only while flushed data is being read.
    pub chunk_cache_bytes_max: usize,
    /// The maximum number of concurrent journal subscriptions.
    pub subscriptions_max: usize,
    /// The maximum number of rows that one GC step deletes.
    pub reclaim_rows_max: usize,
    /// A major compaction runs once this many rows were deleted since the last one, if they justify its cost. Large values count
    /// as several rows.
    pub compact_after_rows_removed: u64,
    /// Deleting this many events in a burst is a mass deletion. Their space is reclaimed even if they are a small part of their
    /// files.
    pub mass_deletion_events_min: u64,
    /// How long the store must be idle before a major compaction starts. It waits at most ten times as long.
    pub compact_idle: Duration,
    /// A memtable with a permanent deletion or a deleted snapshot is flushed after this much idle time, however small it is. It
    /// waits at most ten times as long.
    pub flush_removals_after: Duration,
    /// Flush permits. All shards of a node share them, because they share the disk and the threads that reads need.
    pub flush_permits: Arc<Semaphore>,
    /// Permits for reading flushed data by position, shared by all shards of a node. Without them, apply would queue behind pages
    /// from every shard, and a long replay behind every query that is catching up.
    pub position_permits: Arc<Semaphore>,
    /// Permits for building the blocks of flushed events, shared by all shards of a node, so that flushes still get a thread.
    pub backfill_permits: Arc<Semaphore>,
    /// The minimum disk space, in bytes, that a checkpoint install leaves free. WAL writes and flushes continue during an
    /// install, and a full disk stops the node.
    pub install_free_bytes_min: u64,
    /// Whether the disk is nearly full when the store opens, in which case pending deletions do not trim chunks. Update it later
    /// with [`set_low_on_space`](super::ShardStore::set_low_on_space).
    pub is_low_on_space: bool,
    /// Seeds the hash maps, so that clients cannot force collisions, and the memtable size jitter.
    pub hash_seed: u64,
    /// The state machine. Replicas with different state machines diverge.
    pub state_machine: Arc<dyn StateMachine>,
    /// An observer that is notified of every applied entry.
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
            flush_permits: Arc::new(Semaphore::new(1)),
            position_permits: Arc::new(Semaphore::new(JOBS_MAX)),
            backfill_permits: Arc::new(Semaphore::new(1)),
            install_free_bytes_min: 64 * 1024 * 1024,
            is_low_on_space: false,
            hash_seed: 0,
            state_machine: Arc::new(CairnStateMachine),
            applied: None,
        }
    }
}

impl fmt::Debug for StoreSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreSettings")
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
