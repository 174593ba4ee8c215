//! Segment files: made ready before they are needed, taken away when nothing needs them. And the notes in `LAST`, whose syncs no write
//! waits for.
//!
//! A sync into zero-filled or recycled space costs half of one that grows a file, and a new file costs tens of milliseconds:
//! so the next segment is made while the current one is written, from one that was freed if there is one. Purges free them in bursts:
//! while the log is busy they wait for their turn, else it would remove most of them and write each byte twice, zeros first.
//!
//! Invariants
//! - A file has its segment name only when it is whole and synced.
//! - A segment follows the current one at most once, and only when the current one has been opened durably.
//! - A segment that found no room is not tried again before the disk says that it has room for the whole: up to the last byte it would
//!   take that of whoever else writes.
//! - Segments go oldest first, each durably before the next: one that a full disk keeps stays the next to go, as a later one that
//!   went before it would leave a gap.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::error::LogError;
use super::high_water_mark::{LastFile, Reached};
use super::settings::LogSettings;
use super::state::{SegmentFiles, Shared, Spare, State};
use crate::fs::{Fs, OpenMode};

/// Zeros are written and synced in such steps, so that the writer's syncs never wait behind a whole file.
const FILL_BYTES: usize = 1 << 20;
/// How long to wait before a full disk is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// A log is busy for so long after it has needed a segment.
pub(super) const BUSY_TIME: Duration = Duration::from_secs(3);
/// Most freed segments that wait to be used again while it is.
pub(super) const FREED_KEPT_MAX: usize = 8;
/// The same in bytes: half of what lies between a node's two marks of a nearly full disk, so that it does not flap for them.
const FREED_KEPT_BYTES_MAX: usize = 128 << 20;
const SEGMENT_ENDING: &str = ".segment";
/// The ending of a file that is not whole yet; recovery removes it.
pub const PREPARING_ENDING: &str = ".preparing";

/// The second loop of a log, see [`super::LogWriter::split`].
pub(super) struct Preparer {
    shared: Arc<Shared>,
    last: LastFile,
    busy_until: Instant,
}

enum Task {
    Note(Reached),
    Remove {
        freed: u32,
        files: Arc<SegmentFiles>,
    },
    Reuse {
        freed: u32,
        files: Arc<SegmentFiles>,
        number: u32,
    },
    Make {
        number: u32,
    },
    /// For work, or until a freed segment is kept no longer.
    Wait {
        until: Option<Instant>,
    },
    Stop,
}

/// Why a task was not done.
enum Undone {
    /// The disk is full, and everything is as it was before.
    NoRoom,
    Broken(LogError),
}

impl Undone {
    /// Of a call that changed nothing when it failed.
    fn of(error: LogError) -> Self {
        if error.is_full_disk() { Self::NoRoom } else { Self::Broken(error) }
    }
}

impl Preparer {
    pub fn new(shared: Arc<Shared>, last: LastFile) -> Self {
        Self { shared, last, busy_until: Instant::now() }
    }

    /// Works until the log stops or breaks.
    pub async fn run(mut self) {
        loop {
            let task = self.next_task();
            let done = match &task {
                Task::Stop => return,
                Task::Note(reached) => match self.last.write(reached).await {
                    // That says nothing of the disk's room.
                    Ok(()) => continue,
                    Err(error) => Err(Undone::Broken(error)),
                },
                Task::Wait { until } => {
                    let work = self.shared.housework.notified();
                    match until {
                        Some(until) => timeout_at(*until, work).await.unwrap_or_default(),
                        None => work.await,
                    }
                    Ok(())
                }
                Task::Remove { files, .. } => self.remove(&files.path).await,
                Task::Reuse { number, files, .. } => self.reuse(*number, files).await,
                Task::Make { number } => self.make(*number).await,
            };
            match done {
                Ok(()) => self.shared.lock().disk_full = false,
                Err(Undone::NoRoom) => {
                    self.put_back(task);
                    self.wait_for_room().await;
                }
                // What the writer told last is noted all the same.
                Err(Undone::Broken(error)) => self.shared.fail(error),
            }
        }
    }

    fn next_task(&self) -> Task {
        let mut state = self.shared.lock();
        if let Some(reached) = state.reached.take() {
            return Task::Note(reached);
        }
        if state.broken.is_some() {
            return Task::Stop;
        }
        if state.freed.len() > self.freed_kept_max(&state)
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
                Task::Make { number }
            }
            // Readers may still hold the file: then its bytes must stay. Nobody new can get hold of it.
            Some((freed, files)) if Arc::strong_count(&files) > 1 || files.bytes != self.shared.settings.segment_bytes => {
                Task::Remove { freed, files }
            }
            Some((freed, files)) => {
                state.newest = number;
                Task::Reuse { freed, files, number }
            }
        }
    }

    /// One freed segment stays to become the next spare, unless the log has a spare and was told to shrink.
    fn freed_kept_max(&self, state: &State) -> usize {
        if state.shrunk_at == Some(state.current) && state.spare.is_some() {
            return 0;
        }
        if state.disk_full || Instant::now() >= self.busy_until {
            return 1;
        }
        (FREED_KEPT_BYTES_MAX / self.shared.settings.segment_bytes as usize).clamp(1, FREED_KEPT_MAX)
    }

    /// Makes a task that found no room the next one again.
    fn put_back(&self, task: Task) {
        let mut state = self.shared.lock();
        match task {
            Task::Remove { freed, files } => state.freed.push_front((freed, files)),
            Task::Reuse { freed, files, .. } => {
                state.freed.push_front((freed, files));
                state.newest = state.current;
            }
            Task::Make { .. } => state.newest = state.current,
            Task::Note(_) | Task::Wait { .. } | Task::Stop => {}
        }
    }

    /// A full disk is no broken one. The current segment has its room; when it is full too, the writer waits for the next one,
    /// and everybody waits for the writer.
    async fn wait_for_room(&self) {
        let was_full = std::mem::replace(&mut self.shared.lock().disk_full, true);
        self.shared.spare_ready.notify_one();
        if !was_full {
            tracing::warn!(dir = %self.shared.dir.display(), "the disk is full: no room for the log's next segment");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }

    async fn remove(&self, path: &Path) -> Result<(), Undone> {
        self.shared.fs.remove(path).await.map_err(|error| Undone::of(LogError::io("remove", path, error)))?;
        self.sync_dir().await
    }

    async fn reuse(&mut self, number: u32, files: &SegmentFiles) -> Result<(), Undone> {
        let path = segment_path(&self.shared.dir, number);
        let renamed = self.shared.fs.rename(&files.path, &path).await;
        renamed.map_err(|error| Undone::of(LogError::io("rename", &files.path, error)))?;
        self.sync_dir().await?;
        let files = SegmentFiles { path, bytes: files.bytes, writing: files.writing.clone(), reading: files.reading.clone() };
        self.hand_over(Spare { number, files: Arc::new(files), recycled: true });
        Ok(())
    }

    async fn make(&mut self, number: u32) -> Result<(), Undone> {
        let was_full = self.shared.lock().disk_full;
        if was_full {
            // What a disk says is believed only once a segment found no room: root may use more, and some say nothing, or zeros.
            let space = self.shared.fs.free_bytes(&self.shared.dir).await;
            let bytes = u64::from(self.shared.settings.segment_bytes);
            if space.is_ok_and(|space| space.total > 0 && space.available < bytes) {
                return Err(Undone::NoRoom);
            }
        }
        let path = segment_path(&self.shared.dir, number);
        let unfinished = path.with_extension(&PREPARING_ENDING[1..]);
        let named = async {
            self.fill(&unfinished).await?;
            self.shared.fs.rename(&unfinished, &path).await.map_err(|error| LogError::io("rename", &unfinished, error))
        };
        if let Err(error) = named.await {
            // What did fit would only keep others from having it, and the next try too.
            drop(self.shared.fs.remove(&unfinished).await);
            return Err(Undone::of(error));
        }
        self.sync_dir().await?;
        let opened = open_segment(&self.shared.fs, path, self.shared.settings.segment_bytes, &self.shared.settings).await;
        let files = opened.map_err(Undone::Broken)?;
        self.hand_over(Spare { number, files: Arc::new(files), recycled: false });
        Ok(())
    }

    async fn fill(&self, path: &Path) -> Result<(), LogError> {
        let failed = |error| LogError::io("prepare", path, error);
        let file = self.shared.fs.open(path, OpenMode::Create).await.map_err(failed)?;
        let bytes = self.shared.settings.segment_bytes as usize;
        let zeros = Bytes::from(vec![0; FILL_BYTES.min(bytes)]);
        for start in (0..bytes).step_by(FILL_BYTES) {
            // Whoever ends the log waits for this loop, and nobody for the segment.
            if let Some(error) = &self.shared.lock().broken {
                return Err(error.clone());
            }
            file.write_at(start as u64, zeros.slice(..zeros.len().min(bytes - start))).await.map_err(failed)?;
            file.sync_data().await.map_err(failed)?;
        }
        Ok(())
    }

    /// A name was changed before: which one the disk has is not known if this fails, whatever the reason.
    async fn sync_dir(&self) -> Result<(), Undone> {
        let dir = &self.shared.dir;
        self.shared.fs.sync_dir(dir).await.map_err(|error| Undone::Broken(LogError::io("sync folder", dir, error)))
    }

    fn hand_over(&mut self, spare: Spare) {
        self.busy_until = Instant::now() + BUSY_TIME;
        self.shared.lock().spare = Some(spare);
        self.shared.spare_ready.notify_one();
    }
}

impl Drop for Preparer {
    fn drop(&mut self) {
        // Without it the writer would wait for ever. After a regular end this changes nothing.
        self.shared.fail(LogError::of_dropped_loop());
        self.shared.end_loop();
    }
}

/// Opens a segment for the writer and for readers.
pub(super) async fn open_segment(
    fs: &Arc<dyn Fs>,
    path: PathBuf,
    bytes: u32,
    settings: &LogSettings,
) -> Result<SegmentFiles, LogError> {
    let opened = fs.open(&path, OpenMode::ReadWrite).await;
    let writing = opened.map_err(|error| LogError::io("open", &path, error))?;
    let reading = match &settings.read_fs {
        None => writing.clone(),
        Some(read_fs) => {
            let opened = read_fs.open(&path, OpenMode::Read).await;
            opened.map_err(|error| LogError::io("open", &path, error))?
        }
    };
    Ok(SegmentFiles { path, bytes, writing, reading })
}

/// Where a segment's file is.
pub(super) fn segment_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:010}{SEGMENT_ENDING}"))
}

/// The number in a segment file's name.
pub(super) fn segment_number(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(SEGMENT_ENDING)?;
    (digits.len() == 10).then(|| digits.parse().ok())?
}
