//! What is done to files while nobody uses them: copied, put back, wiped, damaged.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_storage::engine::{Engine, EngineError, Order, Scan};
use cairn_storage::fs::{File, Fs, MemoryFs, OpenMode};
use cairn_storage::log::{LAST_NAME, inspect};
use cairn_storage::{MemoryDisk, MemoryEngine};
use futures::FutureExt;

use crate::rng::SimRng;

/// Where a node without a data directory of its own keeps its files.
const ROOT: &str = "memory";
/// How the files of the log's segments are named, after their numbers.
const SEGMENT_ENDING: &str = ".segment";
/// Of the last frames of a log, so many hold what a quorum may need still.
const NEWEST_FRAMES: usize = 10;

/// Everything that a machine keeps, at one moment.
#[derive(Clone)]
pub(crate) struct Copy {
    files: MemoryFs,
    tables: MemoryDisk,
}

impl Copy {
    /// What would be left if the power went now, and nothing that was not synced were there.
    pub(crate) fn take(files: &MemoryFs, tables: &MemoryDisk) -> Self {
        let files = files.duplicate();
        files.crash(|| false);
        let copy = MemoryDisk::new();
        copy_tables(tables, &copy);
        Self { files, tables: copy }
    }

    /// Puts it into the place of what is there.
    pub(crate) fn put_back(&self, files: &MemoryFs, tables: &MemoryDisk) {
        put_files(&self.files, files);
        wipe_tables(tables);
        copy_tables(&self.tables, tables);
    }

    /// Puts one file into the place of what it has become since; says which.
    pub(crate) fn put_one_back(&self, files: &MemoryFs, dice: &mut SimRng) -> Option<String> {
        let now = list(files);
        let has_changed = |path: &PathBuf| now.contains(path) && read(&self.files, path) != read(files, path);
        let changed: Vec<PathBuf> = list(&self.files).into_iter().filter(has_changed).collect();
        if changed.is_empty() {
            return None;
        }
        let path = dice.pick(&changed);
        whatever_room_there_is(files, || {
            at_once(files.remove(path));
            put_file(&self.files, files, path);
        });
        Some(format!("{} back to what it was", path.display()))
    }
}

/// Puts copies of all files into the place of those that are there.
pub(crate) fn put_files(from: &MemoryFs, to: &MemoryFs) {
    whatever_room_there_is(to, || {
        wipe_files(to);
        for path in list(from) {
            put_file(from, to, &path);
        }
    });
}

/// Changes files by hand on a disk that may be full for its node, and has as much room afterwards as before.
fn whatever_room_there_is(files: &MemoryFs, change: impl FnOnce()) {
    let room = at_once(files.free_bytes(Path::new(ROOT))).available;
    files.limit_growth(None);
    change();
    files.limit_growth((room < u64::MAX).then_some(room));
}

fn put_file(from: &MemoryFs, to: &MemoryFs, path: &Path) {
    if let Some(parent) = path.parent() {
        at_once(to.create_dir_all(parent));
    }
    let copy = at_once(to.open(path, OpenMode::Create));
    at_once(copy.write_at(0, read(from, path)));
    at_once(copy.sync_data());
    sync_name(to, path);
}

/// Nothing is left.
pub(crate) fn wipe(files: &MemoryFs, tables: &MemoryDisk) {
    wipe_files(files);
    wipe_tables(tables);
}

/// Flips one bit of one file; says which.
pub(crate) fn flip(files: &MemoryFs, dice: &mut SimRng) -> Option<String> {
    let (path, len) = pick(files, dice)?;
    let file = open(files, &path);
    let at = dice.number(0, len - 1);
    let mut bytes = at_once(file.read_at(at, 1)).to_vec();
    bytes[0] ^= 1 << dice.number(0, 7);
    at_once(file.write_at(at, Bytes::from(bytes)));
    at_once(file.sync_data());
    Some(format!("a bit of {} at {at}", path.display()))
}

/// Cuts one file; says which.
pub(crate) fn truncate(files: &MemoryFs, dice: &mut SimRng) -> Option<String> {
    let (path, len) = pick(files, dice)?;
    let file = open(files, &path);
    let to = dice.number(0, len - 1);
    at_once(file.set_len(to));
    at_once(file.sync_data());
    Some(format!("{} from {len} to {to}", path.display()))
}

/// A file that holds something, and how many bytes from its begin do: what a log has set aside holds nothing.
fn pick(files: &MemoryFs, dice: &mut SimRng) -> Option<(PathBuf, u64)> {
    let used: Vec<_> = list(files)
        .into_iter()
        .filter_map(|path| {
            let end = read(files, &path).iter().rposition(|byte| *byte != 0)?;
            Some((path, end as u64 + 1))
        })
        .collect();
    (!used.is_empty()).then(|| dice.pick(&used).clone())
}

/// A byte of a log where damage cannot be taken for a write that a crash tore, as a later frame stands whole behind it; in half of the
/// cases near the end. None in a log that holds less than that.
pub(crate) fn place_in_log(files: &MemoryFs, dice: &mut SimRng) -> Option<(PathBuf, u64)> {
    let mut frames = Vec::new();
    for path in list(files) {
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(SEGMENT_ENDING));
        let Some(number) = name.and_then(|name| name.parse::<u32>().ok()) else { continue };
        // A file that waits for its next use holds frames of the one before.
        let own = inspect::frames(read(files, &path)).filter(|frame| frame.segment == number);
        frames.extend(own.map(|frame| (path.clone(), frame.offset, frame.bytes)));
    }
    frames.pop();
    let newest = frames.len().saturating_sub(NEWEST_FRAMES);
    let first = if dice.chance(0.5) { newest } else { 0 };
    let (path, offset, bytes) = frames.get(dice.count(first, frames.len().checked_sub(1)?))?;
    Some((path.clone(), dice.count(*offset, offset + bytes - 1) as u64))
}

/// The last batch that a log would miss, if its segments were older than its other files.
pub(crate) fn noted_batch(files: &MemoryFs) -> Option<u64> {
    let last = list(files).into_iter().find(|path| path.ends_with(LAST_NAME))?;
    inspect::noted_batch(&read(files, &last))
}

fn wipe_files(files: &MemoryFs) {
    for path in list(files) {
        at_once(files.remove(&path));
        sync_name(files, &path);
    }
}

fn sync_name(files: &MemoryFs, path: &Path) {
    if let Some(parent) = path.parent() {
        at_once(files.sync_dir(parent));
    }
}

/// Makes names durable that nobody synced, as a disk may at any time: those of each folder for which `is_kept` says so.
pub(crate) fn keep_names(files: &MemoryFs, mut is_kept: impl FnMut() -> bool) {
    for dir in walk(files).0.iter().filter(|_| is_kept()) {
        // A sync that was to fail keeps nothing.
        drop(files.sync_dir(dir).now_or_never());
    }
}

fn list(files: &MemoryFs) -> Vec<PathBuf> {
    walk(files).1
}

/// All folders and all files, each in order.
fn walk(files: &MemoryFs) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let (mut dirs, mut found) = (vec![PathBuf::from(ROOT)], Vec::new());
    let mut at = 0;
    while let Some(dir) = dirs.get(at).cloned() {
        at += 1;
        // A folder that was never made has nothing in it.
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

/// A whole file.
fn read(files: &MemoryFs, path: &Path) -> Bytes {
    at_once(open(files, path).read_at(0, usize::MAX / 2))
}

fn open(files: &MemoryFs, path: &Path) -> std::sync::Arc<dyn File> {
    at_once(files.open(path, OpenMode::ReadWrite))
}

/// Files in memory never wait, and those that are listed are there.
fn at_once<T>(call: impl Future<Output = std::io::Result<T>>) -> T {
    call.now_or_never().expect("files in memory do not wait").expect("files in memory do not fail")
}

/// No table is left.
pub(crate) fn wipe_tables(tables: &MemoryDisk) {
    // Whoever changes them by hand is not struck by what waits for the node's next flush.
    tables.restart();
    let engine = MemoryEngine::open(tables.clone());
    let wiped: Result<(), EngineError> =
        engine.tables().and_then(|names| names.iter().try_for_each(|name| engine.drop_table(name)));
    wiped.expect("tables in memory are dropped");
}

fn copy_tables(from: &MemoryDisk, to: &MemoryDisk) {
    let (from, to) = (MemoryEngine::open(from.clone()), MemoryEngine::open(to.clone()));
    let end = [0xff; 128];
    let everything = Scan { from: &[], to: &end, order: Order::Ascending, rows_max: usize::MAX, bytes_max: usize::MAX };
    let copied: Result<(), EngineError> = from.tables().and_then(|names| {
        names.iter().try_for_each(|name| {
            let rows = from.open(name)?.scan(everything)?;
            to.open(name)?.ingest(&mut rows.into_iter().map(|(key, value)| (key, Some(value))))
        })
    });
    copied.expect("tables in memory are copied");
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cairn_machine::ShardId;
    use cairn_storage::EntryId;
    use cairn_storage::log::{Log, LogEntry, LogError, LogSettings};
    use tokio::sync::oneshot;

    use super::*;
    use crate::check::invariants::Watch;
    use crate::faults::disk::{Damage, DiskSpeed, SimulatedDisk};

    #[tokio::test(start_paused = true)]
    async fn a_log_that_is_damaged_anywhere_but_at_its_end_says_so_and_opens_when_it_is_whole_again() {
        let disk = SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, Watch::default().tap(1));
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
        let mut dice = SimRng::new(1);
        for is_cut in [false, true].repeat(100) {
            let (path, at) = place_in_log(disk.files(), &mut dice).expect("it holds something");
            disk.set_damage(Some(Damage { path: path.clone(), at, is_cut }));
            let error = open().await.err();
            assert!(matches!(error, Some(LogError::Damaged { .. })), "{path:?} at {at}, cut: {is_cut}: {error:?}");
        }
        disk.set_damage(None);
        open().await.expect("it opens");
    }

    #[test]
    fn a_file_that_was_renamed_last_has_its_new_name_after_a_power_cut_or_its_old_one() {
        let name_after = |is_kept: bool| {
            let files = MemoryFs::default();
            let [old, new] = ["old", "new"].map(|name| Path::new(ROOT).join(name));
            at_once(files.create_dir_all(Path::new(ROOT)));
            at_once(files.open(&old, OpenMode::Create));
            [&old, Path::new(ROOT)].iter().for_each(|path| sync_name(&files, path));
            at_once(files.rename(&old, &new));
            keep_names(&files, || is_kept);
            files.crash(|| false);
            list(&files)
        };
        assert_eq!(name_after(false), [Path::new("memory/old")]);
        assert_eq!(name_after(true), [Path::new("memory/new")]);
    }

    #[test]
    fn files_are_put_on_a_full_disk_which_is_as_full_afterwards() {
        let [from, to] = [(); 2].map(|()| MemoryFs::default());
        let path = Path::new(ROOT).join("file");
        at_once(from.create_dir_all(Path::new(ROOT)));
        at_once(at_once(from.open(&path, OpenMode::Create)).write_at(0, Bytes::from_static(b"bytes")));
        to.limit_growth(Some(3));
        put_files(&from, &to);
        assert_eq!(read(&to, &path), "bytes");
        assert_eq!(at_once(to.free_bytes(&path)).available, 3);
    }

    #[test]
    fn a_copy_is_put_back_whole_although_the_nodes_next_flush_is_to_fail() {
        let (files, tables) = (MemoryFs::default(), MemoryDisk::new());
        let ingest = |key: u8| {
            let table = MemoryEngine::open(tables.clone()).open("rows").expect("it opens");
            table.ingest(&mut std::iter::once((Bytes::from(vec![key]), Some(Bytes::from_static(b"value")))))
        };
        ingest(1).expect("it is stored");
        let copy = Copy::take(&files, &tables);
        ingest(2).expect("it is stored");
        tables.crash_after(0);
        copy.put_back(&files, &tables);
        let rows = MemoryEngine::open(tables.clone()).open("rows").expect("it opens");
        let get = |key: u8| rows.get(&[key]).expect("it is read");
        assert!(get(1).is_some() && get(2).is_none());
    }
}
