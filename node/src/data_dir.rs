//! The layout of a data directory, and its small text files: identity, peer hints, the files of discovery, and markers.

pub(crate) mod candidate;
pub(crate) mod checksummed_file;
pub(crate) mod cluster_id;
pub(crate) mod cluster_name;
pub(crate) mod engine;
pub(crate) mod founders;
pub(crate) mod identity;
pub(crate) mod old_files;
pub(crate) mod owner;
pub(crate) mod peer_hints;
pub(crate) mod quarantine;
pub(crate) mod restore_marker;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_storage::fs::{DirLock, Fs, make_dir};

use crate::error::StartError;

/// The directory that `mkfs` creates on a new volume.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// Creates and locks the data directory of a node that is about to start.
pub(crate) async fn lock(fs: &dyn Fs, dir: &Path) -> Result<Arc<dyn DirLock>, StartError> {
    let unusable = StartError::of_dir(dir);
    make_dir(fs, dir).await.map_err(&unusable)?;
    let lock = fs.lock_dir(dir).await.map_err(&unusable)?;
    if restore_marker::exists(fs, dir).await.map_err(unusable)? {
        return Err(StartError::RestoreIncomplete { dir: dir.to_owned() });
    }
    Ok(lock.into())
}

/// The WAL directory.
pub(crate) fn log_dir(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// The state store directory.
pub(crate) fn store_dir(dir: &Path) -> PathBuf {
    dir.join("tables")
}
