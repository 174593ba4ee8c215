//! A file system that discards every change, for reading a survivor's WAL.
//!
//! WAL recovery rewrites the last batch as it was, and zeroes what follows it. No entry is read from there, so the entries are the
//! same without those writes.

use std::io;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_storage::fs::{DirLock, DiskSpace, File, Fs, OpenMode};

#[derive(Debug)]
pub(super) struct ReadOnlyFs(pub Arc<dyn Fs>);

#[derive(Debug)]
struct ReadOnlyFile(Arc<dyn File>);

#[async_trait]
impl Fs for ReadOnlyFs {
    async fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn open(&self, path: &Path, _: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(ReadOnlyFile(self.0.open(path, OpenMode::Read).await?)))
    }

    async fn read_once(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        self.0.read_once(path, offset, len).await
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir).await
    }

    async fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.exists(path).await
    }

    async fn free_bytes(&self, path: &Path) -> io::Result<DiskSpace> {
        self.0.free_bytes(path).await
    }

    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.0.lock_dir_read_only(dir).await
    }
}

#[async_trait]
impl File for ReadOnlyFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.0.read_at(offset, len).await
    }

    async fn write_at(&self, _: u64, _: Bytes) -> io::Result<()> {
        Ok(())
    }

    async fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    async fn len(&self) -> io::Result<u64> {
        self.0.len().await
    }

    async fn set_len(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
}
