//! Disk-full injection for the state store, which shares its free space with the WAL. A flush that runs out of space fails, as
//! fjall's does, and the node stops.
//!
//! Invariants:
//! - A disk without a space limit adds no overhead.
//! - Space used by the store is not freed before the fault ends, because fjall must rewrite data to reclaim space.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cairn_node::internals::EngineFactory;
use cairn_storage::FjallSettings;
use cairn_storage::engine::{CompactionOutcome, IoPriority, KeyspaceView, Row, RunRow, Scan};
use cairn_storage::{Engine, EngineError, Keyspace};
use delegate::delegate;

use crate::faults::disk::SimulatedDisk;

/// An engine factory whose keyspaces consume space on `disk`.
pub(crate) struct OnDisk<Factory> {
    pub state_store: Factory,
    pub disk: SimulatedDisk,
}

impl<Factory: EngineFactory> EngineFactory for OnDisk<Factory> {
    fn open(&self, dir: &Path, settings: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(EngineOnDisk { real: self.state_store.open(dir, settings)?, disk: self.disk.clone() }))
    }
}

struct EngineOnDisk {
    real: Arc<dyn Engine>,
    disk: SimulatedDisk,
}

impl Engine for EngineOnDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError> {
        Ok(Arc::new(TableOnDisk { real: self.real.open(name)?, disk: self.disk.clone() }))
    }

    fn free_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.disk.free_space().unwrap_or(u64::MAX))
    }

    delegate! {
        to self.real {
            fn keyspaces(&self) -> Result<Vec<String>, EngineError>;
            fn drop_keyspace(&self, name: &str) -> Result<(), EngineError>;
            fn corruptions(&self) -> u64;
        }
    }
}

struct TableOnDisk {
    real: Arc<dyn Keyspace>,
    disk: SimulatedDisk,
}

impl KeyspaceView for TableOnDisk {
    delegate! {
        to self.real {
            fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError>;
            fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
        }
    }
}

impl Keyspace for TableOnDisk {
    fn ingest_with(&self, priority: IoPriority, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        if self.disk.free_space().is_none() {
            return self.real.ingest_with(priority, run);
        }
        let run: Vec<RunRow> = run.collect();
        let bytes = run.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum::<usize>();
        if !self.disk.consume_space(bytes as u64) {
            let reason = io::Error::from(io::ErrorKind::StorageFull).to_string();
            return Err(EngineError::Failed { operation: "ingest", reason });
        }
        self.real.ingest_with(priority, &mut run.into_iter())
    }

    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        unless_space_limited(&self.disk, || self.real.compact(is_wanted))
    }

    fn gc_blobs(&self, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
        unless_space_limited(&self.disk, || self.real.gc_blobs(is_wanted))
    }

    delegate! {
        to self.real {
            fn view(&self) -> Box<dyn KeyspaceView>;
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

/// Postpones work that rewrites a keyspace while the disk has a space limit.
fn unless_space_limited(
    disk: &SimulatedDisk,
    work: impl FnOnce() -> Result<CompactionOutcome, EngineError>,
) -> Result<CompactionOutcome, EngineError> {
    disk.free_space().map_or_else(work, |free| Ok(CompactionOutcome::Postponed { reason: format!("{free} bytes are free") }))
}

#[cfg(test)]
mod tests {
    use cairn_storage::MemoryDisk;

    use super::*;
    use crate::check::invariants::InvariantChecker;
    use crate::faults::disk::DiskSpeed;
    use crate::rng::SimRng;

    #[test]
    fn flushes_consume_free_space_and_fail_when_it_runs_out() {
        let disk = SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, InvariantChecker::default().tap(1));
        let state_store = OnDisk { state_store: MemoryDisk::new(), disk: disk.clone() };
        let engine = state_store.open(Path::new(""), FjallSettings::default()).expect("opens");
        let table = engine.open("rows").expect("opens");
        let ingest = |key: u8| table.ingest(&mut std::iter::once((Bytes::from(vec![key]), Some(Bytes::from_static(b"value")))));
        disk.set_free_space(Some(10));
        assert_eq!((ingest(1), disk.free_space()), (Ok(()), Some(4)));
        assert!(matches!(table.compact(&|| true), Ok(CompactionOutcome::Postponed { .. })));
        ingest(2).expect_err("the disk is full");
        assert!(disk.ran_out_of_space() && table.get(&[2]) == Ok(None));
        disk.set_free_space(None);
        assert_eq!((ingest(2), table.compact(&|| true)), (Ok(()), Ok(CompactionOutcome::Done)));
    }
}
