//! WAL errors.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_machine::ShardId;

/// A WAL error. Cheap to clone, so that every waiter on a failed WAL receives the cause.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// An entry is larger than [`super::LogSettings`] allow. Nothing was stored.
    #[error("an entry of {bytes} bytes exceeds the WAL's limit of {bytes_max} bytes")]
    EntryTooLarge {
        /// The payload's length.
        bytes: usize,
        /// The maximum payload length.
        bytes_max: usize,
    },
    /// The call is invalid in the current state of the shard's log. Nothing was stored.
    #[error("shard {shard}: {reason}")]
    Misplaced {
        /// The shard.
        shard: ShardId,
        /// Why the call is invalid.
        reason: String,
    },
    /// The settings are invalid, or [`super::Log::create`] found a WAL that was written to. Nothing was changed.
    #[error("cannot use the WAL in {}: {reason}", dir.display())]
    Unusable {
        /// The WAL's directory.
        dir: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// Corruption. The node must stop. Nothing was changed on disk.
    #[error("{} is corrupt at byte {offset}: {what}{}", file.display(), batches(*expected_batch, *found_batch))]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The byte offset of the corruption.
        offset: u64,
        /// The batch expected at that offset, if known.
        expected_batch: Option<u64>,
        /// The batch found at or after that offset, if any.
        found_batch: Option<u64>,
        /// What is wrong.
        what: String,
    },
    /// The file was written by another version of Cairn, and needs that version to open it.
    #[error("{}: unsupported format version {found}; this build reads version {supported}", file.display())]
    UnsupportedVersion {
        /// The file.
        file: PathBuf,
        /// The file's version.
        found: u8,
        /// The version that this build reads.
        supported: u8,
    },
    /// A disk operation failed. This is fatal: a failed sync is never retried.
    #[error("{}", io_message(operation, file, cause))]
    Io {
        /// The operation.
        operation: &'static str,
        /// The file or directory.
        file: PathBuf,
        /// The underlying error.
        cause: Arc<io::Error>,
    },
    /// An earlier error permanently failed the WAL. The node must stop.
    #[error("the WAL has already failed: {cause}")]
    Broken {
        /// The earlier error.
        cause: Arc<LogError>,
    },
    /// A WAL loop, or a callback that it ran, panicked. The node must stop.
    #[error("the WAL panicked")]
    Panicked,
    /// The WAL was shut down, or its writer was dropped.
    #[error("the WAL has stopped")]
    Stopped,
}

/// Prefixes the operation and path unless the cause already has them. The cause names the path at open time, which differs for a
/// recycled segment.
fn io_message(operation: &str, file: &Path, cause: &io::Error) -> String {
    let (call, cause) = (format!("{operation} {}: ", file.display()), cause.to_string());
    if cause.starts_with(&call) { cause } else { call + &cause }
}

/// The suffix of a corruption message: the batch numbers, if known.
fn batches(expected: Option<u64>, found: Option<u64>) -> String {
    let expected = expected.map(|batch| format!("; expected batch {batch}")).unwrap_or_default();
    let found = found.map(|batch| format!("; found batch {batch}")).unwrap_or_default();
    expected + &found
}

impl LogError {
    pub(super) fn io(operation: &'static str, file: &Path, cause: io::Error) -> Self {
        Self::Io { operation, file: file.to_owned(), cause: Arc::new(cause) }
    }

    /// The error to report when a WAL loop is dropped.
    pub(super) fn of_dropped_loop() -> Self {
        if std::thread::panicking() { Self::Panicked } else { Self::Stopped }
    }

    pub(super) fn is_full_disk(&self) -> bool {
        matches!(self, Self::Io { cause, .. } if crate::fs::is_full_disk(cause))
    }

    /// The error for calls made after this one failed the WAL.
    pub(super) fn for_later_callers(&self) -> Self {
        match self {
            Self::Stopped | Self::Broken { .. } => self.clone(),
            cause => Self::Broken { cause: Arc::new(cause.clone()) },
        }
    }
}
