//! Runs fjall deterministically, on real files and with its own compaction thread.
//!
//! The progress of that thread depends on the OS rather than the seed, and nodes act on it: they query the store's size, its
//! reclaimable space and its compaction lag. This wrapper derives those values from what the node wrote.
//!
//! Invariant: nothing that a node learns about its store depends on the progress of background compaction.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use cairn_node::internals::EngineFactory;
use cairn_storage::engine::{CompactionOutcome, IoPriority, KeyspaceView, Order, Row, RunRow, Scan};
use cairn_storage::{Engine, EngineError, FjallEngine, FjallSettings, Keyspace};
use delegate::delegate;
use tempfile::TempDir;

/// Greater than every key.
const END: [u8; 128] = [0xff; 128];
/// Small enough that runs exercise both ways of performing a major compaction.
const COMPACTED_AT_ONCE_BYTES_MAX: u64 = 16 * 1024;

/// One machine's fjall files, in a temporary directory that is removed after the run. Clones share it.
#[derive(Clone)]
pub struct FjallFiles {
    dir: Arc<TempDir>,
    sizes: Sizes,
}

/// Modeled sizes by keyspace name.
#[derive(Clone, Default)]
struct Sizes(Arc<Mutex<BTreeMap<String, Size>>>);

/// A keyspace's contents at its last major compaction, plus everything written since.
#[derive(Clone, Copy, Default)]
struct Size {
    bytes: u64,
    rows_removed: u64,
}

impl Size {
    fn take(&mut self, key: &Bytes, value: Option<&Bytes>) {
        match value {
            Some(value) => self.bytes += (key.len() + value.len()) as u64,
            None => self.rows_removed += 1,
        }
    }
}

impl Sizes {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Size>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FjallFiles {
    /// Creates an empty temporary directory.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn new() -> io::Result<Self> {
        // A name collision would draw again from the simulation's generator. The process id avoids collisions with leftovers of a
        // killed process.
        let dir = tempfile::Builder::new().prefix(&format!("cairn-simulation-{}-", std::process::id())).tempdir()?;
        Ok(Self { dir: Arc::new(dir), sizes: Sizes::default() })
    }
}

impl EngineFactory for FjallFiles {
    fn open(&self, _: &Path, settings: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        let settings = FjallSettings { one_step_bytes_max: COMPACTED_AT_ONCE_BYTES_MAX, ..settings };
        // The host's real free space must not affect the run.
        let real = FjallEngine::open(self.dir.path(), settings)?.with_free_bytes(|_| Ok(u64::MAX));
        Ok(Arc::new(MeasuredEngine { real, sizes: self.sizes.clone() }))
    }
}

struct MeasuredEngine {
    real: FjallEngine,
    sizes: Sizes,
}

impl Engine for MeasuredEngine {
    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError> {
        let real = self.real.open(name)?;
        Ok(Arc::new(MeasuredTable { real, name: name.to_owned(), sizes: self.sizes.clone() }))
    }

    fn drop_keyspace(&self, name: &str) -> Result<(), EngineError> {
        self.sizes.lock().remove(name);
        self.real.drop_keyspace(name)
    }

    delegate! {
        to self.real {
            fn keyspaces(&self) -> Result<Vec<String>, EngineError>;
            fn corruptions(&self) -> u64;
            fn free_bytes(&self) -> Result<u64, EngineError>;
        }
    }
}

struct MeasuredTable {
    real: Arc<dyn Keyspace>,
    name: String,
    sizes: Sizes,
}

impl MeasuredTable {
    fn size(&self) -> Size {
        self.sizes.lock().get(&self.name).copied().unwrap_or_default()
    }
}

impl KeyspaceView for MeasuredTable {
    delegate! {
        to self.real {
            fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError>;
            fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
        }
    }
}

impl Keyspace for MeasuredTable {
    fn ingest_with(&self, priority: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        let mut size = self.size();
        self.real.ingest_with(priority, &mut run.inspect(|(key, value)| size.take(key, value.as_ref())))?;
        self.sizes.lock().insert(self.name.clone(), size);
        Ok(())
    }

    fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError> {
        // Skip tombstones: which of them remain depends on background compaction.
        let Some(start) = self.real.seek(from, to)? else { return Ok(None) };
        Ok(self.real.scan_keys(Scan::ascending(&start, to, 1, usize::MAX))?.pop())
    }

    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        let compaction = self.real.compact(is_wanted)?;
        if compaction == CompactionOutcome::Done {
            let everything = Scan { from: &[], to: &END, order: Order::Ascending, rows_max: usize::MAX, bytes_max: usize::MAX };
            let mut size = Size::default();
            self.real.scan(everything)?.iter().for_each(|(key, value)| size.take(key, Some(value)));
            self.sizes.lock().insert(self.name.clone(), size);
        }
        Ok(compaction)
    }

    fn is_compaction_blocked(&self) -> bool {
        false
    }

    fn compacted_bytes(&self) -> u64 {
        self.size().bytes
    }

    fn rows_removed_estimate(&self) -> Result<u64, EngineError> {
        Ok(self.size().rows_removed)
    }

    fn disk_bytes(&self) -> u64 {
        self.size().bytes
    }

    fn live_bytes(&self) -> u64 {
        self.size().bytes
    }

    fn runs(&self) -> usize {
        1
    }

    delegate! {
        to self.real {
            fn view(&self) -> Box<dyn KeyspaceView>;
            fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError>;
            fn gc_blobs(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError>;
            fn check(&self) -> Result<(), EngineError>;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modeled_size_survives_reopening_and_shrinks_on_compaction() {
        let files = FjallFiles::new().expect("a folder");
        let open = || files.open(Path::new(""), FjallSettings::default()).expect("opens").open("rows").expect("opens");
        let key = |number: u8| Bytes::from(vec![number; 10]);
        let table = open();
        let rows = (1..=3).map(|number| (key(number), Some(Bytes::from(vec![7; 90]))));
        table.ingest(&mut rows.into_iter()).expect("stores");
        table.ingest(&mut std::iter::once((key(2), None))).expect("stores");
        drop(table);
        let table = open();
        let size = || (table.disk_bytes(), table.rows_removed_estimate().expect("is known"));
        assert_eq!(size(), (300, 1));
        assert_eq!(table.compact(&|| true), Ok(CompactionOutcome::Done));
        assert_eq!(size(), (200, 0));
    }
}
