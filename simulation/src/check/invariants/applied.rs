//! The result of each entry on the node that applied it first. All other nodes must match it.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use cairn_machine::{Reply, ShardId, WriteOutcome};
use cairn_node::internals::{AppliedEntry, EntryId};
use xxhash_rust::xxh3::Xxh3;

use super::Ballot;

/// Applied entries by shard and index.
pub(super) type AppliedEntries = BTreeMap<(ShardId, u64), Applied>;

/// An entry as a node applied it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Applied {
    pub node: u64,
    pub shard: ShardId,
    pub entry: EntryId,
    /// Upper bound on the ballot of the leader that committed it.
    pub under: Ballot,
    /// Hash of all decisions up to this one.
    pub state_hash: u128,
    /// Hash of the replies to its callers.
    pub replies_hash: u64,
    /// The highest position at which it acknowledged an atomic write, or 0.
    pub position: u64,
}

impl Applied {
    pub fn new(node: u64, entry: &AppliedEntry<'_>, under: Ballot) -> Self {
        let mut replies = Hashing(Xxh3::new());
        for decision in entry.decisions {
            let _ = write!(replies, "{:?};", decision.reply);
        }
        let (shard, state_hash, replies_hash) = (entry.shard, entry.state_hash, replies.0.digest());
        let position = entry.decisions.iter().map(|decision| position(&decision.reply)).max().unwrap_or(0);
        Self { node, shard, entry: entry.entry, under, state_hash, replies_hash, position }
    }
}

fn position(reply: &Reply) -> u64 {
    let Reply::Write(reply) = reply else { return 0 };
    let positions = reply.outcomes.iter().map(|outcome| match outcome {
        WriteOutcome::Stored { position, .. } => position.0,
        WriteOutcome::Refused(_) => 0,
    });
    positions.max().unwrap_or(0)
}

/// Hashes what is formatted into it.
struct Hashing(Xxh3);

impl fmt::Write for Hashing {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.update(text.as_bytes());
        Ok(())
    }
}
