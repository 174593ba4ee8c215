//! Checkpoint tap: records a shard's rows at the storage engine when a checkpoint is taken and when one is installed.
//!
//! Nodes request a keyspace view only to take a checkpoint. An installation fills a new keyspace, and ends with a run that holds
//! only the keyspace's first metadata row. The first flush of entries that change nothing looks the same.
//!
//! Invariants:
//! - Injected bugs wrap this tap, so it sees what is really stored.
//! - It keeps rows rather than views, because a view would hold the files of a stopped node open.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;
use cairn_node::internals::{EngineFactory, EntryId};
use cairn_storage::FjallSettings;
use cairn_storage::engine::{CompactionOutcome, IoPriority, KeyspaceView, Row, RunRow, Scan};
use cairn_storage::keys::{Family, meta};
use cairn_storage::store::Generation;
use cairn_storage::{Engine, EngineError, Keyspace};
use delegate::delegate;

use super::{InvariantChecker, Observed};

/// All rows of a keyspace.
pub(crate) type Rows = Arc<Vec<Row>>;

/// The checkpoints taken and installed so far.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// Keyed by the shard's keyspace name prefix and the last applied entry.
    taken: BTreeMap<(String, EntryId), Rows>,
    installed: Vec<Installed>,
    /// The highest installed index by node and shard, across disk replacements.
    installed_to: BTreeMap<(u64, String), u64>,
}

impl Checkpoints {
    /// The highest index covered by a checkpoint that the node installed.
    pub fn installed_to(&self, node: u64, shard: ShardId) -> Option<u64> {
        let table = Generation { shard, number: 1 }.keyspace_name();
        self.installed_to.get(&(node, shard_of(&table))).copied()
    }
}

/// A checkpoint that was installed.
#[derive(Clone, Debug)]
pub(crate) struct Installed {
    /// The node that installed it.
    pub node: u64,
    /// The keyspace that it filled.
    pub table: String,
    /// The last entry that it covers.
    pub applied: EntryId,
    /// The rows of that keyspace.
    pub rows: Rows,
    /// The rows of the source keyspace when the checkpoint was taken.
    pub taken: Rows,
}

impl InvariantChecker {
    /// Wraps a machine's storage engine with the tap.
    pub(crate) fn engine(&self, machine: u64, real: Arc<dyn EngineFactory>) -> Arc<dyn EngineFactory> {
        Arc::new(TappedFactory { machine, real, checker: self.clone() })
    }

    /// Takes the checkpoints installed since the last call.
    pub(crate) fn take_installed(&self) -> Vec<Installed> {
        std::mem::take(&mut self.lock().checkpoints.installed)
    }
}

impl Observed {
    fn taken(&mut self, table: &str, applied: EntryId, rows: Rows) {
        self.checkpoints.taken.entry((shard_of(table), applied)).or_insert(rows);
    }

    fn installed(&mut self, machine: u64, table: &str, applied: EntryId, rows: Rows) {
        let node = self.node_on(machine);
        // The keyspace that it replaces may still perform its first flush, so keep the maximum.
        let reached = self.checkpoints.installed_to.entry((node, shard_of(table))).or_default();
        *reached = (*reached).max(applied.index);
        let Some(taken) = self.checkpoints.taken.get(&(shard_of(table), applied)).cloned() else { return };
        self.mark("checkpoint compared with its source");
        self.checkpoints.installed.push(Installed { node, table: table.to_owned(), applied, rows, taken });
    }
}

/// Strips the generation number from a keyspace name.
fn shard_of(table: &str) -> String {
    table.trim_end_matches(|end: char| end.is_ascii_digit()).to_owned()
}

/// The last applied entry and all rows of a keyspace. `None` if it is still empty.
fn read(view: &dyn KeyspaceView) -> Result<Option<(EntryId, Rows)>, EngineError> {
    let Some(meta) = view.get(&meta::key())? else { return Ok(None) };
    let Some(applied) = meta::decode(&meta).ok().and_then(|meta| meta.applied) else { return Ok(None) };
    let mut rows = view.scan(Scan::ascending(&Family::Meta.start(), &Family::SourceOffset.end(), usize::MAX, usize::MAX))?;
    rows.retain(|(key, _)| Family::of(key) != Some(Family::Time));
    Ok(Some((applied, Arc::new(rows))))
}

struct TappedFactory {
    machine: u64,
    real: Arc<dyn EngineFactory>,
    checker: InvariantChecker,
}

impl EngineFactory for TappedFactory {
    fn open(&self, dir: &Path, settings: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(TappedEngine { machine: self.machine, real: self.real.open(dir, settings)?, checker: self.checker.clone() }))
    }
}

struct TappedEngine {
    machine: u64,
    real: Arc<dyn Engine>,
    checker: InvariantChecker,
}

impl Engine for TappedEngine {
    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError> {
        let (machine, real, checker) = (self.machine, self.real.open(name)?, self.checker.clone());
        Ok(Arc::new(TappedTable { machine, name: name.to_owned(), real, checker }))
    }

    delegate! {
        to self.real {
            fn keyspaces(&self) -> Result<Vec<String>, EngineError>;
            fn drop_keyspace(&self, name: &str) -> Result<(), EngineError>;
            fn corruptions(&self) -> u64;
            fn free_bytes(&self) -> Result<u64, EngineError>;
        }
    }
}

struct TappedTable {
    machine: u64,
    name: String,
    real: Arc<dyn Keyspace>,
    checker: InvariantChecker,
}

impl KeyspaceView for TappedTable {
    delegate! {
        to self.real {
            fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError>;
            fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
        }
    }
}

impl Keyspace for TappedTable {
    fn ingest_with(&self, priority: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        let run: Vec<RunRow> = run.collect();
        // It may come with the row that records which blocks are missing.
        let is_meta_alone =
            run.iter().map(|(key, _)| key).filter(|key| Family::of(key) != Some(Family::Block)).eq([&meta::key()]);
        let ends_installation = is_meta_alone && self.real.get(&meta::key())?.is_none();
        self.real.ingest_with(priority, &mut run.into_iter())?;
        if ends_installation && let Some((applied, rows)) = read(&*self.real)? {
            self.checker.lock().installed(self.machine, &self.name, applied, rows);
        }
        Ok(())
    }

    fn view(&self) -> Box<dyn KeyspaceView> {
        let view = self.real.view();
        // Ignore read errors: the view's user will hit and report them too.
        if let Ok(Some((applied, rows))) = read(&*view) {
            self.checker.lock().taken(&self.name, applied, rows);
        }
        view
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
