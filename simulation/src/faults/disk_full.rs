//! Tables that take their room from the same disk as the log: a flush that finds too little fails, as fjall's does, and the node stops.
//!
//! Invariants
//! - A disk that is not limited costs nothing here.
//! - What tables have taken comes back at the end of the fault: what fjall gives back it writes anew first, and for that there is no room.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cairn_node::{EngineFactory, StorageSettings};
use cairn_storage::engine::{Compaction, Manner, Row, RunRow, Scan, TableView};
use cairn_storage::{Engine, EngineError, Table};
use delegate::delegate;

use crate::faults::disk::SimulatedDisk;

/// Opens tables on a disk.
pub(crate) struct OnDisk<Factory> {
    pub tables: Factory,
    pub disk: SimulatedDisk,
}

impl<Factory: EngineFactory> EngineFactory for OnDisk<Factory> {
    fn open(&self, dir: &Path, settings: &StorageSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(EngineOnDisk { real: self.tables.open(dir, settings)?, disk: self.disk.clone() }))
    }
}

struct EngineOnDisk {
    real: Arc<dyn Engine>,
    disk: SimulatedDisk,
}

impl Engine for EngineOnDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn Table>, EngineError> {
        Ok(Arc::new(TableOnDisk { real: self.real.open(name)?, disk: self.disk.clone() }))
    }

    fn room_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.disk.room().unwrap_or(u64::MAX))
    }

    delegate! {
        to self.real {
            fn tables(&self) -> Result<Vec<String>, EngineError>;
            fn drop_table(&self, name: &str) -> Result<(), EngineError>;
            fn damages(&self) -> u64;
        }
    }
}

struct TableOnDisk {
    real: Arc<dyn Table>,
    disk: SimulatedDisk,
}

impl TableView for TableOnDisk {
    delegate! {
        to self.real {
            fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
            fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError>;
            fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
        }
    }
}

impl Table for TableOnDisk {
    fn ingest_in(&self, manner: Manner, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        if self.disk.room().is_none() {
            return self.real.ingest_in(manner, run);
        }
        let run: Vec<RunRow> = run.collect();
        let bytes = run.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum::<usize>();
        if !self.disk.take_room(bytes as u64) {
            let reason = io::Error::from(io::ErrorKind::StorageFull).to_string();
            return Err(EngineError::Failed { operation: "ingest", reason });
        }
        self.real.ingest_in(manner, &mut run.into_iter())
    }

    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
        with_room(&self.disk, || self.real.compact(is_wanted))
    }

    fn sweep(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError> {
        with_room(&self.disk, || self.real.sweep(is_wanted))
    }

    delegate! {
        to self.real {
            fn view(&self) -> Box<dyn TableView>;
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

/// What writes a table anew waits while its disk is short of room.
fn with_room(disk: &SimulatedDisk, work: impl FnOnce() -> Result<Compaction, EngineError>) -> Result<Compaction, EngineError> {
    disk.room().map_or_else(work, |free| Ok(Compaction::Postponed { reason: format!("{free} bytes are free") }))
}

#[cfg(test)]
mod tests {
    use cairn_storage::MemoryDisk;

    use super::*;
    use crate::check::invariants::Watch;
    use crate::faults::disk::DiskSpeed;
    use crate::rng::SimRng;

    #[test]
    fn tables_take_the_room_of_their_disk_and_fail_where_it_ends_until_there_is_more() {
        let disk = SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, Watch::default().tap(1));
        let tables = OnDisk { tables: MemoryDisk::new(), disk: disk.clone() };
        let engine = tables.open(Path::new(""), &StorageSettings::default()).expect("opens");
        let table = engine.open("rows").expect("opens");
        let ingest = |key: u8| table.ingest(&mut std::iter::once((Bytes::from(vec![key]), Some(Bytes::from_static(b"value")))));
        disk.set_room(Some(10));
        assert_eq!((ingest(1), disk.room()), (Ok(()), Some(4)));
        assert!(matches!(table.compact(&|| true), Ok(Compaction::Postponed { .. })));
        ingest(2).expect_err("there is no room");
        assert!(disk.has_met_end() && table.get(&[2]) == Ok(None));
        disk.set_room(None);
        assert_eq!((ingest(2), table.compact(&|| true)), (Ok(()), Ok(Compaction::Done)));
    }
}
