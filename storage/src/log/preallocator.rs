//! Segment preallocation and recycling. This loop prepares the next segment, deletes freed ones, and writes the high-water mark
//! in `LAST`, so that no append waits for those syncs.
//!
//! An fsync into zero-filled or recycled space costs half as much as one that extends a file, and creating a file takes tens of
//! milliseconds. The next segment is therefore prepared while the current one is written, from a freed one if possible. Log
//! compaction frees segments in bursts, so a busy WAL retains them. Otherwise it would delete most of them and write every byte
//! twice, first as zeros.
//!
//! Invariants
//! - A file gets its segment name only when it is complete and synced.
//! - At most one segment follows the current one, and only after the current one's opening frame is durable.
//! - After a disk-full error, preallocation is not retried until the disk reports space for a whole segment. A retry would take
//!   the last free bytes from other writers.
//! - Segments are deleted oldest first, each durably before the next. One that a full disk prevents from being deleted stays
//!   first in line, so that there is never a gap.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::error::LogError;
use super::high_water_mark::{HighWaterMark, LastFile};
use super::segment_files::SegmentFiles;
use super::state::{Shared, Spare, State};
use crate::fs::OpenMode;

/// Zeros are written and synced in steps of this size, so that the writer's syncs never wait behind a whole file.
const FILL_BYTES: usize = 1 << 20;
/// The retry interval on a full disk.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The WAL counts as busy for this long after it needed a segment.
pub(super) const BUSY_TIME: Duration = Duration::from_secs(3);
/// The maximum number of freed segments that a busy WAL retains for recycling.
pub(super) const RETAINED_MAX: usize = 8;
/// The same limit in bytes. It is half the gap between the node's two disk space thresholds, so that retained segments do not
/// make it flap.
const RETAINED_BYTES_MAX: usize = 128 << 20;
const SEGMENT_SUFFIX: &str = ".segment";
/// The suffix of a segment file that is still being preallocated. Recovery deletes such files.
pub const PREPARING_SUFFIX: &str = ".preparing";

/// The WAL's background loop. See [`super::LogWriter::split`].
pub(super) struct Preallocator {
    shared: Arc<Shared>,
    last: LastFile,
    busy_until: Instant,
}

enum Task {
    WriteMark(HighWaterMark),
    Remove {
        freed: u32,
        files: Arc<SegmentFiles>,
    },
    Recycle {
        freed: u32,
        files: Arc<SegmentFiles>,
        number: u32,
    },
    Create {
        number: u32,
    },
    /// Waits for work, or until retained segments expire.
    Wait {
        until: Option<Instant>,
    },
    Stop,
}

/// Why a task failed.
enum TaskError {
    /// The disk is full, and nothing was changed.
    DiskFull,
    Fatal(LogError),
}

impl TaskError {
    /// Classifies the error of a call that changes nothing when it fails.
    fn of(error: LogError) -> Self {
        if error.is_full_disk() { Self::DiskFull } else { Self::Fatal(error) }
    }
}

impl Preallocator {
    pub fn new(shared: Arc<Shared>, last: LastFile) -> Self {
        Self { shared, last, busy_until: Instant::now() }
    }

    /// Runs until the WAL stops or fails.
    pub async fn run(mut self) {
        loop {
            let task = self.next_task();
            let done = match &task {
                Task::Stop => return,
                Task::WriteMark(mark) => match self.last.write(mark).await {
                    // An in-place write does not show that the disk has free space.
                    Ok(()) => continue,
                    Err(error) => Err(TaskError::Fatal(error)),
                },
                Task::Wait { until } => {
                    let work = self.shared.preallocator_work.notified();
                    match until {
                        Some(until) => timeout_at(*until, work).await.unwrap_or_default(),
                        None => work.await,
                    }
                    Ok(())
                }
                Task::Remove { files, .. } => self.remove(files).await,
                Task::Recycle { number, files, .. } => self.recycle(*number, files).await,
                Task::Create { number } => self.create(*number).await,
            };
            match done {
                Ok(()) => self.shared.lock().disk_full = false,
                Err(TaskError::DiskFull) => {
                    self.requeue(task);
                    self.wait_for_space().await;
                }
                // Keep looping, so that the writer's last high-water mark is still written.
                Err(TaskError::Fatal(error)) => self.shared.fail(error),
            }
        }
    }

    fn next_task(&self) -> Task {
        let mut state = self.shared.lock();
        if let Some(mark) = state.mark.take() {
            return Task::WriteMark(mark);
        }
        if state.broken.is_some() {
            return Task::Stop;
        }
        let is_retired = state.freed.front().is_some_and(|(oldest, _)| *oldest < state.retired_below);
        if (is_retired || state.freed.len() > self.retained_max(&state))
            && let Some((freed, files)) = state.freed.pop_front()
        {
            return Task::Remove { freed, files };
        }
        if state.spare.is_some() || state.newest != state.current {
            return Task::Wait { until: (state.freed.len() > 1).then_some(self.busy_until) };
        }
        let number = state.current + 1;
        match state.freed.pop_front() {
            None => {
                state.newest = number;
                Task::Create { number }
            }
            // A file that readers still hold must not be overwritten. No new reader can obtain it.
            Some((freed, files)) if Arc::strong_count(&files) > 1 || files.bytes != self.shared.settings.segment_bytes => {
                Task::Remove { freed, files }
            }
            Some((freed, files)) => {
                state.newest = number;
                Task::Recycle { freed, files, number }
            }
        }
    }

    /// At least one freed segment is retained as the next spare, unless the WAL has a spare and was asked to shrink.
    fn retained_max(&self, state: &State) -> usize {
        if state.shrunk_at == Some(state.current) && state.spare.is_some() {
            return 0;
        }
        if state.disk_full || Instant::now() >= self.busy_until {
            return 1;
        }
        (RETAINED_BYTES_MAX / self.shared.settings.segment_bytes as usize).clamp(1, RETAINED_MAX)
    }

    /// Requeues a task that failed on a full disk.
    fn requeue(&self, task: Task) {
        let mut state = self.shared.lock();
        match task {
            Task::Remove { freed, files } => state.freed.push_front((freed, files)),
            Task::Recycle { freed, files, .. } => {
                state.freed.push_front((freed, files));
                state.newest = state.current;
            }
            Task::Create { .. } => state.newest = state.current,
            Task::WriteMark(_) | Task::Wait { .. } | Task::Stop => {}
        }
    }

    /// A full disk is not fatal. The current segment is already allocated. Once it is full too, the writer waits for the next
    /// one, which applies back-pressure to all callers.
    async fn wait_for_space(&self) {
        let was_full = std::mem::replace(&mut self.shared.lock().disk_full, true);
        self.shared.spare_ready.notify_one();
        if !was_full {
            tracing::warn!(dir = %self.shared.dir.display(), "the disk is full: cannot preallocate the next WAL segment");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }

    async fn remove(&self, files: &Arc<SegmentFiles>) -> Result<(), TaskError> {
        // Readers that still hold the segment can no longer open it afterwards.
        if Arc::strong_count(files) > 1 {
            files.reopen(&*self.shared.fs, &self.shared.settings).await.map_err(TaskError::Fatal)?;
        }
        let path = &files.path;
        self.shared.fs.remove(path).await.map_err(|error| TaskError::of(LogError::io("remove", path, error)))?;
        self.sync_dir().await
    }

    async fn recycle(&mut self, number: u32, files: &SegmentFiles) -> Result<(), TaskError> {
        let path = segment_path(&self.shared.dir, number);
        let renamed = self.shared.fs.rename(&files.path, &path).await;
        renamed.map_err(|error| TaskError::of(LogError::io("rename", &files.path, error)))?;
        self.sync_dir().await?;
        let files = files.renamed(path);
        files.reopen(&*self.shared.fs, &self.shared.settings).await.map_err(TaskError::Fatal)?;
        self.publish_spare(Spare { number, files: Arc::new(files), recycled: true });
        Ok(())
    }

    async fn create(&mut self, number: u32) -> Result<(), TaskError> {
        let was_full = self.shared.lock().disk_full;
        if was_full {
            // The reported free space is trusted only after a disk-full error: root may use more, and some file systems report
            // nothing or zeros.
            let space = self.shared.fs.free_bytes(&self.shared.dir).await;
            let bytes = u64::from(self.shared.settings.segment_bytes);
            if space.is_ok_and(|space| space.total > 0 && space.available < bytes) {
                return Err(TaskError::DiskFull);
            }
        }
        let path = segment_path(&self.shared.dir, number);
        let unfinished = path.with_extension(&PREPARING_SUFFIX[1..]);
        let named = async {
            self.fill(&unfinished).await?;
            self.shared.fs.rename(&unfinished, &path).await.map_err(|error| LogError::io("rename", &unfinished, error))
        };
        if let Err(error) = named.await {
            // Free the partial file's space for other writers and for the retry.
            drop(self.shared.fs.remove(&unfinished).await);
            return Err(TaskError::of(error));
        }
        self.sync_dir().await?;
        let opened = SegmentFiles::open(&*self.shared.fs, path, self.shared.settings.segment_bytes, &self.shared.settings).await;
        let files = opened.map_err(TaskError::Fatal)?;
        self.publish_spare(Spare { number, files: Arc::new(files), recycled: false });
        Ok(())
    }

    async fn fill(&self, path: &Path) -> Result<(), LogError> {
        let failed = |error| LogError::io("prepare", path, error);
        let file = self.shared.fs.open(path, OpenMode::Create).await.map_err(failed)?;
        let bytes = self.shared.settings.segment_bytes as usize;
        let zeros = Bytes::from(vec![0; FILL_BYTES.min(bytes)]);
        for start in (0..bytes).step_by(FILL_BYTES) {
            // Shutdown waits for this loop, and the segment is no longer needed.
            if let Some(error) = &self.shared.lock().broken {
                return Err(error.clone());
            }
            file.write_at(start as u64, zeros.slice(..zeros.len().min(bytes - start))).await.map_err(failed)?;
            file.sync_data().await.map_err(failed)?;
        }
        Ok(())
    }

    /// Follows a rename or removal. Any failure is fatal, even a full disk, because the durable directory state is then unknown.
    async fn sync_dir(&self) -> Result<(), TaskError> {
        let dir = &self.shared.dir;
        self.shared.fs.sync_dir(dir).await.map_err(|error| TaskError::Fatal(LogError::io("sync directory", dir, error)))
    }

    fn publish_spare(&mut self, spare: Spare) {
        self.busy_until = Instant::now() + BUSY_TIME;
        self.shared.lock().spare = Some(spare);
        self.shared.spare_ready.notify_one();
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        // Otherwise the writer would wait forever. This is a no-op after a normal exit.
        self.shared.fail(LogError::of_dropped_loop());
        self.shared.end_loop();
    }
}

/// The path of a segment file.
pub(super) fn segment_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:010}{SEGMENT_SUFFIX}"))
}

/// The number in a segment file's name.
pub(super) fn segment_number(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(SEGMENT_SUFFIX)?;
    (digits.len() == 10).then(|| digits.parse().ok())?
}
