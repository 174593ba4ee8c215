//! The [`Fs`] implementation for the operating system's files.

use std::fs::{self, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::{DirLock, DiskSpace, File, Fs, LOCK_NAME, OpenMode, in_context};
use crate::blocking::{Blocking, BlockingExt};

/// Maximum bytes per write system call. Linux sizes page cache folios by the write that created them, and ext4 walks all blocks
/// of a folio on each later write and sync. Zero-filling a segment in large writes would slow down every small WAL frame.
const WRITE_BYTES_MAX: usize = 32 * 1024;

/// The real file system. System calls run inline unless a [`Blocking`] executor is given.
#[derive(Clone, Default)]
pub struct OsFs {
    blocking: Option<Arc<dyn Blocking>>,
}

impl OsFs {
    /// Runs system calls inline. For a dedicated thread, such as the WAL writer's.
    pub fn inline() -> Self {
        Self::default()
    }

    /// Runs system calls on `blocking`. For use on a shared runtime.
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

/// The capacity and free space of the file system that holds `path`. Blocks.
pub(crate) fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let space = rustix::fs::statvfs(path)?;
    if space.f_blocks == 0 {
        // File systems without a size, such as ramfs and many FUSE mounts, report 0 blocks. They are not full.
        return Ok(DiskSpace { total: u64::MAX, available: u64::MAX });
    }
    let block = space.f_frsize;
    Ok(DiskSpace { total: space.f_blocks.saturating_mul(block), available: space.f_bavail.saturating_mul(block) })
}

/// Creates a directory and its missing ancestors with mode 0700. Blocks.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// See [`Fs::make_private`]. Blocks.
pub(crate) fn make_private(dir: &Path) {
    let restricted = fs::metadata(dir).and_then(|found| match found.permissions().mode() {
        mode if mode & 0o077 == 0 => Ok(()),
        mode => fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o077)),
    });
    if let Err(error) = restricted {
        tracing::debug!(dir = %dir.display(), %error, "cannot make the directory private");
    }
}

/// Makes everything that is created below `dir` private, with a default ACL, which overrides the umask (`acl(5)`). fjall sets no
/// modes, and the umask belongs to the program that embeds the node. Without ACLs, the mode of `dir` protects the files. Blocks.
pub(crate) fn make_new_files_private(dir: &Path) {
    const VERSION: [u8; 4] = 2_u32.to_le_bytes();
    /// The tags of the owner, the group and others, with their permissions.
    const ENTRIES: [(u16, u16); 3] = [(0x01, 0o7), (0x04, 0), (0x20, 0)];
    const NO_ID: [u8; 4] = [0xff; 4];
    let entries = ENTRIES.map(|(tag, permissions)| [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &NO_ID].concat());
    let list = [VERSION.to_vec(), entries.concat()].concat();
    if cfg!(target_os = "linux")
        && let Err(error) = rustix::fs::setxattr(dir, "system.posix_acl_default", &list, rustix::fs::XattrFlags::empty())
    {
        tracing::debug!(dir = %dir.display(), %error, "cannot set a default ACL");
    }
}

#[async_trait]
impl Fs for OsFs {
    fn is_persistent(&self) -> Option<bool> {
        Some(true)
    }

    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.run("create directory", dir, create_private_dir).await
    }

    async fn make_private(&self, dir: &Path) {
        let made = self.run("restrict", dir, |dir| {
            make_private(dir);
            Ok(())
        });
        drop(made.await);
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.run("open", path, move |path| options(mode).open(path)).await?;
        Ok(Arc::new(OsFile { file: Arc::new(file), path: path.to_owned(), fs: self.clone() }))
    }

    async fn read_once(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        self.run("read", path, move |path| read_full(&fs::File::open(path)?, offset, len)).await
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
        self.run("sync directory", dir, |dir| fs::File::open(dir)?.sync_all()).await
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        self.run("check existence of", path, |path| path.try_exists()).await
    }

    async fn free_bytes(&self, path: &Path) -> io::Result<DiskSpace> {
        self.run("get free space of", path, disk_space).await
    }

    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.run("lock", &dir.join(LOCK_NAME), |path| lock(options(OpenMode::Create).open(path)?)).await
    }

    async fn lock_dir_read_only(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.run("lock", &dir.join(LOCK_NAME), |path| match fs::File::open(path) {
            // A holder would have created the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Box::new(OsDirLock { _file: None }) as Box<dyn DirLock>),
            opened => lock(opened?),
        })
        .await
    }
}

fn lock(file: fs::File) -> io::Result<Box<dyn DirLock>> {
    match file.try_lock() {
        Ok(()) => Ok(Box::new(OsDirLock { _file: Some(file) })),
        Err(TryLockError::WouldBlock) => {
            let holder = "locked by another process, or by a node in this process that has not been dropped or shut down";
            Err(io::Error::new(io::ErrorKind::WouldBlock, holder))
        }
        Err(TryLockError::Error(error)) => Err(error),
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
            options.write(true).create(true).truncate(false).mode(0o600);
        }
    }
    options
}

/// The operating system releases the lock when the file is closed, including when the process dies.
#[derive(Debug)]
struct OsDirLock {
    _file: Option<fs::File>,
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
        self.fs.run("get length of", &self.path, move |_| Ok(file.metadata()?.len())).await
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        let file = self.file.clone();
        self.fs.run("resize", &self.path, move |_| file.set_len(len)).await
    }
}

fn write_full(file: &fs::File, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        // Split at aligned file offsets: a page written in two parts would first be read from disk.
        let to_boundary = WRITE_BYTES_MAX - (offset % WRITE_BYTES_MAX as u64) as usize;
        let (piece, rest) = bytes.split_at(to_boundary.min(bytes.len()));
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
