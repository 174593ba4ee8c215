//! Disks whose free space a test controls.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_node::internals::EngineFactory;
use cairn_storage::fs::{DirLock, DiskSpace, File, Fs, OpenMode};
use cairn_storage::{Engine, EngineError, FjallEngine, FjallSettings};

/// The free space of a disk whose size the test sets.
#[derive(Clone, Debug)]
pub struct FreeSpace {
    pub bytes: Arc<AtomicU64>,
    /// The data directory whose state store counts against it.
    pub dir: Option<PathBuf>,
}

impl FreeSpace {
    fn left(&self) -> u64 {
        let taken = self.dir.as_ref().map_or(0, |dir| bytes_below(&dir.join("tables")));
        self.bytes.load(Ordering::Relaxed).saturating_sub(taken)
    }
}

/// The total size of the files under a directory. Files deleted meanwhile count as 0.
fn bytes_below(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        // Skips fjall's journal, which is preallocated and never written.
        Ok(metadata) if entry.path().extension().is_none() => metadata.len(),
        _ => 0,
    });
    bytes.sum()
}

/// The production engine, with the test's free space.
pub struct SizedFjall {
    pub free_space: FreeSpace,
}

impl EngineFactory for SizedFjall {
    fn set_aside(&self, dir: &Path, settings: FjallSettings, suffix: &str) -> std::io::Result<()> {
        cairn_node::internals::FjallFactory.set_aside(dir, settings, suffix)
    }

    fn remove_set_aside(&self, dir: &Path) -> std::io::Result<()> {
        cairn_node::internals::FjallFactory.remove_set_aside(dir)
    }

    fn open(&self, dir: &Path, _: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        let (engine, _) = FjallEngine::open_or_quarantine(dir, FjallSettings::default())?;
        let free_space = self.free_space.clone();
        Ok(Arc::new(engine.with_free_bytes(move |_| Ok(free_space.left()))))
    }
}

/// A file system with the test's free space.
#[derive(Debug)]
pub struct LimitedFs {
    pub inner: Arc<dyn Fs>,
    pub free_space: FreeSpace,
}

#[async_trait::async_trait]
impl Fs for LimitedFs {
    async fn create_dir_all(&self, dir: &Path) -> std::io::Result<()> {
        self.inner.create_dir_all(dir).await
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> std::io::Result<Arc<dyn File>> {
        self.inner.open(path, mode).await
    }

    async fn list(&self, dir: &Path) -> std::io::Result<Vec<String>> {
        self.inner.list(dir).await
    }

    async fn remove(&self, path: &Path) -> std::io::Result<()> {
        self.inner.remove(path).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.inner.rename(from, to).await
    }

    async fn sync_dir(&self, dir: &Path) -> std::io::Result<()> {
        self.inner.sync_dir(dir).await
    }

    async fn exists(&self, path: &Path) -> std::io::Result<bool> {
        self.inner.exists(path).await
    }

    async fn free_bytes(&self, path: &Path) -> std::io::Result<DiskSpace> {
        let space = self.inner.free_bytes(path).await?;
        Ok(DiskSpace { available: space.available.min(self.free_space.left()), ..space })
    }

    async fn lock_dir(&self, dir: &Path) -> std::io::Result<Box<dyn DirLock>> {
        self.inner.lock_dir(dir).await
    }
}
