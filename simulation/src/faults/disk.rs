//! Disk fault injection: latency, stalls, full disks, I/O errors, torn writes on power failure, and corruption at rest.
//!
//! The disk wraps [`MemoryFs`], which tracks what has been synced. Each call waits a random time before and after it takes
//! effect, so a crash can land at any point in it. When several calls run in one tick, a [`CrashPoint`] places the crash between
//! any two of them, and no later call takes effect.
//!
//! Invariants:
//! - Synced data survives a power failure. So does an arbitrary subset of the unsynced sectors, and the unsynced entries of an
//!   arbitrary subset of the directories.
//! - Corruption is applied to reads, not to the files, so they are intact when the fault ends.
//! - An injected error affects one call. After a failed fsync the next one succeeds, but the data of the failed one is lost on
//!   power failure unless it is rewritten.

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_storage::fs::{DirLock, DiskSpace, File, Fs, MemoryFs, OpenMode};
use cairn_storage::log::PREPARING_SUFFIX;
use futures::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::check::invariants::{FileId, Held, LogTap};
use crate::fault::SEGMENT_BYTES;
use crate::faults::corruption;
use crate::rng::SimRng;

/// A kind of disk access.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// Reads of files.
    Read,
    /// Writes to files.
    Write,
    /// Syncs of files and directories.
    Sync,
}

/// The point within a disk call at which a node crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Moment {
    /// Before the call has any effect.
    Before,
    /// After the call takes effect, but before it returns.
    After,
}

/// The disk call in which a node crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashPoint {
    /// The kind of call.
    pub access: Access,
    /// Whether the crash comes before or after the call takes effect.
    pub moment: Moment,
    /// The number of calls of this kind that succeed first.
    pub calls_before: u64,
}

/// A location in a file that reads as corrupt.
#[derive(Clone, Debug)]
pub(crate) struct Corruption {
    pub path: PathBuf,
    /// The offset in bytes.
    pub at: u64,
    /// Whether the file appears truncated there. Otherwise one bit is flipped.
    pub is_cut: bool,
}

/// A slow call checks at this interval whether the disk has been healed.
const SPEED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The latency of a simulated disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpeed {
    /// Maximum latency of a read or a write.
    pub access_max: Duration,
    /// Minimum latency of an fsync.
    pub sync_min: Duration,
    /// Maximum latency of an fsync.
    pub sync_max: Duration,
}

impl DiskSpeed {
    /// Zero latency.
    pub const INSTANT: Self = Self { access_max: Duration::ZERO, sync_min: Duration::ZERO, sync_max: Duration::ZERO };
}

/// Which calls are stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stuck {
    Nothing,
    Syncs,
    Everything,
}

/// A machine's simulated disk. Clones share their state.
#[derive(Clone, Debug)]
pub struct SimulatedDisk {
    files: MemoryFs,
    /// Is notified of writes and syncs.
    tap: LogTap,
    state: Arc<Mutex<State>>,
    stuck: Arc<watch::Sender<Stuck>>,
}

#[derive(Debug)]
struct State {
    rng: SimRng,
    speed: DiskSpeed,
    /// The next call of each of these kinds fails.
    failing: Vec<Access>,
    /// Injected errors that have fired since `take_failed` was last called.
    failed: Vec<Access>,
    /// The armed crash point.
    crash_point: Option<CrashPoint>,
    /// The node has reached its crash point. That call and all others block until the node is killed.
    has_crashed: bool,
    corruption: Option<Corruption>,
    /// Whether this incarnation has read the corrupt location.
    has_read_corruption: bool,
    /// Whether a write or a segment preallocation has run out of space since the limit was set.
    ran_out_of_space: bool,
    /// Whether a write ran out of space in this incarnation. Segment preallocation does not count, because the WAL retries it.
    had_fatal_enospc: bool,
    /// The number of syncs so far.
    syncs: u64,
}

impl SimulatedDisk {
    /// Creates an empty disk.
    pub fn new(rng: SimRng, speed: DiskSpeed, tap: LogTap) -> Self {
        let state = State {
            rng,
            speed,
            failing: Vec::new(),
            failed: Vec::new(),
            crash_point: None,
            has_crashed: false,
            corruption: None,
            has_read_corruption: false,
            ran_out_of_space: false,
            had_fatal_enospc: false,
            syncs: 0,
        };
        Self {
            files: MemoryFs::new(),
            tap,
            state: Arc::new(Mutex::new(state)),
            stuck: Arc::new(watch::Sender::new(Stuck::Nothing)),
        }
    }

    /// Direct access to the files, for changing them while the node is down.
    pub fn files(&self) -> &MemoryFs {
        &self.files
    }

    /// Sets the latency of future calls.
    pub fn set_speed(&self, speed: DiskSpeed) {
        self.lock().speed = speed;
    }

    /// Stalls or resumes all calls. Resuming does not undo [`Self::hold_syncs`].
    pub fn set_stuck(&self, stuck: bool) {
        if stuck || *self.stuck.borrow() == Stuck::Everything {
            self.stuck.send_replace(if stuck { Stuck::Everything } else { Stuck::Nothing });
        }
    }

    /// Stalls or resumes only syncs. Has no effect while all calls are stalled.
    pub(crate) fn hold_syncs(&self, held: bool) {
        let (from, to) = if held { (Stuck::Nothing, Stuck::Syncs) } else { (Stuck::Syncs, Stuck::Nothing) };
        self.stuck.send_if_modified(|stuck| {
            let changes = *stuck == from;
            if changes {
                *stuck = to;
            }
            changes
        });
    }

    /// Makes the next call of this kind fail, once.
    pub fn fail_next(&self, access: Access) {
        self.lock().failing.push(access);
    }

    /// Cancels the injected errors that have not fired yet.
    pub fn fail_none(&self) {
        self.lock().failing.clear();
    }

    /// Takes the injected errors that have fired.
    pub(crate) fn take_failed(&self) -> Vec<Access> {
        std::mem::take(&mut self.lock().failed)
    }

    /// Whether a write or a segment preallocation has run out of space.
    pub(crate) fn ran_out_of_space(&self) -> bool {
        self.lock().ran_out_of_space
    }

    /// Whether this incarnation got an out-of-space error that may legitimately stop the node.
    pub(crate) fn had_fatal_enospc(&self) -> bool {
        self.lock().had_fatal_enospc
    }

    /// Arms a crash point, or disarms it with `None`. That call and all later ones block, and [`SimulatedDisk::has_crashed`]
    /// signals that the node must be killed.
    pub fn set_crash_point(&self, crash_point: Option<CrashPoint>) {
        self.lock().crash_point = crash_point;
    }

    /// Whether a crash point is armed.
    pub(crate) fn has_crash_point(&self) -> bool {
        self.lock().crash_point.is_some()
    }

    /// Whether the node is blocked at its crash point, waiting to be killed.
    pub fn has_crashed(&self) -> bool {
        self.lock().has_crashed
    }

    /// Clears the crash state after the node has been killed.
    pub fn end_incarnation(&self) {
        let mut state = self.lock();
        state.crash_point = None;
        state.has_crashed = false;
    }

    /// Sets or clears the corruption that reads return.
    pub(crate) fn set_corruption(&self, corruption: Option<Corruption>) {
        self.lock().corruption = corruption;
    }

    /// Whether corruption is set.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.lock().corruption.is_some()
    }

    /// Whether this incarnation has read the corrupt location.
    pub(crate) fn has_read_corruption(&self) -> bool {
        self.lock().has_read_corruption
    }

    /// Sets the free space in bytes. `None` means unlimited.
    pub fn set_free_space(&self, bytes: Option<u64>) {
        self.files.limit_growth(bytes);
        self.lock().ran_out_of_space = false;
    }

    /// The free space in bytes. `None` means unlimited.
    pub(crate) fn free_space(&self) -> Option<u64> {
        let space = self.files.free_bytes(Path::new("")).now_or_never()?.ok()?;
        Some(space.available).filter(|free_space| *free_space < u64::MAX)
    }

    /// Consumes free space for data that is stored outside these files. Returns false if there is not enough.
    pub(crate) fn consume_space(&self, bytes: u64) -> bool {
        let Some(free_space) = self.free_space() else { return true };
        let left = free_space.checked_sub(bytes);
        match left {
            Some(_) => self.files.limit_growth(left),
            None => self.lock().record_enospc(true),
        }
        left.is_some()
    }

    /// The number of syncs so far.
    pub(crate) fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// Whether the WAL has unsynced frames.
    pub(crate) fn has_unsynced(&self) -> bool {
        self.tap.has_unsynced()
    }

    /// Simulates a power failure: keeps synced data and a random subset of the rest. Cancels pending injected errors. Stalls and
    /// the space limit remain.
    pub fn cut_power(&self) {
        let mut state = self.lock();
        // Each failure draws one survival probability for all unsynced data.
        let kept = *state.rng.pick(&[0.0, 0.5, 0.9, 1.0]);
        let rng = &mut state.rng;
        corruption::keep_names(&self.files, || rng.chance(kept));
        let free_space = self.free_space();
        self.files.crash(|| rng.chance(kept));
        state.failing.clear();
        drop(state);
        self.files.limit_growth(free_space);
        self.tap.power_cut(|path, offset, len| {
            let file = self.files.open(path, OpenMode::Read).now_or_never()?.ok()?;
            file.read_at(offset, len).now_or_never()?.ok()
        });
        self.read_identity();
    }

    /// Tells the invariant checker that the state store was lost. Call it while the node is down.
    pub(crate) fn forget_state_store(&self) {
        self.tap.forget_state_store();
    }

    /// Tells the invariant checker that the disk was replaced, so its log and votes are unknown. Call it while the node is down.
    /// Returns the previous state.
    pub(crate) fn forget(&self) -> Held {
        self.tap.forget()
    }

    /// Tells the invariant checker that the disk was restored to the state in `held`.
    pub(crate) fn remember(&self, held: Held) {
        self.tap.remember(held);
    }

    /// Resets the per-incarnation state when the node starts.
    pub fn begin_incarnation(&self) {
        let mut state = self.lock();
        (state.has_read_corruption, state.had_fatal_enospc) = (false, false);
        drop(state);
        self.tap.restarted();
    }

    /// Shows the identity file to the invariant checker. Only a rename or a power failure changes it.
    fn read_identity(&self) {
        self.tap.identified(corruption::read_identity(&self.files).as_deref());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for half of a call's latency. Each call does so before and after it takes effect.
    async fn wait(&self, access: Access) {
        self.wait_while_stuck(access).await;
        self.take_time(access).await;
    }

    /// Waits while calls of this kind are stalled.
    pub(crate) async fn wait_while_stuck(&self, access: Access) {
        let mut stuck = self.stuck.subscribe();
        // The sender lives as long as the disk.
        let _ = stuck.wait_for(|stuck| *stuck == Stuck::Nothing || *stuck == Stuck::Syncs && access != Access::Sync).await;
    }

    async fn take_time(&self, access: Access) {
        let speed = self.lock().speed;
        let mut left = match access {
            Access::Read | Access::Write => self.lock().rng.time(Duration::ZERO, speed.access_max),
            Access::Sync => self.lock().rng.time(speed.sync_min, speed.sync_max),
        } / 2;
        while !left.is_zero() && self.lock().speed.sync_max >= speed.sync_max {
            let step = left.min(SPEED_POLL_INTERVAL);
            tokio::time::sleep(step).await;
            left -= step;
        }
    }

    /// Never returns if this is the crash point, or if the node has already crashed in another call.
    async fn crash_if_due(&self, access: Access, moment: Moment) {
        self.lock().check_crash_point(access, moment);
        self.halt_if_crashed().await;
    }

    /// Never returns if the node has crashed in a disk call.
    pub(crate) async fn halt_if_crashed(&self) {
        if self.has_crashed() {
            std::future::pending().await
        }
    }

    fn check(&self, access: Access) -> io::Result<()> {
        let mut state = self.lock();
        state.syncs += u64::from(access == Access::Sync);
        match state.failing.iter().position(|failing| *failing == access) {
            None => Ok(()),
            Some(at) => {
                state.failing.remove(at);
                state.failed.push(access);
                match access {
                    // Let `MemoryFs` fail the sync, so that the next sync does not persist its data either.
                    Access::Sync => {
                        self.files.fail_sync_after(0);
                        Ok(())
                    }
                    Access::Read | Access::Write => Err(io::Error::other(format!("injected: {access:?} failed"))),
                }
            }
        }
    }

    async fn through<T>(&self, access: Access, call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        self.wait(access).await;
        self.crash_if_due(access, Moment::Before).await;
        self.check(access)?;
        let outcome = call.await;
        self.crash_if_due(access, Moment::After).await;
        self.wait(access).await;
        outcome
    }
}

impl State {
    fn record_enospc(&mut self, is_fatal: bool) {
        self.ran_out_of_space = true;
        self.had_fatal_enospc |= is_fatal;
    }

    /// Advances the crash point's countdown, and triggers it at zero.
    fn check_crash_point(&mut self, access: Access, moment: Moment) {
        match &mut self.crash_point {
            Some(crash_point) if (crash_point.access, crash_point.moment) != (access, moment) => {}
            Some(crash_point) if crash_point.calls_before > 0 => crash_point.calls_before -= 1,
            Some(_) => (self.crash_point, self.has_crashed) = (None, true),
            None => {}
        }
    }

    /// Applies the bit flip, if it lies within this read.
    fn read(&mut self, path: &Path, offset: u64, bytes: Bytes) -> Bytes {
        let Some(corruption) = self.corruption.as_ref().filter(|corruption| !corruption.is_cut && corruption.path == path) else {
            return bytes;
        };
        let index = corruption.at.checked_sub(offset).and_then(|index| usize::try_from(index).ok());
        let Some(index) = index.filter(|index| *index < bytes.len()) else { return bytes };
        self.has_read_corruption = true;
        let mut read = bytes.to_vec();
        read[index] ^= 1;
        read.into()
    }

    /// The file's apparent length, after any injected truncation.
    fn measure(&mut self, path: &Path, len: u64) -> u64 {
        let Some(corruption) = self.corruption.as_ref().filter(|corruption| corruption.is_cut && corruption.path == path) else {
            return len;
        };
        self.has_read_corruption = true;
        corruption.at.min(len)
    }
}

#[async_trait]
impl Fs for SimulatedDisk {
    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.through(Access::Write, self.files.create_dir_all(dir)).await
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.through(Access::Read, self.files.open(path, mode)).await?;
        let id = self.tap.opened(path);
        Ok(Arc::new(SimulatedFile { file, id, path: path.to_owned(), disk: self.clone() }))
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.through(Access::Read, self.files.list(dir)).await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        let remove = self.files.remove(path).inspect(|done| {
            if done.is_ok() {
                self.tap.removed(path);
            }
        });
        self.through(Access::Write, remove).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let rename = self.files.rename(from, to).inspect(|done| {
            if done.is_ok() {
                self.tap.renamed(from, to);
                self.read_identity();
            }
        });
        self.through(Access::Write, rename).await
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.through(Access::Sync, self.files.sync_dir(dir)).await
    }

    async fn exists(&self, path: &Path) -> io::Result<bool> {
        self.through(Access::Read, self.files.exists(path)).await
    }

    async fn free_bytes(&self, path: &Path) -> io::Result<DiskSpace> {
        // File systems answer this from memory, so it works even while the disk stalls or fails.
        self.take_time(Access::Read).await;
        let space = self.files.free_bytes(path).await?;
        // The WAL checks free space before it retries a failed preallocation.
        if path.ends_with("log") && space.available < u64::from(SEGMENT_BYTES) {
            self.lock().ran_out_of_space = true;
        }
        Ok(space)
    }

    async fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.through(Access::Read, self.files.lock_dir(dir)).await
    }
}

#[derive(Debug)]
struct SimulatedFile {
    file: Arc<dyn File>,
    id: FileId,
    path: PathBuf,
    disk: SimulatedDisk,
}

impl SimulatedFile {
    /// Performs a partial write, as a full disk does.
    async fn write_what_fits(&self, mut offset: u64, mut bytes: &[u8]) {
        let mut part = bytes.len() / 2;
        while part > 0 {
            let (head, rest) = bytes.split_at(part);
            if self.file.write_at(offset, Bytes::copy_from_slice(head)).await.is_ok() {
                (offset, bytes) = (offset + head.len() as u64, rest);
            }
            part /= 2;
        }
    }

    /// Notifies the tap if a write or a sync failed.
    fn report_error(&self, outcome: io::Result<()>) -> io::Result<()> {
        if outcome.is_err() {
            self.disk.tap.failed(&self.path);
        }
        outcome
    }
}

#[async_trait]
impl File for SimulatedFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let bytes = self.disk.through(Access::Read, self.file.read_at(offset, len)).await?;
        Ok(self.disk.lock().read(&self.path, offset, bytes))
    }

    async fn write_at(&self, offset: u64, bytes: Bytes) -> io::Result<()> {
        let write = async {
            let written = self.file.write_at(offset, bytes.clone()).await;
            match &written {
                Ok(()) => self.disk.tap.written(self.id, &self.path, offset, &bytes),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    self.disk.lock().record_enospc(!self.path.to_string_lossy().ends_with(PREPARING_SUFFIX));
                    self.write_what_fits(offset, &bytes).await;
                }
                Err(_) => {}
            }
            written
        };
        self.report_error(self.disk.through(Access::Write, write).await)
    }

    async fn sync_data(&self) -> io::Result<()> {
        let sync = self.file.sync_data().inspect(|done| match done {
            Ok(()) => self.disk.tap.synced(self.id),
            Err(_) => self.disk.tap.sync_failed(self.id),
        });
        self.report_error(self.disk.through(Access::Sync, sync).await)
    }

    async fn len(&self) -> io::Result<u64> {
        let len = self.disk.through(Access::Read, self.file.len()).await?;
        Ok(self.disk.lock().measure(&self.path, len))
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.through(Access::Write, self.file.set_len(len)).await
    }
}
