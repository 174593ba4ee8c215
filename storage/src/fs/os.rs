//! Files of the operating system.

use std::fs::{self, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::{DirLock, DiskSpace, File, Fs, OpenMode, in_context};
use crate::blocking::{Blocking, BlockingExt};

/// Most bytes of one write to the system. Linux keeps a file in pieces as large as the writes that brought it into memory, and ext4 walks all
/// blocks of a piece for each later write and sync within it: the log's small frames would pay for the megabytes in which segments are filled.
const WRITE_BYTES_MAX: usize = 32 * 1024;

/// Real files. The system calls run where they are awaited, unless a [`Blocking`] part is given to run them.
#[derive(Clone, Default)]
pub struct OsFs {
    blocking: Option<Arc<dyn Blocking>>,
}

impl OsFs {
    /// System calls run inline: for a thread that has nothing else to do, such as the log's.
    pub fn inline() -> Self {
        Self::default()
    }

    /// System calls run through `blocking`: for use on a shared runtime.
    pub fn through(blocking: Arc<dyn Blocking>) -> Self {
        Self { blocking: Some(blocking) }
    }

    async fn run<T, F>(&self, operation: &'static str, path: &Path, call: F) -> io::Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Path) -> io::Result<T> + Send + 'static,
    {
        match &self.blocking {
            None => call(path).map_err(|error| in_context(&error, operation, path)),
            Some(blocking) => {
                let path = path.to_owned();
                blocking.run(move || call(&path).map_err(|error| in_context(&error, operation, &path))).await
            }
        }
    }
}

impl std::fmt::Debug for OsFs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OsFs").field("inline", &self.blocking.is_none()).finish()
    }
}

/// The disk that holds a path. Blocks.
pub(crate) fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let space = rustix::fs::statvfs(path)?;
    if space.f_blocks == 0 {
        // So says a file system that has no size, as ramfs and many over FUSE: it is not full.
        return Ok(DiskSpace { total: u64::MAX, available: u64::MAX });
    }
    let block = space.f_frsize;
    Ok(DiskSpace { total: space.f_blocks.saturating_mul(block), available: space.f_bavail.saturating_mul(block) })
}

/// Makes a folder and those above it, as far as they are not there: what is in a new one is nobody's but its owner's. Blocks.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

#[async_trait]
impl Fs for OsFs {
    fn outlives_the_process(&self) -> Option<bool> {
        Some(true)
    }

    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.run("make folder", dir, create_private_dir).await
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.run("open", path, move |path| options(mode).open(path)).await?;
        Ok(Arc::new(OsFile { file: Arc::new(file), path: path.to_owned(), fs: self.clone() }))
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.run("list", dir, |dir| {
            let mut names = Vec::new();
            for entry in fs::read_dir(dir)? {
                names.extend(entry?.file_name().into_string());
            }
            names.sort();
            Ok(names)
        })
        .await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.run("remove", path, |path| fs::remove_file(path)).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let to = to.to_owned();
        self.run("rename", from, move |from| fs::rename(from, to)).await
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.run("sync folder", dir, |dir| fs::File::open(dir)?.sync_all()).await
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        self.run("look for", path, |path| path.try_exists()).await
    }

    async fn free_bytes(&self, path: &Path) -> io::Result<DiskSpace> {
        self.run("ask for free space", path, disk_space).await
    }

    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.run("lock", &dir.join("LOCK"), |path| {
            let file = options(OpenMode::Create).open(path)?;
            match file.try_lock() {
                Ok(()) => Ok(Box::new(OsDirLock { _file: file }) as Box<dyn DirLock>),
                Err(TryLockError::WouldBlock) => {
                    let holder =
                        "another process holds it, or a node of this process that is not dropped yet, or was not shut down";
                    Err(io::Error::new(io::ErrorKind::WouldBlock, holder))
                }
                Err(TryLockError::Error(error)) => Err(error),
            }
        })
        .await
    }
}

fn options(mode: OpenMode) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true);
    match mode {
        OpenMode::Read => {}
        OpenMode::ReadWrite => {
            options.write(true);
        }
        OpenMode::Create => {
            options.write(true).create(true).truncate(false);
        }
    }
    options
}

/// The operating system drops the lock with the file, also when the process dies.
#[derive(Debug)]
struct OsDirLock {
    _file: fs::File,
}

impl DirLock for OsDirLock {}

#[derive(Debug)]
struct OsFile {
    file: Arc<fs::File>,
    path: PathBuf,
    fs: OsFs,
}

#[async_trait]
impl File for OsFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let file = self.file.clone();
        self.fs.run("read", &self.path, move |_| read_full(&file, offset, len)).await
    }

    async fn write_at(&self, offset: u64, bytes: Bytes) -> io::Result<()> {
        let file = self.file.clone();
        self.fs.run("write", &self.path, move |_| write_full(&file, offset, &bytes)).await
    }

    async fn sync_data(&self) -> io::Result<()> {
        let file = self.file.clone();
        self.fs.run("sync", &self.path, move |_| file.sync_data()).await
    }

    async fn len(&self) -> io::Result<u64> {
        let file = self.file.clone();
        self.fs.run("measure", &self.path, move |_| Ok(file.metadata()?.len())).await
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        let file = self.file.clone();
        self.fs.run("resize", &self.path, move |_| file.set_len(len)).await
    }
}

fn write_full(file: &fs::File, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        // Up to a boundary of the file: a page that is written in two parts would be read from the disk first.
        let room = WRITE_BYTES_MAX - (offset % WRITE_BYTES_MAX as u64) as usize;
        let (piece, rest) = bytes.split_at(room.min(bytes.len()));
        file.write_all_at(piece, offset)?;
        offset += piece.len() as u64;
        bytes = rest;
    }
    Ok(())
}

fn read_full(file: &fs::File, offset: u64, len: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; len];
    let mut filled = 0;
    while filled < len {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer.truncate(filled);
    Ok(Bytes::from(buffer))
}
