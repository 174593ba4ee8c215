//! Apply observer: a test hook for comparing how replicas apply the same entry.

use cairn_machine::{Batch, Decision, ShardId};

use crate::entry::EntryId;

/// Is notified after each entry is applied, in order. That includes entries replayed after a restart, but not those covered by an
/// installed checkpoint. It runs on the Raft runtime, so it must be fast.
pub trait AppliedObserver: Send + Sync + 'static {
    /// Called after `entry` was applied.
    fn applied(&self, entry: &AppliedEntry<'_>);
}

/// An applied entry and the state machine's decisions on it.
#[derive(Clone, Debug)]
pub struct AppliedEntry<'a> {
    /// The entry's shard.
    pub shard: ShardId,
    /// The entry's id.
    pub entry: EntryId,
    /// The commands, or `None` if the entry has no batch.
    pub batch: Option<&'a Batch>,
    /// The reply and the changes for each command, in order.
    pub decisions: &'a [Decision],
    /// The hash of all decisions up to this entry.
    pub state_hash: u128,
}
