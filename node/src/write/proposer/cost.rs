//! The cost of a command: the work that it causes on every replica, as the size of an equally slow plain write.
//!
//! Size alone is a poor measure. A tag takes a few bytes in a request, but becomes a row of its own in the state store.

use cairn_machine::limits::BATCH_BYTES_TARGET;
use cairn_machine::{AtomicWrite, Command, DeleteSnapshots, Revision};

use super::{Item, Target};

/// Commands up to this cost are [`Class::Small`].
pub(super) const SMALL_MAX: usize = 16 * 1024;
/// Commands up to this cost are [`Class::Medium`].
pub(super) const MEDIUM_MAX: usize = BATCH_BYTES_TARGET / 4;

// The first two cover the state store's memory estimates, so that a cost can be compared with the space left in the memtables. A
// tag is charged as one that its memtable has not seen yet.
const ATOMIC_WRITE: usize = 240;
const TAG: usize = 192;
const EVENT: usize = 16;
const DELETED_SNAPSHOT: usize = 512;
/// The assumed snapshot count of a journal when it is unknown.
const SNAPSHOTS_ASSUMED: u32 = 64;

/// Commands of a cheaper class overtake those of a costlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Never waits for a flush, and is never rejected for its cost.
    Small,
    /// Shares a batch's budget with small commands.
    Medium,
    /// A batch holds a few of them, or a single one of any cost.
    Large,
}

impl Class {
    pub(super) fn of(cost: usize) -> Self {
        match cost {
            _ if cost <= SMALL_MAX => Self::Small,
            _ if cost <= MEDIUM_MAX => Self::Medium,
            _ => Self::Large,
        }
    }
}

/// A command's cost, which includes its size.
pub(super) fn of(item: &Item, target: &dyn Target) -> usize {
    item.bytes
        + match &item.command {
            Command::Write(write) => write.atomic_writes.iter().map(of_atomic_write).sum(),
            Command::SourcedWrite(sourced) => sourced.write.atomic_writes.iter().map(of_atomic_write).sum(),
            Command::DeleteSnapshots(DeleteSnapshots { persistence_id, criteria, .. }) => {
                let numbers = criteria.sequence_number_max.0.saturating_sub(criteria.sequence_number_min.0).saturating_add(1);
                let deleted_max = numbers.min(target.cached_snapshot_count(persistence_id).unwrap_or(SNAPSHOTS_ASSUMED).into());
                deleted_max as usize * DELETED_SNAPSHOT
            }
            Command::Revise(revise) => match revise.revision {
                Revision::DeleteSnapshots { count, .. } => count as usize * DELETED_SNAPSHOT,
                Revision::Repair(_) | Revision::Undelete { .. } | Revision::DeleteEvents { .. } => 0,
            },
            Command::Claim(_)
            | Command::DeleteTo(_)
            | Command::SnapshotChunk(_)
            | Command::AbortUpload(_)
            | Command::MarkSource(_)
            | Command::SaveSnapshot(_)
            | Command::DeleteSnapshot(_)
            | Command::PutRecord(_)
            | Command::FinishUpgrade(_)
            | Command::Audit(_) => 0,
        }
}

fn of_atomic_write(write: &AtomicWrite) -> usize {
    ATOMIC_WRITE + write.count() as usize * EVENT + write.tag_count() * TAG
}
