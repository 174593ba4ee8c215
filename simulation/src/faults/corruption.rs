//! Offline corruption of a stopped node's files: copy, restore, wipe, flip a bit, truncate.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_storage::engine::{Engine, EngineError, Order, Scan};
use cairn_storage::fs::{File, Fs, MemoryFs, OpenMode};
use cairn_storage::log::{LAST_NAME, inspect};
use cairn_storage::{MemoryDisk, MemoryEngine};
use futures::FutureExt;

use crate::rng::SimRng;

/// The default data directory of an in-memory node.
const ROOT: &str = "memory";
/// File name suffix of WAL segments.
const SEGMENT_ENDING: &str = ".segment";
/// The newest frames of a WAL, which a quorum may still need, are corrupted more often.
const NEWEST_FRAMES: usize = 10;
/// Part of the name of a file that a node has quarantined to repair itself.
const QUARANTINED: &str = ".replaced-by-";

/// A file and an offset in it.
pub(crate) type Location = (PathBuf, u64);

/// A part of a data directory that can be a disk of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Volume {
    /// The identity and the other files outside `log` and `tables`.
    Root,
    Log,
    StateStore,
}

impl Volume {
    fn of(path: &Path) -> Self {
        match path.parent() {
            Some(dir) if dir.ends_with("log") => Self::Log,
            Some(dir) if dir.ends_with("tables") => Self::StateStore,
            _ => Self::Root,
        }
    }
}

/// A point-in-time copy of a machine's files and state store. The default is empty.
#[derive(Clone, Default)]
pub(crate) struct DiskImage {
    files: MemoryFs,
    state_store: MemoryDisk,
}

impl DiskImage {
    /// Copies what would survive a power failure that loses all unsynced writes.
    pub(crate) fn take(files: &MemoryFs, state_store: &MemoryDisk) -> Self {
        let files = files.duplicate();
        files.crash(|| false);
        let copy = MemoryDisk::new();
        copy_state_store(state_store, &copy);
        Self { files, state_store: copy }
    }

    /// Whether it has neither a file nor a keyspace.
    pub(crate) fn is_empty(&self) -> bool {
        list(&self.files).is_empty() && !has_keyspace(&self.state_store)
    }

    /// The files and the state store.
    pub(crate) fn into_parts(self) -> (MemoryFs, MemoryDisk) {
        (self.files, self.state_store)
    }

    /// Replaces the machine's files and state store with this copy.
    pub(crate) fn restore(&self, files: &MemoryFs, state_store: &MemoryDisk) {
        put_files(&self.files, files);
        wipe_state_store(state_store);
        copy_state_store(&self.state_store, state_store);
    }

    /// Replaces one volume of the machine with that of this copy.
    pub(crate) fn mount(&self, volume: Volume, files: &MemoryFs, state_store: &MemoryDisk) {
        let on_volume = |files| list(files).into_iter().filter(|path| Volume::of(path) == volume);
        on_volume(files).for_each(|path| remove_file(files, &path));
        without_space_limit(files, || on_volume(&self.files).for_each(|path| put_file(&self.files, files, &path)));
        if volume == Volume::StateStore {
            wipe_state_store(state_store);
            copy_state_store(&self.state_store, state_store);
        }
    }

    /// Whether the machine's files are those of this copy.
    pub(crate) fn has_same_files(&self, files: &MemoryFs) -> bool {
        let paths = list(files);
        paths == list(&self.files) && paths.iter().all(|path| read(files, path) == read(&self.files, path))
    }

    /// Restores one file that has changed since the copy, and describes the change.
    pub(crate) fn restore_one_file(&self, files: &MemoryFs, rng: &mut SimRng) -> Option<String> {
        let now = list(files);
        let has_changed = |path: &PathBuf| now.contains(path) && read(&self.files, path) != read(files, path);
        let changed: Vec<PathBuf> = list(&self.files).into_iter().filter(has_changed).collect();
        if changed.is_empty() {
            return None;
        }
        let path = rng.pick(&changed);
        without_space_limit(files, || {
            run_now(files.remove(path));
            put_file(&self.files, files, path);
        });
        Some(format!("{} reverted to a stale copy", path.display()))
    }
}

/// Replaces all files in `to` with copies of those in `from`.
pub(crate) fn put_files(from: &MemoryFs, to: &MemoryFs) {
    without_space_limit(to, || {
        wipe_files(to);
        for path in list(from) {
            put_file(from, to, &path);
        }
    });
}

/// Runs `change` without the disk's space limit, then restores the previous amount of free space.
fn without_space_limit(files: &MemoryFs, change: impl FnOnce()) {
    let free_bytes = run_now(files.free_bytes(Path::new(ROOT))).available;
    files.limit_growth(None);
    change();
    files.limit_growth((free_bytes < u64::MAX).then_some(free_bytes));
}

fn put_file(from: &MemoryFs, to: &MemoryFs, path: &Path) {
    if let Some(parent) = path.parent() {
        run_now(to.create_dir_all(parent));
    }
    let copy = run_now(to.open(path, OpenMode::Create));
    run_now(copy.write_at(0, read(from, path)));
    run_now(copy.sync_data());
    sync_name(to, path);
}

/// Deletes all files and the state store.
pub(crate) fn wipe(files: &MemoryFs, state_store: &MemoryDisk) {
    wipe_files(files);
    wipe_state_store(state_store);
}

/// Flips one bit of one file, and describes the change.
pub(crate) fn flip(files: &MemoryFs, rng: &mut SimRng) -> Option<String> {
    let (path, len) = pick(files, rng)?;
    let file = open(files, &path);
    let at = rng.number(0, len - 1);
    let mut bytes = run_now(file.read_at(at, 1)).to_vec();
    bytes[0] ^= 1 << rng.number(0, 7);
    run_now(file.write_at(at, Bytes::from(bytes)));
    run_now(file.sync_data());
    Some(format!("bit flipped in {} at offset {at}", path.display()))
}

/// Truncates one file, and describes the change.
pub(crate) fn truncate(files: &MemoryFs, rng: &mut SimRng) -> Option<String> {
    let (path, len) = pick(files, rng)?;
    let file = open(files, &path);
    let to = rng.number(0, len - 1);
    run_now(file.set_len(to));
    run_now(file.sync_data());
    Some(format!("{} truncated from {len} to {to} bytes", path.display()))
}

/// Flips the lowest bit of a byte. A second call restores it.
pub(crate) fn flip_at(files: &MemoryFs, (path, at): &Location) {
    let file = open(files, path);
    let byte = run_now(file.read_at(*at, 1))[0];
    run_now(file.write_at(*at, Bytes::from(vec![byte ^ 1])));
    run_now(file.sync_data());
}

/// Truncates a file.
pub(crate) fn truncate_at(files: &MemoryFs, (path, at): &Location) {
    let file = open(files, path);
    run_now(file.set_len(*at));
    run_now(file.sync_data());
}

pub(crate) fn identity_path() -> PathBuf {
    Path::new(ROOT).join("identity")
}

pub(crate) fn read_identity(files: &MemoryFs) -> Option<Bytes> {
    exists(files, &identity_path()).then(|| read(files, &identity_path()))
}

pub(crate) fn exists(files: &MemoryFs, path: &Path) -> bool {
    run_now(files.exists(path))
}

/// The number of quarantined files.
pub(crate) fn old_files(files: &MemoryFs) -> usize {
    list(files).iter().filter(|path| path.to_string_lossy().contains(QUARANTINED)).count()
}

pub(crate) fn has_keyspace(state_store: &MemoryDisk) -> bool {
    MemoryEngine::open(state_store.clone()).keyspaces().is_ok_and(|names| !names.is_empty())
}

/// Picks a nonempty file and returns its used length, which excludes preallocated zeros.
fn pick(files: &MemoryFs, rng: &mut SimRng) -> Option<(PathBuf, u64)> {
    let used: Vec<_> = list(files)
        .into_iter()
        .filter_map(|path| {
            let end = read(files, &path).iter().rposition(|byte| *byte != 0)?;
            Some((path, end as u64 + 1))
        })
        .collect();
    (!used.is_empty()).then(|| rng.pick(&used).clone())
}

/// Picks a WAL byte that is followed by an intact frame, so that its corruption cannot be mistaken for a torn write. Half of the
/// time it is near the end. `None` if the WAL has fewer than two frames.
pub(crate) fn pick_log_offset(files: &MemoryFs, rng: &mut SimRng) -> Option<Location> {
    let mut frames = Vec::new();
    for path in list(files) {
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(SEGMENT_ENDING));
        let Some(number) = name.and_then(|name| name.parse::<u32>().ok()) else { continue };
        // A recycled segment still holds frames from its previous use.
        let own = inspect::frames(read(files, &path)).filter(|frame| frame.segment == number);
        frames.extend(own.map(|frame| (path.clone(), frame.offset, frame.bytes)));
    }
    frames.pop();
    let newest = frames.len().saturating_sub(NEWEST_FRAMES);
    let first = if rng.chance(0.5) { newest } else { 0 };
    let (path, offset, bytes) = frames.get(rng.count(first, frames.len().checked_sub(1)?))?;
    Some((path.clone(), rng.count(*offset, offset + bytes - 1) as u64))
}

/// The WAL's high-water mark: the last batch whose loss from a stale segment it would detect.
pub(crate) fn recorded_batch(files: &MemoryFs) -> Option<u64> {
    let last = list(files).into_iter().find(|path| path.ends_with(LAST_NAME))?;
    inspect::recorded_batch(&read(files, &last))
}

fn wipe_files(files: &MemoryFs) {
    list(files).iter().for_each(|path| remove_file(files, path));
}

fn remove_file(files: &MemoryFs, path: &Path) {
    run_now(files.remove(path));
    sync_name(files, path);
}

fn sync_name(files: &MemoryFs, path: &Path) {
    if let Some(parent) = path.parent() {
        run_now(files.sync_dir(parent));
    }
}

/// Persists the unsynced entries of each directory for which `is_kept` returns true, as a file system may at any time.
pub(crate) fn keep_names(files: &MemoryFs, mut is_kept: impl FnMut() -> bool) {
    for dir in walk(files).0.iter().filter(|_| is_kept()) {
        // A sync with an injected failure persists nothing.
        drop(files.sync_dir(dir).now_or_never());
    }
}

fn list(files: &MemoryFs) -> Vec<PathBuf> {
    walk(files).1
}

/// Lists all directories and all files, each in a deterministic order.
fn walk(files: &MemoryFs) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let (mut dirs, mut found) = (vec![PathBuf::from(ROOT)], Vec::new());
    let mut at = 0;
    while let Some(dir) = dirs.get(at).cloned() {
        at += 1;
        // A directory that was never created is empty.
        let names = files.list(&dir).now_or_never().and_then(Result::ok).unwrap_or_default();
        for path in names.into_iter().map(|name| dir.join(name)) {
            match files.open(&path, OpenMode::Read).now_or_never() {
                Some(Ok(_)) => found.push(path),
                _ => dirs.push(path),
            }
        }
    }
    found.sort();
    (dirs, found)
}

/// Reads a whole file.
fn read(files: &MemoryFs, path: &Path) -> Bytes {
    run_now(open(files, path).read_at(0, usize::MAX / 2))
}

fn open(files: &MemoryFs, path: &Path) -> std::sync::Arc<dyn File> {
    run_now(files.open(path, OpenMode::ReadWrite))
}

/// Unwraps an in-memory file operation, which never blocks and cannot fail on a listed file.
fn run_now<T>(call: impl Future<Output = std::io::Result<T>>) -> T {
    call.now_or_never().expect("files in memory do not wait").expect("files in memory do not fail")
}

/// Drops every keyspace.
pub(crate) fn wipe_state_store(state_store: &MemoryDisk) {
    // Clear any crash that is armed for the node's next flush.
    state_store.restart();
    let engine = MemoryEngine::open(state_store.clone());
    let wiped: Result<(), EngineError> =
        engine.keyspaces().and_then(|names| names.iter().try_for_each(|name| engine.drop_keyspace(name)));
    wiped.expect("keyspaces in memory are dropped");
}

fn copy_state_store(from: &MemoryDisk, to: &MemoryDisk) {
    let (from, to) = (MemoryEngine::open(from.clone()), MemoryEngine::open(to.clone()));
    let end = [0xff; 128];
    let everything = Scan { from: &[], to: &end, order: Order::Ascending, rows_max: usize::MAX, bytes_max: usize::MAX };
    let copied: Result<(), EngineError> = from.keyspaces().and_then(|names| {
        names.iter().try_for_each(|name| {
            let rows = from.open(name)?.scan(everything)?;
            to.open(name)?.ingest(&mut rows.into_iter().map(|(key, value)| (key, Some(value))))
        })
    });
    copied.expect("keyspaces in memory are copied");
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cairn_machine::ShardId;
    use cairn_storage::EntryId;
    use cairn_storage::log::{Log, LogEntry, LogError, LogSettings};
    use tokio::sync::oneshot;

    use super::*;
    use crate::check::invariants::InvariantChecker;
    use crate::faults::disk::{Corruption, DiskSpeed, SimulatedDisk};

    #[tokio::test(start_paused = true)]
    async fn log_corruption_before_the_last_frame_is_detected_and_the_restored_log_opens() {
        let disk = SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, InvariantChecker::default().tap(1));
        let dir = Path::new(ROOT).join("log");
        let open = async || {
            let settings = LogSettings { segment_bytes: 4096, shards_max: 1, ..LogSettings::default() };
            Log::open(Arc::new(disk.clone()), dir.clone(), settings).await
        };
        Log::create(&disk, &dir).await.expect("is made");
        let (log, writer, _) = open().await.expect("opens");
        let writer = tokio::spawn(writer.run());
        for index in 0..20 {
            let entry = LogEntry { id: EntryId { term: 1, leader: 1, index }, payload: Bytes::from(vec![7; 500]) };
            let (sender, stored) = oneshot::channel();
            log.shard(ShardId(0)).append(vec![entry], Box::new(|result| drop(sender.send(result))));
            stored.await.expect("it is answered").expect("it is stored");
        }
        writer.abort();
        drop(writer.await);
        let mut rng = SimRng::new(1);
        for is_cut in [false, true].repeat(100) {
            let (path, at) = pick_log_offset(disk.files(), &mut rng).expect("it holds something");
            disk.set_corruption(Some(Corruption { path: path.clone(), at, is_cut }));
            let error = open().await.err();
            assert!(matches!(error, Some(LogError::Corrupt { .. })), "{path:?} at {at}, cut: {is_cut}: {error:?}");
        }
        disk.set_corruption(None);
        open().await.expect("it opens");
    }

    #[test]
    fn unsynced_rename_leaves_the_old_or_the_new_name_after_a_power_failure() {
        let name_after = |is_kept: bool| {
            let files = MemoryFs::default();
            let [old, new] = ["old", "new"].map(|name| Path::new(ROOT).join(name));
            run_now(files.create_dir_all(Path::new(ROOT)));
            run_now(files.open(&old, OpenMode::Create));
            [&old, Path::new(ROOT)].iter().for_each(|path| sync_name(&files, path));
            run_now(files.rename(&old, &new));
            keep_names(&files, || is_kept);
            files.crash(|| false);
            list(&files)
        };
        assert_eq!(name_after(false), [Path::new("memory/old")]);
        assert_eq!(name_after(true), [Path::new("memory/new")]);
    }

    #[test]
    fn restoring_files_on_a_full_disk_preserves_its_free_space() {
        let [from, to] = [(); 2].map(|()| MemoryFs::default());
        let path = Path::new(ROOT).join("file");
        run_now(from.create_dir_all(Path::new(ROOT)));
        run_now(run_now(from.open(&path, OpenMode::Create)).write_at(0, Bytes::from_static(b"bytes")));
        to.limit_growth(Some(3));
        put_files(&from, &to);
        assert_eq!(read(&to, &path), "bytes");
        assert_eq!(run_now(to.free_bytes(&path)).available, 3);
    }

    #[test]
    fn copy_is_fully_restored_despite_an_armed_flush_crash() {
        let (files, state_store) = (MemoryFs::default(), MemoryDisk::new());
        let ingest = |key: u8| {
            let table = MemoryEngine::open(state_store.clone()).open("rows").expect("it opens");
            table.ingest(&mut std::iter::once((Bytes::from(vec![key]), Some(Bytes::from_static(b"value")))))
        };
        ingest(1).expect("it is stored");
        let copy = DiskImage::take(&files, &state_store);
        ingest(2).expect("it is stored");
        state_store.crash_after(0);
        copy.restore(&files, &state_store);
        let rows = MemoryEngine::open(state_store.clone()).open("rows").expect("it opens");
        let get = |key: u8| rows.get(&[key]).expect("it is read");
        assert!(get(1).is_some() && get(2).is_none());
    }
}
