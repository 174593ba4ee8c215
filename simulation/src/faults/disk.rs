//! A machine's disk: slow, stuck, full, failing, torn by a power cut, damaged at rest.
//!
//! It is [`MemoryFs`], which knows what was synced and what was not, behind delays and faults. A call that touches the disk waits a time
//! before it takes effect and after it, both drawn within the disk's speed, so that a crash lands at any point of it. Where one tick sees
//! many calls a crash lands between any two of them by a [`Deadly`] one: nothing that comes after it takes effect.
//!
//! Invariants
//! - What was synced survives. Of the rest of a file any subset of its sectors does, and of names that were changed those of any subset of
//!   the folders.
//! - Damage is in what is read and not in the files: when it ends they are what was written.
//! - A fault is used up by the call that it hits: "a sync that fails once and then succeeds" is the usual way, and what it had to write is
//!   lost with the power unless it is written again.

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_storage::fs::{DirLock, DiskSpace, File, Fs, MemoryFs, OpenMode};
use cairn_storage::log::PREPARING_ENDING;
use futures::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::check::invariants::{FileId, Held, LogTap};
use crate::fault::SEGMENT_BYTES;
use crate::faults::corruption;
use crate::rng::SimRng;

/// Which calls of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// Reads of files.
    Read,
    /// Writes to files.
    Write,
    /// Syncs of files and folders.
    Sync,
}

/// When in a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Moment {
    /// Nothing of it has happened yet.
    Before,
    /// It has happened, but nobody was told.
    After,
}

/// The call in which a node dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadly {
    /// Of which kind.
    pub access: Access,
    /// Before or after it took effect.
    pub moment: Moment,
    /// How many of this kind return as ever before it.
    pub calls_before: u64,
}

/// One place of a file that the disk gives back wrong.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    pub path: PathBuf,
    /// Where in it, in bytes.
    pub at: u64,
    /// The file ends there; else one bit is another.
    pub is_cut: bool,
}

/// A call that takes long looks so often whether its disk was healed.
const SPEED_LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// How long calls take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpeed {
    /// A read or a write takes at most this long.
    pub access_max: Duration,
    /// A sync takes at least this long.
    pub sync_min: Duration,
    /// A sync takes at most this long.
    pub sync_max: Duration,
}

impl DiskSpeed {
    /// No call takes any time.
    pub const INSTANT: Self = Self { access_max: Duration::ZERO, sync_min: Duration::ZERO, sync_max: Duration::ZERO };
}

/// Which calls of a disk wait until something ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stuck {
    Nothing,
    Syncs,
    Everything,
}

/// A machine's disk; clones share it.
#[derive(Clone, Debug)]
pub struct SimulatedDisk {
    files: MemoryFs,
    /// Hears of what is written and what becomes durable.
    tap: LogTap,
    state: Arc<Mutex<State>>,
    /// Which calls wait.
    stuck: Arc<watch::Sender<Stuck>>,
}

#[derive(Debug)]
struct State {
    dice: SimRng,
    speed: DiskSpeed,
    /// The next call of this kind fails.
    failing: Vec<Access>,
    /// Calls that failed so since somebody asked.
    failed: Vec<Access>,
    /// Where the node dies.
    deadly: Option<Deadly>,
    /// The node has died in a call: it waits there for its end, and so does every other call.
    is_struck: bool,
    damage: Option<Damage>,
    /// The damage was read in this life of the node.
    has_read_damage: bool,
    /// A write, or the log's next segment, found too little room since that was said to be so much.
    has_met_end: bool,
    /// In this life of the node a write was refused for room, other than one that makes a segment ready: that the log waits out.
    was_refused_room: bool,
}

impl SimulatedDisk {
    /// An empty disk that draws from these dice.
    #[must_use]
    pub fn new(dice: SimRng, speed: DiskSpeed, tap: LogTap) -> Self {
        let state = State {
            dice,
            speed,
            failing: Vec::new(),
            failed: Vec::new(),
            deadly: None,
            is_struck: false,
            damage: None,
            has_read_damage: false,
            has_met_end: false,
            was_refused_room: false,
        };
        Self {
            files: MemoryFs::new(),
            tap,
            state: Arc::new(Mutex::new(state)),
            stuck: Arc::new(watch::Sender::new(Stuck::Nothing)),
        }
    }

    /// Its files, for whoever changes them while nobody uses them.
    #[must_use]
    pub fn files(&self) -> &MemoryFs {
        &self.files
    }

    /// From now on calls take this long.
    pub fn set_speed(&self, speed: DiskSpeed) {
        self.lock().speed = speed;
    }

    /// From now on calls wait, or go on; syncs that are held alone stay so.
    pub fn set_stuck(&self, stuck: bool) {
        if stuck || *self.stuck.borrow() == Stuck::Everything {
            self.stuck.send_replace(if stuck { Stuck::Everything } else { Stuck::Nothing });
        }
    }

    /// From now on syncs wait, or go on; nothing changes where all calls wait.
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

    /// The next call of this kind fails; the ones after it succeed again.
    pub fn fail_next(&self, access: Access) {
        self.lock().failing.push(access);
    }

    /// No call fails any more that has not failed yet.
    pub fn fail_none(&self) {
        self.lock().failing.clear();
    }

    /// The kinds of calls that were made to fail; each is told once.
    pub(crate) fn take_failed(&self) -> Vec<Access> {
        std::mem::take(&mut self.lock().failed)
    }

    /// Whether a write, or the log's next segment, found too little of the room that there is.
    pub(crate) fn has_met_end(&self) -> bool {
        self.lock().has_met_end
    }

    /// Whether a full disk has given the node a reason to end, in this life.
    pub(crate) fn was_refused_room(&self) -> bool {
        self.lock().was_refused_room
    }

    /// This call never returns, and none after it, and [`SimulatedDisk::is_struck`] tells: the node is to be killed there. None: no call.
    pub fn strike(&self, deadly: Option<Deadly>) {
        self.lock().deadly = deadly;
    }

    /// Whether a node waits for its end in a deadly call.
    #[must_use]
    pub fn is_struck(&self) -> bool {
        self.lock().is_struck
    }

    /// The node is dead: nobody waits in a call any more.
    pub fn end_life(&self) {
        let mut state = self.lock();
        state.deadly = None;
        state.is_struck = false;
    }

    /// From now on this is read, in place of what was written; none: what was written.
    pub(crate) fn set_damage(&self, damage: Option<Damage>) {
        self.lock().damage = damage;
    }

    /// Whether something is read that was not written.
    pub(crate) fn is_damaged(&self) -> bool {
        self.lock().damage.is_some()
    }

    /// Whether the node has read something in this life that was not written.
    pub(crate) fn has_read_damage(&self) -> bool {
        self.lock().has_read_damage
    }

    /// Lets files grow by so many bytes and no more; none = for ever.
    pub fn set_room(&self, bytes: Option<u64>) {
        self.files.limit_growth(bytes);
        self.lock().has_met_end = false;
    }

    /// By how many bytes files may still grow; none: for ever.
    pub(crate) fn room(&self) -> Option<u64> {
        let space = self.files.free_bytes(Path::new("")).now_or_never()?.ok()?;
        Some(space.available).filter(|room| *room < u64::MAX)
    }

    /// Takes room for so many bytes that are written beside the files; false if there is less.
    pub(crate) fn take_room(&self, bytes: u64) -> bool {
        let Some(room) = self.room() else { return true };
        let left = room.checked_sub(bytes);
        match left {
            Some(_) => self.files.limit_growth(left),
            None => self.lock().refuse_room(true),
        }
        left.is_some()
    }

    /// Whether a power cut would find something of the log that was not synced.
    pub(crate) fn has_unsynced(&self) -> bool {
        self.tap.has_unsynced()
    }

    /// Cuts the power: what was synced stays, the rest in a drawn subset. Calls that were to fail do not any more; it is as stuck and as
    /// full as before.
    pub fn cut_power(&self) {
        let mut state = self.lock();
        // Each cut is of one kind: nothing, everything or anything of what was not synced is there.
        let kept = *state.dice.pick(&[0.0, 0.5, 0.9, 1.0]);
        let dice = &mut state.dice;
        corruption::keep_names(&self.files, || dice.chance(kept));
        let room = self.room();
        self.files.crash(|| dice.chance(kept));
        state.failing.clear();
        drop(state);
        self.files.limit_growth(room);
        self.tap.power_cut(|path, offset, len| {
            let file = self.files.open(path, OpenMode::Read).now_or_never()?.ok()?;
            file.read_at(offset, len).now_or_never()?.ok()
        });
    }

    /// The tables are gone. To be called while the node is down.
    pub(crate) fn forget_tables(&self) {
        self.tap.forget_tables();
    }

    /// The disk is not what the node left: what its log held, and how it voted, is not known any more. To be called while the node is down.
    /// Gives what was known.
    pub(crate) fn forget(&self) -> Held {
        self.tap.forget()
    }

    /// The disk is again what it was when this was known.
    pub(crate) fn remember(&self, held: Held) {
        self.tap.remember(held);
    }

    /// Another life of the node begins.
    pub fn begin_life(&self) {
        let mut state = self.lock();
        (state.has_read_damage, state.was_refused_room) = (false, false);
        drop(state);
        self.tap.reborn();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits as long as half of a call takes; a call waits before and after it takes effect.
    async fn wait(&self, access: Access) {
        self.wait_while_stuck(access).await;
        self.take_time(access).await;
    }

    /// Waits until calls of this kind are answered.
    pub(crate) async fn wait_while_stuck(&self, access: Access) {
        let mut stuck = self.stuck.subscribe();
        // The sender lives as long as the disk.
        let _ = stuck.wait_for(|stuck| *stuck == Stuck::Nothing || *stuck == Stuck::Syncs && access != Access::Sync).await;
    }

    async fn take_time(&self, access: Access) {
        let speed = self.lock().speed;
        let mut left = match access {
            Access::Read | Access::Write => self.lock().dice.time(Duration::ZERO, speed.access_max),
            Access::Sync => self.lock().dice.time(speed.sync_min, speed.sync_max),
        } / 2;
        while !left.is_zero() && self.lock().speed.sync_max >= speed.sync_max {
            let step = left.min(SPEED_LOOK_INTERVAL);
            tokio::time::sleep(step).await;
            left -= step;
        }
    }

    /// Ends here if this is where the node dies, or if it has died elsewhere.
    async fn die(&self, access: Access, moment: Moment) {
        self.lock().meet(access, moment);
        self.outlive().await;
    }

    /// Ends here if the node has died in a call.
    pub(crate) async fn outlive(&self) {
        if self.is_struck() {
            std::future::pending().await
        }
    }

    fn check(&self, access: Access) -> io::Result<()> {
        let mut state = self.lock();
        match state.failing.iter().position(|failing| *failing == access) {
            None => Ok(()),
            Some(at) => {
                state.failing.remove(at);
                state.failed.push(access);
                match access {
                    // The files fail it themselves: what it had to write is not written by the next one either.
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
        self.die(access, Moment::Before).await;
        self.check(access)?;
        let outcome = call.await;
        self.die(access, Moment::After).await;
        self.wait(access).await;
        outcome
    }
}

impl State {
    fn refuse_room(&mut self, may_end_the_node: bool) {
        self.has_met_end = true;
        self.was_refused_room |= may_end_the_node;
    }

    /// A call comes to this moment, which may be where the node dies.
    fn meet(&mut self, access: Access, moment: Moment) {
        match &mut self.deadly {
            Some(deadly) if (deadly.access, deadly.moment) != (access, moment) => {}
            Some(deadly) if deadly.calls_before > 0 => deadly.calls_before -= 1,
            Some(_) => (self.deadly, self.is_struck) = (None, true),
            None => {}
        }
    }

    /// What is read of a file from here on, where these bytes stand.
    fn read(&mut self, path: &Path, offset: u64, bytes: Bytes) -> Bytes {
        let Some(damage) = self.damage.as_ref().filter(|damage| !damage.is_cut && damage.path == path) else { return bytes };
        let place = damage.at.checked_sub(offset).and_then(|place| usize::try_from(place).ok());
        let Some(place) = place.filter(|place| *place < bytes.len()) else { return bytes };
        self.has_read_damage = true;
        let mut read = bytes.to_vec();
        read[place] ^= 1;
        read.into()
    }

    /// How long a file is said to be that is so long.
    fn measure(&mut self, path: &Path, len: u64) -> u64 {
        let Some(damage) = self.damage.as_ref().filter(|damage| damage.is_cut && damage.path == path) else { return len };
        self.has_read_damage = true;
        damage.at.min(len)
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
        // File systems know that without their disk: one that hangs or fails keeps nobody from hearing it.
        self.take_time(Access::Read).await;
        let space = self.files.free_bytes(path).await?;
        // The log asks before it tries again to make a segment that had no room.
        if path.ends_with("log") && space.available < u64::from(SEGMENT_BYTES) {
            self.lock().has_met_end = true;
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
    /// A disk without room for a whole write takes a part of it.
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

    /// The log is told what came of a write or a sync.
    fn told(&self, outcome: io::Result<()>) -> io::Result<()> {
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
                    self.disk.lock().refuse_room(!self.path.to_string_lossy().ends_with(PREPARING_ENDING));
                    self.write_what_fits(offset, &bytes).await;
                }
                Err(_) => {}
            }
            written
        };
        self.told(self.disk.through(Access::Write, write).await)
    }

    async fn sync_data(&self) -> io::Result<()> {
        let sync = self.file.sync_data().inspect(|done| match done {
            Ok(()) => self.disk.tap.synced(self.id),
            Err(_) => self.disk.tap.sync_failed(self.id),
        });
        self.told(self.disk.through(Access::Sync, sync).await)
    }

    async fn len(&self) -> io::Result<u64> {
        let len = self.disk.through(Access::Read, self.file.len()).await?;
        Ok(self.disk.lock().measure(&self.path, len))
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.through(Access::Write, self.file.set_len(len)).await
    }
}
