//! In-memory file system, for ephemeral nodes and for tests that inject crashes, I/O errors and corruption.
//!
//! Clones share the disk, so a reopened node sees what the previous one wrote. [`MemoryFs::crash`] simulates a power loss: synced
//! data survives, and a callback decides for each unsynced sector.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use tokio::sync::watch;

use super::{DirLock, DiskSpace, File, Fs, OpenMode, in_context};

const PAGE_BYTES: usize = 4096;
/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;
/// The content of an unallocated page. Segments are zero-filled, so writes are compared with this in one `memcmp`.
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

type Page = Option<Box<[u8; PAGE_BYTES]>>;

/// An in-memory disk. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct MemoryFs {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Debug, Default)]
struct Disk {
    names: BTreeMap<PathBuf, Arc<MemoryFile>>,
    /// The directory entries that survive a crash.
    synced_names: BTreeMap<PathBuf, Arc<MemoryFile>>,
    dirs: BTreeSet<PathBuf>,
    /// The directories that survive a crash, provided that their ancestors do.
    synced_dirs: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
    faults: Arc<Mutex<Faults>>,
}

/// Injected faults. A countdown is the number of calls that succeed before one fails. `None` never fails.
#[derive(Debug, Default)]
struct Faults {
    syncs_until_failure: Option<u64>,
    writes_until_failure: Option<u64>,
    /// The bytes by which files may still grow. `None` is unlimited.
    free_space: Option<u64>,
    /// File syncs block while this is set.
    syncs_held: watch::Sender<bool>,
    /// File reads block while this is set.
    reads_held: watch::Sender<bool>,
}

impl MemoryFs {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an independent copy of the disk, including its unsynced state.
    pub fn duplicate(&self) -> Self {
        let disk = lock(&self.disk);
        // A file keeps its identity under both its current and its synced name.
        let mut copies = BTreeMap::new();
        let mut copy = |file: &Arc<MemoryFile>| {
            copies.entry(Arc::as_ptr(file)).or_insert_with(|| Arc::new(MemoryFile::new(lock(&file.content).clone()))).clone()
        };
        let names = disk.names.iter().map(|(path, file)| (path.clone(), copy(file))).collect();
        let synced_names = disk.synced_names.iter().map(|(path, file)| (path.clone(), copy(file))).collect();
        let duplicate =
            Disk { names, synced_names, dirs: disk.dirs.clone(), synced_dirs: disk.synced_dirs.clone(), ..Disk::default() };
        for file in duplicate.names.values().chain(duplicate.synced_names.values()) {
            *lock(&file.faults) = duplicate.faults.clone();
        }
        Self { disk: Arc::new(Mutex::new(duplicate)) }
    }

    /// Simulates a power loss. Synced names and data survive, and `keep` decides for each unsynced sector. A directory whose own
    /// entry was not synced is lost with its content. Handles opened before the crash no longer affect the disk.
    pub fn crash(&self, mut keep: impl FnMut() -> bool) {
        let mut disk = lock(&self.disk);
        let faults = Arc::new(Mutex::new(Faults::default()));
        let dirs: BTreeSet<PathBuf> = disk.dirs.iter().filter(|dir| disk.is_synced(dir)).cloned().collect();
        let survivors: BTreeMap<_, _> = disk
            .synced_names
            .iter()
            .filter(|(path, _)| path.parent().is_none_or(|dir| disk.is_synced(dir)))
            .map(|(path, file)| {
                let mut content = lock(&file.content).clone();
                content.crash(&mut keep);
                let survivor = MemoryFile::new(content);
                *lock(&survivor.faults) = faults.clone();
                (path.clone(), Arc::new(survivor))
            })
            .collect();
        disk.faults = faults;
        disk.dirs = dirs;
        disk.names = survivors.clone();
        disk.synced_names = survivors;
        disk.locks.clear();
    }

    /// Fails one sync, after `count` successful ones. Later syncs succeed, as on a real disk: the data of the failed sync stays
    /// readable, but becomes durable only if it is written again.
    pub fn fail_sync_after(&self, count: u64) {
        lock(&lock(&self.disk).faults).syncs_until_failure = Some(count);
    }

    /// Blocks or unblocks file syncs, to simulate a disk stall.
    pub fn hold_syncs(&self, held: bool) {
        lock(&lock(&self.disk).faults).syncs_held.send_replace(held);
    }

    /// Blocks or unblocks file reads.
    pub fn hold_reads(&self, held: bool) {
        lock(&lock(&self.disk).faults).reads_held.send_replace(held);
    }

    /// Limits the total growth of all files to `bytes`, after which the disk is full. `None` removes the limit. Removing a file
    /// frees its length.
    pub fn limit_growth(&self, bytes: Option<u64>) {
        lock(&lock(&self.disk).faults).free_space = bytes;
    }

    /// Fails one write, after `count` successful ones.
    #[cfg(test)]
    pub(crate) fn fail_write_after(&self, count: u64) {
        lock(&lock(&self.disk).faults).writes_until_failure = Some(count);
    }
}

impl Disk {
    /// Whether a directory survives a crash.
    fn is_synced(&self, dir: &Path) -> bool {
        dir.ancestors().filter(|dir| dir.parent().is_some()).all(|dir| self.synced_dirs.contains(dir))
    }
}

#[async_trait]
impl Fs for MemoryFs {
    fn is_persistent(&self) -> Option<bool> {
        Some(false)
    }

    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        lock(&self.disk).dirs.extend(dir.ancestors().map(Path::to_owned));
        Ok(())
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut disk = lock(&self.disk);
        let found = disk.names.get(path).cloned();
        let file = match (found, mode) {
            (Some(file), _) => file,
            (None, OpenMode::Read | OpenMode::ReadWrite) => {
                return Err(in_context(&io::ErrorKind::NotFound.into(), "open", path));
            }
            (None, OpenMode::Create) => {
                let file = Arc::new(MemoryFile::new(Content::default()));
                *lock(&file.faults) = disk.faults.clone();
                disk.names.insert(path.to_owned(), file.clone());
                file
            }
        };
        Ok(file)
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let disk = lock(&self.disk);
        if !disk.dirs.contains(dir) {
            return Err(in_context(&io::ErrorKind::NotFound.into(), "list", dir));
        }
        let inside = disk.names.keys().chain(&disk.dirs).filter(|path| path.parent() == Some(dir));
        let mut names: Vec<String> = inside.filter_map(|path| path.file_name()?.to_str().map(str::to_owned)).collect();
        names.sort();
        Ok(names)
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = lock(&self.disk);
        let removed = disk.names.remove(path);
        let removed = removed.ok_or_else(|| in_context(&io::ErrorKind::NotFound.into(), "remove", path))?;
        let freed = lock(&removed.content).len;
        if let Some(free_space) = &mut lock(&disk.faults).free_space {
            *free_space += freed;
        }
        Ok(())
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = lock(&self.disk);
        let file = disk.names.remove(from).ok_or_else(|| in_context(&io::ErrorKind::NotFound.into(), "rename", from))?;
        disk.names.insert(to.to_owned(), file);
        Ok(())
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = lock(&self.disk);
        lock(&disk.faults).sync().map_err(|error| in_context(&error, "sync directory", dir))?;
        let dir = if dir == Path::new(".") { Path::new("") } else { dir };
        let inside = |path: &Path| path.parent() == Some(dir);
        let dirs: Vec<_> = disk.dirs.iter().filter(|dir| inside(dir)).cloned().collect();
        disk.synced_dirs.extend(dirs);
        let now: Vec<_> =
            disk.names.iter().filter(|(path, _)| inside(path)).map(|(path, file)| (path.clone(), file.clone())).collect();
        disk.synced_names.retain(|path, _| !inside(path));
        disk.synced_names.extend(now);
        Ok(())
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        let disk = lock(&self.disk);
        Ok(disk.names.contains_key(path) || disk.dirs.contains(path))
    }

    async fn free_bytes(&self, _: &Path) -> io::Result<DiskSpace> {
        let available = lock(&lock(&self.disk).faults).free_space.unwrap_or(u64::MAX);
        Ok(DiskSpace { total: u64::MAX, available })
    }

    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        if !lock(&self.disk).locks.insert(dir.to_owned()) {
            let error = io::Error::new(io::ErrorKind::WouldBlock, "already locked");
            return Err(in_context(&error, "lock", dir));
        }
        Ok(Box::new(MemoryDirLock { disk: self.disk.clone(), dir: dir.to_owned() }))
    }
}

#[derive(Debug)]
struct MemoryDirLock {
    disk: Arc<Mutex<Disk>>,
    dir: PathBuf,
}

impl DirLock for MemoryDirLock {}

impl Drop for MemoryDirLock {
    fn drop(&mut self) {
        lock(&self.disk).locks.remove(&self.dir);
    }
}

#[derive(Debug)]
struct MemoryFile {
    content: Mutex<Content>,
    faults: Mutex<Arc<Mutex<Faults>>>,
}

impl MemoryFile {
    fn new(content: Content) -> Self {
        Self { content: Mutex::new(content), faults: Mutex::default() }
    }
}

#[async_trait]
impl File for MemoryFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let faults = lock(&self.faults).clone();
        let held = {
            let reads_held = &lock(&faults).reads_held;
            reads_held.borrow().then(|| reads_held.subscribe())
        };
        if let Some(mut held) = held {
            // The wait also ends if the sender is dropped.
            let _ = held.wait_for(|held| !held).await;
        }
        Ok(lock(&self.content).read(offset, len))
    }

    async fn write_at(&self, offset: u64, bytes: Bytes) -> io::Result<()> {
        let faults = lock(&self.faults).clone();
        let mut content = lock(&self.content);
        let growth = (offset + bytes.len() as u64).saturating_sub(content.len);
        lock(&faults).write(growth)?;
        content.write(offset, &bytes);
        Ok(())
    }

    async fn sync_data(&self) -> io::Result<()> {
        let faults = lock(&self.faults).clone();
        let mut held = lock(&faults).syncs_held.subscribe();
        // The wait also ends if the sender is dropped.
        let _ = held.wait_for(|held| !held).await;
        let synced = lock(&faults).sync();
        let mut content = lock(&self.content);
        match synced {
            Ok(()) => content.sync(),
            Err(_) => content.fail_sync(),
        }
        synced
    }

    async fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.content).len)
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        lock(&self.content).set_len(len);
        Ok(())
    }
}

/// A file's pages, and the last synced content of each dirty page. Zero pages are not allocated.
#[derive(Clone, Debug, Default)]
struct Content {
    pages: Vec<Page>,
    len: u64,
    synced_len: u64,
    unsynced: BTreeMap<usize, Page>,
    /// Pages that a failed sync dropped, with their on-disk content. No sync writes them until they are modified again.
    unwritten: BTreeMap<usize, Page>,
}

impl Content {
    fn read(&self, offset: u64, len: usize) -> Bytes {
        let end = self.len.min(offset.saturating_add(len as u64));
        let mut bytes = BytesMut::with_capacity(end.saturating_sub(offset) as usize);
        let mut at = offset;
        while at < end {
            let (number, inside) = split(at);
            let count = (PAGE_BYTES - inside).min((end - at) as usize);
            match &self.pages[number] {
                Some(page) => bytes.extend_from_slice(&page[inside..inside + count]),
                None => bytes.resize(bytes.len() + count, 0),
            }
            at += count as u64;
        }
        bytes.freeze()
    }

    fn write(&mut self, offset: u64, mut bytes: &[u8]) {
        if self.len < offset + bytes.len() as u64 {
            self.set_len(offset + bytes.len() as u64);
        }
        let mut at = offset;
        while !bytes.is_empty() {
            let (number, inside) = split(at);
            let (part, rest) = bytes.split_at((PAGE_BYTES - inside).min(bytes.len()));
            let page = self.touch(number);
            if page.is_some() || part != &ZEROS[..part.len()] {
                page.get_or_insert_with(|| Box::new([0; PAGE_BYTES]))[inside..inside + part.len()].copy_from_slice(part);
            }
            at += part.len() as u64;
            bytes = rest;
        }
    }

    fn touch(&mut self, number: usize) -> &mut Page {
        let page = &mut self.pages[number];
        let unwritten = self.unwritten.remove(&number);
        self.unsynced.entry(number).or_insert_with(|| unwritten.unwrap_or_else(|| page.clone()));
        page
    }

    fn set_len(&mut self, len: u64) {
        if len < self.len {
            let (number, inside) = split(len);
            if inside > 0
                && let Some(page) = self.touch(number)
            {
                page[inside..].fill(0);
            }
            for truncated in len.div_ceil(PAGE_BYTES as u64) as usize..self.pages.len() {
                *self.touch(truncated) = None;
            }
        }
        self.pages.resize(len.div_ceil(PAGE_BYTES as u64) as usize, None);
        self.len = len;
    }

    fn sync(&mut self) {
        self.unsynced.clear();
        self.synced_len = self.len;
    }

    fn fail_sync(&mut self) {
        self.unwritten.append(&mut self.unsynced);
    }

    fn crash(&mut self, keep: &mut impl FnMut() -> bool) {
        let len = if keep() { self.len } else { self.synced_len };
        self.pages.resize(self.len.max(self.synced_len).div_ceil(PAGE_BYTES as u64) as usize, None);
        let unsynced = std::mem::take(&mut self.unsynced).into_iter().chain(std::mem::take(&mut self.unwritten));
        for (number, before) in unsynced {
            // The page was added and truncated away since the last sync.
            let Some(page) = self.pages.get_mut(number) else { continue };
            let before = before.unwrap_or_else(|| Box::new([0; PAGE_BYTES]));
            let page = page.get_or_insert_with(|| Box::new([0; PAGE_BYTES]));
            for (sector, old) in page.chunks_mut(SECTOR_BYTES).zip(before.chunks(SECTOR_BYTES)) {
                if sector != old && !keep() {
                    sector.copy_from_slice(old);
                }
            }
        }
        self.set_len(len);
        self.sync();
    }
}

impl Faults {
    fn sync(&mut self) -> io::Result<()> {
        count_down(&mut self.syncs_until_failure)
    }

    fn write(&mut self, growth: u64) -> io::Result<()> {
        count_down(&mut self.writes_until_failure)?;
        if let Some(free_space) = &mut self.free_space {
            *free_space = free_space.checked_sub(growth).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }
}

fn count_down(left: &mut Option<u64>) -> io::Result<()> {
    match left {
        Some(0) => {
            *left = None;
            Err(io::Error::other("injected failure"))
        }
        Some(count) => {
            *count -= 1;
            Ok(())
        }
        None => Ok(()),
    }
}

fn split(offset: u64) -> (usize, usize) {
    ((offset / PAGE_BYTES as u64) as usize, (offset % PAGE_BYTES as u64) as usize)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
