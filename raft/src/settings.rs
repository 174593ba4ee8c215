//! What a shard's core is set up with.

use std::time::Duration;

use cairn_machine::ShardId;

/// How long nodes wait for each other.
///
/// A follower campaigns when it has not heard from the leader for `election_max` plus a draw between `election_min` and
/// `election_max`: openraft lets the leader's lease, which is `election_max`, run out first. With the defaults a dead leader is
/// replaced some 420 to 480 ms after its last sign of life; one whose connections have ended, right after its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// A leader gives a sign of life this often; whole milliseconds.
    pub heartbeat: Duration,
    /// Shortest draw; more than 1.25 heartbeats.
    pub election_min: Duration,
    /// Longest draw, and the leader's lease.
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

/// Settings of one shard's core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSettings {
    /// Which shard.
    pub shard: ShardId,
    /// How many shards there are: they share the link to each peer.
    pub shards: u16,
    /// How long nodes wait for each other.
    pub timing: Timing,
    /// For so long at most entries are gathered for a follower that no commit waits for, while commits take less than a quarter of it; heartbeats
    /// for one that no read waits for, half as long. Zero: not at all.
    pub trailing_max: Duration,
    /// So many flushed entries stay in the log for followers that are a little behind, unless all members hold them.
    pub log_keep_entries: u64,
    /// About so many bytes of flushed entries stay at most in the log, whatever `log_keep_entries` says.
    pub log_keep_bytes: u64,
    /// For so many bytes of the tables the log keeps 20,000 entries and 64 MiB at least, whatever those two say, as far as the node can afford it.
    pub tables_step_bytes: u64,
    /// At least what was written within this time stays in the log, as far as the two bounds above go; of what is older no more than the tables
    /// weigh.
    pub log_keep_time: Duration,
    /// So many bytes stay in the log while a follower reads them: one that is further behind needs a checkpoint. What is written until it has
    /// that, and has caught up, stays too, as long as the disk has room.
    pub log_behind_bytes_max: u64,
    /// Where the node's log has more segments than this, nothing is kept for single followers: each takes two open files.
    pub log_segments_max: usize,
    /// The same where the node's log has more entries than this: each takes 32 bytes of memory.
    pub log_entries_max: usize,
    /// How often the log is looked over for entries that can go.
    pub upkeep_interval: Duration,
    /// It is also looked over each time that it has grown by so many bytes.
    pub upkeep_bytes: u64,
    /// Peer addresses that are asked for a checkpoint if the tables are lost.
    pub recovery_peers: Vec<String>,
    /// How long peers are asked for it before the last round, behind which the start fails; the time of the first few transfers does not count,
    /// nor that in which the own disk hangs under one.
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
            trailing_max: Duration::from_millis(8),
            log_keep_entries: 20_000,
            log_keep_bytes: 64 * 1024 * 1024,
            // Some forty seconds of a checkpoint.
            tables_step_bytes: 4 * 1024 * 1024 * 1024,
            log_keep_time: Duration::from_secs(15),
            log_behind_bytes_max: 512 * 1024 * 1024,
            log_segments_max: 2_048,
            log_entries_max: 8_000_000,
            upkeep_interval: Duration::from_millis(1_000),
            upkeep_bytes: 4 * 1024 * 1024,
            recovery_peers: Vec::new(),
            recovery_deadline: Duration::from_secs(60),
        }
    }
}
