//! Disks on which directory operations fail with ENOSPC, as on copy-on-write file systems, and disks that misreport their free
//! space.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;

use super::*;
use crate::fs::{DirLock, DiskSpace, File};

/// A disk on which selected directory operations fail with ENOSPC.
#[derive(Clone, Debug, Default)]
struct FullDisk {
    real: MemoryFs,
    failing: Arc<Failing>,
    /// Overrides the reported space.
    reported_space: Option<DiskSpace>,
}

#[derive(Debug, Default)]
struct Failing {
    removals: AtomicBool,
    renames: AtomicBool,
    syncs: AtomicBool,
}

fn full_if(failing: &AtomicBool) -> io::Result<()> {
    if failing.load(Ordering::SeqCst) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

#[async_trait]
impl Fs for FullDisk {
    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.real.create_dir_all(dir).await
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.real.open(path, mode).await
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.real.list(dir).await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        full_if(&self.failing.removals)?;
        self.real.remove(path).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        full_if(&self.failing.renames)?;
        self.real.rename(from, to).await
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        full_if(&self.failing.syncs)?;
        self.real.sync_dir(dir).await
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        self.real.exists(path).await
    }

    async fn free_bytes(&self, path: &Path) -> io::Result<DiskSpace> {
        match self.reported_space {
            Some(space) => Ok(space),
            None => self.real.free_bytes(path).await,
        }
    }

    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.real.lock_dir(dir).await
    }
}

async fn start_on(fs: &FullDisk) -> Running {
    Log::create(fs, Path::new(DIR)).await.expect("create");
    let (log, writer, _) = Log::open(Arc::new(fs.clone()), PathBuf::from(DIR), small()).await.expect("open");
    Running { log, writer: tokio::spawn(writer.run()) }
}

/// Keeps the disk full until the preallocator has hit the error.
async fn while_disk_full(running: &Running, failing: &AtomicBool, trigger: impl Future<Output = ()>) {
    failing.store(true, Ordering::SeqCst);
    trigger.await;
    until("the disk is full", || running.log.shared.lock().disk_full).await;
    failing.store(false, Ordering::SeqCst);
}

/// Checks that the WAL keeps working on recycled segments, and reopens.
async fn assert_continues(fs: &FullDisk, running: Running, from: u64) {
    let a = running.log.shard(A);
    for index in from..from + 60 {
        append(&a, entries(1, index..index + 1, 300)).await.expect("append");
        a.purge(id(1, index - 1)).await.expect("purge");
    }
    until("freed files are gone", || running.log.shared.lock().freed.len() <= 1).await;
    running.kill().await;
    let (log, _writer, _) = open(&fs.real, small()).await.expect("no segment is missing");
    assert_eq!(content(&log, A).await.expect("read").entries, entries(1, from + 59..from + 60, 300));
}

#[tokio::test]
async fn segment_that_a_full_disk_cannot_remove_stays_first_in_line() {
    let fs = FullDisk::default();
    let running = start_on(&fs).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..60, 300)).await.expect("append");
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    let purge = async { a.purge(id(1, 59)).await.expect("purge") };
    while_disk_full(&running, &fs.failing.removals, purge).await;
    until("the disk has space again", || !running.log.shared.lock().disk_full).await;
    assert_continues(&fs, running, 60).await;
}

#[tokio::test]
async fn segment_that_a_full_disk_cannot_rename_stays_first_in_line() {
    let fs = FullDisk::default();
    let running = start_on(&fs).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..1, 300)).await.expect("append");
    let mut end = 1;
    while running.log.segment_count() < 2 {
        append(&a, entries(1, end..end + 1, 300)).await.expect("append");
        end += 1;
    }
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    a.purge(id(1, end - 1)).await.expect("purge");
    until("one segment is freed", || running.log.shared.lock().freed.len() == 1).await;
    let fill = async {
        while running.log.shared.lock().spare.is_some() {
            append(&a, entries(1, end..end + 1, 300)).await.expect("append");
            end += 1;
        }
    };
    while_disk_full(&running, &fs.failing.renames, fill).await;
    assert_continues(&fs, running, end).await;
}

#[tokio::test]
async fn failed_rename_on_a_full_disk_deletes_the_partial_segment() {
    let fs = FullDisk::default();
    let running = start_on(&fs).await;
    fs.failing.renames.store(true, Ordering::SeqCst);
    until("the disk is full", || running.log.shared.lock().disk_full).await;
    let names = fs.list(Path::new(DIR)).await.expect("list");
    assert!(!names.iter().any(|name| name.ends_with(".preparing")), "{names:?}");
}

#[tokio::test]
async fn directory_sync_failure_on_a_full_disk_is_fatal() {
    let fs = FullDisk::default();
    let running = start_on(&fs).await;
    until("the next segment is ready", || running.log.shared.lock().spare.is_some()).await;
    fs.failing.syncs.store(true, Ordering::SeqCst);
    let failed = running.log.clone();
    let (_, failed) = tokio::join!(
        async {
            let a = running.log.shard(A);
            append(&a, entries(1, 0..60, 300)).await
        },
        tokio::time::timeout(DEADLINE, failed.failed())
    );
    assert!(matches!(failed, Ok(LogError::Io { operation: "sync directory", .. })), "{failed:?}");
}

#[tokio::test]
async fn preallocation_ignores_reported_space_until_the_disk_is_full() {
    // Like a file system with blocks reserved for root, when root is writing.
    let fs = FullDisk { reported_space: Some(DiskSpace { total: 1 << 30, available: 0 }), ..FullDisk::default() };
    let running = start_on(&fs).await;
    append(&running.log.shard(A), entries(1, 0..60, 300)).await.expect("append");
}

#[tokio::test]
async fn full_disk_of_unknown_size_is_retried() {
    let fs = FullDisk { reported_space: Some(DiskSpace { total: 0, available: 0 }), ..FullDisk::default() };
    let running = start_on(&fs).await;
    let a = running.log.shard(A);
    append(&a, entries(1, 0..1, 300)).await.expect("append");
    fs.real.limit_growth(Some(0));
    let free_space = async {
        until("the disk is full", || running.log.shared.lock().disk_full).await;
        fs.real.limit_growth(None);
    };
    let (appended, ()) = tokio::join!(append(&a, entries(1, 1..60, 300)), free_space);
    appended.expect("the append resumes");
}
