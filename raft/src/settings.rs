//! Settings of a shard's Raft group.

use std::time::Duration;

use cairn_machine::ShardId;

/// Heartbeat and election timing.
///
/// A follower campaigns when it has not heard from the leader for `election_max` plus a random timeout between `election_min` and
/// `election_max`: openraft first waits out the leader's lease, which is `election_max`. With the defaults, a dead leader is
/// replaced about 420 to 480 ms after its last message. If its connections were closed, it is replaced right after its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The heartbeat interval, in whole milliseconds.
    pub heartbeat: Duration,
    /// The minimum election timeout; more than 1.25 heartbeat intervals.
    pub election_min: Duration,
    /// The maximum election timeout, which is also the leader's lease.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(140),
            election_min: Duration::from_millis(180),
            election_max: Duration::from_millis(240),
        }
    }
}

/// Settings of one shard's Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSettings {
    /// The shard's id.
    pub shard: ShardId,
    /// The number of shards. They share the link to each peer.
    pub shards: u16,
    /// Heartbeat and election timing.
    pub timing: Timing,
    /// Maximum coalescing delay for appends to a follower outside the fastest quorum. It applies while commits take less than a
    /// quarter of it. Heartbeats are delayed for half as long. Zero disables coalescing.
    pub coalescing_delay_max: Duration,
    /// The number of flushed entries retained for lagging followers, unless all members hold them.
    pub log_keep_entries: u64,
    /// Approximate limit on the bytes of flushed entries retained, regardless of `log_keep_entries`.
    pub log_keep_bytes: u64,
    /// For each multiple of this state store size, the log retains at least 20,000 entries and 64 MiB. This overrides the two
    /// limits above, as far as the node's WAL limits allow.
    pub store_step_bytes: u64,
    /// Entries written within this time are retained, subject to the limits above. Older ones are retained only up to the size of
    /// the state store.
    pub log_keep_time: Duration,
    /// The bytes retained for a follower that is reading the log. A follower further behind needs a checkpoint. Entries written
    /// until it has installed that and caught up are retained too, as long as the disk has free space.
    pub log_behind_bytes_max: u64,
    /// With more WAL segments than this, nothing is retained for individual followers. Each segment takes two file descriptors.
    pub log_segments_max: usize,
    /// The same limit for the number of entries in the WAL. Each takes 32 bytes of memory.
    pub log_entries_max: usize,
    /// Interval of the maintenance loop, which runs log compaction.
    pub maintenance_interval: Duration,
    /// Log compaction also runs whenever the log has grown by this many bytes.
    pub maintenance_bytes: u64,
    /// Addresses of the peers to fetch a checkpoint from if the state store is lost.
    pub recovery_peers: Vec<String>,
    /// How long to retry that fetch before a final round, after which startup fails. The first few transfers do not count, nor
    /// does time in which the local disk stalls during one.
    pub recovery_deadline: Duration,
}

impl GroupSettings {
    /// The defaults for a shard.
    #[must_use]
    pub fn new(shard: ShardId) -> Self {
        Self {
            shard,
            shards: 1,
            timing: Timing::default(),
            coalescing_delay_max: Duration::from_millis(8),
            log_keep_entries: 20_000,
            log_keep_bytes: 64 * 1024 * 1024,
            // About 40 seconds of checkpoint transfer.
            store_step_bytes: 4 * 1024 * 1024 * 1024,
            log_keep_time: Duration::from_secs(15),
            log_behind_bytes_max: 512 * 1024 * 1024,
            log_segments_max: 2_048,
            log_entries_max: 8_000_000,
            maintenance_interval: Duration::from_millis(1_000),
            maintenance_bytes: 4 * 1024 * 1024,
            recovery_peers: Vec::new(),
            recovery_deadline: Duration::from_secs(60),
        }
    }
}
