//! The storage engine interface under the state store: sorted keyspaces, with range reads and atomic, durable ingestion of sorted
//! runs.
//!
//! Calls block. They go through [`crate::blocking::Blocking`] and never run on the runtime that runs Raft.
//!
//! Invariants
//! - An ingestion is atomic, both for readers and across a crash, and is durable when it returns.
//! - Ingestions into one keyspace become visible and durable in order.
//! - Every error is fatal, because the state on disk is then unknown. There are two exceptions: a keyspace that runs out of disk
//!   space during a checkpoint install is dropped, and a failed [`Keyspace::value_bytes`] is ignored.

use std::sync::Arc;

use bytes::Bytes;

/// One row: a key and its value.
pub type Row = (Bytes, Bytes);

/// One row of a sorted run: a key with its new value, or with `None` for a tombstone.
pub type RunRow = (Bytes, Option<Bytes>);

/// Why an engine call failed. The variants need different operator actions. All stop the node, unless noted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The engine cannot be opened: its files are locked by another process, have another format version, or cannot be accessed.
    #[error("cannot open the engine at {location}: {reason}")]
    Unopenable {
        /// The engine's location.
        location: String,
        /// The underlying error.
        reason: String,
    },
    /// The engine's files are corrupt. It cannot be opened, or the scan of a [view](Keyspace::view) has failed, which is not fatal.
    #[error("the engine at {location} is corrupt: {reason}")]
    Corrupt {
        /// The engine's location.
        location: String,
        /// The underlying error.
        reason: String,
    },
    /// A call failed, so the state on disk is unknown.
    #[error("{operation} failed: {reason}")]
    Failed {
        /// The operation that failed.
        operation: &'static str,
        /// The underlying error.
        reason: String,
    },
    /// A run was not strictly ascending. This is a bug in the caller.
    #[error("a run is not strictly ascending at row {row}")]
    Unsorted {
        /// The index of the first row whose key is not greater than the previous key.
        row: usize,
    },
}

/// The direction of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Smallest key first.
    Ascending,
    /// Greatest key first.
    Descending,
}

/// A scan of the key range `from..to`, which ends early when it reaches a limit.
#[derive(Clone, Copy, Debug)]
pub struct Scan<'a> {
    /// The lowest key, inclusive.
    pub from: &'a [u8],
    /// The end, exclusive.
    pub to: &'a [u8],
    /// The direction.
    pub order: Order,
    /// The maximum number of rows.
    pub rows_max: usize,
    /// The scan ends with the row that brings keys and values to this many bytes. At least one row is read.
    pub bytes_max: usize,
}

impl<'a> Scan<'a> {
    /// An ascending scan.
    #[must_use]
    pub fn ascending(from: &'a [u8], to: &'a [u8], rows_max: usize, bytes_max: usize) -> Self {
        Self { from, to, order: Order::Ascending, rows_max, bytes_max }
    }

    /// A descending scan.
    #[must_use]
    pub(crate) fn descending(from: &'a [u8], to: &'a [u8], rows_max: usize, bytes_max: usize) -> Self {
        Self { from, to, order: Order::Descending, rows_max, bytes_max }
    }

    /// Whether `rows` reached a limit of this scan. If not, the range has no more rows.
    #[must_use]
    pub(crate) fn is_full(&self, rows: &[Row]) -> bool {
        rows.len() >= self.rows_max || rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() >= self.bytes_max
    }

    /// Collects `(item, size)` pairs up to the limits. It never polls past a limit, because that could read a value from disk.
    pub(crate) fn take<T, E>(&self, found: impl Iterator<Item = Result<(T, usize), E>>) -> Result<Vec<T>, E> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        for item in found.take(self.rows_max) {
            let (item, item_bytes) = item?;
            taken.push(item);
            bytes += item_bytes;
            if bytes >= self.bytes_max {
                break;
            }
        }
        Ok(taken)
    }
}

/// Read access to one keyspace.
pub trait KeyspaceView: Send + Sync {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Returns the rows in a range, up to the scan's limits.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError>;

    /// Like [`KeyspaceView::scan`], but returns only keys. Values are not read and do not count toward the byte limit.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
}

/// The outcome of a compaction or blob GC that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum CompactionOutcome {
    /// All reclaimable space was reclaimed.
    Done,
    /// Blocked by a condition that may clear, such as low disk space. The rows are unchanged.
    Postponed {
        /// The blocking condition.
        reason: String,
    },
    /// Busy: another keyspace is being compacted, or a view pins the space to reclaim. The rows are unchanged.
    Busy,
}

/// The I/O priority of an ingestion. It does not affect what is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoPriority {
    /// As fast as possible, because other work waits for it.
    High,
    /// Slower, with less use of disk bandwidth and page cache. For bulk loading a keyspace that has no readers yet.
    Low,
}

/// The steps of a [scrub](Keyspace::scrub). Each reads at most 1 MiB, and yields the bytes read or a description of a corrupt file.
pub type Scrub = Box<dyn Iterator<Item = Result<u64, String>> + Send>;

/// A keyspace: one sorted map on disk.
pub trait Keyspace: KeyspaceView {
    /// Ingests a run whose keys are strictly ascending. It is atomic, and durable on return. An empty run is a no-op.
    ///
    /// # Errors
    /// [`EngineError::Unsorted`], in which case nothing was written. Any other error is fatal to the node.
    fn ingest_with(&self, priority: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError>;

    /// [`Keyspace::ingest_with`] with [`IoPriority::High`].
    ///
    /// # Errors
    /// See [`Keyspace::ingest_with`].
    fn ingest(&self, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        self.ingest_with(IoPriority::High, run)
    }

    /// Returns the lowest key in `from..to`, counting deleted rows that are not yet reclaimed. Unlike a scan, it never has to
    /// skip over tombstones.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Returns the length of the value of `key`, in bytes. An engine with key-value separation need not read the value.
    ///
    /// # Errors
    /// Like [`KeyspaceView::get`], but an error is not fatal because nothing depends on the result.
    fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError>;

    /// Returns a point-in-time view that does not see later ingestions. It pins files, so drop it after reading.
    fn view(&self) -> Box<dyn KeyspaceView>;

    /// Major compaction: reclaims the space of deleted and overwritten rows. It may take minutes, and is postponed if there is
    /// not enough temporary disk space. It polls `is_wanted` like [`Keyspace::gc_blobs`].
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError>;

    /// Blob GC: reclaims garbage that compactions left behind because it is a small fraction of its files. It writes up to 64
    /// bytes per reclaimed byte, in bounded steps and as far as disk space allows, so it may take minutes. It polls `is_wanted`
    /// before each step, and returns [`CompactionOutcome::Busy`] if that is false.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn gc_blobs(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError>;

    /// Rewrites or deletes every file that holds a row that was deleted or overwritten before this call, or a row of a dropped
    /// keyspace. It returns [`CompactionOutcome::Done`] only if they are durably gone, so the default never does. It polls `is_wanted`
    /// like [`Keyspace::gc_blobs`].
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn purge(&self, _is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        Ok(CompactionOutcome::Postponed { reason: "the storage engine does not support purging".to_owned() })
    }

    /// The bytes that [`Keyspace::compact`] rewrites regardless of deletions: keys and inline values. Cheap.
    fn compacted_bytes(&self) -> u64;

    /// Estimates the deleted rows that [`Keyspace::compact`] would reclaim, including those from before the keyspace was opened. It
    /// costs more than the size methods.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn rows_removed_estimate(&self) -> Result<u64, EngineError>;

    /// Checks that no background compaction has failed, and that no major compaction or blob GC has found corruption. Cheap.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn check(&self) -> Result<(), EngineError>;

    /// Starts a scrub, which verifies the checksum of every current file. The random argument selects the first file, so that all
    /// files are covered even if scrubs are interrupted. The default, for an engine without files, is empty.
    fn scrub(&self, _random: usize) -> Scrub {
        Box::new(std::iter::empty())
    }

    /// Bytes on disk.
    fn disk_bytes(&self) -> u64;

    /// Estimates the bytes on disk that hold live rows. A deletion counts once it is compacted. Cheap.
    fn live_bytes(&self) -> u64;

    /// Read amplification: the number of runs that a read may have to search. Writers stall when it is high.
    fn runs(&self) -> usize;

    /// Whether background compaction may currently be blocked by a major compaction. Callers should not wait for it then.
    fn is_compaction_blocked(&self) -> bool;
}

/// A node's storage engine: a set of named keyspaces.
pub trait Engine: Send + Sync {
    /// Returns the names of all keyspaces, in ascending order.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn keyspaces(&self) -> Result<Vec<String>, EngineError>;

    /// Opens a keyspace, creating it if it is missing. Names consist of ASCII letters, digits and dashes.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError>;

    /// Drops a keyspace with all its rows. A missing keyspace is not an error. Open handles keep working.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn drop_keyspace(&self, name: &str) -> Result<(), EngineError>;

    /// How many times corruption was found at open. The corrupt data was quarantined, and the engine started without it.
    fn corruptions(&self) -> u64 {
        0
    }

    /// The bytes of keys and inline values that background compactions have read since the engine was opened. Never blocks.
    fn compacted_bytes_total(&self) -> u64 {
        0
    }

    /// Returns the free space in bytes, or `u64::MAX` if it is unbounded.
    ///
    /// # Errors
    /// Any error is fatal to the node.
    fn free_bytes(&self) -> Result<u64, EngineError>;
}

/// Checks incrementally that a run is strictly ascending.
#[derive(Default)]
pub(crate) struct Ascending {
    /// A copy, because sharing a `Bytes` key costs an allocation.
    last: Vec<u8>,
    row: usize,
}

impl Ascending {
    /// Checks the next key.
    ///
    /// # Errors
    /// [`EngineError::Unsorted`] if it is not greater than the previous key.
    pub(crate) fn check(&mut self, key: &[u8]) -> Result<(), EngineError> {
        if self.row > 0 && *self.last >= *key {
            return Err(EngineError::Unsorted { row: self.row });
        }
        key.clone_into(&mut self.last);
        self.row += 1;
        Ok(())
    }
}
