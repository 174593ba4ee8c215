//! The state machine's read access to a shard. The state store implements it over memory and disk, and tests over plain maps.

use crate::change::{Head, ShardState, SnapshotRecord, StoredWrite};
use crate::ids::{JournalId, PersistenceId, SaveId, SequenceNumber};

/// A read-only view of a shard's state before a command.
pub trait View {
    /// The error of a failed lookup. The state machine propagates it unchanged.
    type Error;

    /// The shard-wide state.
    fn shard(&self) -> &ShardState;

    /// A journal's head, or `None` if the journal does not exist.
    ///
    /// # Errors
    /// If the lookup fails.
    fn head(&self, persistence_id: &PersistenceId) -> Result<Option<Head>, Self::Error>;

    /// The atomic write whose first sequence number is `first`, or `None` if there is none or it was permanently deleted.
    ///
    /// The body may be omitted if no write being decided has a body of that length, because the state machine only compares it
    /// for equality.
    ///
    /// # Errors
    /// If the lookup fails.
    fn stored_write(&self, journal: JournalId, first: SequenceNumber) -> Result<Option<StoredWrite>, Self::Error>;

    /// The [`write_digest`](crate::Repair::write_digest) of any repair in `first..=last`. No number in that range is permanently
    /// deleted.
    ///
    /// # Errors
    /// If the lookup fails.
    fn repaired_digest(
        &self,
        journal: JournalId,
        first: SequenceNumber,
        last: SequenceNumber,
    ) -> Result<Option<u128>, Self::Error>;

    /// The snapshot at one sequence number. Its payload, metadata and writer may be omitted, because the state machine does not
    /// read them.
    ///
    /// # Errors
    /// If the lookup fails.
    fn snapshot(&self, journal: JournalId, sequence_number: SequenceNumber) -> Result<Option<SnapshotRecord>, Self::Error>;

    /// Whether any chunk exists under `save_id`, of either a saved snapshot or an upload.
    ///
    /// # Errors
    /// If the lookup fails.
    fn has_chunks(&self, journal: JournalId, save_id: SaveId) -> Result<bool, Self::Error>;

    /// The journal's snapshots in `from..=to`, in ascending order. Fields may be omitted as in [`Self::snapshot`].
    ///
    /// # Errors
    /// If the lookup fails.
    fn snapshots(&self, journal: JournalId, from: SequenceNumber, to: SequenceNumber)
    -> Result<Vec<SnapshotRecord>, Self::Error>;
}
