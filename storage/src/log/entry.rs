//! The WAL's public data types.

use bytes::Bytes;

use crate::EntryId;

/// One entry of a shard's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Its term, leader and index.
    pub id: EntryId,
    /// The payload, which is opaque to the WAL.
    pub payload: Bytes,
}

/// The Raft state of a shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardLogState {
    /// The last saved vote, as encoded by the Raft layer.
    pub vote: Option<Bytes>,
    /// The last entry saved as committed. After a restart it may be an earlier one.
    pub committed: Option<EntryId>,
    /// The last entry that was purged.
    pub purged: Option<EntryId>,
    /// The last entry in the log, or the last purged one if the log is empty.
    pub last: Option<EntryId>,
}

/// A shard whose live entries keep old segments on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The shard.
    pub shard: cairn_machine::ShardId,
    /// The oldest segment that holds one of its live entries.
    pub oldest_segment: u32,
    /// The number of segments started since then.
    pub segments_behind: u32,
}
