//! A database of which a call has failed is read as a whole before it is opened again.
//!
//! fjall finds a damaged block when it reads it. A node whose tables are damaged somewhere in the middle stops when a read or a merge comes by
//! there; without a word about it the next start would open the same files, and stop again, for ever. So a mark is left beside the database,
//! and whoever opens it looks at every byte first: what is damaged goes aside and comes back from a peer.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::fjall_engine::compaction::major::is_full_disk;

/// How a call or a merge has failed.
#[derive(Clone, Debug)]
pub(in crate::fjall_engine) struct Failure {
    pub reason: String,
    /// Whether the system has said that there is no room: under a quota, or without inodes, it does so on a disk that looks empty. None: it is not
    /// known, as fjall does not say what has stopped a merge of its own.
    pub is_full_disk: Option<bool>,
}

impl From<fjall::Error> for Failure {
    fn from(error: fjall::Error) -> Self {
        let is_told = !matches!(error, fjall::Error::Poisoned);
        Self { reason: error.to_string(), is_full_disk: is_told.then(|| is_full_disk(&error)) }
    }
}

/// The first merge that has failed, or compaction that has met damage: from then on nothing is ingested or compacted.
#[derive(Default)]
pub(in crate::fjall_engine) struct FirstFailure(OnceLock<(&'static str, Failure)>);

impl FirstFailure {
    pub fn note(&self, operation: &'static str, failure: impl Into<Failure>) {
        self.0.get_or_init(|| (operation, failure.into()));
    }

    /// With the name of what has failed.
    pub fn get(&self) -> Option<(&'static str, Failure)> {
        self.0.get().cloned()
    }
}

/// The mark of one database.
#[derive(Clone)]
pub(in crate::fjall_engine) struct Suspicion {
    mark: PathBuf,
}

impl Suspicion {
    pub fn of(dir: &Path) -> Self {
        Self { mark: dir.with_extension("suspect") }
    }

    pub fn is_raised(&self) -> bool {
        self.mark.exists()
    }

    /// Best effort: without a mark the next failure leaves one.
    pub fn raise(&self) {
        let _ = File::create(&self.mark).and_then(|mark| mark.sync_all());
    }

    /// Best effort: with the mark the next start looks once more.
    pub fn clear(&self) {
        let _ = std::fs::remove_file(&self.mark);
    }
}
