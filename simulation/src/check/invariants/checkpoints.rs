//! Checkpoints as the engines below them see them: what a shard held where one was taken, and what it holds where one was installed.
//!
//! Nodes ask for a view of a table to make a checkpoint, and for nothing else. One that is installed fills a table of its own, whose last
//! run is the row that says how far that table is, alone and for the first time. A first flush of entries that change nothing looks the same.
//!
//! Invariants
//! - What is wrong on purpose stands above this: what is heard of here is what is stored.
//! - Rows are kept and not views, which would hold the files of a node that is gone.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::ShardId;
use cairn_node::{EngineFactory, EntryId, StorageSettings};
use cairn_storage::engine::{Compaction, Manner, Row, RunRow, Scan, TableView};
use cairn_storage::keys::{Family, meta};
use cairn_storage::store::Generation;
use cairn_storage::{Engine, EngineError, Table};
use delegate::delegate;

use super::{Known, Watch};

/// All rows of a table.
pub(crate) type Rows = Arc<Vec<Row>>;

/// What was taken and installed so far.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// By the shard, as its tables are named, and the last entry applied.
    taken: BTreeMap<(String, EntryId), Rows>,
    installed: Vec<Installed>,
    /// How far the furthest one goes, by node and shard, whichever disk the node had.
    installed_to: BTreeMap<(u64, String), u64>,
}

impl Checkpoints {
    /// How far a checkpoint has brought a shard of a node.
    pub fn installed_to(&self, node: u64, shard: ShardId) -> Option<u64> {
        let table = Generation { shard, number: 1 }.table_name();
        self.installed_to.get(&(node, shard_of(&table))).copied()
    }
}

/// A checkpoint that was installed.
#[derive(Clone, Debug)]
pub(crate) struct Installed {
    /// Where.
    pub node: u64,
    /// The table that it filled.
    pub table: String,
    /// The last entry whose effects it holds.
    pub applied: EntryId,
    /// What that table holds.
    pub rows: Rows,
    /// What the table held that it was taken from.
    pub taken: Rows,
}

impl Watch {
    /// Stands between a node and its engine.
    pub(crate) fn engine(&self, node: u64, real: Arc<dyn EngineFactory>) -> Arc<dyn EngineFactory> {
        Arc::new(WatchedFactory { node, real, watch: self.clone() })
    }

    /// The checkpoints that were installed; each is told once.
    pub(crate) fn take_installed(&self) -> Vec<Installed> {
        std::mem::take(&mut self.lock().checkpoints.installed)
    }
}

impl Known {
    fn taken(&mut self, table: &str, applied: EntryId, rows: Rows) {
        self.checkpoints.taken.entry((shard_of(table), applied)).or_insert(rows);
    }

    fn installed(&mut self, node: u64, table: &str, applied: EntryId, rows: Rows) {
        // The table that it replaces may still have its first flush.
        let reached = self.checkpoints.installed_to.entry((node, shard_of(table))).or_default();
        *reached = (*reached).max(applied.index);
        let Some(taken) = self.checkpoints.taken.get(&(shard_of(table), applied)).cloned() else { return };
        self.mark("checkpoint held against its origin");
        self.checkpoints.installed.push(Installed { node, table: table.to_owned(), applied, rows, taken });
    }
}

/// A shard's tables are told apart by the number at the end.
fn shard_of(table: &str) -> String {
    table.trim_end_matches(|end: char| end.is_ascii_digit()).to_owned()
}

/// Everything that a table holds, and the last entry applied there; none if it holds nothing yet.
fn read(view: &dyn TableView) -> Result<Option<(EntryId, Rows)>, EngineError> {
    let Some(meta) = view.get(&meta::key())? else { return Ok(None) };
    let Some(applied) = meta::decode(&meta).ok().and_then(|meta| meta.applied) else { return Ok(None) };
    let rows = view.scan(Scan::ascending(&Family::Meta.start(), &Family::Beginning.end(), usize::MAX, usize::MAX))?;
    Ok(Some((applied, Arc::new(rows))))
}

struct WatchedFactory {
    node: u64,
    real: Arc<dyn EngineFactory>,
    watch: Watch,
}

impl EngineFactory for WatchedFactory {
    fn open(&self, dir: &Path, settings: &StorageSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(WatchedEngine { node: self.node, real: self.real.open(dir, settings)?, watch: self.watch.clone() }))
    }
}

struct WatchedEngine {
    node: u64,
    real: Arc<dyn Engine>,
    watch: Watch,
}

impl Engine for WatchedEngine {
    fn open(&self, name: &str) -> Result<Arc<dyn Table>, EngineError> {
        let (node, real, watch) = (self.node, self.real.open(name)?, self.watch.clone());
        Ok(Arc::new(WatchedTable { node, name: name.to_owned(), real, watch }))
    }

    delegate! {
        to self.real {
            fn tables(&self) -> Result<Vec<String>, EngineError>;
            fn drop_table(&self, name: &str) -> Result<(), EngineError>;
            fn damages(&self) -> u64;
            fn room_bytes(&self) -> Result<u64, EngineError>;
        }
    }
}

struct WatchedTable {
    node: u64,
    name: String,
    real: Arc<dyn Table>,
    watch: Watch,
}

impl TableView for WatchedTable {
    delegate! {
        to self.real {
            fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError>;
            fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
        }
    }
}

impl Table for WatchedTable {
    fn ingest_in(&self, manner: Manner, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        let run: Vec<RunRow> = run.collect();
        let is_meta_alone = matches!(&run[..], [(key, Some(_))] if *key == meta::key());
        let ends_installation = is_meta_alone && self.real.get(&meta::key())?.is_none();
        self.real.ingest_in(manner, &mut run.into_iter())?;
        if ends_installation && let Some((applied, rows)) = read(&*self.real)? {
            self.watch.lock().installed(self.node, &self.name, applied, rows);
        }
        Ok(())
    }

    fn view(&self) -> Box<dyn TableView> {
        let view = self.real.view();
        // Whoever made the view comes by what cannot be read too, and says so.
        if let Ok(Some((applied, rows))) = read(&*view) {
            self.watch.lock().taken(&self.name, applied, rows);
        }
        view
    }

    delegate! {
        to self.real {
            fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError>;
            fn sweep(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError>;
            fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError>;
            fn compacted_bytes(&self) -> u64;
            fn rows_removed_estimate(&self) -> Result<u64, EngineError>;
            fn check(&self) -> Result<(), EngineError>;
            fn disk_bytes(&self) -> u64;
            fn live_bytes(&self) -> u64;
            fn runs(&self) -> usize;
            fn is_merging_held_up(&self) -> bool;
        }
    }
}
