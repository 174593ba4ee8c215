//! Verify marker: after an engine error, a marker file makes the next start verify the checksum of every file.
//!
//! fjall detects a corrupt block only when a read or a compaction reaches it, and the node then stops. Without the marker, each
//! restart would open the same files and stop again. With it, the corrupt database is quarantined and fetched again from a peer.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::fjall_engine::compaction::major::is_full_disk;

/// A failed engine call or compaction.
#[derive(Clone, Debug)]
pub(in crate::fjall_engine) struct Failure {
    pub reason: String,
    /// Whether the OS reported a full disk. A quota or inode exhaustion causes that even when the disk appears to have space.
    /// `None` if unknown, because fjall does not expose why its own compaction failed.
    pub is_full_disk: Option<bool>,
}

impl From<fjall::Error> for Failure {
    fn from(error: fjall::Error) -> Self {
        let is_known = !matches!(error, fjall::Error::Poisoned);
        Self { reason: error.to_string(), is_full_disk: is_known.then(|| is_full_disk(&error)) }
    }
}

/// The first failed background compaction, or the first corruption that a major compaction found. Once set, it blocks all
/// ingestions and compactions.
#[derive(Default)]
pub(in crate::fjall_engine) struct FirstFailure(OnceLock<(&'static str, Failure)>);

impl FirstFailure {
    pub fn record(&self, operation: &'static str, failure: impl Into<Failure>) {
        self.0.get_or_init(|| (operation, failure.into()));
    }

    /// Returns the operation name and the failure.
    pub fn get(&self) -> Option<(&'static str, Failure)> {
        self.0.get().cloned()
    }
}

/// The marker file of one database.
#[derive(Clone)]
pub(in crate::fjall_engine) struct VerifyMarker {
    file: PathBuf,
}

impl VerifyMarker {
    pub fn of(dir: &Path) -> Self {
        Self { file: dir.with_extension("suspect") }
    }

    pub fn is_set(&self) -> bool {
        self.file.exists()
    }

    /// Best effort: if this fails, the next engine error sets the marker.
    pub fn set(&self) {
        let _ = File::create(&self.file).and_then(|file| file.sync_all());
    }

    /// Best effort: if this fails, the next start verifies again.
    pub fn clear(&self) {
        let _ = std::fs::remove_file(&self.file);
    }
}
