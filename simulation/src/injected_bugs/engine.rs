//! Injected storage engine bugs.

mod runs;
mod views;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use cairn_node::internals::EngineFactory;
use cairn_storage::FjallSettings;
use cairn_storage::engine::{CompactionOutcome, IoPriority, KeyspaceView, Row, RunRow, Scan};
use cairn_storage::keys::Family;
use cairn_storage::{Engine, EngineError, Keyspace};
use delegate::delegate;

use super::Bug;
use views::View;

/// The flushed rows that the next crash reverts, by keyspace. It survives node restarts.
#[derive(Default)]
pub(super) struct UndoLog(Mutex<BTreeMap<String, Rows>>);

/// The previous values of rows.
type Rows = BTreeMap<Bytes, Option<Bytes>>;

impl UndoLog {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Rows>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records rows to revert. With `is_last_flush_alone`, they replace those recorded earlier.
    fn note(&self, table: &str, lost: Rows, is_last_flush_alone: bool) {
        let mut undo_log = self.lock();
        let of_table = undo_log.entry(table.to_owned()).or_default();
        if is_last_flush_alone {
            of_table.clear();
        }
        for (key, before) in lost {
            // Keep the oldest value.
            of_table.entry(key).or_insert(before);
        }
    }
}

/// Wraps the storage engine if the bug affects it.
pub(super) fn wrap(bug: Bug, real: Arc<dyn EngineFactory>, undo_log: Arc<UndoLog>) -> Arc<dyn EngineFactory> {
    if runs::handles(bug) || views::handles(bug) { Arc::new(BrokenFactory { bug, real, undo_log }) } else { real }
}

struct BrokenFactory {
    bug: Bug,
    real: Arc<dyn EngineFactory>,
    undo_log: Arc<UndoLog>,
}

impl EngineFactory for BrokenFactory {
    fn open(&self, dir: &Path, settings: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        let real = self.real.open(dir, settings)?;
        let existing = real.keyspaces()?;
        for (name, rows) in std::mem::take(&mut *self.undo_log.lock()) {
            if existing.contains(&name) {
                real.open(&name)?.ingest(&mut rows.into_iter())?;
            }
        }
        Ok(Arc::new(BrokenEngine { bug: self.bug, real, undo_log: self.undo_log.clone() }))
    }
}

struct BrokenEngine {
    bug: Bug,
    real: Arc<dyn Engine>,
    undo_log: Arc<UndoLog>,
}

impl Engine for BrokenEngine {
    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError> {
        let real = self.real.open(name)?;
        // Other keyspaces hold no journals.
        if !name.starts_with("shard-") {
            return Ok(real);
        }
        let (bug, undo_log, name) = (self.bug, self.undo_log.clone(), name.to_owned());
        let (newest, before, repairs) = Default::default();
        Ok(Arc::new(BrokenTable { bug, real, undo_log, name, newest, before, repairs }))
    }

    fn drop_keyspace(&self, name: &str) -> Result<(), EngineError> {
        self.undo_log.lock().remove(name);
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

struct BrokenTable {
    bug: Bug,
    real: Arc<dyn Keyspace>,
    undo_log: Arc<UndoLog>,
    name: String,
    /// The keys of the last run.
    newest: Mutex<Arc<Vec<Bytes>>>,
    /// A view of the keyspace before the last run.
    before: Mutex<Option<Arc<dyn KeyspaceView>>>,
    /// The first value that was read of each repair.
    repairs: Mutex<BTreeMap<Bytes, Bytes>>,
}

impl BrokenTable {
    /// The faulty view for live reads.
    fn live(&self) -> View<'_> {
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner).clone();
        View::live(self.bug, &*self.real, newest)
    }

    fn before(&self) -> Option<Arc<dyn KeyspaceView>> {
        self.before.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl KeyspaceView for BrokenTable {
    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError> {
        if self.bug == Bug::ReplayMixesStates
            && Family::of(scan.from) == Some(Family::Chunk)
            && let Some(before) = self.before()
        {
            return before.scan(scan);
        }
        let mut rows = self.live().scan(scan)?;
        if self.bug == Bug::StaleRepairCache && Family::of(scan.from) == Some(Family::Repair) {
            let mut cached = self.repairs.lock().unwrap_or_else(PoisonError::into_inner);
            rows.iter_mut().for_each(|(key, value)| *value = cached.entry(key.clone()).or_insert_with(|| value.clone()).clone());
        }
        Ok(rows)
    }

    delegate! {
        to self.real {
            fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
        }
    }
}

impl Keyspace for BrokenTable {
    fn ingest_with(&self, priority: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        let run = runs::wrong(self.bug, &*self.real, run.collect())?;
        if run.is_empty() {
            return Ok(());
        }
        if let Some(lost) = runs::lost_in_a_crash(self.bug, &*self.real, &run)? {
            self.undo_log.note(&self.name, lost.into_iter().collect(), self.bug != Bug::FlushesLost);
        }
        if matches!(self.bug, Bug::CheckpointBehindItsIndex | Bug::ReplayMixesStates) {
            *self.before.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.real.view().into());
        }
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(run.iter().map(|(key, _)| key.clone()).collect());
        self.real.ingest_with(priority, &mut run.into_iter())
    }

    fn view(&self) -> Box<dyn KeyspaceView> {
        views::checkpoint(self.bug, self.real.view(), self.before())
    }

    delegate! {
        to self.real {
            fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError>;
            fn gc_blobs(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError>;
            fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError>;
            fn compacted_bytes(&self) -> u64;
            fn rows_removed_estimate(&self) -> Result<u64, EngineError>;
            fn check(&self) -> Result<(), EngineError>;
            fn disk_bytes(&self) -> u64;
            fn live_bytes(&self) -> u64;
            fn runs(&self) -> usize;
            fn is_compaction_blocked(&self) -> bool;
        }
    }
}
