//! In-memory storage engine with simulated crashes, for diskless nodes and the simulation.
//!
//! Invariants
//! - A [`MemoryDisk`] outlives its node. An engine opened on it sees all durable ingestions, in order.
//! - A crash keeps a prefix of the ingestions, each of them complete.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use crate::engine::{
    Ascending, CompactionOutcome, Engine, EngineError, IoPriority, Keyspace, KeyspaceView, Order, Row, RunRow, Scan,
};

type Rows = BTreeMap<Bytes, Bytes>;

/// The disk of a [`MemoryEngine`]. It outlives the engine, so that a node can be restarted.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Disk>);

#[derive(Default)]
struct Disk {
    keyspaces: Mutex<BTreeMap<String, Arc<MemoryKeyspace>>>,
    /// The ingestion with this number and all later ones fail, as in a power loss. 0 disables this.
    crash_at_ingestion: AtomicU64,
    ingestions: AtomicU64,
    reads: AtomicU64,
    compactions: AtomicU64,
    blob_gc_runs: AtomicU64,
    /// Injected outcomes for the next major compactions.
    compaction_outcomes: Mutex<Vec<CompactionOutcome>>,
    blob_gc_outcomes: Mutex<Vec<CompactionOutcome>>,
    /// The run count that each keyspace reports, if above 1.
    runs: AtomicUsize,
    is_compaction_blocked: AtomicBool,
    has_compaction_failed: AtomicBool,
    /// How many more space checks report free space. `None` is unlimited.
    space_checks_left: Mutex<Option<u64>>,
}

impl MemoryDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power loss after `ingestions` more successful ingestions. All later ones fail and are lost.
    pub fn crash_after(&self, ingestions: u64) {
        let done = self.0.ingestions.load(Ordering::SeqCst);
        self.0.crash_at_ingestion.store(done + ingestions + 1, Ordering::SeqCst);
    }

    /// Restores power, so that ingestions succeed again. Call this before reopening an engine on the disk.
    pub fn restart(&self) {
        self.0.crash_at_ingestion.store(0, Ordering::SeqCst);
    }

    /// Reports free space to the next `checks` space checks, and a full disk to all later ones.
    pub fn fill_up_after(&self, checks: u64) {
        *lock(&self.0.space_checks_left) = Some(checks);
    }

    /// Makes the next `count` major compactions return `outcome`.
    #[cfg(test)]
    pub(crate) fn inject_compaction_outcomes(&self, count: usize, outcome: &CompactionOutcome) {
        *lock(&self.0.compaction_outcomes) = vec![outcome.clone(); count];
    }

    /// Makes the next `count` blob GC runs return `outcome`.
    #[cfg(test)]
    pub(crate) fn inject_blob_gc_outcomes(&self, count: usize, outcome: &CompactionOutcome) {
        *lock(&self.0.blob_gc_outcomes) = vec![outcome.clone(); count];
    }

    /// Makes every keyspace report `runs` runs, as if background compaction were behind.
    #[cfg(test)]
    pub(crate) fn set_runs(&self, runs: usize) {
        self.0.runs.store(runs, Ordering::SeqCst);
    }

    /// Sets whether background compaction is reported as blocked, as it is during a major compaction.
    #[cfg(test)]
    pub(crate) fn block_compaction(&self, is_blocked: bool) {
        self.0.is_compaction_blocked.store(is_blocked, Ordering::SeqCst);
    }

    /// Makes every keyspace report a failed background compaction and reject ingestions.
    pub fn fail_compaction(&self) {
        self.0.has_compaction_failed.store(true, Ordering::SeqCst);
    }

    /// The number of major compactions requested so far.
    #[cfg(test)]
    pub(crate) fn compactions(&self) -> u64 {
        self.0.compactions.load(Ordering::SeqCst)
    }

    /// The number of blob GC runs requested so far.
    #[cfg(test)]
    pub(crate) fn blob_gc_runs(&self) -> u64 {
        self.0.blob_gc_runs.load(Ordering::SeqCst)
    }

    /// The number of reads so far, excluding those through views.
    #[cfg(test)]
    pub(crate) fn reads(&self) -> u64 {
        self.0.reads.load(Ordering::SeqCst)
    }

    /// The number of ingestions attempted so far.
    #[must_use]
    pub fn ingestions(&self) -> u64 {
        self.0.ingestions.load(Ordering::SeqCst)
    }
}

/// An engine over a [`MemoryDisk`].
#[derive(Clone)]
pub struct MemoryEngine {
    disk: MemoryDisk,
}

impl MemoryEngine {
    /// Opens an engine on the durable state of `disk`.
    #[must_use]
    pub fn open(disk: MemoryDisk) -> Self {
        Self { disk }
    }
}

impl Engine for MemoryEngine {
    fn keyspaces(&self) -> Result<Vec<String>, EngineError> {
        Ok(lock(&self.disk.0.keyspaces).keys().cloned().collect())
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError> {
        let mut keyspaces = lock(&self.disk.0.keyspaces);
        let keyspace = keyspaces
            .entry(name.to_owned())
            .or_insert_with(|| Arc::new(MemoryKeyspace { disk: Arc::downgrade(&self.disk.0), rows: Mutex::default() }));
        Ok(Arc::clone(keyspace) as Arc<dyn Keyspace>)
    }

    fn drop_keyspace(&self, name: &str) -> Result<(), EngineError> {
        lock(&self.disk.0.keyspaces).remove(name);
        Ok(())
    }

    fn free_bytes(&self) -> Result<u64, EngineError> {
        match &mut *lock(&self.disk.0.space_checks_left) {
            Some(0) => return Ok(0),
            Some(checks) => *checks -= 1,
            None => {}
        }
        Ok(u64::MAX)
    }
}

struct MemoryKeyspace {
    disk: std::sync::Weak<Disk>,
    /// Copied on write while a view holds it.
    rows: Mutex<Arc<Rows>>,
}

impl MemoryKeyspace {
    fn rows(&self) -> Arc<Rows> {
        Arc::clone(&lock(&self.rows))
    }

    fn read(&self) -> MutexGuard<'_, Arc<Rows>> {
        if let Some(disk) = self.disk.upgrade() {
            disk.reads.fetch_add(1, Ordering::SeqCst);
        }
        lock(&self.rows)
    }

    fn crashed(&self) -> bool {
        let Some(disk) = self.disk.upgrade() else { return true };
        let number = disk.ingestions.fetch_add(1, Ordering::SeqCst) + 1;
        let crash_at = disk.crash_at_ingestion.load(Ordering::SeqCst);
        crash_at != 0 && number >= crash_at
    }
}

impl KeyspaceView for MemoryKeyspace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.read().get(key).cloned())
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        scan_rows(&self.read(), scan)
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        scan_row_keys(&self.read(), scan)
    }
}

impl Keyspace for MemoryKeyspace {
    fn ingest_with(&self, _: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        self.check()?;
        let mut ascending = Ascending::default();
        let run: Vec<RunRow> = run.map(|row| ascending.check(&row.0).map(|()| row)).collect::<Result<_, _>>()?;
        if run.is_empty() {
            return Ok(());
        }
        if self.crashed() {
            return Err(EngineError::Failed { operation: "ingest", reason: "simulated power loss".to_owned() });
        }
        let mut rows = lock(&self.rows);
        let rows = Arc::make_mut(&mut rows);
        for (key, value) in run {
            match value {
                // Copied, as a file would be. A snapshot is a slice that would pin its whole log entry.
                Some(value) => rows.insert(key, Bytes::copy_from_slice(&value)),
                None => rows.remove(&key),
            };
        }
        Ok(())
    }

    fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.scan_keys(Scan::ascending(from, to, 1, usize::MAX))?.pop())
    }

    fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError> {
        Ok(self.read().get(key).map(|value| value.len() as u64))
    }

    fn view(&self) -> Box<dyn KeyspaceView> {
        Box::new(MemoryView(self.rows()))
    }

    fn compact(&self, _is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        let Some(disk) = self.disk.upgrade() else { return Ok(CompactionOutcome::Done) };
        disk.compactions.fetch_add(1, Ordering::SeqCst);
        Ok(lock(&disk.compaction_outcomes).pop().unwrap_or(CompactionOutcome::Done))
    }

    fn gc_blobs(&self, _: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        let Some(disk) = self.disk.upgrade() else { return Ok(CompactionOutcome::Done) };
        disk.blob_gc_runs.fetch_add(1, Ordering::SeqCst);
        Ok(lock(&disk.blob_gc_outcomes).pop().unwrap_or(CompactionOutcome::Done))
    }

    fn purge(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        self.compact(is_wanted)
    }

    fn compacted_bytes(&self) -> u64 {
        self.disk_bytes()
    }

    fn rows_removed_estimate(&self) -> Result<u64, EngineError> {
        Ok(0)
    }

    fn check(&self) -> Result<(), EngineError> {
        let failed = EngineError::Failed { operation: "background compaction", reason: "injected failure".to_owned() };
        if self.disk.upgrade().is_some_and(|disk| disk.has_compaction_failed.load(Ordering::SeqCst)) {
            Err(failed)
        } else {
            Ok(())
        }
    }

    fn disk_bytes(&self) -> u64 {
        lock(&self.rows).iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn live_bytes(&self) -> u64 {
        self.disk_bytes()
    }

    fn runs(&self) -> usize {
        self.disk.upgrade().map_or(1, |disk| disk.runs.load(Ordering::SeqCst).max(1))
    }

    fn is_compaction_blocked(&self) -> bool {
        self.disk.upgrade().is_some_and(|disk| disk.is_compaction_blocked.load(Ordering::SeqCst))
    }
}

struct MemoryView(Arc<Rows>);

impl KeyspaceView for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        scan_rows(&self.0, scan)
    }

    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
        scan_row_keys(&self.0, scan)
    }
}

fn in_order<'a>(rows: &'a Rows, scan: &Scan<'_>) -> Box<dyn Iterator<Item = (&'a Bytes, &'a Bytes)> + 'a> {
    if scan.from >= scan.to {
        return Box::new(std::iter::empty());
    }
    let bounds = (std::ops::Bound::Included(scan.from), std::ops::Bound::Excluded(scan.to));
    let range = rows.range::<[u8], _>(bounds);
    match scan.order {
        Order::Ascending => Box::new(range),
        Order::Descending => Box::new(range.rev()),
    }
}

fn scan_rows(rows: &Rows, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
    scan.take(in_order(rows, &scan).map(|(key, value)| Ok(((key.clone(), value.clone()), key.len() + value.len()))))
}

fn scan_row_keys(rows: &Rows, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError> {
    scan.take(in_order(rows, &scan).map(|(key, _)| Ok((key.clone(), key.len()))))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance::{self, Reopen};

    impl Reopen for MemoryDisk {
        fn open(&self) -> Arc<dyn Engine> {
            Arc::new(MemoryEngine::open(self.clone()))
        }
    }

    #[test]
    fn memory_engine_passes_the_conformance_suite() {
        conformance::run(&MemoryDisk::new);
    }

    #[test]
    fn stored_value_does_not_pin_its_source_buffer() {
        let (entry, disk) = (Bytes::from(vec![7; 1000]), MemoryDisk::new());
        let keyspace = disk.open().open("t").expect("opens");
        keyspace.ingest(&mut std::iter::once((Bytes::from_static(b"a"), Some(entry.slice(..10))))).expect("ingests");
        assert!(entry.is_unique());
    }

    #[test]
    fn crash_keeps_only_complete_ingestions() {
        let disk = MemoryDisk::new();
        let row = |key: &'static str| (Bytes::from_static(key.as_bytes()), Some(Bytes::new()));
        disk.crash_after(1);
        {
            let keyspace = disk.open().open("t").expect("opens");
            keyspace.ingest(&mut [row("a"), row("b")].into_iter()).expect("the power is on");
            keyspace.ingest(&mut [row("c")].into_iter()).expect_err("the power went off");
        }
        disk.restart();
        let keyspace = disk.open().open("t").expect("opens");
        assert_eq!(keyspace.scan_keys(Scan::ascending(b"a", b"z", 9, usize::MAX)).expect("scans"), ["a", "b"]);
    }
}
