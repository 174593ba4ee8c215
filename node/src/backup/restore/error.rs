//! Why a restore failed.

use std::io;
use std::path::{Path, PathBuf};

use cairn_machine::ShardId;
use cairn_storage::log::LogError;
use cairn_storage::{EngineError, StoreError};

use crate::error::IdentityError;
use crate::settings::Problem;

/// Why a restore failed. If it had begun, its directory stays marked as incomplete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The settings are invalid.
    #[error("settings: {}", problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Settings {
        /// All problems found.
        problems: Vec<Problem>,
    },
    /// The data directory cannot be created, locked or written.
    #[error("data directory {}: {error}", dir.display())]
    Directory {
        /// Path of the directory.
        dir: PathBuf,
        /// The OS error.
        error: io::Error,
    },
    /// The data directory holds something. It was not changed.
    #[error("data directory {} is not empty: it contains {found}; restore into a new or empty directory", dir.display())]
    NotEmpty {
        /// Path of the directory.
        dir: PathBuf,
        /// One thing that it holds.
        found: String,
    },
    /// The directory was left by a restore that did not finish. It was not changed.
    #[error("data directory {}: {}", dir.display(), crate::error::RESTORE_INCOMPLETE)]
    Incomplete {
        /// Path of the directory.
        dir: PathBuf,
    },
    /// A directory cannot serve as a survivor, or not together with the others.
    #[error("cannot restore from {}: {reason}", dir.display())]
    Survivor {
        /// Path of the directory.
        dir: PathBuf,
        /// Why, with the remedy.
        reason: String,
    },
    /// A survivor's files are corrupt or incomplete.
    #[error("cannot restore from {}: {reason}; restore without this directory, or from a backup", dir.display())]
    SurvivorDamaged {
        /// Path of the directory.
        dir: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A shard's checkpoint or entries are corrupt or incomplete, or do not give the recorded state.
    #[error("shard {shard} cannot be restored: {reason}")]
    Damaged {
        /// The shard.
        shard: ShardId,
        /// What is wrong.
        reason: String,
    },
    /// The disk is too small.
    #[error("not enough disk space: {bytes} more bytes are needed besides a reserve, and {free_bytes} are free")]
    NoRoom {
        /// The size of what was about to be written.
        bytes: u64,
        /// The bytes available for writing.
        free_bytes: u64,
    },
    /// The identity file cannot be written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The new WAL failed.
    #[error("the WAL failed: {0}")]
    Log(#[from] LogError),
    /// The new engine cannot be opened.
    #[error("cannot open the state store: {0}")]
    Engine(#[from] EngineError),
    /// The new state store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl RestoreError {
    /// Whether other settings or directories could fix this.
    #[must_use]
    pub fn is_of_settings(&self) -> bool {
        matches!(
            self,
            Self::Settings { .. }
                | Self::Directory { .. }
                | Self::NotEmpty { .. }
                | Self::Incomplete { .. }
                | Self::Survivor { .. }
        )
    }

    /// Whether the source is corrupt or incomplete.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::SurvivorDamaged { .. })
    }

    pub(super) fn of_dir(dir: &Path) -> impl Fn(io::Error) -> Self {
        |error| Self::Directory { dir: dir.to_owned(), error }
    }
}
