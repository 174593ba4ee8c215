//! A batch: the commands of one Raft entry, with the leader's timestamp and the state machine version that applies to them.

use bytes::Bytes;

use crate::codec::DecodeError;
use crate::command::Command;
use crate::ids::Timestamp;

/// The newest state machine version that this build applies. Version 2 added imports, [records](crate::PutRecord),
/// [repairs and undeletes](crate::Revise), and the [audit trail](crate::Audit). Version 3 added undeletes that no late deletion can
/// undo, deletions that store their audit entry, and [source offsets](crate::SourcedWrite).
pub const STATE_MACHINE_VERSION: u16 = 3;

/// From this version on, only [`FinishUpgrade`](crate::FinishUpgrade) raises a shard's version. Any command raises it to an earlier one.
pub const FIRST_FINISHED_VERSION: u16 = 3;

/// The commands of one Raft entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The leader's wall clock time when the batch was formed.
    pub moment: Timestamp,
    /// The commands, in order. Each sees the effects of the earlier ones.
    pub commands: Vec<Command>,
}

impl Batch {
    /// The oldest state machine version that applies all its commands. Persisted in its entry.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.commands.iter().map(Command::version).fold(1, u16::max)
    }

    /// Encodes the batch. The same bytes go to the log, the other replicas and the state store.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.encode_with_header(&[])
    }

    /// Like [`Self::encode`], but prefixed with `header`, which saves the log a copy.
    #[must_use]
    pub fn encode_with_header(&self, header: &[u8]) -> Bytes {
        crate::codec::encode_batch(header, self)
    }

    /// Decodes a batch without copying: the bodies of its atomic writes are slices of `bytes`.
    ///
    /// # Errors
    /// [`DecodeError::UnknownStateMachine`] for an unsupported version, otherwise [`DecodeError::Malformed`]. Both are fatal to the
    /// node, because an accepted entry must never be skipped.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        crate::codec::decode_batch(bytes)
    }
}
