//! Read progress counters for disk stall detection: the disk has stalled if reads are in progress and none completes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Progress counters for one kind of read. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ReadTracker(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    started: AtomicU64,
    ended: AtomicU64,
}

/// A sample of the counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadProgress {
    /// Whether any read is in progress.
    pub is_in_progress: bool,
    /// The number of reads and read steps that have ended, successfully or not.
    pub ended: u64,
}

/// A guard for a read in progress. Dropping it ends the read.
#[derive(Debug)]
pub struct ReadGuard(ReadTracker);

impl ReadTracker {
    /// Records the start of a read.
    #[must_use]
    pub fn begin(&self) -> ReadGuard {
        self.0.started.fetch_add(1, Ordering::AcqRel);
        ReadGuard(self.clone())
    }

    /// Records one completed step of a long read.
    pub(crate) fn record_step(&self) {
        self.0.started.fetch_add(1, Ordering::AcqRel);
        self.0.ended.fetch_add(1, Ordering::AcqRel);
    }

    /// Samples the counters.
    #[must_use]
    pub fn progress(&self) -> ReadProgress {
        let ended = self.0.ended.load(Ordering::Acquire);
        ReadProgress { is_in_progress: self.0.started.load(Ordering::Acquire) > ended, ended }
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        self.0.0.ended.fetch_add(1, Ordering::AcqRel);
    }
}
