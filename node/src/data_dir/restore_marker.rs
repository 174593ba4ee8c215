//! Restore marker (the file `restoring`): keeps a partly restored data directory from starting as a node. Only its presence counts.
//!
//! Invariant: it is durable before the restore writes anything else, and is removed after everything else is durable.

use std::io;
use std::path::Path;

use cairn_storage::fs::{Fs, OpenMode};

const FILE: &str = "restoring";

pub(crate) async fn exists(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
    fs.exists(&dir.join(FILE)).await
}

pub(crate) async fn create(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    fs.open(&dir.join(FILE), OpenMode::Create).await?.sync_data().await?;
    fs.sync_dir(dir).await
}

pub(crate) async fn remove(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    fs.remove(&dir.join(FILE)).await?;
    fs.sync_dir(dir).await
}
