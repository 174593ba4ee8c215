//! Takes over an empty data directory for a restore.

use std::path::Path;
use std::sync::Arc;

use cairn_storage::fs::{DirLock, Fs, LOCK_NAME, make_dir};

use super::RestoreError;
use crate::data_dir::{LOST_AND_FOUND, candidate, log_dir, restore_marker, store_dir};

/// Creates and locks the directory, and marks it as incomplete.
pub(super) async fn claim(fs: &dyn Fs, dir: &Path) -> Result<Arc<dyn DirLock>, RestoreError> {
    let unusable = RestoreError::of_dir(dir);
    make_dir(fs, dir).await.map_err(&unusable)?;
    // Before locking too, because that creates a file. A running restore holds the lock, and must not be reported as abandoned.
    if !fs.exists(&dir.join(LOCK_NAME)).await.map_err(&unusable)? {
        check_empty(fs, dir).await?;
    }
    let lock = fs.lock_dir(dir).await.map_err(&unusable)?;
    check_empty(fs, dir).await?;
    // Left by a node that waited here. The lock shows that it has stopped, and creating the marker syncs the deletion.
    for name in fs.list(dir).await.map_err(&unusable)?.iter().filter(|name| candidate::is_file(name)) {
        fs.remove(&dir.join(name)).await.map_err(&unusable)?;
    }
    restore_marker::create(fs, dir).await.map_err(unusable)?;
    Ok(lock.into())
}

/// `log` and `tables` may exist if they are empty, because they can be symlinks or mount points.
async fn check_empty(fs: &dyn Fs, dir: &Path) -> Result<(), RestoreError> {
    let unusable = RestoreError::of_dir(dir);
    if restore_marker::exists(fs, dir).await.map_err(&unusable)? {
        return Err(RestoreError::Incomplete { dir: dir.to_owned() });
    }
    for name in fs.list(dir).await.map_err(unusable)? {
        let path = dir.join(&name);
        let is_harmless = if path == log_dir(dir) || path == store_dir(dir) {
            fs.list(&path).await.is_ok_and(|names| names.iter().all(|name| name == LOST_AND_FOUND))
        } else {
            name == LOCK_NAME || name == LOST_AND_FOUND || candidate::is_file(&name)
        };
        if !is_harmless {
            return Err(RestoreError::NotEmpty { dir: dir.to_owned(), found: format!("{name:?}") });
        }
    }
    Ok(())
}
