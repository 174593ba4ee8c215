//! An engine in memory with an explicit durable prefix: for nodes without a disk, and for simulation.
//!
//! Invariants
//! - [`MemoryDisk`] is what survives a node: an engine opened over it sees what was durable, in order.
//! - A crash keeps a prefix of the ingestions, each whole.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use crate::engine::{Ascending, Compaction, Engine, EngineError, Manner, Order, Row, RunRow, Scan, Table, TableView};

type Rows = BTreeMap<Bytes, Bytes>;

/// The disk of a [`MemoryEngine`]: outlives it, so that a node can be started again.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Disk>);

#[derive(Default)]
struct Disk {
    tables: Mutex<BTreeMap<String, Arc<MemoryTable>>>,
    /// The ingestion with this number, and every later one, fails as if the node lost its power in it; 0 = none.
    crash_at_ingestion: AtomicU64,
    ingestions: AtomicU64,
    reads: AtomicU64,
    compactions: AtomicU64,
    sweeps: AtomicU64,
    /// What the next compactions come to instead of being done.
    undone_compactions: Mutex<Vec<Compaction>>,
    undone_sweeps: Mutex<Vec<Compaction>>,
    /// How many runs each table says it has, if that is more than its one.
    runs: AtomicUsize,
    is_merging_held_up: AtomicBool,
    has_merge_failed: AtomicBool,
    /// How often it still says that it has room; none: always.
    looks_with_room: Mutex<Option<u64>>,
}

impl MemoryDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// From now on `ingestions` more succeed; the next one, and all after it, are lost and fail.
    pub fn crash_after(&self, ingestions: u64) {
        let done = self.0.ingestions.load(Ordering::SeqCst);
        self.0.crash_at_ingestion.store(done + ingestions + 1, Ordering::SeqCst);
    }

    /// The power is back: ingestions succeed again. To be called before an engine is opened over this disk.
    pub fn restart(&self) {
        self.0.crash_at_ingestion.store(0, Ordering::SeqCst);
    }

    /// From now on `looks` more find room; the next one, and all after it, find none.
    pub fn fill_up_after(&self, looks: u64) {
        *lock(&self.0.looks_with_room) = Some(looks);
    }

    /// The next `count` compactions are not done, and say this.
    pub fn leave_compactions(&self, count: usize, outcome: &Compaction) {
        *lock(&self.0.undone_compactions) = vec![outcome.clone(); count];
    }

    /// The next `count` sweeps are not done, and say this.
    pub fn leave_sweeps(&self, count: usize, outcome: &Compaction) {
        *lock(&self.0.undone_sweeps) = vec![outcome.clone(); count];
    }

    /// From now on each table says that it has so many runs, as one that is not merged.
    pub fn set_runs(&self, runs: usize) {
        self.0.runs.store(runs, Ordering::SeqCst);
    }

    /// From now on merges are held up, or not, as while a table is compacted.
    pub fn hold_up_merging(&self, is_held_up: bool) {
        self.0.is_merging_held_up.store(is_held_up, Ordering::SeqCst);
    }

    /// From now on its tables say that a merge has failed, and ingest nothing.
    pub fn fail_a_merge(&self) {
        self.0.has_merge_failed.store(true, Ordering::SeqCst);
    }

    /// How many compactions were asked for so far.
    #[must_use]
    pub fn compactions(&self) -> u64 {
        self.0.compactions.load(Ordering::SeqCst)
    }

    /// How many sweeps were asked for so far.
    #[must_use]
    pub fn sweeps(&self) -> u64 {
        self.0.sweeps.load(Ordering::SeqCst)
    }

    /// How often rows or keys were read so far, views aside.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.0.reads.load(Ordering::SeqCst)
    }

    /// How many ingestions were tried so far.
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
    /// Opens an engine over what is durable on a disk.
    #[must_use]
    pub fn open(disk: MemoryDisk) -> Self {
        Self { disk }
    }
}

impl Engine for MemoryEngine {
    fn tables(&self) -> Result<Vec<String>, EngineError> {
        Ok(lock(&self.disk.0.tables).keys().cloned().collect())
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Table>, EngineError> {
        let mut tables = lock(&self.disk.0.tables);
        let table = tables
            .entry(name.to_owned())
            .or_insert_with(|| Arc::new(MemoryTable { disk: Arc::downgrade(&self.disk.0), rows: Mutex::default() }));
        Ok(Arc::clone(table) as Arc<dyn Table>)
    }

    fn drop_table(&self, name: &str) -> Result<(), EngineError> {
        lock(&self.disk.0.tables).remove(name);
        Ok(())
    }

    fn room_bytes(&self) -> Result<u64, EngineError> {
        match &mut *lock(&self.disk.0.looks_with_room) {
            Some(0) => return Ok(0),
            Some(looks) => *looks -= 1,
            None => {}
        }
        Ok(u64::MAX)
    }
}

struct MemoryTable {
    disk: std::sync::Weak<Disk>,
    /// Replaced as a whole when it is written while a view holds it.
    rows: Mutex<Arc<Rows>>,
}

impl MemoryTable {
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

impl TableView for MemoryTable {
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

impl Table for MemoryTable {
    fn ingest_in(&self, _: Manner, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        self.check()?;
        let mut ascending = Ascending::default();
        let run: Vec<RunRow> = run.map(|row| ascending.check(&row.0).map(|()| row)).collect::<Result<_, _>>()?;
        if run.is_empty() {
            return Ok(());
        }
        if self.crashed() {
            return Err(EngineError::Failed { operation: "ingest", reason: "the power is off".to_owned() });
        }
        let mut rows = lock(&self.rows);
        let rows = Arc::make_mut(&mut rows);
        for (key, value) in run {
            match value {
                // A copy, as a file would hold: a snapshot comes as a slice of its whole log entry.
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

    fn view(&self) -> Box<dyn TableView> {
        Box::new(MemoryView(self.rows()))
    }

    fn compact(&self, _is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
        let Some(disk) = self.disk.upgrade() else { return Ok(Compaction::Done) };
        disk.compactions.fetch_add(1, Ordering::SeqCst);
        Ok(lock(&disk.undone_compactions).pop().unwrap_or(Compaction::Done))
    }

    fn sweep(&self, _: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
        let Some(disk) = self.disk.upgrade() else { return Ok(Compaction::Done) };
        disk.sweeps.fetch_add(1, Ordering::SeqCst);
        Ok(lock(&disk.undone_sweeps).pop().unwrap_or(Compaction::Done))
    }

    fn compacted_bytes(&self) -> u64 {
        self.disk_bytes()
    }

    fn rows_removed_estimate(&self) -> Result<u64, EngineError> {
        Ok(0)
    }

    fn check(&self) -> Result<(), EngineError> {
        let failed = EngineError::Failed { operation: "merge in the background", reason: "it was told to fail".to_owned() };
        if self.disk.upgrade().is_some_and(|disk| disk.has_merge_failed.load(Ordering::SeqCst)) { Err(failed) } else { Ok(()) }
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

    fn is_merging_held_up(&self) -> bool {
        self.disk.upgrade().is_some_and(|disk| disk.is_merging_held_up.load(Ordering::SeqCst))
    }
}

struct MemoryView(Arc<Rows>);

impl TableView for MemoryView {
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
    mutex.lock().expect("nobody panics while holding it")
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
    fn memory_is_an_engine() {
        conformance::run(&MemoryDisk::new);
    }

    #[test]
    fn a_value_keeps_nothing_of_what_it_was_a_part_of() {
        let (entry, disk) = (Bytes::from(vec![7; 1000]), MemoryDisk::new());
        let table = disk.open().open("t").expect("opens");
        table.ingest(&mut std::iter::once((Bytes::from_static(b"a"), Some(entry.slice(..10))))).expect("ingests");
        assert!(entry.is_unique());
    }

    #[test]
    fn a_crash_keeps_whole_ingestions_only() {
        let disk = MemoryDisk::new();
        let row = |key: &'static str| (Bytes::from_static(key.as_bytes()), Some(Bytes::new()));
        disk.crash_after(1);
        {
            let table = disk.open().open("t").expect("opens");
            table.ingest(&mut [row("a"), row("b")].into_iter()).expect("the power is on");
            table.ingest(&mut [row("c")].into_iter()).expect_err("the power went off");
        }
        disk.restart();
        let table = disk.open().open("t").expect("opens");
        assert_eq!(table.scan_keys(Scan::ascending(b"a", b"z", 9, usize::MAX)).expect("scans"), ["a", "b"]);
    }
}
