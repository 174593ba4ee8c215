//! The file of one segment. Only the newest segments are kept open, so that a long WAL needs no more descriptors than a short
//! one.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::error::LogError;
use super::preallocator::RETAINED_MAX;
use super::settings::LogSettings;
use crate::fs::{File, Fs, OpenMode};

/// How many of the newest segments stay open. Nearly all reads are in them.
pub(super) const OPEN_SEGMENTS_MAX: u32 = 8;

/// The file descriptors that a WAL keeps open: two for each of the newest segments, the freed ones, the spare and the one in
/// preparation, and one each for `LAST` and a directory sync.
pub const DESCRIPTORS_MAX: usize = 2 * (OPEN_SEGMENTS_MAX as usize + RETAINED_MAX + 2) + 2;

/// A segment's file, which may be closed.
pub(super) struct SegmentFiles {
    pub path: PathBuf,
    pub bytes: u32,
    open: Mutex<Option<Opened>>,
}

#[derive(Clone)]
struct Opened {
    writing: Arc<dyn File>,
    reading: Arc<dyn File>,
}

impl SegmentFiles {
    /// Opens a segment for the writer and for readers.
    pub async fn open(fs: &dyn Fs, path: PathBuf, bytes: u32, settings: &LogSettings) -> Result<Self, LogError> {
        let files = Self { path, bytes, open: Mutex::default() };
        files.reopen(fs, settings).await?;
        Ok(files)
    }

    /// Opens the file if it is closed. It then stays readable even if it is removed.
    pub async fn reopen(&self, fs: &dyn Fs, settings: &LogSettings) -> Result<(), LogError> {
        if self.lock().is_some() {
            return Ok(());
        }
        let failed = |error| LogError::io("open", &self.path, error);
        let writing = fs.open(&self.path, OpenMode::ReadWrite).await.map_err(failed)?;
        let reading = match &settings.read_fs {
            None => writing.clone(),
            Some(read_fs) => read_fs.open(&self.path, OpenMode::Read).await.map_err(failed)?,
        };
        *self.lock() = Some(Opened { writing, reading });
        Ok(())
    }

    /// The same file after a rename.
    pub fn renamed(&self, path: PathBuf) -> Self {
        Self { path, bytes: self.bytes, open: Mutex::new(self.lock().clone()) }
    }

    /// Closes the file once the reads in progress have ended.
    pub fn close(&self) {
        *self.lock() = None;
    }

    /// The file for writing.
    pub fn writing(&self) -> Arc<dyn File> {
        Arc::clone(&self.lock().as_ref().expect("only the newest segments are written, and they are open").writing)
    }

    /// Reads from the file, through `fs` if it is closed.
    pub async fn read_at(&self, fs: &dyn Fs, offset: u64, len: usize) -> io::Result<Bytes> {
        let reading = || self.lock().as_ref().map(|open| Arc::clone(&open.reading));
        if let Some(file) = reading() {
            return file.read_at(offset, len).await;
        }
        let read = fs.read_once(&self.path, offset, len).await;
        match reading() {
            // The segment was removed meanwhile, and reopened for its readers before that.
            Some(file) if read.is_err() => file.read_at(offset, len).await,
            _ => read,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Opened>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
