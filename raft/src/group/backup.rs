//! What a backup needs from a shard: its committed entries, and a hold that keeps them in the log until they are archived.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use cairn_storage::log::{LogEntry, LogError};

use super::log_compaction::is_under_pressure;
use super::{Group, Inner};

/// The entries that a backup has not stored yet.
#[derive(Default)]
pub(super) struct BackupHold(Mutex<Hold>);

#[derive(Clone, Copy, Default)]
struct Hold {
    from: Option<u64>,
    bytes_max: u64,
}

impl BackupHold {
    /// The first entry that a backup needs, if there is a backup.
    pub(super) fn from(&self) -> Option<u64> {
        self.lock().from
    }

    fn lock(&self) -> MutexGuard<'_, Hold> {
        self.0.lock().expect("lock is not poisoned")
    }
}

/// The first entry that the log keeps for a backup, within the hold's size limit and the WAL's.
pub(super) fn held_from(inner: &Inner) -> Option<u64> {
    let (from, bytes_max) = (inner.backup_hold.from()?, inner.backup_hold.lock().bytes_max);
    let may_hold = bytes_max > 0 && !is_under_pressure(inner);
    may_hold.then(|| from.max(inner.meter.keep_from(bytes_max).unwrap_or(0)))
}

impl Group {
    /// Keeps the entries from index `from` in this replica's log, but only the newest `bytes_max` bytes of them, and none while
    /// the WAL is short of disk space, file descriptors or memory. `None` ends the hold. A restart ends it too.
    pub fn hold_log(&self, from: Option<u64>, bytes_max: u64) {
        *self.inner.backup_hold.lock() = Hold { from, bytes_max };
    }

    /// The applied index, if every entry up to it that this replica's log still has is committed.
    ///
    /// Returns `None` between the installation of a checkpoint and the purge that follows it. The log may then have a deposed
    /// leader's entries below the applied index.
    #[must_use]
    pub fn applied_in_log(&self) -> Option<u64> {
        let applied = self.inner.store.applied()?;
        // By Log Matching, a log that has the applied entry has no other history before it.
        (self.inner.log.entry_id(applied.index) == Some(applied)).then_some(applied.index)
    }

    /// Reads the entries of `range` that this replica's log has, up to `bytes_max` but at least one. They are committed only up
    /// to [`Self::applied_in_log`].
    ///
    /// # Errors
    /// If the WAL is corrupt, has failed or is stopping.
    pub async fn read_log(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogEntry>, LogError> {
        self.inner.log.read(range, bytes_max).await
    }
}
