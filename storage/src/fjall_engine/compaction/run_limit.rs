//! A bound on the runs of a table, whoever writes them.
//!
//! fjall writes down their number as one byte: a table that had 256 of them does not open again, although its checksums are right. They are
//! merged long before that, unless something holds up the thread for it: it waits as long as a table is compacted at once, for all others too.

use std::sync::PoisonError;

use fjall::AbstractTree;

use crate::engine::EngineError;
use crate::fjall_engine::FjallTable;
use crate::fjall_engine::blob_gc::relocate::{self, Moves};

/// A table that has so many runs is merged before it gets the next one.
const RUNS_MAX: usize = 200;

/// Makes sure that there may be one run more.
pub(in crate::fjall_engine) fn make_room(table: &FjallTable) -> Result<(), EngineError> {
    let has_room = || table.keyspace.tree.l0_run_count() < RUNS_MAX;
    if has_room() {
        return Ok(());
    }
    // One table at a time is written anew: a disk may have no room for two, and who flushes meanwhile sees that nothing is merged.
    // Who has the turn waits for nobody who waits here. It guards nothing that could be half done.
    let _turn = table.shared.compacting.lock().unwrap_or_else(PoisonError::into_inner);
    if has_room() {
        return Ok(());
    }
    relocate::merge(&table.keyspace, Moves::default(), || table.keyspace.major_compact())
        .map_err(table.shared.failed("merge the runs of a table"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, RecvTimeoutError};
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::engine::{Engine, Table};
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    fn ingest(table: &dyn Table) {
        let run = ["a", "z"].map(|key| (Bytes::from_static(key.as_bytes()), Some(Bytes::new())));
        table.ingest(&mut run.into_iter()).expect("ingests");
    }

    /// Hands over a table that has as many runs as it may, while nothing is merged.
    fn with_full_table(test: impl FnOnce(&FjallEngine, &dyn Table)) {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let table = engine.open("t").expect("opens");
        engine.merger.stop();
        // fjall's worker would move the first run down: it waits for a flush of another table, which waits for this test.
        let other = engine.database.keyspace("other", || engine.options()).expect("opens");
        let flush_lock = other.tree.get_flush_lock();
        other.insert("key", "value").expect("writes");
        assert!(other.rotate_memtable().expect("asks for a flush"));
        for runs in 1..=RUNS_MAX {
            ingest(&*table);
            assert_eq!(table.runs(), runs);
        }
        test(&engine, &*table);
        drop(flush_lock);
    }

    #[test]
    fn a_table_never_has_more_runs_than_fjall_can_count_although_nothing_is_merged() {
        with_full_table(|_, table| {
            ingest(table);
            assert_eq!(table.runs(), 1, "they were merged for the last one");
        });
    }

    #[test]
    fn a_table_with_too_many_runs_is_not_merged_beside_a_compaction() {
        with_full_table(|engine, table| {
            let compaction = engine.shared.compacting.lock().expect("nobody has it");
            std::thread::scope(|scope| {
                let (done, ended) = mpsc::channel();
                scope.spawn(move || {
                    ingest(table);
                    done.send(()).expect("the test waits");
                });
                let early = ended.recv_timeout(Duration::from_millis(500));
                assert_eq!(early, Err(RecvTimeoutError::Timeout), "it waits for its turn");
                drop(compaction);
                ended.recv().expect("its turn has come");
            });
            assert_eq!(table.runs(), 1, "they were merged then");
        });
    }
}
