//! State machine replies.
//!
//! A rejection ([`Refusal`]) is a normal reply. It means that this command had no effect. A duplicate of the command is decided
//! separately.

use smallvec::SmallVec;

use crate::event::Invalid;
use crate::ids::{Position, SaveNumber, SequenceNumber, Timestamp, WriterEpoch, WriterId};

/// The reply to one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The reply to a write.
    Write(Written),
    /// The reply to a claim.
    Claim(Result<ClaimReply, Refusal>),
    /// The reply to an event deletion.
    DeleteTo(Result<DeleteReply, Refusal>),
    /// The reply to a snapshot chunk: the number of chunks received so far.
    SnapshotChunk(Result<u32, Refusal>),
    /// The reply to an upload abort. It succeeds whether or not the upload existed.
    AbortUpload,
    /// The reply to a snapshot save.
    SaveSnapshot(Result<SaveReply, Refusal>),
    /// The reply to either kind of snapshot deletion.
    DeleteSnapshots(Result<DeleteSnapshotsReply, Refusal>),
    /// The reply to a change of a record, to an operator's change, to an audit entry, or to the end of an upgrade.
    Record(RecordReply),
}

/// The result of a compare-and-set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordReply {
    /// The change is stored, by this attempt or an earlier command.
    Stored,
    /// Rejected: the record or the journal is not as the sender read it.
    Changed,
    /// Rejected: the shard has no room for another record.
    Full,
}

/// A [`WriteReply`] as the state machine builds it. Nearly always there is one outcome, which needs no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// See [`WriteReply::highest`].
    pub highest: SequenceNumber,
    /// See [`WriteReply::check`]. Boxed to keep every reply small.
    pub check: Option<Box<Refusal>>,
    /// See [`WriteReply::outcomes`].
    pub outcomes: SmallVec<WriteOutcome, 1>,
}

impl From<Written> for WriteReply {
    fn from(Written { highest, check, outcomes }: Written) -> Self {
        Self { highest, check: check.map(|refusal| *refusal), outcomes: outcomes.into_vec() }
    }
}

/// The reply to a write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the write may have been rejected: see `all_stored`"]
pub struct WriteReply {
    /// The journal's highest sequence number after this command.
    pub highest: SequenceNumber,
    /// Why the check failed. Only set for a write without atomic writes.
    pub check: Option<Refusal>,
    /// One outcome per atomic write, in order.
    pub outcomes: Vec<WriteOutcome>,
}

impl WriteReply {
    /// Returns the journal's highest sequence number if nothing was rejected.
    ///
    /// # Errors
    /// The first rejection. The atomic writes before it are stored, and some after it may be.
    pub fn all_stored(self) -> Result<SequenceNumber, Refusal> {
        let refused = self.outcomes.into_iter().find_map(|outcome| match outcome {
            WriteOutcome::Refused(refusal) => Some(refusal),
            WriteOutcome::Stored { .. } => None,
        });
        self.check.or(refused).map_or(Ok(self.highest), Err)
    }
}

/// The outcome of one atomic write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// Stored by this attempt or an earlier one. A retry gets the original values.
    Stored {
        /// The journal's highest sequence number before this atomic write.
        previous: SequenceNumber,
        /// The position of the first event. The other events have consecutive positions.
        position: Position,
        /// When the write was stored.
        timestamp: Timestamp,
    },
    /// Rejected: this attempt did not store it.
    Refused(Refusal),
}

/// Why a command was rejected. A rejected command has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The sequence numbers are used by another write, or the highest sequence number does not equal `after`.
    Conflict {
        /// The journal's highest sequence number.
        highest: SequenceNumber,
        /// The journal's current writer.
        writer: WriterId,
        /// The journal's writer epoch.
        epoch: WriterEpoch,
    },
    /// A newer writer has taken over the journal.
    Fenced {
        /// The journal's writer epoch.
        epoch: WriterEpoch,
        /// The journal's current writer.
        writer: WriterId,
        /// The journal's highest sequence number.
        highest: SequenceNumber,
    },
    /// The epoch that a claim read is not the journal's current epoch, or another command has an epoch that the journal never
    /// issued.
    EpochMoved {
        /// The journal's writer epoch.
        epoch: WriterEpoch,
        /// The journal's current writer.
        writer: WriterId,
    },
    /// This attempt was not applied. An earlier attempt may have been, but its outcome can no longer be determined.
    Forgotten,
    /// Another snapshot was saved at this sequence number after this save began.
    Overtaken {
        /// The journal's save count. It includes no attempt of this save, so the save can be retried with it as `saves_read`.
        saves: SaveNumber,
    },
    /// The deletion may have been sent before an undelete, which it would undo.
    Undeleted,
    /// Snapshot chunks are missing, or do not match the declared count and size.
    UploadIncomplete {
        /// The number of chunks received.
        chunks: u32,
    },
    /// A snapshot quota is exceeded.
    TooMany {
        /// The quota.
        what: TooMany,
    },
    /// Invalid input. The state machine returns this for a reused save id. A client returns it for an invalid atomic write among
    /// valid ones that it sends.
    Invalid(Invalid),
}

/// A snapshot quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TooMany {
    /// Snapshot uploads in progress in the shard. Retry later.
    Uploads,
    /// Snapshots of one persistence id. Delete older snapshots.
    Snapshots,
    /// The size of one snapshot.
    SnapshotBytes,
}

/// A granted claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimReply {
    /// The writer's new epoch.
    pub epoch: WriterEpoch,
    /// The journal's highest sequence number.
    pub highest: SequenceNumber,
}

/// The result of an event deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteReply {
    /// The journal's delete watermark.
    pub deleted_to: SequenceNumber,
    /// The journal's highest sequence number, which a deletion never changes.
    pub highest: SequenceNumber,
}

/// The result of a snapshot save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SaveReply {
    /// The snapshot's timestamp: the caller's, or the cluster's time in milliseconds since the Unix epoch.
    pub timestamp: i64,
    /// The ordinal of this save among all saves of the journal.
    pub save_number: SaveNumber,
}

/// The result of a snapshot deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteSnapshotsReply {
    /// The number of snapshots that this attempt deleted. A retry counts only those that remained.
    pub deleted: u64,
}
