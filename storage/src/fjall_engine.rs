//! The engine in production: fjall, one database for each node, one keyspace for each table.
//!
//! Only ingestions are ever used: fjall's own journal and memtables stay empty, as the Raft log is the write-ahead log. Ordinary
//! writes together with a single worker thread would also stop it for ever.
//!
//! Values of some size are separated from keys: merging then moves keys and leaves all but a few values where they are, which is
//! what makes the tables cheap to write. What is merged when is our choice: see `levels`.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

use bytes::Bytes;
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{
    AbstractTree, CompressionType, Database, Guard, Iter, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, PersistMode,
    Readable, Snapshot, UserKey, UserValue,
};

use crate::engine::{Ascending, Compaction, Engine, EngineError, Manner, Order, Row, RunRow, Scan, Scrub, Table, TableView};
use crate::fs::parent;
use compaction::space_check::{FREE_BYTES_MIN, Room};
use compaction::worker::Merger;
use integrity::open_checks::{Obstacle, is_bad_sector};
use integrity::verify_marker::{Failure, FirstFailure, Suspicion};
use write_back::WriteBack;

mod blob_gc;
mod compaction;
mod drop_keyspace;
mod integrity;
mod raw_seek;
mod seqno_floor;
mod write_back;

/// What is said to have failed where a merge has.
const MERGE: &str = "merge in the background";
/// A key that no family has and that no scan sees: its removal moves the table on by one version.
const NO_KEY: [u8; 1] = [0];
/// Values of at least this many bytes are kept apart from their keys, in files of values.
const SEPARATION_BYTES: u32 = 512;
/// More than all of a file: fjall would open every stale one at once, and hold a value of each. We move them by ourselves (decision 58).
const NEVER_STALE: f32 = 2.0;
/// fjall's name for the folder of a table's files of values.
const VALUES_DIR: &str = "blobs";
/// fjall's name for the folder of a table's sorted runs.
const RUNS_DIR: &str = "tables";
/// fjall's name for the folder of all tables.
const TABLES_DIR: &str = "keyspaces";
/// fjall's name for the folder of its list of tables, among theirs.
const LIST_DIR: &str = "0";
/// fjall's name for the file that says which manifest of a table is in force.
const CURRENT_NAME: &str = "current";
/// What the names of fjall's journals end with.
const JOURNAL_SUFFIX: &str = ".jnl";
/// fjall's name for the file that it holds while it is open.
const LOCK_NAME: &str = "lock";
/// How many damaged databases are kept beside their place. Who finds as many has a disk to look at.
pub const ASIDE_MAX: usize = 4;

/// How fjall behaves.
#[derive(Clone, Debug)]
pub struct FjallSettings {
    /// Blocks kept in memory, in bytes.
    pub cache_bytes: u64,
    /// Files of values are rewritten when this part of them is removed.
    pub staleness: f32,
    /// Target size of files of values, in bytes.
    pub value_file_bytes: u64,
    /// A table whose sorted runs take more than so many bytes is compacted level by level, so that merges go on meanwhile.
    pub compacted_at_once_bytes_max: u64,
    /// One pass of a compaction or a sweep moves so many bytes of values at most, or a multiple of the sorted runs, which each pass writes anew.
    pub moved_at_once_bytes_max: u64,
    /// Whether the sorted runs of tables that are made from now on are compressed, by LZ4: less space, more time.
    pub is_compressed: bool,
    /// Files kept open.
    pub open_files_max: usize,
}

impl Default for FjallSettings {
    fn default() -> Self {
        Self {
            cache_bytes: 32 * 1024 * 1024,
            staleness: 0.25,
            value_file_bytes: 64 * 1024 * 1024,
            compacted_at_once_bytes_max: 256 * 1024 * 1024,
            moved_at_once_bytes_max: 512 * 1024 * 1024,
            is_compressed: false,
            open_files_max: 512,
        }
    }
}

/// A damaged database was put aside, and a new one made in its place.
#[derive(Clone, Debug)]
pub struct Renewed {
    /// Why it did not open.
    pub damage: EngineError,
    /// Where it is now.
    pub aside: PathBuf,
}

/// See the module.
pub struct FjallEngine {
    database: Database,
    settings: FjallSettings,
    shared: Arc<Shared>,
    merger: Arc<Merger>,
    is_renewed: bool,
}

/// What all tables of an engine have in common.
struct Shared {
    /// Where fjall keeps a folder for each table.
    tables_dir: PathBuf,
    room: Arc<Room>,
    /// Each view that is open holds it, too.
    viewed: Arc<()>,
    /// Held while a table is compacted.
    compacting: Mutex<()>,
    /// The folders of the tables that were dropped. fjall knows that too, behind a lock that it holds while it syncs.
    dropped: Mutex<BTreeSet<PathBuf>>,
    suspicion: Suspicion,
    first_failure: Arc<FirstFailure>,
}

impl Shared {
    fn has_open_view(&self) -> bool {
        Arc::strong_count(&self.viewed) > 1
    }

    fn dropped(&self) -> MutexGuard<'_, BTreeSet<PathBuf>> {
        self.dropped.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names a call that failed.
    fn failed(&self, operation: &'static str) -> impl Fn(fjall::Error) -> EngineError + '_ {
        move |error| self.judge(operation, error.into())
    }

    /// Damage is the reason unless the disk is full. A merge that has filled it leaves there what it wrote.
    fn judge(&self, operation: &'static str, Failure { reason, is_full_disk }: Failure) -> EngineError {
        if is_full_disk.unwrap_or_else(|| self.room.free_bytes(&self.tables_dir) < FREE_BYTES_MIN) {
            return EngineError::Failed { operation, reason };
        }
        self.suspicion.raise();
        let reason = format!(
            "{reason}; start the node again: it checks every file of its tables then, and if one is wrong gets them anew from another node, if there is one"
        );
        EngineError::Failed { operation, reason }
    }
}

impl FjallEngine {
    /// Opens the database in a directory, creating it if it is not there. Blocks.
    ///
    /// # Errors
    /// [`EngineError::Unopenable`]: another process has it, it is of another version, or the disk refuses. [`EngineError::Damaged`].
    pub fn open(dir: &Path, settings: FjallSettings) -> Result<Self, EngineError> {
        let place = || dir.display().to_string();
        if dir.is_symlink() && dir.try_exists().is_ok_and(|exists| !exists) {
            let reason = "it is a link that leads nowhere: is its disk mounted?".to_owned();
            return Err(EngineError::Unopenable { place: place(), reason });
        }
        let suspicion = Suspicion::of(dir);
        integrity::open_checks::find_damage(dir, suspicion.is_raised()).map_err(|obstacle| match obstacle {
            Obstacle::Wrong { file, what } => {
                EngineError::Damaged { place: place(), reason: format!("{}: {what}", file.display()) }
            }
            Obstacle::Refused(error) => EngineError::Unopenable { place: place(), reason: error.to_string() },
        })?;
        crate::fs::create_private_dir(dir).map_err(|error| not_opened(dir, &error.into()))?;
        let opened = Database::builder(dir)
            .cache_size(settings.cache_bytes)
            .max_cached_files(Some(settings.open_files_max))
            .with_compaction_filter_factories(Arc::new(|_| Some(Arc::new(blob_gc::relocate::Filters))))
            .worker_threads(1)
            .manual_journal_persist(true)
            .open();
        let database = opened.map_err(|error| not_opened(dir, &error))?;
        // fjall syncs what is in its folders; that they are there is for their owner.
        let tables_dir = dir.join(TABLES_DIR);
        seqno_floor::go_on_above_all(&database, &tables_dir).map_err(|error| not_opened(dir, &error.into()))?;
        sync_dir(dir)?;
        sync_dir(parent(dir))?;
        suspicion.clear();
        let room = Arc::new(Room::of_disk());
        let first_failure = Arc::default();
        let merger = Merger::start(database.clone(), Arc::clone(&room), Arc::clone(&first_failure));
        let shared = Arc::new(Shared {
            tables_dir,
            room,
            viewed: Arc::default(),
            compacting: Mutex::new(()),
            dropped: Mutex::default(),
            suspicion,
            first_failure,
        });
        let merger = Arc::new(merger.map_err(|error| EngineError::Unopenable { place: place(), reason: error.to_string() })?);
        Ok(Self { database, settings, shared, merger, is_renewed: false })
    }

    /// Whether somebody has the database in a directory open. Blocks.
    #[must_use]
    pub fn is_held(dir: &Path) -> bool {
        integrity::open_checks::open_lock(dir).is_ok_and(|lock| matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)))
    }

    /// Asks `free_bytes` how many bytes may still be written beside a path, instead of the operating system.
    #[must_use]
    pub fn with_free_bytes(self, free_bytes: impl Fn(&Path) -> std::io::Result<u64> + Send + Sync + 'static) -> Self {
        self.shared.room.ask_instead(Box::new(free_bytes));
        self
    }

    /// Opens the database in a directory; if its files are damaged, it goes aside and a new, empty one is made in its place: what
    /// it held comes back from the log, or from a peer. Nothing is removed: where neither has it, what went aside is all there is.
    ///
    /// # Errors
    /// [`EngineError::Unopenable`]: another process has it, it is of another version, or the disk refuses. [`EngineError::Damaged`] if
    /// it cannot go aside: [`ASIDE_MAX`] are there already, or it is on a disk of its own.
    pub fn open_or_renew(dir: &Path, settings: FjallSettings) -> Result<(Self, Option<Renewed>), EngineError> {
        let (place, reason) = match Self::open(dir, settings.clone()) {
            Err(EngineError::Damaged { place, reason }) => (place, reason),
            opened => return opened.map(|engine| (engine, None)),
        };
        let damage = |reason| EngineError::Damaged { place: place.clone(), reason };
        let aside = put_aside(dir).map_err(|error| damage(format!("{reason}; and it cannot be put aside: {error}")))?;
        // The new name is made durable with that of the new database: both are in the same folder.
        let renewed = Self { is_renewed: true, ..Self::open(dir, settings)? };
        Ok((renewed, Some(Renewed { damage: damage(reason), aside })))
    }

    fn open_table(&self, name: &str) -> Result<FjallTable, EngineError> {
        let keyspace = self.database.keyspace(name, || self.options()).map_err(self.shared.failed("open a table"))?;
        // fjall syncs what is in a table's folder, but not the folder's own name; and a killed process may have left names that
        // only the page cache holds.
        sync_dir(&keyspace.path().join(VALUES_DIR))?;
        sync_dir(&keyspace.path().join(RUNS_DIR))?;
        sync_dir(keyspace.path())?;
        sync_dir(&self.shared.tables_dir)?;
        self.merger.look_at(&keyspace);
        let (database, shared, merger) = (self.database.clone(), Arc::clone(&self.shared), Arc::clone(&self.merger));
        let (settings, let_go_at_version, first_pass) = (self.settings.clone(), AtomicU64::new(0), Default::default());
        Ok(FjallTable { database, keyspace, shared, merger, settings, let_go_at_version, first_pass })
    }

    /// How a new table is made. fjall writes that down with it: one that is there stays as it was made.
    fn options(&self) -> KeyspaceCreateOptions {
        let compression = if self.settings.is_compressed { CompressionType::Lz4 } else { CompressionType::None };
        let separation = KvSeparationOptions::default()
            // Of a compressed value fjall checks all but its length: with a bit flipped there it would give whatever memory holds behind it.
            .compression(CompressionType::None)
            .file_target_size(self.settings.value_file_bytes)
            .separation_threshold(SEPARATION_BYTES)
            .staleness_threshold(NEVER_STALE);
        KeyspaceCreateOptions::default()
            .manual_journal_persist(true)
            .compaction_strategy(Arc::new(compaction::worker::idle_strategy()))
            .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(10.0))))
            // Single events stand beside their keys, and those of a journal beside each other.
            .data_block_compression_policy(CompressionPolicy::all(compression))
            // Else the file of an ingestion has one index and one filter: of a checkpoint megabytes, which are read for a look-up.
            .index_block_partitioning_policy(PartitioningPolicy::all(true))
            .filter_block_partitioning_policy(PartitioningPolicy::all(true))
            .with_kv_separation(Some(separation))
    }
}

/// Where damaged databases lie that were put aside, if there are any: beside the place of the good one.
pub fn places_aside(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=ASIDE_MAX).map(|number| dir.with_extension(format!("damaged-{number}")))
}

/// Renames the database's folder. A mount point cannot be; a link could, but the new database would lie on another disk than its owner has chosen.
fn put_aside(dir: &Path) -> std::io::Result<PathBuf> {
    let by_hand = || std::io::Error::other("it is a link or a mount point: move all that is in it elsewhere, and start again");
    if dir.is_symlink() {
        return Err(by_hand());
    }
    let aside = free_aside(dir)?;
    std::fs::rename(dir, &aside)
        .map_err(|error| if error.kind() == std::io::ErrorKind::ResourceBusy { by_hand() } else { error })?;
    Ok(aside)
}

/// Where the next damaged database goes.
fn free_aside(dir: &Path) -> std::io::Result<PathBuf> {
    for aside in places_aside(dir) {
        match std::fs::symlink_metadata(&aside) {
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(aside),
            Err(error) => return Err(error),
        }
    }
    let text = format!("{ASIDE_MAX} are aside already, look at them and remove them");
    Err(std::io::Error::new(std::io::ErrorKind::AlreadyExists, text))
}

fn not_opened(dir: &Path, error: &fjall::Error) -> EngineError {
    let (place, reason) = (dir.display().to_string(), error.to_string());
    if is_damage(error, tells_of_damage) {
        EngineError::Damaged { place, reason }
    } else {
        EngineError::Unopenable { place, reason }
    }
}

/// Tells files that are not what was written from a disk, a process or a version that stands in the way. What an error of the system says
/// depends on the call: that is for `is_system_damage`.
fn is_damage(error: &fjall::Error, is_system_damage: fn(&std::io::Error) -> bool) -> bool {
    use fjall::{Error, LsmError};
    match error {
        Error::InvalidVersion(Some(_)) | Error::Storage(LsmError::InvalidVersion(_)) => false,
        Error::Locked | Error::Poisoned | Error::KeyspaceDeleted => false,
        _ => system_error(error).is_none_or(is_system_damage),
    }
}

/// What the system has said, whether to fjall or to its tree.
fn system_error(error: &fjall::Error) -> Option<&std::io::Error> {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => Some(error),
        _ => None,
    }
}

/// A file is missing, cut, not given back by the disk, or left over from a creation that was interrupted.
fn tells_of_damage(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{AlreadyExists, InvalidData, NotFound, UnexpectedEof};
    is_bad_sector(error) || matches!(error.kind(), AlreadyExists | InvalidData | NotFound | UnexpectedEof)
}

impl Engine for FjallEngine {
    fn tables(&self) -> Result<Vec<String>, EngineError> {
        let mut names: Vec<String> = self.database.list_keyspace_names().iter().map(|name| (**name).to_owned()).collect();
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Table>, EngineError> {
        Ok(Arc::new(self.open_table(name)?))
    }

    fn drop_table(&self, name: &str) -> Result<(), EngineError> {
        if !self.database.keyspace_exists(name) {
            return Ok(());
        }
        let keyspace = self.database.keyspace(name, || self.options()).map_err(self.shared.failed("open a table"))?;
        self.merger.forget(&keyspace);
        self.database.delete_keyspace(keyspace.clone()).map_err(self.shared.failed("drop a table"))?;
        self.shared.dropped().insert(keyspace.path().to_owned());
        drop_keyspace::mark(&keyspace);
        drop_keyspace::close_files(&keyspace);
        Ok(())
    }

    fn damages(&self) -> u64 {
        self.is_renewed.into()
    }

    fn room_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.shared.room.free_bytes(&self.shared.tables_dir))
    }
}

struct FjallTable {
    database: Database,
    keyspace: Keyspace,
    shared: Arc<Shared>,
    merger: Arc<Merger>,
    settings: FjallSettings,
    /// fjall's number of the table's version when a compaction last removed the files that were replaced.
    let_go_at_version: AtomicU64,
    first_pass: compaction::major::FirstPass,
}

impl FjallTable {
    /// Fails if a background merge has failed before, one of ours or of fjall's worker: nothing is merged then, and fjall says so only to
    /// its own writes, behind any ingestion.
    fn check_with_fjall(&self) -> Result<(), EngineError> {
        // Asking fjall waits for any ingestion.
        self.check()?;
        if let Err(error) = self.database.persist(PersistMode::Buffer) {
            self.shared.first_failure.note(MERGE, error);
        }
        self.check()
    }

    fn values_dir(&self) -> PathBuf {
        self.keyspace.path().join(VALUES_DIR)
    }
}

impl Drop for FjallTable {
    fn drop(&mut self) {
        drop_keyspace::close_files(&self.keyspace);
    }
}

impl TableView for FjallTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.keyspace.get(key).map_err(self.shared.failed("get"))?.map(detached))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        collect_rows(&self.shared, range(scan, |from, to| self.keyspace.range(from..to)), scan)
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        collect_keys(&self.shared, range(scan, |from, to| self.keyspace.range(from..to)), scan)
    }
}

impl Table for FjallTable {
    fn ingest_in(&self, manner: Manner, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        self.check_with_fjall()?;
        let mut run = run.peekable();
        if run.peek().is_none() {
            return Ok(());
        }
        compaction::run_limit::make_room(self)?;
        let mut ingestion = self.keyspace.start_ingestion().map_err(self.shared.failed("begin an ingestion"))?;
        let mut ascending = Ascending::default();
        let mut write_back = WriteBack::new(self.values_dir(), manner);
        for (key, value) in run {
            ascending.check(&key)?;
            match value {
                Some(value) => {
                    write_back.wrote(value.len());
                    ingestion.write(key, value)
                }
                None => ingestion.write_tombstone(key),
            }
            .map_err(self.shared.failed("ingest"))?;
        }
        // fjall syncs the files of values, but not the names of them.
        sync_dir(&self.values_dir())?;
        ingestion.finish().map_err(self.shared.failed("finish an ingestion"))?;
        self.first_pass.note_ingestion();
        self.merger.look_at(&self.keyspace);
        Ok(())
    }

    fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError> {
        raw_seek::lowest_key(&self.keyspace, from, to).map_err(self.shared.failed("seek"))
    }

    fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        Ok(self.keyspace.size_of(key).map_err(self.shared.failed("get a size"))?.map(u64::from))
    }

    fn view(&self) -> Box<dyn TableView> {
        let (keyspace, shared) = (self.keyspace.clone(), Arc::clone(&self.shared));
        Box::new(FjallView { _viewed: Arc::clone(&shared.viewed), keyspace, snapshot: self.database.snapshot(), shared })
    }

    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
        compaction::major::compact(self, is_wanted)
    }

    fn sweep(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
        blob_gc::sweep::sweep(self, is_wanted)
    }

    fn compacted_bytes(&self) -> u64 {
        let values = self.keyspace.tree.current_version().blob_files.on_disk_size();
        self.disk_bytes().saturating_sub(values)
    }

    fn rows_removed_estimate(&self) -> Result<u64, EngineError> {
        compaction::space_check::rows_removed(&self.keyspace, self.settings.staleness)
            .map_err(self.shared.failed("measure a table"))
    }

    fn check(&self) -> Result<(), EngineError> {
        self.shared.first_failure.get().map_or(Ok(()), |(operation, failure)| Err(self.shared.judge(operation, failure)))
    }

    fn scrub(&self, draw: usize) -> Scrub {
        Box::new(integrity::scrub::Pass::over(&self.keyspace, draw))
    }

    fn disk_bytes(&self) -> u64 {
        self.keyspace.disk_space()
    }

    fn live_bytes(&self) -> u64 {
        self.disk_bytes().saturating_sub(self.keyspace.fragmented_blob_bytes())
    }

    fn runs(&self) -> usize {
        self.keyspace.tree.l0_run_count()
    }

    fn is_merging_held_up(&self) -> bool {
        // The only thread that merges waits for a table that is compacted at once, whichever it was to merge next; of a large one the runs
        // wait for its first steps.
        matches!(self.shared.compacting.try_lock(), Err(TryLockError::WouldBlock))
    }
}

struct FjallView {
    keyspace: Keyspace,
    snapshot: Snapshot,
    shared: Arc<Shared>,
    /// Dropped after the snapshot.
    _viewed: Arc<()>,
}

impl Drop for FjallView {
    fn drop(&mut self) {
        // Not of a table that lives on: that waits for its merges, and a checkpoint ends on the thread of consensus.
        if self.shared.dropped().contains(self.keyspace.path()) {
            drop_keyspace::close_files(&self.keyspace);
        }
    }
}

impl TableView for FjallView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.snapshot.get(&self.keyspace, key).map_err(self.shared.failed("get"))?.map(detached))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        collect_rows(&self.shared, range(scan, |from, to| self.snapshot.range(&self.keyspace, from..to)), scan)
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        collect_keys(&self.shared, range(scan, |from, to| self.snapshot.range(&self.keyspace, from..to)), scan)
    }
}

/// Goes through a scan's range in its order. An empty one is not opened: fjall does not accept it.
fn range<'a>(scan: Scan<'a>, open: impl FnOnce(&'a [u8], &'a [u8]) -> Iter) -> impl Iterator<Item = Guard> {
    let mut iter = (scan.from < scan.to).then(|| open(scan.from, scan.to));
    std::iter::from_fn(move || match scan.order {
        Order::Ascending => iter.as_mut()?.next(),
        Order::Descending => iter.as_mut()?.next_back(),
    })
}

/// A value as it may be kept for long: one that stands beside its key is a slice of their whole block.
fn detached(value: UserValue) -> Bytes {
    if value.len() < SEPARATION_BYTES as usize { Bytes::copy_from_slice(&value) } else { value.into() }
}

fn collect_rows(shared: &Shared, found: impl Iterator<Item = Guard>, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
    let row = |(key, value): (UserKey, UserValue)| {
        let bytes = key.len() + value.len();
        ((Bytes::from(key), detached(value)), bytes)
    };
    scan.take(found.map(|guard| guard.into_inner().map(row))).map_err(shared.failed("scan"))
}

fn collect_keys(shared: &Shared, found: impl Iterator<Item = Guard>, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
    let key = |key: UserKey| {
        let bytes = key.len();
        (Bytes::from(key), bytes)
    };
    scan.take(found.map(|guard| guard.key().map(key))).map_err(shared.failed("scan keys"))
}

fn sync_dir(dir: &Path) -> Result<(), EngineError> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|error| EngineError::Failed { operation: "sync a folder of tables", reason: error.to_string() })
}

#[cfg(test)]
mod tests;
