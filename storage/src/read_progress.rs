//! Counts reads of a disk, for whoever looks on: where some have begun and none ends, the disk hangs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The count of one kind of reads; clones share it.
#[derive(Clone, Debug, Default)]
pub struct Reads(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// The count at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadsProgress {
    /// Whether any read is under way.
    pub is_under_way: bool,
    /// How many have ended, however; or steps of them.
    pub ended: u64,
}

/// A read that is under way; it has ended when this is dropped.
#[derive(Debug)]
pub struct UnderWay(Reads);

impl Reads {
    /// One more read begins.
    #[must_use]
    pub fn begin(&self) -> UnderWay {
        self.0.begun.fetch_add(1, Ordering::AcqRel);
        UnderWay(self.clone())
    }

    /// A read that is made of many has got one step further.
    pub fn note_step(&self) {
        self.0.begun.fetch_add(1, Ordering::AcqRel);
        self.0.ended.fetch_add(1, Ordering::AcqRel);
    }

    /// How far they are.
    #[must_use]
    pub fn progress(&self) -> ReadsProgress {
        let ended = self.0.ended.load(Ordering::Acquire);
        ReadsProgress { is_under_way: self.0.begun.load(Ordering::Acquire) > ended, ended }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.0.ended.fetch_add(1, Ordering::AcqRel);
    }
}
