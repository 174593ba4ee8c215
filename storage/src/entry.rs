//! The Raft log entry id, shared by the WAL, the state store and the Raft layer.

use std::fmt;

/// Identifies an entry in a shard's Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// The term in which it was proposed.
    pub term: u64,
    /// The leader of that term.
    pub leader: u64,
    /// Its index in the shard's log. Indexes are dense.
    pub index: u64,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.term, self.leader, self.index)
    }
}
