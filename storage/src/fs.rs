//! File system abstraction: a small async trait, so that a simulated disk can lose, tear or corrupt writes, fail, fill up or be
//! slow.
//!
//! Invariants
//! - Data survives a crash once [`File::sync_data`] has succeeded. Any subset of unsynced writes may survive.
//! - A directory entry survives a crash once [`Fs::sync_dir`] of its directory has succeeded.
//! - Every error from a real disk includes the operation and the path in its text.

use std::io;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

mod memory;
mod os;

pub use memory::MemoryFs;
pub use os::OsFs;
pub(crate) use os::{create_private_dir, disk_space, make_new_files_private, make_private};

/// The file that [`Fs::lock_dir`] may create in the directory.
pub const LOCK_NAME: &str = "LOCK";

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Opens a file for reading and writing. Creates it if it is missing, and does not truncate it.
    Create,
}

/// The capacity and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The capacity, in bytes.
    pub total: u64,
    /// The bytes available to this process.
    pub available: u64,
}

/// An exclusive lock on a directory, released on drop.
pub trait DirLock: Send + Sync + std::fmt::Debug {}

/// An open file with positional reads and writes.
#[expect(clippy::len_without_is_empty, reason = "no caller needs is_empty")]
#[async_trait]
pub trait File: Send + Sync + std::fmt::Debug {
    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes>;
    /// Writes all of `bytes` at `offset`, extending the file if needed.
    async fn write_at(&self, offset: u64, bytes: Bytes) -> io::Result<()>;
    /// Makes the file's data and length durable.
    async fn sync_data(&self) -> io::Result<()>;
    /// The length in bytes.
    async fn len(&self) -> io::Result<u64>;
    /// Truncates the file or extends it with zeros.
    async fn set_len(&self, len: u64) -> io::Result<()>;
}

/// A file system.
#[async_trait]
pub trait Fs: Send + Sync + std::fmt::Debug + 'static {
    /// Whether files persist after the process exits. `None` if that does not apply, as on a simulated disk.
    fn is_persistent(&self) -> Option<bool> {
        None
    }
    /// Creates a directory and its missing ancestors. [`make_dir`] also makes them durable.
    async fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Closes an existing directory to other users, which also protects the files of earlier releases. A directory of another
    /// owner, such as the root of a volume, stays as it is.
    async fn make_private(&self, _dir: &Path) {}
    /// Opens a file. A new one is accessible only to its owner.
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Like [`File::read_at`], for a file that is not open. The real file system holds a descriptor only during the system calls,
    /// so waiting callers use none.
    async fn read_once(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        self.open(path, OpenMode::Read).await?.read_at(offset, len).await
    }
    /// Lists the names in a directory, sorted. Names that are not valid Unicode are omitted.
    async fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Removes a file.
    async fn remove(&self, path: &Path) -> io::Result<()>;
    /// Renames a file, replacing any file at `to`.
    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Makes a directory's entries durable.
    async fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Whether a file or directory exists at `path`.
    async fn exists(&self, path: &Path) -> io::Result<bool>;
    /// The capacity and free space of the file system that holds `path`.
    async fn free_bytes(&self, path: &Path) -> io::Result<DiskSpace>;
    /// Locks a directory exclusively. Fails with [`io::ErrorKind::WouldBlock`] if it is already locked.
    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>>;
    /// Like [`Self::lock_dir`], for a directory that must not be modified and may be on a read-only disk.
    async fn lock_dir_read_only(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.lock_dir(dir).await
    }
}

/// Reads a whole file of at most `bytes_max` bytes.
///
/// # Errors
/// If it cannot be read, or is longer ([`io::ErrorKind::InvalidData`]).
pub async fn read_file(fs: &dyn Fs, path: &Path, bytes_max: usize) -> io::Result<Bytes> {
    let file = fs.open(path, OpenMode::Read).await?;
    let len = usize::try_from(file.len().await?).unwrap_or(usize::MAX);
    if len > bytes_max {
        let text = format!("read {}: the file has {len} bytes, but the limit is {bytes_max}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    file.read_at(0, len).await
}

/// Replaces the file at `path` atomically. A crash leaves either the old or the new content, and the new content is durable on
/// return.
///
/// # Errors
/// Any I/O error. A sibling file with the suffix `.tmp` may be left behind.
pub async fn write_file_atomically(fs: &dyn Fs, path: &Path, bytes: Bytes) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".tmp");
    let temp_path = Path::new(&temp_path);
    let file = fs.open(temp_path, OpenMode::Create).await?;
    file.set_len(0).await?;
    file.write_at(0, bytes).await?;
    file.sync_data().await?;
    drop(file);
    fs.rename(temp_path, path).await?;
    fs.sync_dir(parent(path)).await
}

/// Whether the error means that the disk is full or the quota is exceeded.
pub(crate) fn is_full_disk(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The directory that contains `path`. The root is its own parent.
pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        None => path,
        Some(ancestor) if ancestor.as_os_str().is_empty() => Path::new("."),
        Some(ancestor) => ancestor,
    }
}

/// Creates a directory and its missing ancestors. They are durable on return.
///
/// # Errors
/// Any I/O error.
pub async fn make_dir(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let mut to_sync = vec![(dir, fs.exists(dir).await?)];
    for ancestor in dir.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        if to_sync.last().is_some_and(|(_, existed)| *existed) {
            break;
        }
        to_sync.push((ancestor, fs.exists(ancestor).await?));
    }
    // Top down, syncing each before creating the next. After an interrupted call, only the deepest existing directory can then be
    // unsynced, so the loop starts with it.
    for (dir, existed) in to_sync.into_iter().rev() {
        fs.create_dir_all(dir).await?;
        if dir.parent().is_none() {
            continue;
        }
        match fs.sync_dir(parent(dir)).await {
            // The directory already existed, and its parent is inaccessible or on a read-only image that does not support fsync.
            Err(error) if existed && matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | InvalidInput) => {}
            synced => synced?,
        }
    }
    Ok(())
}

/// Adds the operation and the path to an error's text.
fn in_context(error: &io::Error, operation: &str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("{operation} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
