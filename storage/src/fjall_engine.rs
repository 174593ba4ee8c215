//! The production LSM engine: one fjall database per node, and one keyspace per [`Keyspace`].
//!
//! All writes are SST ingestions. The Raft log is the WAL, so fjall's own journal and memtables stay empty. Ordinary writes would
//! also deadlock fjall when it runs a single worker thread.
//!
//! Large values are stored in blob files (key-value separation). Compaction rewrites the keys and leaves nearly all values in
//! place, which keeps write amplification low. Cairn schedules compactions itself: see `compaction::picker`.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

use bytes::Bytes;
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{
    AbstractTree, CompressionType, Database, Guard, Iter, KeyspaceCreateOptions, KvSeparationOptions, PersistMode, Readable,
    Snapshot, UserKey, UserValue,
};

use crate::engine::{
    Ascending, CompactionOutcome, Engine, EngineError, IoPriority, Keyspace, KeyspaceView, Order, Row, RunRow, Scan, Scrub,
};
use crate::fs::parent;
use compaction::space_check::{FREE_BYTES_MIN, FreeSpace};
use compaction::worker::CompactionWorker;
use integrity::open_checks::{OpenCheckError, is_bad_sector};
use integrity::verify_marker::{Failure, FirstFailure, VerifyMarker};
use write_back::{SstWriteBack, WriteBack};

mod blob_gc;
mod compaction;
mod descriptors;
mod drop_keyspace;
mod integrity;
mod purge;
mod raw_seek;
mod write_back;

/// The operation name reported when a background compaction fails.
const BACKGROUND_COMPACTION: &str = "background compaction";
/// A key outside every key family and scan range. Ingesting a tombstone for it advances the keyspace by one version.
const DUMMY_KEY: [u8; 1] = [0];
/// Values of at least this size are stored in blob files.
const SEPARATION_BYTES: u32 = 512;
/// A staleness threshold above 100%, which disables fjall's own blob GC. That GC opens all stale blob files concurrently and
/// buffers a value from each. `blob_gc` replaces it.
const NEVER_STALE: f32 = 2.0;
/// fjall's directory for a keyspace's blob files.
const BLOBS_DIR: &str = "blobs";
/// fjall's directory for a keyspace's SSTs.
const SSTS_DIR: &str = "tables";
/// fjall's directory for all keyspaces.
const KEYSPACES_DIR: &str = "keyspaces";
/// The directory of fjall's internal keyspace, which lists the other keyspaces.
const KEYSPACE_LIST_DIR: &str = "0";
/// fjall's file that points to a keyspace's current manifest.
const CURRENT_NAME: &str = "current";
/// The suffix of fjall's journal files.
const JOURNAL_SUFFIX: &str = ".jnl";
/// The file that fjall locks while the database is open.
const LOCK_NAME: &str = "lock";
/// The maximum number of corrupt databases kept in quarantine. Reaching it suggests a faulty disk.
const QUARANTINED_MAX: usize = 4;

/// Settings of a [`FjallEngine`].
#[derive(Clone, Debug)]
pub struct FjallSettings {
    /// Block cache size, in bytes.
    pub cache_bytes: u64,
    /// A blob file is rewritten once this fraction of it is stale.
    pub staleness: f32,
    /// Target blob file size, in bytes.
    pub blob_file_bytes: u64,
    /// A keyspace with more SST bytes than this gets its major compaction level by level, so that background compaction can
    /// continue.
    pub one_step_bytes_max: u64,
    /// A background compaction of more SST bytes than this is *long*: others continue meanwhile, and major compactions wait.
    pub short_compaction_bytes_max: u64,
    /// The maximum blob bytes that one pass of a major compaction or blob GC relocates. Each pass rewrites all SSTs, so the limit
    /// is raised to a multiple of their size if that is larger.
    pub pass_relocation_bytes_max: u64,
    /// Whether new keyspaces compress their SSTs with LZ4. Compression saves space and costs CPU time.
    pub is_compressed: bool,
    /// The maximum number of cached file descriptors. At most an eighth of the open file limit is used.
    pub open_files_max: usize,
}

impl Default for FjallSettings {
    fn default() -> Self {
        Self {
            cache_bytes: 32 * 1024 * 1024,
            staleness: 0.25,
            blob_file_bytes: 64 * 1024 * 1024,
            one_step_bytes_max: 256 * 1024 * 1024,
            short_compaction_bytes_max: 256 * 1024 * 1024,
            pass_relocation_bytes_max: 512 * 1024 * 1024,
            is_compressed: false,
            open_files_max: 512,
        }
    }
}

/// Reports that a corrupt database was quarantined and replaced by an empty one.
#[derive(Clone, Debug)]
pub struct Quarantined {
    /// The corruption that prevented opening it.
    pub corruption: EngineError,
    /// The quarantine directory that now holds it.
    pub path: PathBuf,
}

/// An [`Engine`] backed by fjall. See the [module documentation](self).
pub struct FjallEngine {
    database: Database,
    settings: FjallSettings,
    shared: Arc<Shared>,
    compactor: Arc<CompactionWorker>,
    has_quarantined: bool,
}

/// State shared by all keyspaces of an engine.
struct Shared {
    keyspaces_dir: PathBuf,
    space: FreeSpace,
    /// Each open view holds a clone, so the reference count tracks them.
    view_count: Arc<()>,
    /// Held during a major compaction, a blob GC or a long background compaction.
    compacting: Mutex<()>,
    /// Directories of dropped keyspaces. fjall tracks these too, but behind a lock that it holds during fsync.
    dropped: Mutex<BTreeSet<PathBuf>>,
    verify_marker: VerifyMarker,
    first_failure: FirstFailure,
}

impl Shared {
    fn has_open_view(&self) -> bool {
        Arc::strong_count(&self.view_count) > 1
    }

    fn try_lock_compacting(&self) -> Option<MutexGuard<'_, ()>> {
        match self.compacting.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::WouldBlock) => None,
            // The lock guards no data, so poisoning is harmless.
            Err(TryLockError::Poisoned(guard)) => Some(guard.into_inner()),
        }
    }

    fn dropped(&self) -> MutexGuard<'_, BTreeSet<PathBuf>> {
        self.dropped.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an error mapper for `operation`.
    fn failed(&self, operation: &'static str) -> impl Fn(fjall::Error) -> EngineError + '_ {
        move |error| self.classify(operation, error.into())
    }

    /// Treats a failure as possible corruption and sets the verify marker, unless the disk is full. A compaction that filled the
    /// disk leaves its output behind, so the disk is still full when it is checked here.
    fn classify(&self, operation: &'static str, Failure { reason, is_full_disk }: Failure) -> EngineError {
        if is_full_disk.unwrap_or_else(|| self.space.free_bytes(&self.keyspaces_dir) < FREE_BYTES_MIN) {
            return EngineError::Failed { operation, reason };
        }
        self.verify_marker.set();
        let reason = format!(
            "{reason}; restart the node: it will verify every state store file and, if verification fails, fetch the state \
             store from another node if there is one"
        );
        EngineError::Failed { operation, reason }
    }
}

impl FjallEngine {
    /// Opens the database in `dir`, creating it if it does not exist. Blocks.
    ///
    /// # Errors
    /// - [`EngineError::Unopenable`] if another process has it open, its format version is unsupported, or I/O fails.
    /// - [`EngineError::Corrupt`] if its files are corrupt.
    pub fn open(dir: &Path, settings: FjallSettings) -> Result<Self, EngineError> {
        let location = || dir.display().to_string();
        if dir.is_symlink() && dir.try_exists().is_ok_and(|exists| !exists) {
            let reason = "the path is a dangling symlink: is its disk mounted?".to_owned();
            return Err(EngineError::Unopenable { location: location(), reason });
        }
        let verify_marker = VerifyMarker::of(dir);
        integrity::open_checks::find_corruption(dir, verify_marker.is_set()).map_err(|error| match error {
            OpenCheckError::Corrupt { file, what } => {
                EngineError::Corrupt { location: location(), reason: format!("{}: {what}", file.display()) }
            }
            OpenCheckError::Io(error) => EngineError::Unopenable { location: location(), reason: error.to_string() },
        })?;
        crate::fs::create_private_dir(dir).map_err(|error| open_error(dir, &error.into()))?;
        crate::fs::make_private(dir);
        crate::fs::make_new_files_private(dir);
        let opened = Database::builder(dir)
            .cache_size(settings.cache_bytes)
            .max_cached_files(Some(settings.cached_files()))
            .with_compaction_filter_factories(Arc::new(|_| Some(Arc::new(blob_gc::relocate::FilterFactory))))
            .worker_threads(1)
            .manual_journal_persist(true)
            .open();
        let database = opened.map_err(|error| open_error(dir, &error))?;
        // fjall syncs the contents of its directories, but leaves their own directory entries to the caller.
        let keyspaces_dir = dir.join(KEYSPACES_DIR);
        sync_dir(dir)?;
        sync_dir(parent(dir))?;
        verify_marker.clear();
        let shared = Arc::new(Shared {
            keyspaces_dir,
            space: FreeSpace::from_os(),
            view_count: Arc::default(),
            compacting: Mutex::new(()),
            dropped: Mutex::default(),
            verify_marker,
            first_failure: FirstFailure::default(),
        });
        let compactor = CompactionWorker::start(database.clone(), Arc::clone(&shared), settings.short_compaction_bytes_max);
        let compactor =
            Arc::new(compactor.map_err(|error| EngineError::Unopenable { location: location(), reason: error.to_string() })?);
        Ok(Self { database, settings, shared, compactor, has_quarantined: false })
    }

    /// Whether any process has the database in `dir` open. Blocks.
    #[must_use]
    pub fn is_held(dir: &Path) -> bool {
        integrity::open_checks::open_lock(dir).is_ok_and(|lock| matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)))
    }

    /// Replaces the operating system's free-space query with `free_bytes`, which returns the bytes available on a path's disk.
    #[must_use]
    pub fn with_free_bytes(self, free_bytes: impl Fn(&Path) -> std::io::Result<u64> + Send + Sync + 'static) -> Self {
        self.shared.space.set_probe(Box::new(free_bytes));
        self
    }

    /// Opens the database in `dir`. If it is corrupt, quarantines it and creates an empty one, to be refilled from the WAL or
    /// from a peer. Nothing is deleted, because the quarantined files may be the only copy of the data.
    ///
    /// # Errors
    /// - [`EngineError::Unopenable`] if another process has it open, its format version is unsupported, or I/O fails.
    /// - [`EngineError::Corrupt`] if it is corrupt and cannot be quarantined: `QUARANTINED_MAX` quarantined databases already exist,
    ///   or `dir` is a symlink or a mount point.
    pub fn open_or_quarantine(dir: &Path, settings: FjallSettings) -> Result<(Self, Option<Quarantined>), EngineError> {
        let (location, reason) = match Self::open(dir, settings.clone()) {
            Err(EngineError::Corrupt { location, reason }) => (location, reason),
            opened => return opened.map(|engine| (engine, None)),
        };
        let corruption = |reason| EngineError::Corrupt { location: location.clone(), reason };
        let path = quarantine(dir).map_err(|error| corruption(format!("{reason}; quarantining it failed: {error}")))?;
        // Opening the new database syncs the common parent directory, which also makes the rename durable.
        let quarantined = Self { has_quarantined: true, ..Self::open(dir, settings)? };
        Ok((quarantined, Some(Quarantined { corruption: corruption(reason), path })))
    }

    fn open_keyspace(&self, name: &str) -> Result<FjallKeyspace, EngineError> {
        let raw = self.database.keyspace(name, || self.options()).map_err(self.shared.failed("open keyspace"))?;
        // fjall syncs the contents of a keyspace's directory, but not its entry in the parent. A killed process may also have
        // left directory entries that exist only in the page cache.
        sync_dir(&raw.path().join(BLOBS_DIR))?;
        sync_dir(&raw.path().join(SSTS_DIR))?;
        sync_dir(raw.path())?;
        sync_dir(&self.shared.keyspaces_dir)?;
        self.compactor.schedule(&raw);
        let (database, shared, compactor) = (self.database.clone(), Arc::clone(&self.shared), Arc::clone(&self.compactor));
        let (settings, released_at_version, first_pass) = (self.settings.clone(), AtomicU64::new(0), Default::default());
        Ok(FjallKeyspace { database, raw, shared, compactor, settings, released_at_version, first_pass })
    }

    /// Options for a new keyspace. fjall persists them, so an existing keyspace keeps the options it was created with.
    fn options(&self) -> KeyspaceCreateOptions {
        let compression = if self.settings.is_compressed { CompressionType::Lz4 } else { CompressionType::None };
        let separation = KvSeparationOptions::default()
            // fjall's checksum of a compressed blob omits the uncompressed length. A bit flip there would return uninitialized
            // memory.
            .compression(CompressionType::None)
            .file_target_size(self.settings.blob_file_bytes)
            .separation_threshold(SEPARATION_BYTES)
            .staleness_threshold(NEVER_STALE);
        KeyspaceCreateOptions::default()
            .manual_journal_persist(true)
            .compaction_strategy(Arc::new(compaction::worker::idle_strategy()))
            .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(10.0))))
            // Small events are stored inline in the SST, and a journal's events are adjacent.
            .data_block_compression_policy(CompressionPolicy::all(compression))
            // Without partitioning, an ingested SST has one index block and one filter block. For a checkpoint those take
            // megabytes, which a lookup would have to read.
            .index_block_partitioning_policy(PartitioningPolicy::all(true))
            .filter_block_partitioning_policy(PartitioningPolicy::all(true))
            .with_kv_separation(Some(separation))
    }
}

/// The paths that quarantined databases may occupy. They are siblings of `dir`.
pub fn quarantine_paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=QUARANTINED_MAX).map(|number| dir.with_extension(format!("damaged-{number}")))
}

/// Renames the database directory. A mount point cannot be renamed. A symlink could be, but the new database would then be on a
/// different disk than the operator chose.
fn quarantine(dir: &Path) -> std::io::Result<PathBuf> {
    let needs_manual_move =
        || std::io::Error::other("the directory is a symlink or a mount point: move its contents elsewhere and restart");
    if dir.is_symlink() {
        return Err(needs_manual_move());
    }
    let path = free_quarantine_path(dir)?;
    std::fs::rename(dir, &path)
        .map_err(|error| if error.kind() == std::io::ErrorKind::ResourceBusy { needs_manual_move() } else { error })?;
    Ok(path)
}

/// The first unused quarantine path.
fn free_quarantine_path(dir: &Path) -> std::io::Result<PathBuf> {
    for path in quarantine_paths(dir) {
        match std::fs::symlink_metadata(&path) {
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(path),
            Err(error) => return Err(error),
        }
    }
    let text = format!("{QUARANTINED_MAX} quarantined databases already exist: inspect and remove them");
    Err(std::io::Error::new(std::io::ErrorKind::AlreadyExists, text))
}

fn open_error(dir: &Path, error: &fjall::Error) -> EngineError {
    let (location, reason) = (dir.display().to_string(), error.to_string());
    if is_corruption(error, indicates_corruption) {
        EngineError::Corrupt { location, reason }
    } else {
        EngineError::Unopenable { location, reason }
    }
}

/// Distinguishes corrupt files from disk, locking and version errors. The meaning of an I/O error depends on the operation, so
/// `is_io_corruption` decides those.
fn is_corruption(error: &fjall::Error, is_io_corruption: fn(&std::io::Error) -> bool) -> bool {
    use fjall::{Error, LsmError};
    match error {
        Error::InvalidVersion(Some(_)) | Error::Storage(LsmError::InvalidVersion(_)) => false,
        Error::Locked | Error::Poisoned | Error::KeyspaceDeleted => false,
        _ => system_error(error).is_none_or(is_io_corruption),
    }
}

/// The I/O error wrapped by fjall or by lsm-tree, if any.
fn system_error(error: &fjall::Error) -> Option<&std::io::Error> {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => Some(error),
        _ => None,
    }
}

/// Whether a file is missing, truncated, unreadable, or left over from an interrupted creation.
fn indicates_corruption(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{AlreadyExists, InvalidData, NotFound, UnexpectedEof};
    is_bad_sector(error) || matches!(error.kind(), AlreadyExists | InvalidData | NotFound | UnexpectedEof)
}

impl Engine for FjallEngine {
    fn keyspaces(&self) -> Result<Vec<String>, EngineError> {
        let mut names: Vec<String> = self.database.list_keyspace_names().iter().map(|name| (**name).to_owned()).collect();
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError> {
        Ok(Arc::new(self.open_keyspace(name)?))
    }

    fn drop_keyspace(&self, name: &str) -> Result<(), EngineError> {
        if !self.database.keyspace_exists(name) {
            return Ok(());
        }
        let raw = self.database.keyspace(name, || self.options()).map_err(self.shared.failed("open keyspace"))?;
        self.compactor.forget(&raw);
        self.database.delete_keyspace(raw.clone()).map_err(self.shared.failed("drop keyspace"))?;
        self.shared.dropped().insert(raw.path().to_owned());
        drop_keyspace::mark(&raw);
        drop_keyspace::close_files(&raw);
        Ok(())
    }

    fn corruptions(&self) -> u64 {
        self.has_quarantined.into()
    }

    fn compacted_bytes_total(&self) -> u64 {
        self.compactor.compacted_bytes()
    }

    fn free_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.shared.space.free_bytes(&self.shared.keyspaces_dir))
    }
}

struct FjallKeyspace {
    database: Database,
    raw: fjall::Keyspace,
    shared: Arc<Shared>,
    compactor: Arc<CompactionWorker>,
    settings: FjallSettings,
    /// The keyspace's version id when obsolete files were last deleted.
    released_at_version: AtomicU64,
    first_pass: compaction::major::FirstPass,
}

impl FjallKeyspace {
    /// Fails if a background compaction has failed, on our worker or on fjall's. Compaction stops after that, and fjall reports
    /// it only to its ordinary writes, which wait for any running ingestion.
    fn check_with_fjall(&self) -> Result<(), EngineError> {
        // Check our own record first, because the call into fjall waits for any running ingestion.
        self.check()?;
        if let Err(error) = self.database.persist(PersistMode::Buffer) {
            self.shared.first_failure.record(BACKGROUND_COMPACTION, error);
        }
        self.check()
    }

    fn blobs_dir(&self) -> PathBuf {
        self.raw.path().join(BLOBS_DIR)
    }
}

impl Drop for FjallKeyspace {
    fn drop(&mut self) {
        drop_keyspace::close_files(&self.raw);
    }
}

impl KeyspaceView for FjallKeyspace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.raw.get(key).map_err(self.shared.failed("get"))?.map(detached))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        collect_rows(range(scan, |from, to| self.raw.range(from..to)), scan).map_err(self.shared.failed("scan"))
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        collect_keys(&self.shared, range(scan, |from, to| self.raw.range(from..to)), scan)
    }
}

impl Keyspace for FjallKeyspace {
    fn ingest_with(&self, priority: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        self.check_with_fjall()?;
        let mut run = run.peekable();
        if run.peek().is_none() {
            return Ok(());
        }
        compaction::run_limit::enforce(self)?;
        let mut sst_write_back = SstWriteBack::new(&self.raw);
        let mut ingestion = self.raw.start_ingestion().map_err(self.shared.failed("start ingestion"))?;
        let mut ascending = Ascending::default();
        let mut write_back = WriteBack::new(self.blobs_dir(), priority);
        for (key, value) in run {
            ascending.check(&key)?;
            sst_write_back.wrote();
            match value {
                Some(value) => {
                    write_back.wrote(value.len());
                    ingestion.write(key, value)
                }
                None => ingestion.write_tombstone(key),
            }
            .map_err(self.shared.failed("ingest"))?;
        }
        ingestion.finish().map_err(self.shared.failed("finish ingestion"))?;
        self.first_pass.record_ingestion();
        self.compactor.schedule(&self.raw);
        Ok(())
    }

    fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError> {
        raw_seek::lowest_key(&self.raw, from, to).map_err(self.shared.failed("seek"))
    }

    fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        Ok(self.raw.size_of(key).map_err(self.shared.failed("get value size"))?.map(u64::from))
    }

    fn view(&self) -> Box<dyn KeyspaceView> {
        let (raw, shared) = (self.raw.clone(), Arc::clone(&self.shared));
        Box::new(FjallView { _view_count: Arc::clone(&shared.view_count), raw, snapshot: self.database.snapshot(), shared })
    }

    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        compaction::major::compact(self, is_wanted)
    }

    fn gc_blobs(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        blob_gc::collector::run(self, is_wanted)
    }

    fn purge(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        purge::purge(self, is_wanted)
    }

    fn compacted_bytes(&self) -> u64 {
        let values = self.raw.tree.current_version().blob_files.on_disk_size();
        self.disk_bytes().saturating_sub(values)
    }

    fn rows_removed_estimate(&self) -> Result<u64, EngineError> {
        compaction::space_check::rows_removed(&self.raw, self.settings.staleness)
            .map_err(self.shared.failed("estimate deleted rows"))
    }

    fn check(&self) -> Result<(), EngineError> {
        self.shared.first_failure.get().map_or(Ok(()), |(operation, failure)| Err(self.shared.classify(operation, failure)))
    }

    fn scrub(&self, random: usize) -> Scrub {
        Box::new(integrity::scrub::Pass::over(&self.raw, random))
    }

    fn disk_bytes(&self) -> u64 {
        self.raw.disk_space()
    }

    fn live_bytes(&self) -> u64 {
        self.disk_bytes().saturating_sub(self.raw.fragmented_blob_bytes())
    }

    fn runs(&self) -> usize {
        self.raw.tree.l0_run_count()
    }

    fn is_compaction_blocked(&self) -> bool {
        // The single compaction worker blocks on a keyspace that is in a one-step major compaction, which delays all other
        // keyspaces too. In a level-by-level major compaction, L0 waits for the first steps.
        !self.compactor.is_compacting_long() && self.shared.try_lock_compacting().is_none()
    }
}

struct FjallView {
    raw: fjall::Keyspace,
    snapshot: Snapshot,
    shared: Arc<Shared>,
    /// Declared last so that it is dropped after the snapshot.
    _view_count: Arc<()>,
}

impl Drop for FjallView {
    fn drop(&mut self) {
        // Only for dropped keyspaces. On a live one this call waits for compactions, and a checkpoint drops its view on the Raft
        // thread.
        if self.shared.dropped().contains(self.raw.path()) {
            drop_keyspace::close_files(&self.raw);
        }
    }
}

impl KeyspaceView for FjallView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.snapshot.get(&self.raw, key).map_err(self.shared.failed("get"))?.map(detached))
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        collect_rows(range(scan, |from, to| self.snapshot.range(&self.raw, from..to)), scan).map_err(|error| {
            // Sets no verify marker: the store is repaired online, and a quarantine would take it out of service.
            match is_corruption(&error, indicates_corruption) {
                true => EngineError::Corrupt { location: self.raw.path().display().to_string(), reason: error.to_string() },
                false => self.shared.failed("scan")(error),
            }
        })
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        collect_keys(&self.shared, range(scan, |from, to| self.snapshot.range(&self.raw, from..to)), scan)
    }
}

/// Iterates over a scan's range in the scan's order. Skips an empty range, which fjall rejects.
fn range<'a>(scan: Scan<'a>, open: impl FnOnce(&'a [u8], &'a [u8]) -> Iter) -> impl Iterator<Item = Guard> {
    let mut iter = (scan.from < scan.to).then(|| open(scan.from, scan.to));
    std::iter::from_fn(move || match scan.order {
        Order::Ascending => iter.as_mut()?.next(),
        Order::Descending => iter.as_mut()?.next_back(),
    })
}

/// Copies an inline value, which is a slice of its data block and would otherwise keep the whole block in memory.
fn detached(value: UserValue) -> Bytes {
    if value.len() < SEPARATION_BYTES as usize { Bytes::copy_from_slice(&value) } else { value.into() }
}

fn collect_rows(found: impl Iterator<Item = Guard>, scan: Scan<'_>) -> fjall::Result<Vec<Row>> {
    let row = |(key, value): (UserKey, UserValue)| {
        let bytes = key.len() + value.len();
        ((Bytes::from(key), detached(value)), bytes)
    };
    scan.take(found.map(|guard| guard.into_inner().map(row)))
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
    synced.map_err(|error| EngineError::Failed { operation: "sync state store directory", reason: error.to_string() })
}

#[cfg(test)]
mod tests;
